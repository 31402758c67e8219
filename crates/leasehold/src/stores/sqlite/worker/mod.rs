//! The thread that does a store's blocking work, so that no caller's executor waits for a disk or a lock.

pub(super) mod backlog;
pub(super) mod connection;
mod monitor;
mod reopen;
mod schedule;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use super::Options;
use super::files::open;
use super::fork::barrier::{self, Alert};
use super::fork::per_process::PerProcess;
use crate::clock::task::{catch_panic, locked};
use crate::clock::{self, Instant};
use crate::types::{Error, ErrorKind, Result, ULIMIT_ADVICE};
use backlog::{Backlog, Lane};
use connection::{Database, IfMissing};
use schedule::Events;

/// Requests per turn at the gate, which bounds how long other processes wait.
const MAX_BATCH: usize = 32;
/// How long a request waits for a thread that finishes nothing. Long enough for a slow disk or a queue of processes at the gate.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits for a thread that is busy with others, as with the claims of a large set.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(30);
/// How long dropping a store waits for the thread to clean up.
const DROP_TIMEOUT: Duration = Duration::from_millis(100);
/// How long an exiting process waits for the final checkpoint. Exiting earlier leaves the log behind.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

static OPEN: PerProcess<(Mutex<Open>, Condvar)> = PerProcess::new();

/// This process's open databases, and how many of them wait only for the disk to close.
#[derive(Debug, Default)]
struct Open {
    all: usize,
    closing: usize,
}

fn update_counts(update: impl FnOnce(&mut Open)) {
    let (open, changed) = OPEN.get();
    update(&mut locked(open));
    changed.notify_all();
}

/// Waits until the databases of dropped stores are closed, but not for one still in use. Call it before
/// exiting, which would kill their threads.
#[doc(hidden)]
pub fn wait_until_closed() {
    let (open, changed) = OPEN.get();
    let waited = changed.wait_timeout_while(locked(open), DROP_TIMEOUT, |open| open.closing < open.all);
    let (open, timed_out) = waited.unwrap_or_else(PoisonError::into_inner);
    if !timed_out.timed_out() {
        drop(changed.wait_timeout_while(open, CLOSE_TIMEOUT, |open| open.all > 0));
    }
}

enum Job {
    /// Shares a transaction with its neighbours, and is answered after the commit.
    Request(Work),
    /// Sees only committed data: a read, or the monitor.
    Standalone(Work),
}

/// Returns `None` if no caller waits for a reply.
type Work = Box<dyn FnOnce(&mut Database) -> Option<Responder> + Send>;
/// Sends the reply, given the result of the commit.
type Responder = Box<dyn FnOnce(Result<()>) + Send>;

/// A handle to the thread. Once it is dropped, the thread finishes its pending jobs and exits.
#[derive(Debug)]
pub(super) struct Worker {
    jobs: Option<Arc<Sender<(Lane, Job)>>>,
    ended: Mutex<Receiver<()>>,
    /// When the thread last finished a batch.
    progress: Arc<Mutex<Instant>>,
    location: Arc<str>,
    /// The process that has the thread.
    process: u32,
}

