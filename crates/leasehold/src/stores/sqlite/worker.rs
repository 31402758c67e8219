//! The thread that does a store's blocking work, so that no caller's executor waits for a disk or a lock.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;

use super::connection::Database;
use super::{Options, open};
use crate::clock;
use crate::clock::task::catch_panic;
use crate::types::{Error, ErrorKind, LIMITS, Result};

/// How many requests one turn at the gate may serve: what other processes wait is bounded by this.
const TURN: usize = 32;
/// How long whoever opens, asks or looks waits for an answer: what a disk or a queue of other processes may take, and no more.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a store that is dropped waits for its files to be put in order.
const FAREWELL: Duration = Duration::from_millis(100);
/// How long a process that ends waits for the disk. The last one to close the file moves the log into it; a process that ends before that
/// leaves the log behind.
const CLOSING: Duration = Duration::from_secs(5);

/// How many databases this process has open, and how many of them only the disk keeps from being closed.
static OPEN: Mutex<Open> = Mutex::new(Open { all: 0, closing: 0 });
static CLOSED: Condvar = Condvar::new();

#[derive(Debug)]
struct Open {
    all: usize,
    closing: usize,
}

fn change(change: impl FnOnce(&mut Open)) {
    change(&mut OPEN.lock().unwrap_or_else(PoisonError::into_inner));
    CLOSED.notify_all();
}

/// Waits until the databases are closed whose stores were dropped: no longer than the disk takes, nor for one that is in use. For the end
/// of a process, whose threads end with it.
#[doc(hidden)]
pub fn wait_until_closed() {
    let open = OPEN.lock().unwrap_or_else(PoisonError::into_inner);
    let waited = CLOSED.wait_timeout_while(open, FAREWELL, |open| open.closing < open.all);
    let (open, late) = waited.unwrap_or_else(PoisonError::into_inner);
    if !late.timed_out() {
        drop(CLOSED.wait_timeout_while(open, CLOSING, |open| open.all > 0));
    }
}

/// What the thread is to do.
pub(super) enum Job {
    /// It shares a transaction with those beside it, and is answered once that is committed.
    Request(Work),
    /// It sees only what is committed: a look, or a round.
    Apart(Work),
}

/// It finds out itself whether anybody still waits for its answer, and gives back how to answer.
pub(super) type Work = Box<dyn FnOnce(&mut Database) -> Option<Answer> + Send>;
/// Takes whether what was done is committed.
pub(super) type Answer = Box<dyn FnOnce(Result<()>) + Send>;

/// The handle of the thread. Dropping it lets the thread finish what was asked and end.
#[derive(Debug)]
pub(super) struct Worker {
    jobs: Option<Arc<Sender<Job>>>,
    ended: Mutex<Receiver<()>>,
    location: Arc<str>,
}

