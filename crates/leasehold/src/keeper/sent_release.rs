//! The first attempt to release a dropped guard, which `drop` itself sends if the store allows it.
//!
//! That spares the release a detour through the keeper's thread, and lets the caller's next claim follow it without
//! waiting. Everything else is left to the keeper: the reply, the retries and the reports.

use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use crate::clock::task::catch_panic;
use crate::observe::outages::Request;
use crate::store::Store;
use crate::types::{Held, Released, Result};

pub(super) struct SentRelease {
    pub(super) request: Request,
    reply: BoxFuture<'static, Result<Released>>,
}

impl SentRelease {
    /// Never blocks. Returns `None` if the keeper must send the release.
    pub(super) fn send(store: &Arc<dyn Store>, held: &Held, request: Request) -> Option<Self> {
        if !store.keeps_order(&held.name, 0) {
            return None;
        }
        let store = store.clone();
        let held = Held { is_unattended: true, ..held.clone() };
        let mut reply = async move { store.release(&held).await }.boxed();
        // It needs no waker, because the keeper polls it again in any case.
        Some(match catch_panic(|| reply.poll_unpin(&mut Context::from_waker(Waker::noop())))? {
            Poll::Pending => Self { request, reply },
            Poll::Ready(reply) => Self { request, reply: ready(reply).boxed() },
        })
    }

    pub(super) async fn reply(self) -> Result<Released> {
        self.reply.await
    }
}

impl fmt::Debug for SentRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SentRelease")
    }
}
