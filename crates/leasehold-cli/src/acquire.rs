//! Acquires locks on behalf of `run`, `hold` and `acquire`.

use std::pin::pin;
use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::{Connector, Error, ErrorKind, GuardSet, Holder, Locks, MutexSet, Name};
use tokio::sync::mpsc::unbounded_channel;

use crate::child::{self, Outside, Signals};
use crate::connect::connect;
use crate::exit::{self, Ended};
use crate::nested::Enclosing;
use crate::plan::{Patience, Wanted, human, title};
use crate::status::Reporter;
use crate::{telemetry, view};

const FIND_HOLDER: Duration = Duration::from_secs(2);
/// How long a plain run waits for the slowest nodes of a quorum when it connects.
const QUORUM_GRACE: Duration = Duration::from_millis(20);
/// The longest delay accepted to make new locks visible to `ls`.
const REGISTER: Duration = Duration::from_secs(1);
/// The time limit for releasing a lock that is already lost.
pub(crate) const LOST_RELEASE: Duration = Duration::from_millis(500);

/// The status to exit with, if the event requests termination.
pub(crate) fn ending(outside: Outside) -> Option<Ended> {
    match outside {
        Outside::Signal(number, _) if child::asks_to_end(number) => number.try_into().ok().map(Ended::Signal),
        Outside::Signal(..) => None,
        Outside::FrontGone => Some(exit::FAILURE.into()),
    }
}

/// Runs `work`. A termination signal cancels it and yields the status to exit with.
pub(crate) async fn unless_ended<T>(
    signals: &mut Signals,
    work: impl Future<Output = T>,
) -> Result<T, Ended> {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            // Signals first: one that arrived before the work finished must be seen, even if it only suspends
            // the job.
            biased;
            outside = signals.next() => {
                if let Some(code) = ending(outside) {
                    return Err(code);
                }
            }
            done = &mut work => return Ok(done),
        }
    }
}

/// Connects and acquires the locks. `None` means that they stayed busy, which has been reported.
pub(crate) async fn ask(
    store: &str,
    wanted: &Wanted,
    reporter: &Reporter,
) -> Result<(Locks, Option<GuardSet>), Error> {
    let started = clock::now();
    let enclosing = Enclosing::find();
    let mut store = Connector::new(store);
    // A handle or a record outlives this process, so it should reach every node first. A nested run reads,
    // which waits for all nodes anyway.
    if wanted.is_renewed && wanted.keeps.is_zero() && enclosing.is_none() {
        store = store.quorum_grace(QUORUM_GRACE);
    }
    let locks = connect(store, wanted.store_deadline(started), |down| reporter.progress(down)).await?;
    // The number of labels is bounded, because every name comes from the command line.
    let locks = locks.metric_labels(telemetry::MOST_LABELS, |name| Some(telemetry::label(name)));
    let most = locks.guarantees().most_ttl;
    if wanted.keeps > most {
        let what = format!(
            "this store keeps records for at most {}, but --once-per needs {}; use a shorter period or another store",
            human(most),
            human(wanted.keeps)
        );
        return Err(Error::invalid(what).on_store(&locks.location()));
    }
    let mutex = locks.all(wanted.names.iter().map(Name::as_bytes)).ttl(wanted.ttl);
    let mut mutex = mutex.wait_for_store(wanted.waits_for_store);
    if let Some(label) = &wanted.label {
        mutex = mutex.label(label);
    }
    if let Some(owner) = &wanted.owner {
        mutex = mutex.owner(owner);
    }
    for (key, value) in &wanted.metadata {
        mutex = mutex.metadata(key, value);
    }
    let was_busy = match mutex.try_lock().await {
        Ok(Some(guard)) => return Ok((locks, Some(guard))),
        Ok(None) => true,
        Err(error) if wanted.waits_for_store && error.is_transient() => false,
        Err(error) => return Err(error),
    };
    if wanted.patience != Patience::None {
        enclosing.refuse_deadlock(&locks, &wanted.names).await?;
        let deadline = wanted.deadline(started);
        match Box::pin(wait(&locks, mutex, wanted, deadline, reporter)).await {
            Ok(Some(guard)) => return Ok((locks, Some(guard))),
            Ok(None) => {}
            Err(error) if error.kind() == ErrorKind::Busy => {}
            // The deadline passed while a request was in flight.
            Err(error) if was_busy && error.kind() == ErrorKind::Unknown && clock::now() >= deadline => {}
            Err(error) => return Err(error),
        }
    }
    let (name, holder, who) = find_holder(&locks, wanted).await;
    let gave_up = match wanted.patience {
        Patience::For(span) => format!("; gave up after {}", human(span)),
        _ => String::new(),
    };
    reporter.busy(holder.as_ref(), format!("{name} is held by {who}{gave_up}"));
    Ok((locks, None))
}

/// Waits for the locks and reports each change of holder.
async fn wait(
    locks: &Locks,
    mutex: MutexSet,
    wanted: &Wanted,
    deadline: Instant,
    reporter: &Reporter,
) -> Result<Option<GuardSet>, Error> {
    let (name, holder, who) = find_holder(locks, wanted).await;
    reporter.waiting(holder.as_ref(), format!("waiting for {name}, held by {who}"));
    let mut reported = holder.and_then(|holder| holder.id);
    let (sender, mut tickets) = unbounded_channel();
    let mutex = mutex.on_wait(move |ticket| drop(sender.send(ticket.clone())));
    let mut granted = pin!(async {
        match wanted.patience {
            Patience::Endless => mutex.lock().await.map(Some),
            _ => mutex.lock_for(deadline.since(clock::now())).await,
        }
    });
    loop {
        let ticket = tokio::select! {
            biased;
            granted = &mut granted => return granted,
            Some(ticket) = tickets.recv() => ticket,
        };
        if let Some(holder) = ticket.holder().filter(|holder| holder.id.is_some() && holder.id != reported) {
            reported = holder.id;
            reporter.waiting(
                Some(holder),
                format!("waiting for {}, now held by {}", ticket.name, view::who_and_why(holder)),
            );
        }
    }
}

/// Makes the locks visible to `ls` on stores that list them only after a renewal. A failure merely delays
/// that.
pub(crate) async fn register(locks: &Locks, guard: &GuardSet, ttl: Duration) {
    if !locks.guarantees().lists_at_once {
        let _ = clock::timeout_at(clock::now().plus(REGISTER.min(ttl / 10)), guard.extend(ttl)).await;
    }
}

/// The first busy lock, its holder, and a description of holder and store. Used only for messages, so errors
/// are ignored.
async fn find_holder(locks: &Locks, wanted: &Wanted) -> (String, Option<Holder>, String) {
    let (until, store) = (clock::now().plus(FIND_HOLDER), view::store(locks));
    for name in &wanted.names {
        let Some(Ok(view)) = clock::timeout_at(until, locks.show(name.as_bytes())).await else { break };
        if let Some(holder) = &view.holder {
            let age = view::age(holder.since_unix_micros, &view);
            let age = age.map_or_else(String::new, |age| format!(" for {}", view::brief(age)));
            let who = format!("{}{age} ({store})", view::who_and_why(holder));
            return (name.to_string(), view.holder, who);
        }
    }
    (title(&wanted.names), None, format!("another process ({store})"))
}