impl Worker {
    /// Starts the thread, waits until it has opened the database, and returns the result of `read`.
    ///
    /// # Cancel safety
    /// If this is dropped or times out, the thread exits as soon as it can.
    ///
    /// # Errors
    /// Those of opening, and `Unavailable` after five seconds.
    pub(super) async fn start<T: Send + 'static>(
        path: PathBuf,
        options: Options,
        read: impl FnOnce(&Database) -> T + Send + 'static,
    ) -> Result<(Self, T)> {
        let location = open::location(&path);
        let (jobs, inbox) = channel();
        let jobs = Arc::new(jobs);
        let events = events_to(Arc::downgrade(&jobs));
        let alert = alert_to(Arc::downgrade(&jobs));
        let (opened, answer) = oneshot::channel();
        let (exiting, ended) = channel::<()>();
        let progress = Arc::new(Mutex::new(clock::now()));
        let finished = progress.clone();
        let work = move || {
            barrier::subscribe(&alert);
            let mut database = match Database::open(&path, &options, &|| !opened.is_closed()) {
                Ok(database) => database,
                Err(error) => return drop(opened.send(Err(error))),
            };
            update_counts(|open| open.all += 1);
            database.schedule.events = events;
            let seen = (read(&database), database.location.clone());
            if opened.send(Ok(seen)).is_ok() {
                let mut backlog = Backlog::new();
                while catch_panic(|| serve(&mut database, &inbox, &mut backlog, &finished)).is_none() {
                    database.recover();
                }
            }
            database.close(|| update_counts(|open| open.closing += 1));
            update_counts(|open| (open.all, open.closing) = (open.all - 1, open.closing - 1));
            drop(exiting);
        };
        std::thread::Builder::new().name("leasehold-sqlite".into()).spawn(work).map_err(|e| {
            Error::unavailable("the thread of the lock database could not be started")
                .caused_by(e)
                .advise(ULIMIT_ADVICE)
        })?;
        let answer = clock::timeout_at(clock::now().plus(TIMEOUT), answer).await;
        let answer = answer.ok_or_else(|| timed_out(ErrorKind::Unavailable, "opening", &location))?;
        let (seen, location) = answer.unwrap_or_else(|_| Err(ended_early()))?;
        Ok((
            Self {
                jobs: Some(jobs),
                ended: Mutex::new(ended),
                progress,
                location,
                process: clock::process(),
            },
            seen,
        ))
    }

    /// Runs read-only `work` on the thread, bypassing the gate.
    ///
    /// # Errors
    /// Those of `work`, and `Unavailable` after a timeout: an earlier request may be stuck at the gate.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        lane: Lane,
        if_missing: IfMissing,
        work: impl FnOnce(&Database) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, answer) = oneshot::channel();
        let job = Job::Standalone(Box::new(move |database| {
            if reply.is_closed() {
                return None;
            }
            let found = database.open_to_read(if_missing).and_then(|()| database.read(|| work(database)));
            Some(responder(reply, found))
        }));
        self.send(lane, job)?;
        self.wait(answer, "reading", || ErrorKind::Unavailable).await
    }

    /// Runs `work` on the thread, once `take_gate` has succeeded.
    ///
    /// # Cancel safety
    /// If this is dropped before `work` starts, it never runs; otherwise it completes.
    ///
    /// # Errors
    /// Those of `work`. After a timeout, `Unknown` if it has started, or `Unavailable` if it never will.
    pub(super) async fn transact<T: Send + 'static>(
        &self,
        lane: Lane,
        take_gate: fn(&mut Database) -> Result<()>,
        work: impl FnOnce(&mut Database) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, answer) = oneshot::channel();
        // Set by the thread when it starts or by the caller when it times out, whichever is first.
        let decided = Arc::new(AtomicBool::new(false));
        let begun = decided.clone();
        let job = Job::Request(Box::new(move |database| {
            if reply.is_closed() {
                return None;
            }
            let entered = take_gate(database);
            // Waiting for the gate may have taken long.
            if reply.is_closed() || begun.swap(true, Ordering::AcqRel) {
                return None;
            }
            Some(responder(reply, entered.and_then(|()| work(database))))
        }));
        self.send(lane, job)?;
        let give_up = || {
            let is_begun = decided.swap(true, Ordering::AcqRel);
            if is_begun { ErrorKind::Unknown } else { ErrorKind::Unavailable }
        };
        self.wait(answer, "writing to", give_up).await
    }

    /// Waits for a reply while the thread makes progress. At a timeout, `give_up` tells what became of the request.
    async fn wait<T>(
        &self,
        mut answer: oneshot::Receiver<Result<T>>,
        what: &str,
        give_up: impl FnOnce() -> ErrorKind,
    ) -> Result<T> {
        let sent = clock::now();
        let limit = sent.plus(BACKLOG_TIMEOUT);
        let mut stuck_at = sent.plus(TIMEOUT);
        loop {
            if let Some(answer) = clock::timeout_at(stuck_at.min(limit), &mut answer).await {
                return answer.unwrap_or_else(|_| Err(ended_early()));
            }
            stuck_at = locked(&self.progress).plus(TIMEOUT);
            if clock::now() >= stuck_at {
                return Err(timed_out(give_up(), what, &self.location));
            }
            if clock::now() >= limit {
                let advice = "it works, but cannot keep up with this process: take fewer locks at once, or raise their TTL";
                return Err(timed_out(give_up(), what, &self.location).advise(advice));
            }
        }
    }

    fn send(&self, lane: Lane, job: Job) -> Result<()> {
        if self.process != clock::process() {
            let error = Error::rejected("this store belongs to the process that this one was forked from");
            return Err(error.advise("connect again after the fork").on_store(&self.location));
        }
        match self.jobs.as_ref().map(|jobs| jobs.send((lane, job))) {
            Some(Ok(())) => Ok(()),
            _ => Err(Error::unavailable("the thread of the lock database has ended")),
        }
    }
}

