//! The calls that wait for a lock, so that an exiting process can withdraw them from any thread.

use std::future::{pending, poll_fn};
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::thread::{self, ThreadId};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use leasehold::{Locks, clock};
use pyo3::prelude::*;

use crate::call::{Call, Reply, reply};
use crate::process::{PerProcess, locked};

/// How long an exit waits for the store. A claim that stays behind can leave its lock idle for much longer.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A call with its connection, which its `Store` forgets when it is closed. Empty once it is withdrawn.
type Wait = Mutex<Option<(BoxFuture<'static, leasehold::Result<Reply>>, Option<Locks>)>>;

#[derive(Default)]
struct Waits {
    all: Vec<Weak<Wait>>,
    /// The length at which the ended ones are next removed.
    limit: usize,
    /// The thread that is ending the process. It can still lock, as in a destructor.
    exiting: Option<ThreadId>,
}

static WAITS: PerProcess<Mutex<Waits>> = PerProcess::new();

/// A call that [`withdraw_waits`] cancels. It then never returns, like any daemon thread of an exiting interpreter.
pub(crate) fn until_exit(
    locks: Option<Locks>,
    future: impl Future<Output = leasehold::Result<Reply>> + Send + 'static,
) -> Call {
    let mut waits = locked(WAITS.current());
    if waits.exiting.is_some_and(|exiting| exiting != thread::current().id()) {
        return Call::new(pending());
    }
    if waits.all.len() > waits.limit {
        waits.all.retain(|wait| wait.strong_count() > 0);
        waits.limit = 2 * waits.all.len();
    }
    let wait: Arc<Wait> = Arc::new(Mutex::new(Some((Box::pin(future), locks))));
    waits.all.push(Arc::downgrade(&wait));
    Call::new(poll_fn(move |context| {
        locked(&wait).as_mut().map_or(Poll::Pending, |(it, _)| it.as_mut().poll(context))
    }))
}

/// Cancels all waits. If there were any, returns a call that waits for the release of their claims.
#[pyfunction]
pub(crate) fn withdraw_waits() -> Option<Call> {
    let closed = Waits { exiting: Some(thread::current().id()), ..Waits::default() };
    let waits = std::mem::replace(&mut *locked(WAITS.current()), closed);
    // All are taken before any is dropped, because one that leaves may pass the lock to the next.
    let (futures, connections): (Vec<_>, Vec<_>) =
        waits.all.iter().filter_map(Weak::upgrade).filter_map(|it| locked(&it).take()).unzip();
    if futures.is_empty() {
        return None;
    }
    drop(futures);
    let closed = join_all(connections.into_iter().flatten().map(Locks::close));
    let closed = clock::timeout_at(clock::now().plus(WITHDRAWAL_TIMEOUT), closed);
    Some(Call::new(async move { Ok(reply(closed.await.is_some())) }))
}
