//! Writing a run into its job's history. No decision to run a job depends on that.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::runtime::Handle;

use super::history::{Entry, History, KIND, State};
use super::job::{Job, LOG_TARGET};
use super::period::DAY;
use super::record::Run;
use crate::api::guard::Guard;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{Clock, Instant};
use crate::store::lease::Status;
use crate::store::{Store, note};
use crate::types::{ClaimId, Error, ErrorKind, Name, Record, Result};

const MIN_DAYS: u32 = 35;
/// How long a write may delay a job, or its release.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The same after a loss, when the store is probably away.
const TIMEOUT_AFTER_LOSS: Duration = Duration::from_secs(2);
/// After this many swaps the note is overwritten. A quorum whose nodes have different notes can swap none.
const MAX_SWAPS: u32 = 3;

/// A history, and the claim of its note if it has one.
type Stored = (History, Option<ClaimId>);

/// One round trip.
pub(super) async fn read(store: &dyn Store, clock: &Clock, name: &Name) -> Result<Stored> {
    let (note, now) = note::read_with_time(store, KIND, name).await?;
    let (record, id) = note.map(|note| (note.record, note.id)).unzip();
    let now = UNIX_EPOCH + now.unwrap_or_else(|| clock.read().wall);
    Ok((History::decode(&record.unwrap_or_default(), now), id))
}

/// Reads the history beside a job's records, which saves its start a round trip. Also returns when that was.
pub(super) async fn read_ahead(job: &Job) -> Option<(Stored, Instant)> {
    let clock = job.clock();
    let deadline = clock.now().plus(start_timeout(job) / 5);
    let stored = job.retry(deadline, |_| false, || read(&*job.store, clock, job.name())).await;
    Some((stored.ok()?, clock.now()))
}

/// The time that reading ahead and the first write share. The job needs most of a lease that is not renewed.
fn start_timeout(job: &Job) -> Duration {
    TIMEOUT.min(job.lock.valid_until().since(job.clock().now()) / 4)
}

/// What a schedule adds to a history.
#[derive(Debug, Default)]
pub(super) struct Scheduled {
    pub(super) per: Duration,
    pub(super) record_kind: Option<String>,
    /// The records that the run has found.
    pub(super) runs: Vec<Run>,
}

/// A run that its job's [`History`] shows as running. If it is dropped without an end, the history is told in
/// the background that the run was interrupted, or lost its lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::once::{RunLog, State};
/// let guard = locks.mutex("sync").lock().await?;
/// let log = RunLog::start(&guard).await?;
/// log.end(State::Failed, Some(3)).await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping it ends the run as interrupted"]
#[doc(hidden)]
pub struct RunLog(pub(super) AssertUnwindSafe<Arc<Writer>>);

impl RunLog {
    /// Adds a run to the history of the guard's lock. If the store fails, the run appears only with its end.
    ///
    /// # Errors
    /// `Invalid` if the guard is not exclusive.
    ///
    /// # Cancel safety
    /// The history may show an interrupted run.
    ///
    /// # Round trips
    /// Two.
    pub async fn start(guard: &Guard) -> Result<Self> {
        if !guard.mode().is_exclusive() {
            let error = Error::invalid("a history needs an exclusive lock, not a read lock or a permit");
            return Err(Job::of(guard).located(error));
        }
        Ok(Self::open(guard, Scheduled::default(), None).await)
    }

    pub(super) async fn open(guard: &Guard, scheduled: Scheduled, known: Option<(Stored, Instant)>) -> Self {
        let began = guard.clock().now();
        let started = known.as_ref().map(|((history, _), at)| history.read_at + began.since(*at));
        let log = Self(AssertUnwindSafe(Arc::new(Writer {
            job: Job::of(guard),
            runtime: guard.keeper().runtime().clone(),
            scheduled,
            began,
            started: started.map_or_else(OnceLock::new, OnceLock::from),
            stored: Mutex::new(known.map(|(stored, _)| stored)),
            has_ended: AtomicBool::new(false),
        })));
        log.0.report(log.0.write(State::Running, None, start_timeout(&log.0.job) * 4 / 5).await);
        log
    }

