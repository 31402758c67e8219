//! Lets `with_key` ask for renewals through any wrapper of a `KeyedLocks`.
//!
//! A method of `KeyedMutex` could not do that: a wrapper that did not forward it would silently lose the renewals. So
//! the request is in a thread-local variable, while `with_key` polls `acquire`.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};

use super::mutex::KeyedFuture;
use super::table::Table;
use crate::clock::task::locked;
use crate::types::{FencingToken, Name, Result};

thread_local! {
    static CURRENT: RefCell<Option<Arc<Renewals>>> = const { RefCell::new(None) };
}

/// The keys that are renewed for one call of `with_key`. Dropping this ends their renewals, so that they expire even if
/// a wrapper fails to release them.
#[derive(Debug, Default)]
pub(super) struct Renewals(Mutex<Vec<(Weak<Table>, Name, FencingToken)>>);

impl Renewals {
    /// Those of the `with_key` that is acquiring on this thread.
    pub(super) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(|current| current.borrow().clone()).ok()?
    }

    /// Awaits `acquiring`, with these as the current ones during each poll.
    pub(super) async fn request<T>(self: &Arc<Self>, mut acquiring: KeyedFuture<'_, T>) -> Result<T> {
        poll_fn(|cx| {
            let _outer =
                Restore(CURRENT.try_with(|current| current.replace(Some(self.clone()))).ok().flatten());
            acquiring.as_mut().poll(cx)
        })
        .await
    }

    pub(super) fn add(&self, table: &Arc<Table>, name: Name, token: FencingToken) {
        locked(&self.0).push((Arc::downgrade(table), name, token));
    }
}

impl Drop for Renewals {
    fn drop(&mut self) {
        for (table, name, token) in locked(&self.0).drain(..) {
            if let Some(table) = table.upgrade() {
                table.stop_renewing(&name, token);
            }
        }
    }
}

/// Puts the earlier value back, even after a panic.
struct Restore(Option<Arc<Renewals>>);

impl Drop for Restore {
    fn drop(&mut self) {
        let _ = CURRENT.try_with(|current| current.replace(self.0.take()));
    }
}
