//! Callers that lock as their seed tells them, and record what they are promised. The program `clusters` has them too.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use leasehold::{Error, Guard, Locks, Mode, Mutex, NoneIfBusy, Status, clock};
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::history::{Caller, Kind, Log, Share};

pub(super) const PERMITS: u32 = 3;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(super) fn mode_of(share: Share) -> Mode {
    match share {
        Share::Exclusive => Mode::Exclusive,
        Share::Reader => Mode::Shared,
        Share::Permits(count, of) => Mode::Permit { count, of },
    }
}

/// A panic on one of the library's threads would otherwise go unnoticed.
pub(super) fn record_panics(history: &Path) {
    let log = Log::open(history);
    std::panic::set_hook(Box::new(move |panic| log.record(Kind::Failed(panic.to_string()))));
}

/// What the callers of one process share.
pub(super) struct Client {
    pub(super) number: usize,
    pub(super) log: Log,
    pub(super) ttl: Duration,
    /// Whether even transient errors are failures.
    pub(super) is_strict: bool,
    /// Multiplies the pauses between calls.
    pub(super) rest: u32,
}

/// Records the end of a hold when dropped. That must happen before the guard is dropped.
pub(super) struct Holding<'a>(pub(super) &'a Log, pub(super) Caller);

impl Drop for Holding<'_> {
    fn drop(&mut self) {
        self.0.record(Kind::Ended(self.1));
    }
}

impl Client {
    pub(super) fn note(&self, who: impl std::fmt::Display, error: &Error) {
        let is_expected = error.is_transient() && !self.is_strict;
        let kind = if is_expected { Kind::Note } else { Kind::Failed };
        self.log.record(kind(format!("{who}: {:?}: {error}", error.kind())));
    }

    pub(super) async fn connect(&self, url: &str) -> Locks {
        loop {
            match leasehold::connect(url).await {
                Ok(locks) => return locks,
                Err(error) => self.note(self.number, &error),
            }
            clock::sleep(ms(100)).await;
        }
    }

    pub(super) async fn call_forever(
        self: Arc<Self>,
        locks: Locks,
        name: String,
        caller: Caller,
        mut rng: Rng,
    ) {
        let mutex = locks.mutex(&name).ttl(self.ttl);
        // Callers take the shares in turn and insist after a miss, so that progress does not depend on luck.
        let (mut turn, mut has_missed) = (rng.u32(..PERMITS), false);
        loop {
            let share = match (caller.lock, turn % PERMITS + 1) {
                _ if !locks.guarantees().all_modes => Share::Exclusive,
                (0, _) | (1, 1) => Share::Exclusive,
                (1, _) => Share::Reader,
                (_, count) => Share::Permits(count, PERMITS),
            };
            let (mutex, asked) = (mutex.clone().mode(mode_of(share)), boot_nanos());
            let result =
                if has_missed { mutex.lock().await.map(Some) } else { self.acquire(mutex, &mut rng).await };
            has_missed = !matches!(result, Ok(Some(_)));
            match result {
                Ok(Some(guard)) => {
                    turn += 1;
                    let token = guard.fencing_token().get();
                    self.log.record(Kind::Granted { caller, share, token, asked });
                    // Consul admits readers one by one. On a slow machine, a brief hold ends before the next begins.
                    let waited = Duration::from_nanos(boot_nanos() - asked);
                    let extra =
                        if share == Share::Reader { (waited / 4).min(ms(1000)) } else { Duration::ZERO };
                    self.hold(&guard, caller, extra, &mut rng).await;
                    if rng.bool()
                        && let Err(error) = guard.unlock().await
                    {
                        self.note(caller, &error);
                    }
                }
                Ok(None) => {}
                Err(error) => self.note(caller, &error),
            }
            // Most callers soon return, which keeps the locks contended.
            let longest = if rng.u8(..4) == 0 { 400 } else { 60 };
            clock::sleep(ms(rng.u64(..longest)) * self.rest).await;
        }
    }

    /// Holds briefly, or for several renewals, and records each lease.
    pub(super) async fn hold(&self, guard: &Guard, caller: Caller, extra: Duration, rng: &mut Rng) {
        let _holding = Holding(&self.log, caller);
        let longest = if rng.u8(..30) == 0 { 400 } else { 30 };
        let end = clock::now().plus(extra + ms(rng.u64(..longest)));
        while self.record_lease(guard, caller) && clock::now() < end {
            clock::sleep_until(end.min(clock::now().plus(ms(50)))).await;
        }
    }

    /// Returns false instead if the lock is lost.
    pub(super) fn record_lease(&self, guard: &Guard, caller: Caller) -> bool {
        // The status is read last, so the guard stood by this lease at the time `at`.
        let (until, at) = (guard.valid_until(), boot_nanos());
        if guard.status() == Status::Lost {
            return false;
        }
        self.log.record_at(at, Kind::Lease(caller, until.after_boot().as_nanos().try_into().unwrap()));
        true
    }

    /// Tries, waits for a while, cancels a wait, or waits for as long as it takes.
    async fn acquire(&self, mutex: Mutex, rng: &mut Rng) -> leasehold::Result<Option<Guard>> {
        // From less than a round trip to several holds.
        let magnitude = rng.u32(9..19);
        let limit = Duration::from_micros(rng.u64(..1 << magnitude));
        match rng.u8(..5) {
            0 => mutex.try_lock().await.none_if_busy(),
            // A limit that ends before the first reply is an error.
            1 => mutex.lock_for(if self.is_strict { self.ttl } else { limit }).await.none_if_busy(),
            2 => clock::timeout_at(clock::now().plus(limit), mutex.lock()).await.transpose(),
            3 => mutex.wait_for_store(true).lock().await.map(Some),
            _ => mutex.lock().await.map(Some),
        }
    }
}
