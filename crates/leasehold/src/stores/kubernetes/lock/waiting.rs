//! Waits for a lock without writing to its Lease. Waiters share one watch per Lease, and race for the lock
//! when it may be free.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value as Json;

use super::cache::{Lock, version_of};
use crate::clock::host::{self, Branch};
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::stores::kubernetes::client::connection::Client;
use crate::types::{Error, ErrorKind, Result, Ticket};

/// The longest random delay before a waiter resends its claim. During the delay, most waiters see that
/// another has won.
const RACE: Duration = Duration::from_millis(40);
/// Waiters read the Lease at least this often, in case the watch is silently broken.
const POLL: Duration = Duration::from_secs(10);
/// The time between reads while the server's `Date` has not yet reached the end of a hold.
const EXPIRY_POLL: Duration = Duration::from_millis(200);
/// How long a watch outlasts the last sign of a waiter.
const LINGER: Duration = Duration::from_secs(12);
/// How long the server keeps one watch open.
const WATCH_SECONDS: u64 = 120;
/// The initial and the maximum pause after a failed watch. The pause doubles with each failure.
const BACKOFF: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// Waits until the claim should be resent.
pub(crate) async fn wait(client: &Arc<Client>, lock: &Arc<Lock>, ticket: &Ticket) {
    loop {
        let changed = lock.changed.notified();
        let due = resend_at(lock, ticket);
        if due > clock::now() {
            keep_watching(client, lock);
            clock::timeout_at(due, changed).await;
            continue;
        }
        clock::sleep(clock::jitter(RACE)).await;
        if resend_at(lock, ticket) <= clock::now() {
            return;
        }
    }
}

fn resend_at(lock: &Lock, ticket: &Ticket) -> Instant {
    const AT_ONCE: Instant = Instant::since_boot(Duration::ZERO);
    let Some(reading) = lock.latest() else { return AT_ONCE };
    let (lease, time) = (&reading.lease, reading.time);
    let has_missed_events = locked(&lock.watch).failed_at > Some(time.sent);
    if has_missed_events || lease.obstacles() != ticket.session && !lease.is_closed() {
        return AT_ONCE;
    }
    // The id spreads the reads of different processes.
    let poll = time.received.plus(POLL / 2 + POLL / 2 * ticket.id.as_bytes()[15].into() / 255);
    let change = lease.next_change(ticket.id).map_or(Instant::FAR, |at| time.when(at));
    poll.min(change.max(time.received.plus(EXPIRY_POLL)))
}

fn keep_watching(client: &Arc<Client>, lock: &Arc<Lock>) {
    let until = clock::now().plus(LINGER);
    if locked(&lock.watch).until.replace(until).is_some() {
        return;
    }
    let (runtime, client, lock) = (&client.runtime, client.clone(), lock.clone());
    spawn_boxed(runtime, async move {
        tokio::select! {
            biased;
            () = until_unwanted(&lock) => {}
            never = watch(&client, &lock) => match never {},
        }
    });
}

async fn until_unwanted(lock: &Lock) {
    loop {
        let until = {
            let mut watch = locked(&lock.watch);
            watch.until.take_if(|until| *until <= clock::now());
            watch.until
        };
        let Some(until) = until else { return };
        clock::sleep_until(until).await;
    }
}

async fn watch(client: &Client, lock: &Lock) -> Infallible {
    let (mut version, mut pause) = (lock.latest().map_or(0, |reading| reading.version), BACKOFF[0]);
    loop {
        let (began, from) = (clock::now(), version);
        let deadline = began.plus(Duration::from_secs(WATCH_SECONDS)).plus(client.timeout);
        let outcome =
            clock::timeout_at(deadline, client.pool.watch(follow(client, lock, &mut version))).await;
        let has_worked = version > from && from > 0 || clock::now().since(began) > BACKOFF[1];
        if has_worked {
            pause = BACKOFF[0];
        }
        match outcome {
            Some(Ok(())) if has_worked => continue,
            Some(Err(error)) => {
                // The version may have expired.
                version = 0;
                tracing::debug!(%error, lock = %lock.name, "the watch failed, so waiters poll");
            }
            _ => {}
        }
        clock::sleep(pause / 2 + clock::jitter(pause)).await;
        pause = (pause * 2).min(BACKOFF[1]);
        locked(&lock.watch).failed_at = Some(clock::now());
        lock.changed.notify_waiters();
    }
}

/// Records the events after `version` until the server ends the watch. If `version` is 0, the first event is
/// the present state.
async fn follow(client: &Client, lock: &Lock, version: &mut u64) -> Result<()> {
    let from = if *version == 0 { String::new() } else { format!("&resourceVersion={version}") };
    let query = format!(
        "?watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}&fieldSelector=metadata.name%3D{}{from}",
        lock.object
    );
    let (mut response, mut buffer) = (client.stream(client.leases(&query)).await?, Vec::new());
    while response.read(&mut buffer, ErrorKind::Unavailable).await? {
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let event: Json = serde_json::from_slice(buffer.drain(..=end).as_slice()).unwrap_or_default();
            let object = &event["object"];
            *version = version_of(object);
            match event["type"].as_str() {
                Some("ADDED" | "MODIFIED") => lock.hear(object.clone(), *version)?,
                Some("DELETED") => lock.hear(Json::Null, *version)?,
                Some("BOOKMARK") => {}
                _ => {
                    if object["code"] == 410 {
                        host::reached(Branch::KubernetesExpiredWatch);
                    }
                    return Err(Error::unavailable(format!("the watch has ended: {}", object["message"])));
                }
            }
        }
    }
    Ok(())
}