impl Worker {
    /// Starts the thread, which opens the database; waits for that, and gives back what `look` saw in it.
    ///
    /// # Cancel safety
    /// Dropped, or at its end of time, it has the thread end as soon as it can.
    ///
    /// # Errors
    /// Those of the opening, and `Unavailable` if it takes longer than five seconds.
    pub(super) async fn start<T: Send + 'static>(
        path: PathBuf,
        options: Options,
        look: impl FnOnce(&Database) -> T + Send + 'static,
    ) -> Result<(Self, T)> {
        let asked = open::location(&path);
        let (jobs, inbox) = channel();
        let jobs = Arc::new(jobs);
        let caller = Arc::downgrade(&jobs);
        let (opened, answer) = oneshot::channel();
        let (farewell, ended) = channel::<()>();
        let work = move || {
            let mut database = match open::open(&path, &options, &|| !opened.is_closed()) {
                Ok(database) => database,
                Err(error) => return drop(opened.send(Err(error))),
            };
            change(|open| open.all += 1);
            database.rounds.call_by(caller);
            let seen = (look(&database), database.location.clone());
            if opened.send(Ok(seen)).is_ok() {
                serve(&mut database, &inbox);
            }
            database.retire(|| change(|open| open.closing += 1));
            change(|open| (open.all, open.closing) = (open.all - 1, open.closing - 1));
            drop(farewell);
        };
        std::thread::Builder::new().name("leasehold-sqlite".into()).spawn(work).map_err(|e| {
            Error::new(ErrorKind::Unavailable, "the thread of the lock database could not be started")
                .caused_by(e)
                .advise(LIMITS)
        })?;
        let answer = clock::timeout_at(clock::now().plus(PATIENCE), answer).await;
        let answer = answer.ok_or_else(|| late(ErrorKind::Unavailable, "be opened", &asked))?;
        let (seen, location) = answer.unwrap_or_else(|_| Err(ended_early()))?;
        Ok((Self { jobs: Some(jobs), ended: Mutex::new(ended), location }, seen))
    }

    /// Has the thread do `work` without a turn at the gate and waits for its answer: for looking.
    ///
    /// # Errors
    /// `Unavailable` if no answer came in five seconds: the thread may stand at the gate for somebody else.
    pub(super) async fn look<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Database) -> T + Send + 'static,
    ) -> Result<T> {
        let (reply, answer) = oneshot::channel();
        self.send(Job::Apart(Box::new(move |database| {
            (!reply.is_closed()).then(|| answer_with(reply, Ok(work(database))))
        })))?;
        match clock::timeout_at(clock::now().plus(PATIENCE), answer).await {
            Some(answer) => answer.unwrap_or_else(|_| Err(ended_early())),
            None => Err(late(ErrorKind::Unavailable, "be looked at", &self.location)),
        }
    }

    /// Has the thread do `work`, a request, in its turn at the gate and waits for its answer.
    ///
    /// # Cancel safety
    /// Dropped before its turn came, nothing is done; dropped later, all of it.
    ///
    /// # Errors
    /// Those of `work`. If no answer came in five seconds, `Unavailable` if nothing of it was begun, and nothing will be, and
    /// `Unknown` otherwise.
    pub(super) async fn transact<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Database) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, answer) = oneshot::channel();
        // Set by whoever comes first: the thread that begins it, or the caller whose time is over.
        let decided = Arc::new(AtomicBool::new(false));
        let begun = decided.clone();
        self.send(Job::Request(Box::new(move |database| {
            if reply.is_closed() {
                return None;
            }
            let entered = database.enter();
            // The wait for the turn may have been long.
            if reply.is_closed() || begun.swap(true, Ordering::AcqRel) {
                return None;
            }
            Some(answer_with(reply, entered.and_then(|()| work(database))))
        })))?;
        if let Some(answer) = clock::timeout_at(clock::now().plus(PATIENCE), answer).await {
            return answer.unwrap_or_else(|_| Err(ended_early()));
        }
        let is_begun = decided.swap(true, Ordering::AcqRel);
        let kind = if is_begun { ErrorKind::Unknown } else { ErrorKind::Unavailable };
        Err(late(kind, "be asked", &self.location))
    }

    fn send(&self, job: Job) -> Result<()> {
        match self.jobs.as_ref().map(|jobs| jobs.send(job)) {
            Some(Ok(())) => Ok(()),
            _ => Err(Error::new(ErrorKind::Unavailable, "the thread of the lock database has ended")),
        }
    }
}

/// The time was over before the database at `location` could do it.
fn late(kind: ErrorKind, what: &str, location: &Arc<str>) -> Error {
    let gate = location.strip_prefix("sqlite:").unwrap_or_default();
    Error::new(kind, format!("the lock database did not answer in time to {what}"))
        .advise(format!(
            "a program that is stopped or frozen may stand in its gate, or the disk hangs: `fuser -v '{gate}-gate'` names the \
             programs that have it open"
        ))
        .on_store(location)
}

fn ended_early() -> Error {
    Error::new(ErrorKind::Unknown, "the thread of the lock database ended in the middle of a request")
}

fn answer_with<T: Send + 'static>(reply: oneshot::Sender<Result<T>>, outcome: Result<T>) -> Answer {
    Box::new(move |committed| {
        // A caller that went while it was done does not know the outcome, as the contract says.
        let _ = reply.send(outcome.and_then(|outcome| committed.map(|()| outcome)));
    })
}

/// Serves requests until every handle is gone, some of them in each turn at the gate.
fn serve(database: &mut Database, inbox: &Receiver<Job>) {
    let (mut answers, mut open) = (Vec::with_capacity(TURN), Vec::with_capacity(TURN));
    while let Ok(first) = inbox.recv() {
        let others = inbox.try_iter().take(TURN - 1);
        for job in std::iter::once(first).chain(others) {
            match job {
                Job::Request(work) => open.extend(work(database)),
                Job::Apart(work) => {
                    commit(database, &mut open, &mut answers);
                    answers.extend(work(database).map(|answer| (answer, Ok(()))));
                }
            }
        }
        commit(database, &mut open, &mut answers);
        database.leave();
        // Only now: a process that is stopped as soon as it has its answer must not be stopped at the gate.
        // Whoever awaits one may be woken in a way that panics.
        for (answer, committed) in answers.drain(..) {
            catch_panic(|| answer(committed));
        }
        database.settle();
    }
}

/// Commits what the requests with these answers did; the answers can be given then.
fn commit(database: &mut Database, open: &mut Vec<Answer>, answers: &mut Vec<(Answer, Result<()>)>) {
    let committed = database.commit();
    answers.extend(open.drain(..).map(|answer| (answer, committed.clone())));
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.jobs = None;
        // Ordinarily a millisecond. A program that ends meanwhile leaves files, which the next opening puts in order.
        let ended = self.ended.get_mut().unwrap_or_else(PoisonError::into_inner);
        let _ = ended.recv_timeout(FAREWELL);
    }
}
