//! Pausing, stopping and retiring a job.

use std::time::Duration;

use super::card::Card;
use super::history::{Entry, History, State};
use super::job::RETRY_INTERVAL;
use super::orders::{Orders, Pause};
use super::period::DAY;
use super::record::{self, LATEST_PREFIX, Run, Target, Tick};
use super::schedule::Schedule;
use super::slot::Slot;
use crate::api::locks::Locks;
use crate::clock::task::shielded;
use crate::store::breaking::Broken;
use crate::store::note;
use crate::types::{CARD_KIND, Error, ErrorKind, HISTORY_KIND, JOB_KINDS, Name, Result};

const MAX_REASON_BYTES: usize = 300;
/// Assumed if neither the store nor the run tells the length of its lease.
const UNKNOWN_LEASE: Duration = Duration::from_secs(60);

impl Locks {
    /// Lets the job `name` start no run for `span`, or gives its pause this new end. A run that has started goes on.
    /// A tick that falls into the pause is [skipped](super::PastRun::pause), even if it gets the lock afterwards.
    /// Slots and recorded runs fail with `Paused`. Version 0.1.2 and earlier ignore a pause.
    ///
    /// # Errors
    /// `Invalid` for an invalid name, a reason of over 300 bytes, or a span that is under a second or longer than
    /// the store keeps notes; or any store error.
    ///
    /// # Cancel safety
    /// The job may or may not be paused.
    pub async fn pause_job(&self, name: impl AsRef<[u8]>, span: Duration, reason: &str) -> Result<Pause> {
        check_reason(reason)?;
        let pause = |orders: &mut Orders, now| {
            let most = self.orders_retention();
            if (Duration::from_secs(1)..=most).contains(&span) {
                orders.pause(now, now + span, reason);
                return orders
                    .current(now)
                    .ok_or_else(|| Error::invalid("the clock is beyond the year 9999"));
            }
            Err(Error::invalid(format!(
                "on this store, a pause lasts from 1 s to {} hours",
                most.as_secs() / 3600
            )))
        };
        self.change_orders(&Name::new(name)?, true, pause).await
    }

    /// Ends the pause of the job `name`. Returns whether it had one.
    ///
    /// # Errors
    /// `Invalid` for an invalid name, or any store error.
    ///
    /// # Cancel safety
    /// The pause may or may not have ended.
    pub async fn resume_job(&self, name: impl AsRef<[u8]>) -> Result<bool> {
        self.change_orders(&Name::new(name)?, true, |orders, now| Ok(orders.resume(now))).await
    }

    /// Stops the run of the job `name` and returns it, or `None` if it is not running.
    ///
    /// First its tick or slot is recorded as failed with code 123, which not even
    /// [`retry_failed`](Schedule::retry_failed) repeats. Then its lock is [broken](Self::break_lock). This call
    /// frees the lock and returns once the run has reported its exit code, or its lease has ended. It waits out
    /// a grace period.
    ///
    /// # Errors
    /// `Invalid` for an invalid name or a reason of over 300 bytes, `Busy` if the lock changed hands meanwhile, or
    /// any store error.
    ///
    /// # Cancel safety
    /// The tick may be settled while its run goes on. A broken lock becomes free after the lease.
    pub async fn stop_job(&self, name: impl AsRef<[u8]>, reason: &str) -> Result<Option<Entry>> {
        check_reason(reason)?;
        let name = Name::new(name)?;
        let card = self.reading(CARD_KIND, &name).await?.record().and_then(Card::decode);
        let history = self.read_history(name.clone(), card.as_ref()).await?;
        let Some(run) = history.runs().first().filter(|run| run.state == State::Running) else {
            return Ok(None);
        };
        let attempt = history.attempt.as_ref().filter(|attempt| attempt.token == run.token.get());
        if let Some(target) =
            attempt.map_or_else(|| target_of_release_4(&history, run), |it| it.target.clone())
        {
            Box::pin(self.settle_tick(&name, run, &target)).await?;
        }
        let mut broken = match self.break_run(&name, run, attempt.map(|it| it.ttl), reason).await? {
            Broken::Broken(broken) => broken,
            Broken::NotHeld => return Ok(Some(run.clone())),
            Broken::HolderChanged(holder) => {
                let error =
                    Error::new(ErrorKind::Busy, format!("the run has ended, and {holder} has the lock"));
                return Err(error.for_name(&name).advise("if that is running too, stop the job again"));
            }
        };
        while !broken.free_in().is_zero() {
            self.clock().sleep(RETRY_INTERVAL.min(broken.free_in())).await;
            if self.has_exited(&name, run).await {
                broken.end_delay();
            }
        }
        // If this fails, the lock expires.
        let _ = broken.pass_on().await;
        Ok(Some(run.clone()))
    }