fn events_to(jobs: Weak<Sender<(Lane, Job)>>) -> Events {
    Events(Arc::new(move |event| post(&jobs, move |database| database.handle(event))))
}

/// Every turn ends with a check for a fork.
fn alert_to(jobs: Weak<Sender<(Lane, Job)>>) -> Arc<Alert> {
    Arc::new(move || post(&jobs, Database::close_if_replaced))
}

/// Sends work that has no reply. A dropped store needs none: it has no waiters, and closes anyway.
fn post(jobs: &Weak<Sender<(Lane, Job)>>, work: impl FnOnce(&mut Database) + Send + 'static) {
    let job = Job::Standalone(Box::new(move |database| {
        work(database);
        None
    }));
    let _ = jobs.upgrade().map(|jobs| jobs.send((Lane::Other, job)));
}

fn timed_out(kind: ErrorKind, what: &str, location: &Arc<str>) -> Error {
    let gate = location.strip_prefix("sqlite:").unwrap_or_default();
    Error::new(kind, format!("timed out {what} the lock database"))
        .advise(format!(
            "a stopped program may be holding it, or the disk hangs: `fuser -v '{gate}-gate'` lists the \
             programs that have it open"
        ))
        .on_store(location)
}

fn ended_early() -> Error {
    Error::unknown("the thread of the lock database panicked in the middle of a request")
        .advise("this is a bug in Leasehold: try again, and report it")
}

fn responder<T: Send + 'static>(reply: oneshot::Sender<Result<T>>, outcome: Result<T>) -> Responder {
    Box::new(move |committed| {
        // The caller may be gone; the contract leaves the outcome unknown then.
        let _ = reply.send(outcome.and_then(|outcome| committed.map(|()| outcome)));
    })
}

/// Serves jobs in batches until the handle is dropped.
fn serve(
    database: &mut Database,
    inbox: &Receiver<(Lane, Job)>,
    backlog: &mut Backlog<Job>,
    progress: &Mutex<Instant>,
) {
    let (mut ready, mut open) = (Vec::with_capacity(MAX_BATCH), Vec::with_capacity(MAX_BATCH));
    let mut next = || {
        for (lane, job) in inbox.try_iter() {
            backlog.push(lane, job);
        }
        backlog.pop()
    };
    while let Some(first) = next().or_else(|| Some(inbox.recv().ok()?.1)) {
        let others = std::iter::from_fn(&mut next).take(MAX_BATCH - 1);
        for job in std::iter::once(first).chain(others) {
            match job {
                Job::Request(work) => open.extend(work(database)),
                Job::Standalone(work) => {
                    commit(database, &mut open, &mut ready);
                    ready.extend(work(database).map(|answer| (answer, Ok(()))));
                }
            }
        }
        commit(database, &mut open, &mut ready);
        database.release_gate();
        *locked(progress) = clock::now();
        // Reply only now, so that a process stopped right after its reply does not hold the gate. A caller's
        // waker may panic.
        for (answer, committed) in ready.drain(..) {
            catch_panic(|| answer(committed));
        }
        database.finish_turn();
        database.close_if_forking();
    }
}

