//! Keeps a Sentinel master confirmed, in the background.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};

use super::replicas::{Answer, ask, ask_for_replicas};
use super::{CUT_OFF, RECHECK, REMEDY};
use crate::clock;
use crate::clock::host::{self, Branch};
use crate::clock::task::{Task, catch_panic, spawn_boxed};
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::connection::connector::Connector;
use crate::stores::redis::client::sentinel::support::{self, Search};
use crate::stores::redis::state::standing::Verdict;

const CHECKS_PER_WINDOW: u32 = 5;
/// The pause between checks of a master that is cut off, or of which no sentinel has told yet.
const SLOW_RECHECK: Duration = Duration::from_secs(1);
/// The longest that a check waits for the sentinels. Two checks must fit into the successor's grace period.
const SENTINEL_PATIENCE: Duration = Duration::from_secs(1);

/// Starts the task that checks the master until the connector is dropped.
pub(in crate::stores::redis) fn spawn_checks(connector: &Arc<Connector>) {
    if !connector.context.config.grace.is_off() {
        spawn_boxed(&connector.context.runtime, keep_checking(Arc::downgrade(connector)));
    }
}

async fn keep_checking(connector: Weak<Connector>) {
    let mut is_urgent = false;
    while let Some(strong) = connector.upgrade() {
        let (context, started) = (strong.context.clone(), clock::now());
        let partition = &context.partition;
        let was_cut_off = partition.verdict() == Verdict::CutOff;
        let Some(has_answered) = check_in_term(&strong, is_urgent).await else { continue };
        partition.standing().conclude(has_answered, started, clock::now());
        let is_cut_off = partition.verdict() == Verdict::CutOff;
        if is_cut_off && !was_cut_off {
            host::reached(Branch::MasterCutOff);
            context.shared.request_revalidation();
            catch_panic(|| tracing::warn!(store = %context.location, advice = REMEDY, "{CUT_OFF}"));
        }
        partition.checked.send_replace(Some(started));
        is_urgent = is_cut_off || has_answered && partition.standing().lacks_a_replica();
        let pause = match partition.standing().deployment {
            Some(_) if is_urgent && !is_cut_off => RECHECK,
            Some(deployment) if !is_urgent => deployment.window / CHECKS_PER_WINDOW,
            _ => SLOW_RECHECK,
        };
        let wanted = partition.wanted.clone();
        drop((strong, context));
        clock::timeout_at(clock::now().plus(pause), wanted.notified()).await;
    }
}

/// Gives a check up when the master changes. The old one may stay silent for as long as the URL's `timeout`.
async fn check_in_term(connector: &Arc<Connector>, is_urgent: bool) -> Option<bool> {
    let (mut terms, term) = (connector.terms(), connector.term());
    let has_ended = async move { terms.wait_for(|now| *now != term).await.is_ok() };
    match select(pin!(check(connector, is_urgent)), pin!(has_ended)).await {
        Either::Left((has_answered, _)) => has_answered,
        Either::Right(_) => None,
    }
}

/// The connection to check, unless the master is trusted anyway or nothing depends on it.
fn subject(connector: &Connector) -> Option<Arc<Connection>> {
    let (connection, is_waiting) = (connector.in_use()?, connector.context.waiting.has_waiters());
    let (mut standing, now) = (connector.context.partition.standing(), clock::now());
    standing.withheld_on.take_if(|generation| *generation != connection.generation);
    // Without enough sentinels to ask directly, each grant after a rest would wait in `settle`.
    let listed = connector.context.sentinels()?.hosts.len();
    if is_waiting || standing.deployment.is_some_and(|it| listed < it.half(listed)) {
        standing.record_use(now);
    }
    (standing.deployment.is_some() && standing.withheld_on.is_none() && !standing.rest(now))
        .then_some(connection)
}

/// Asks the master for its replicas, and the sentinels only if some are missing. Returns whether the master has
/// answered, or `None` if a pause of this process or of the master makes it necessary to check again.
async fn check(connector: &Arc<Connector>, is_urgent: bool) -> Option<bool> {
    let (context, partition) = (&connector.context, &connector.context.partition);
    let Some(connection) = subject(connector) else { return Some(false) };
    let is_settled = is_urgent || settle(connector, &connection).await;
    let sent = clock::now();
    let has_answered = match ask_for_replicas(&connection, sent.plus(context.timeout() / 2)).await {
        // The master may have resumed only just before this answer.
        Answer::Told(_) if !is_settled && partition.standing().has_lapsed(clock::now()) => return None,
        Answer::Told(replicas) => {
            partition.standing().record_replicas(&replicas, sent);
            true
        }
        Answer::Withheld => {
            partition.standing().withheld_on = Some(connection.generation);
            return Some(false);
        }
        Answer::Silent => false,
    };
    if !has_answered || partition.standing().lacks_a_replica() {
        let patience = (context.timeout() / 2).min(SENTINEL_PATIENCE);
        // Only a client that cannot hold a lock yet has time for slow dials.
        let may_hold = partition.standing().was_ever_confirmed();
        let deadline = if may_hold { clock::now().plus(patience) } else { context.dial_deadline(patience) };
        let search = match (has_answered, is_urgent) {
            // A sentinel on the master's host may be about to resume too.
            (false, _) => Search::Answers,
            (true, false) => Search::Greetings,
            (true, true) => Search::Redial,
        };
        let heard = clock::timeout_at(deadline, hear(connector, &connection, search)).await;
        if heard.is_none() && clock::now() > deadline.plus(RECHECK) {
            return None;
        }
    }
    Some(has_answered && connector.uses(&connection))
}

/// After a confirmation has run out, gives the servers a moment, unless the sentinels answer directly. A server that
/// resumes takes the old reports in its sockets for new ones, until it has read what follows them.
///
/// Returns whether the master was running during that moment.
async fn settle(connector: &Arc<Connector>, connection: &Arc<Connection>) -> bool {
    let has_lapsed = || connector.context.partition.standing().has_lapsed(clock::now());
    if !has_lapsed() {
        return false;
    }
    let answers = hear(connector, connection, Search::Answers);
    let is_running = ask(connection, &["PING"], connector.context.deadline()).await.is_some();
    let settled = clock::now().plus(RECHECK);
    clock::timeout_at(settled, answers).await;
    if has_lapsed() {
        clock::sleep_until(settled).await;
    }
    is_running
}

/// Asks the sentinels in a task of its own, so that an answer still counts after its check has ended.
fn hear(connector: &Arc<Connector>, connection: &Arc<Connection>, search: Search) -> Task {
    // While sentinels are silent these tasks overlap, so a strong reference would keep a dropped store alive.
    let (this, context, connection) =
        (Arc::downgrade(connector), connector.context.clone(), connection.clone());
    spawn_boxed(&connector.context.runtime, async move {
        let heard_at = support::heard_at(&context, &this, search).await;
        // News of a failover takes the connection out of use.
        if let Some(heard_at) = heard_at.filter(|_| this.upgrade().is_some_and(|it| it.uses(&connection))) {
            context.partition.standing().record_sentinels(heard_at);
        }
    })
}
