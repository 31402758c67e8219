//! Asks the store why it no longer has a lock, after the loss has been reported.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle;

use super::catalog::TARGET;
use super::throttle::Throttle;
use crate::clock::task::{catch_panic, spawn_boxed};
use crate::clock::{self, Clock};
use crate::store::Store;
use crate::store::breaking::{BreakSearch, RecordedBreak, describe_author, find_break};
use crate::store::lease::DEFAULT_TTL;
use crate::types::{Escaped, Fencing, FencingToken, Held, Name, Query};

/// The time limit of a whole look-up.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What the store says about a lock that it no longer has.
#[derive(Debug)]
#[doc(hidden)]
pub enum Removal {
    /// The lock was broken.
    Broken(RecordedBreak),
    /// The server has restarted, evicts keys or was restored, as this text says.
    Server(String),
    /// No break of this grant is recorded, and the server reports nothing else.
    Unexplained,
}

/// The result of a look-up.
pub(crate) struct Answer {
    pub(crate) removal: Removal,
    /// Whether the break of another grant of the lock is recorded.
    has_other_break: bool,
}

/// Looks up what happened to the grant of `token`, whose leases lasted `ttl`. Returns `None` if the store refuses, or
/// does not reply in time.
pub(crate) async fn look_up(
    store: &dyn Store,
    clock: &Clock,
    name: &Name,
    token: FencingToken,
    ttl: Duration,
) -> Option<Answer> {
    let deadline = clock.now().plus(TIMEOUT);
    let read_break = async {
        let page = store.inspect(&Query::One(name.clone())).await.ok()?;
        find_break(store, page.items.first()?, token).await.ok()
    };
    let search = clock.timeout_at(deadline, read_break).await?;
    let has_other_break = matches!(search, Some(BreakSearch::OfOtherGrant));
    let answer = |removal| Answer { removal, has_other_break };
    let otherwise = match search {
        Some(BreakSearch::Found(found)) => return Some(answer(Removal::Broken(found))),
        Some(BreakSearch::OfOtherGrant | BreakSearch::NoRecord) => Some(Removal::Unexplained),
        None => None,
    };
    let of_server = clock.timeout_at(deadline, store.explain_removal(name, ttl)).await.flatten();
    of_server.map(Removal::Server).or(otherwise).map(answer)
}

/// Runs one look-up at a time on the keeper's thread. Nothing waits for it, and it ends with that thread.
#[derive(Debug)]
pub(crate) struct Removals {
    store: Weak<dyn Store>,
    runtime: Handle,
    process: u32,
    /// How many locks were removed since the running look-up began, including its own. Zero if none is running.
    batch: Arc<AtomicU64>,
    throttle: Throttle,
}

impl Removals {
    pub(crate) fn new(store: &Arc<dyn Store>, runtime: Handle) -> Self {
        let store = Arc::downgrade(store);
        Self {
            store,
            runtime,
            process: clock::process(),
            batch: Arc::default(),
            throttle: Throttle::default(),
        }
    }

    pub(super) fn explain(&self, held: &Held, clock: &Clock) {
        let Some((store, token)) = self.store.upgrade().zip(held.token) else { return };
        let is_forked = clock::process() != self.process;
        if is_forked || self.batch.fetch_add(1, Ordering::Relaxed) > 0 {
            return;
        }
        if self.throttle.admit(clock.now()).is_none() {
            self.batch.store(0, Ordering::Relaxed);
            return;
        }
        let (batch, clock, name) = (self.batch.clone(), clock.clone(), held.name.clone());
        let ttl = held.extend.unwrap_or(DEFAULT_TTL);
        spawn_boxed(&self.runtime, async move {
            let answer = look_up(&*store, &clock, &name, token, ttl).await;
            let locks = batch.swap(0, Ordering::Relaxed);
            if let Some(answer) = answer {
                catch_panic(|| log(&*store, &name, locks, answer));
            }
        });
    }
}

fn log(store: &dyn Store, name: &Name, locks: u64, answer: Answer) {
    let (locks, found) = match answer.removal {
        // A break says nothing about the other locks.
        Removal::Broken(RecordedBreak { record, .. }) => {
            let author = describe_author(&record);
            let text = format!("it was broken by {author}: {}", record.label.unwrap_or_default());
            (1, Escaped(text.as_bytes()).to_string())
        }
        Removal::Server(text) => (locks, text),
        Removal::Unexplained if answer.has_other_break => (
            locks,
            format!(
                "the last recorded break of {name} is of another holder \
                 (did a later break replace the record, or was the lock deleted?)"
            ),
        ),
        // Only the program itself can delete a lock from its own memory.
        Removal::Unexplained if store.guarantees().fencing == Fencing::Process => return,
        Removal::Unexplained => (
            locks,
            format!("no break is recorded for {name} (did the store lose its data, or was it deleted?)"),
        ),
    };
    // As a string, which subscribers quote, so that a break's reason cannot pass for further fields.
    tracing::warn!(target: TARGET, lock = %name, locks, found, "after a loss");
}
