//! A request and its reply, which are independent of all others, as if each had its own connection.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::io;

use leasehold::clock::{Instant, sleep};
use tokio::sync::oneshot;

use super::routes::{Fate, added_delay, is_down, lost_in_silence};
use crate::machine::Machine;
use crate::plan::plan;
use crate::random::pick;
use crate::scheduler::spawn;
use crate::trace;

thread_local! {
    static SCRIPTS: RefCell<BTreeMap<Machine, VecDeque<Fate>>> = RefCell::default();
    /// By client and server: how often their connections have gone silent.
    static SILENCES: RefCell<BTreeMap<(Machine, Machine), u32>> = RefCell::default();
    /// By client: when a reply last left a connection in its pool. An HTTP client connects only if its pool is
    /// empty, so a refusal removes the entry.
    static POOLED: RefCell<BTreeMap<Machine, Instant>> = RefCell::default();
    /// By client: when it last used the connections that have gone silent, and how many are still in its pool.
    static DEAD_POOLS: RefCell<BTreeMap<Machine, (Instant, u8)>> = RefCell::default();
}

pub(super) fn reset() {
    drop((SCRIPTS.take(), SILENCES.take(), POOLED.take(), DEAD_POOLS.take()));
}

/// The exchanges that are under way never end.
pub(super) fn silence_all(client: Machine, server: Machine) {
    SILENCES.with_borrow_mut(|silences| *silences.entry((client, server)).or_default() += 1);
    let count = pick(&[1, 32]);
    if let Some(used) = POOLED.with_borrow(|pooled| pooled.get(&client).copied()) {
        DEAD_POOLS.with_borrow_mut(|pools| pools.insert(client, (used, count)));
    }
}

/// Whether a request gets a silent connection, from a pool that the current process has used `since` then.
pub(crate) fn takes_a_silent_connection(since: Instant) -> bool {
    let is_silent = DEAD_POOLS.with_borrow_mut(|pools| {
        let pool = pools.get_mut(&Machine::current()).filter(|(used, left)| since <= *used && *left > 0);
        pool.map(|(_, left)| *left -= 1).is_some()
    });
    if is_silent {
        trace!("-> a silent connection");
        lost_in_silence(Machine::current());
    }
    is_silent
}

/// Decides the fates of the next exchanges with `server`.
pub fn script(server: Machine, fates: impl IntoIterator<Item = Fate>) {
    SCRIPTS.with_borrow_mut(|scripts| scripts.entry(server).or_default().extend(fates));
}

/// Sends a request at once. `work` runs on `server` when it arrives, even if the caller is gone by then.
///
/// The error is `ConnectionRefused` if nothing was sent. `ConnectionReset` says nothing about the outcome,
/// and may take as long as the plan's longest delay.
pub fn exchange<T: Send + 'static, F: Future<Output = T> + 'static>(
    server: Machine,
    work: F,
) -> impl Future<Output = io::Result<T>> + Send + use<T, F> {
    let (plan, client, (sender, reply)) = (plan(), Machine::current(), oneshot::channel());
    let scripted = SCRIPTS.with_borrow_mut(|scripts| scripts.get_mut(&server)?.pop_front());
    let fate = if is_down(server) { Fate::Refused } else { scripted.unwrap_or_else(Fate::draw) };
    if fate != Fate::Delivered {
        trace!("-> {server:?}: {fate:?}");
    }
    let there = if let Fate::Slow(delay) | Fate::Late(delay) = fate { delay } else { plan.delay() };
    let (there, is_answered) = (
        there + added_delay(client, server),
        matches!(fate, Fate::Delivered | Fate::Slow(_) | Fate::SlowReply(_)),
    );
    let patience = if plan.is_stormy() && fastrand::bool() { plan.long_delay() } else { plan.latency * 4 };
    if !matches!(fate, Fate::Refused | Fate::Lost) {
        let sender = is_answered.then_some(sender);
        spawn(server, async move {
            sleep(there).await;
            if is_down(server) {
                return;
            }
            let output = work.await;
            if let Some(sender) = sender {
                let back = if let Fate::SlowReply(delay) = fate { delay } else { plan.delay() };
                sleep(back + added_delay(client, server)).await;
                drop(sender.send(output));
            }
        });
    }
    let silences = move || SILENCES.with_borrow(|silences| silences.get(&(client, server)).copied());
    let before = silences();
    async move {
        if fate == Fate::Refused {
            POOLED.with_borrow_mut(|pooled| pooled.remove(&client));
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let reply = reply.await;
        if silences() != before {
            lost_in_silence(client);
            return pending().await;
        }
        if let Ok(output) = reply {
            POOLED.with_borrow_mut(|pooled| pooled.insert(client, client.now().boot));
            return Ok(output);
        }
        sleep(patience).await;
        Err(io::ErrorKind::ConnectionReset.into())
    }
}