    /// Writes how the run ended. Call it before the release, or the run seems to have vanished meanwhile.
    ///
    /// # Errors
    /// The store's last error, after at most 5 s. It is no reason to fail or repeat the job.
    ///
    /// # Cancel safety
    /// The history may show that the run vanished.
    ///
    /// # Round trips
    /// One.
    pub async fn end(&self, state: State, code: Option<u8>) -> Result<()> {
        self.0.end(state, code).await
    }

    /// Ends a run that has no end yet: with its exit code, or else as interrupted. A known loss of the lock takes
    /// precedence. A failure is logged.
    ///
    /// # Cancel safety
    /// As [`end`](Self::end).
    pub async fn close(&self, code: Option<u8>) {
        self.0.close(code).await;
    }

    /// When the job last succeeded, if the history could be read. No I/O.
    pub fn last_success(&self) -> Option<SystemTime> {
        locked(&self.0.stored).as_ref()?.0.last_success()?.ended()
    }
}

impl Drop for RunLog {
    fn drop(&mut self) {
        if !self.0.has_ended.load(Ordering::Relaxed) {
            let writer = self.0.clone();
            spawn_boxed(&self.0.runtime, async move { writer.close(None).await });
        }
    }
}

#[derive(Debug)]
pub(super) struct Writer {
    job: Job,
    runtime: Handle,
    scheduled: Scheduled,
    began: Instant,
    /// The same moment on the store's clock, once that has been read.
    started: OnceLock<SystemTime>,
    /// What the store has, by the last read or confirmed write.
    stored: Mutex<Option<Stored>>,
    has_ended: AtomicBool,
}

impl Writer {
    pub(super) async fn close(&self, code: Option<u8>) {
        let state = match self.job.lock.status() {
            Status::Lost => State::Lost,
            Status::Held | Status::Unsure => code.map_or(State::Interrupted, State::of_code),
        };
        if !self.has_ended.load(Ordering::Relaxed) {
            self.report(self.end(state, code).await);
        }
    }

    async fn end(&self, state: State, code: Option<u8>) -> Result<()> {
        self.has_ended.store(true, Ordering::Relaxed);
        self.write(state, code, if state == State::Lost { TIMEOUT_AFTER_LOSS } else { TIMEOUT }).await
    }

    pub(super) fn report(&self, written: Result<()>) {
        if let Err(error) = written {
            tracing::warn!(target: LOG_TARGET, lock = %self.job.name(), %error, "could not write the job's history");
        }
    }

    async fn write(&self, state: State, code: Option<u8>, timeout: Duration) -> Result<()> {
        let (job, now, swaps) = (&self.job, self.job.clock().now(), AtomicU32::new(0));
        let duration = (state != State::Running).then(|| now.since(self.began));
        let attempt = || async {
            // A holder that lost its lock writes beside its successor.
            loop {
                let (mut history, id) = self.current().await?;
                let waited = job.clock().now().since(self.began);
                let started = *self.started.get_or_init(|| history.read_at - waited);
                let Record { host, pid, .. } = Record::of_this_process();
                history.put(Entry { state, started, duration, code, host, pid, token: job.token });
                if self.replace(history, id, swaps.fetch_add(1, Ordering::Relaxed) < MAX_SWAPS).await? {
                    return Ok(());
                }
            }
        };
        job.retry(now.plus(timeout), Error::is_transient, attempt).await
    }

    async fn current(&self) -> Result<Stored> {
        let known = locked(&self.stored).take();
        let (mut history, id) = match known {
            Some(stored) => stored,
            None => read(&*self.job.store, self.job.clock(), self.job.name()).await?,
        };
        self.scheduled.runs.iter().for_each(|run| history.add_recorded(run));
        history.record_kind = self.scheduled.record_kind.clone().or(history.record_kind);
        Ok((history, id))
    }

    /// Returns false if another writer came first.
    async fn replace(&self, history: History, old: Option<ClaimId>, may_swap: bool) -> Result<bool> {
        let (store, name, record) = (&*self.job.store, self.job.name(), history.encode());
        let keep = (DAY * MIN_DAYS).max(self.scheduled.per * 2);
        if may_swap {
            match note::swap(store, KIND, name, old, &record, keep).await {
                Ok(id) => {
                    *locked(&self.stored) = id.map(|id| (history, Some(id)));
                    return Ok(id.is_some());
                }
                Err(error) if error.kind() == ErrorKind::Unsupported => {}
                Err(error) => return Err(error),
            }
        }
        note::write(store, KIND, name, &record, keep).await.map(|()| true)
    }
}