/// Commits the `open` requests and moves their replies to `ready`.
fn commit(database: &mut Database, open: &mut Vec<Responder>, ready: &mut Vec<(Responder, Result<()>)>) {
    let committed = database.commit();
    ready.extend(open.drain(..).map(|answer| (answer, committed.clone())));
}

impl Drop for Worker {
    fn drop(&mut self) {
        if self.process != clock::process() {
            // A forked child has no thread to wait for, and the channel may be locked.
            return std::mem::forget(self.jobs.take());
        }
        self.jobs = None;
        // Usually a millisecond. If the program exits first, the next one to open the file cleans up.
        let ended = self.ended.get_mut().unwrap_or_else(PoisonError::into_inner);
        let _ = ended.recv_timeout(DROP_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use pollster::block_on;

    use super::*;
    use crate::types::{Acquired, Claim, Held, Name, Renewal};

    #[test]
    fn renewal_and_other_lock_pass_the_backlog_of_one_lock() {
        let directory = tempfile::tempdir().unwrap();
        let (worker, ()) =
            block_on(Worker::start(directory.path().join("db"), Options::default(), |_| ())).unwrap();
        let lock = |name| Lane::Lock(Name::new(name).unwrap());
        let served = Arc::new(Mutex::new(Vec::new()));
        // The first job blocks until all are sent.
        let blocked = locked(&served);
        let lanes = std::iter::repeat_n(lock("hot"), 100).chain([Lane::Renewals, lock("other")]);
        let send = |(number, lane)| {
            let served = served.clone();
            let record = move |_: &mut Database| {
                locked(&served).push(number);
                Ok(())
            };
            let mut call = Box::pin(worker.transact(lane, Database::take_existing_gate, record));
            assert!((&mut call).now_or_never().is_none());
            call
        };
        let calls: Vec<_> = lanes.enumerate().map(send).collect();
        drop(blocked);
        block_on(futures_util::future::try_join_all(calls)).unwrap();
        let served = locked(&served);
        assert!(served[..4].contains(&100) && served[..4].contains(&101), "{served:?}");
        assert!(served.iter().filter(|number| **number < 100).is_sorted(), "{served:?}");
    }

    #[test]
    fn backlog_that_takes_longer_than_the_timeout_is_served() {
        let directory = tempfile::tempdir().unwrap();
        let (worker, ()) =
            block_on(Worker::start(directory.path().join("db"), Options::default(), |_| ())).unwrap();
        let slow = |_: &mut Database| {
            block_on(clock::sleep(TIMEOUT / 250));
            Ok(())
        };
        let calls = (0..270).map(|_| worker.transact(Lane::Other, Database::take_existing_gate, slow));
        block_on(futures_util::future::try_join_all(calls)).unwrap();
    }

    #[test]
    fn panic_rolls_back_its_transaction_and_keeps_the_thread_and_the_holds() {
        let directory = tempfile::tempdir().unwrap();
        let (worker, ()) =
            block_on(Worker::start(directory.path().join("db"), Options::default(), |_| ())).unwrap();
        let acquire = |name: &str, panics: bool| {
            let claim = Claim::new(Name::new(name).unwrap(), clock::claim_id(), Duration::from_secs(3600));
            block_on(worker.transact(Lane::Other, Database::take_gate_to_claim, move |database| {
                let reply = database.acquire(&claim, clock::read())?;
                assert!(!panics, "on purpose");
                Ok(if let Acquired::Granted(grant) = reply { Some(Held::new(&claim, &grant)) } else { None })
            }))
        };
        let held = acquire("a", false).unwrap().unwrap();
        assert_eq!(acquire("b", true).unwrap_err().kind(), ErrorKind::Unknown);
        assert!(acquire("b", false).unwrap().is_some(), "the grant was rolled back");
        let renewed = worker
            .transact(Lane::Other, Database::take_gate_to_renew, move |database| database.renew(&[held]));
        assert_ne!(block_on(renewed).unwrap(), [Renewal::Lost]);
    }
}