    /// Breaks the lock of a run for the length of its lease, after a grace period if need be.
    async fn break_run(
        &self,
        name: &Name,
        run: &Entry,
        ttl: Option<Duration>,
        reason: &str,
    ) -> Result<Broken> {
        let mut grace = self.grace_wait();
        loop {
            let holder = self.show(name.as_bytes()).await?.holder.unwrap_or_default();
            // After a hand-off within a process, the store has a smaller token than the run.
            let token = holder.token.map_or(run.token, |token| token.min(run.token));
            // The holder may renew once more before the break.
            let renewed = holder.remaining.map(|left| left.saturating_add(left / 4));
            let lease = renewed.max(ttl).unwrap_or(UNKNOWN_LEASE);
            match self.break_lock(name.as_bytes(), token, reason, lease).await {
                Err(error) if grace.outlasts(&error).await => {}
                broken => return broken,
            }
        }
    }

    async fn settle_tick(&self, name: &Name, run: &Entry, target: &Target) -> Result<()> {
        let earlier = self.reading(&target.kind, name).await?;
        let mut record = record::of_stop(target, run.token, run.started..self.time_of(&earlier));
        (record.host, record.pid) = (run.host.clone(), run.pid);
        // The orders decide, because a run that fails just now overwrites its own record.
        let stop = Some((target.kind.clone(), record.clone()));
        self.change_orders(name, false, |orders, _| {
            orders.stop.clone_from(&stop);
            Ok(())
        })
        .await?;
        // This copy is for earlier releases, and for a slot once another has been stopped.
        if !target.kind.starts_with(record::KEY_PREFIX) {
            record::hide_result(&mut record);
        }
        let as_run = |record| Run { name: name.clone(), kind: target.kind.clone(), record };
        if earlier.record().cloned().map(as_run).is_none_or(|run| run.code() != 0) {
            let store = &**self.keeper().store();
            shielded(note::swap(store, &target.kind, name, earlier.id(), &record, target.keep)).await?;
        }
        Ok(())
    }

    /// A loss without a code is no proof that the work has ended.
    async fn has_exited(&self, name: &Name, run: &Entry) -> bool {
        let Ok(reading) = self.reading(HISTORY_KIND, name).await else { return false };
        let has_exited = |it: &Entry| it.token == run.token && it.state == State::Lost && it.code.is_some();
        reading
            .record()
            .is_some_and(|record| History::decode(record, run.started).runs().iter().any(has_exited))
    }

    /// Retires the job `name`: deletes its history, schedule, pause and latest records. Its other records expire by
    /// themselves. Returns whether there was anything to delete. The next run brings the job back.
    ///
    /// # Errors
    /// `Invalid` for an invalid name, `Rejected` while the job is running, or any store error.
    ///
    /// # Cancel safety
    /// Some of the notes may have been deleted.
    pub async fn forget_job(&self, name: impl AsRef<[u8]>) -> Result<bool> {
        let name = Name::new(name)?;
        // Without its history, a run could be neither seen nor stopped.
        if self.history(name.as_bytes()).await?.runs().first().is_some_and(|run| run.state == State::Running)
        {
            return Err(Error::rejected("the job is running")
                .for_name(&name)
                .advise("stop it, or let it end"));
        }
        // Redis keeps a card and its records beyond their deadlines.
        let card = self.reading(CARD_KIND, &name).await?.note.and_then(|note| Card::decode(&note.record));
        let mut card = card.unwrap_or_default();
        card.add_kind(&self.history(name.as_bytes()).await?.record_kind.unwrap_or_default());
        let mut was_known = false;
        for kind in card.kinds.into_iter().chain(JOB_KINDS.map(String::from)) {
            was_known |= self.reading(&kind, &name).await?.note.is_some();
            self.erase_note(name.as_bytes(), &kind).await?;
        }
        Ok(was_known)
    }
}

/// Release 4 does not say which tick it runs, so its start has to do.
fn target_of_release_4(history: &History, run: &Entry) -> Option<Target> {
    let kind = history.record_kind.clone()?;
    let tick = Tick { called: run.started, counts_for: run.started, dated: run.started };
    let Some(per) = kind.strip_prefix(LATEST_PREFIX) else { return Some(Target { kind, tick, keep: DAY }) };
    let per = Duration::from_millis(per.parse().ok()?);
    Some(Target { kind: Slot::at(&Schedule::every(per).ok()?, run.started).kind(per), tick, keep: per * 2 })
}

fn check_reason(reason: &str) -> Result<()> {
    if reason.len() > MAX_REASON_BYTES {
        return Err(Error::invalid(format!("a reason has at most {MAX_REASON_BYTES} bytes")));
    }
    Ok(())
}
