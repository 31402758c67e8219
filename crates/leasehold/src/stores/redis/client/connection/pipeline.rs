//! The calls that share one direct socket.
//!
//! No task serves the socket. Each caller writes its job when it is first polled, and reads the replies
//! of all. The socket's readiness wakes the caller that has waited longest.
//!
//! The release of a dropped guard is *unattended*: `drop` writes it, and the keeper comes for its reply later.

use std::task::{Context, Poll, Waker};

use redis::{RedisError, Value};
use tokio::runtime::Id;

use super::socket::Socket;
use crate::clock::Instant;
use crate::clock::host::{self, Branch};
use crate::clock::readiness::Reactor;
use crate::stores::redis::client::batch::{Job, command, single_reply};
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::client::unattended::Unanswered;
use crate::stores::redis::format::script::ScriptRef;

/// Bounds the arguments of the pending calls, because a write that finds the send buffer full breaks the socket.
const MAX_BYTES: usize = 8 * 1024;
/// A release and a claim for each of eight tasks. The rest of a burst of dropped guards is cheaper in a batch.
const MAX_PENDING: usize = 16;

/// How a call on a direct socket ended.
pub(super) enum Outcome {
    Reply(Value),
    /// The server does not have the script.
    Resend(Box<Job>),
    /// The job may have been executed.
    Broken(RedisError),
}

enum Stage {
    Unsent,
    /// As the command with this number.
    Sent(u64),
    Answered(Value),
    Refused,
    Broken(RedisError),
}

/// Identifies a call among those of one pipeline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct CallId(u64);

struct Call {
    id: CallId,
    job: Box<Job>,
    stage: Stage,
    waker: Option<Waker>,
}

impl Call {
    fn is_pending(&self) -> bool {
        matches!(self.stage, Stage::Unsent | Stage::Sent(..))
    }

    fn end(&mut self, stage: Stage) {
        self.stage = stage;
        self.job.unanswered = None;
    }
}

/// What to do after unlocking a pipeline, because wakers run user code, even when they are dropped.
#[derive(Default)]
pub(super) struct Deferred {
    woken: Vec<Waker>,
    dropped: Vec<Waker>,
    closed: Option<Box<Socket>>,
}

impl Drop for Deferred {
    fn drop(&mut self) {
        self.woken.drain(..).for_each(crate::clock::task::wake);
    }
}

/// A socket, if there is one, and its calls.
#[derive(Default)]
pub(super) struct Pipeline {
    socket: Option<Box<Socket>>,
    /// A retired socket takes no more calls, and is closed after the last one.
    is_retired: bool,
    /// The runtime of the pending calls. Another one, or a blocked thread, would be held up whenever it is busy.
    runtime: Option<Id>,
    /// The waker that the socket's readiness may have.
    reader: Option<Waker>,
    /// In order of arrival.
    calls: Vec<Call>,
    last_id: u64,
    /// The number of the next command to be written, and of the next to be answered.
    next_command: u64,
    next_reply: u64,
}

impl Pipeline {
    pub(super) fn new(socket: Socket) -> Self {
        Self { socket: Some(Box::new(socket)), ..Self::default() }
    }

    pub(super) fn is_open(&self) -> bool {
        self.socket.is_some() && !self.is_retired
    }

    pub(super) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Whether it has calls other than unattended ones.
    pub(super) fn has_callers(&self) -> bool {
        self.calls.iter().any(|call| !call.job.is_unattended)
    }

    /// Whether a job of `size` bytes from `reactor` can join the pending calls, if any.
    pub(super) fn can_take(&self, size: usize, reactor: &Reactor) -> bool {
        let pending = self.calls.iter().filter(|call| call.is_pending());
        let (count, bytes) =
            pending.fold((0, size), |(count, bytes), call| (count + 1, bytes + call.job.size()));
        let is_same_runtime = self.runtime.is_some() && self.runtime == reactor.runtime();
        self.is_open() && (count == 0 || is_same_runtime && count < MAX_PENDING && bytes <= MAX_BYTES)
    }

    /// Adds a call, or returns its job if the socket cannot take it.
    pub(super) fn enter(
        &mut self,
        job: Box<Job>,
        reactor: &Reactor,
        deferred: &mut Deferred,
    ) -> Result<CallId, Box<Job>> {
        let can_take = self.can_take(job.size(), reactor);
        let Some(socket) = self.socket.as_mut().filter(|_| can_take) else { return Err(job) };
        // A guard may be dropped on a runtime without I/O, where registering the socket would run the panic hook.
        // `drop` only writes, so it leaves that to the next caller, which may join its pending release.
        let is_watched = job.is_unattended || socket.readiness.attach(reactor);
        if self.calls.iter().any(Call::is_pending) {
            host::reached(Branch::SharedSocket);
        } else if is_watched && socket.is_quiet() {
            self.runtime = reactor.runtime();
        } else {
            self.retire(deferred);
            return Err(job);
        }
        self.last_id += 1;
        let id = CallId(self.last_id);
        self.calls.push(Call { id, job, stage: Stage::Unsent, waker: None });
        Ok(id)
    }

    /// Writes the job of a call that will not be polled for a while.
    pub(super) fn send_unattended(&mut self, id: CallId, unanswered: Unanswered, deferred: &mut Deferred) {
        let Some(at) = self.position(id).filter(|at| self.calls[*at].is_pending()) else { return };
        self.calls[at].job.unanswered = Some(unanswered);
        if let Err(error) = self.send(at) {
            self.fail(&error, deferred);
        }
    }

    /// Serves all calls, and ends this one if it has its outcome. Its caller polls again by `timer` at the latest.
    pub(super) fn poll(
        &mut self,
        id: CallId,
        waker: &Waker,
        timer: Instant,
        deferred: &mut Deferred,
    ) -> Poll<Outcome> {
        let Some(at) = self.position(id) else { return Poll::Pending };
        if self.calls[at].is_pending() {
            let known = &mut self.calls[at].waker;
            if !known.as_ref().is_some_and(|known| known.will_wake(waker)) {
                deferred.dropped.extend(known.replace(waker.clone()));
            }
            if let Err(error) = self.send(at).and_then(|()| self.receive(id, timer, deferred)) {
                self.fail(&error, deferred);
            }
        }
        if self.calls[at].is_pending() {
            return Poll::Pending;
        }
        let Call { job, stage, .. } = self.remove(at, deferred);
        Poll::Ready(match stage {
            Stage::Answered(reply) => Outcome::Reply(reply),
            Stage::Broken(error) => Outcome::Broken(error),
            _ => Outcome::Resend(job),
        })
    }

    /// Ends a call whose caller no longer waits.
    pub(super) fn cancel(&mut self, id: CallId, deferred: &mut Deferred) {
        let Some(at) = self.position(id) else { return };
        if matches!(self.calls[at].stage, Stage::Sent(..)) {
            // The socket may be silent, and nobody would notice if every caller gave up before its timeout.
            self.is_retired = true;
            // The readiness may have been about to wake this caller.
            deferred
                .woken
                .extend(self.calls.iter().filter(|call| call.id != id).filter_map(|call| call.waker.clone()));
        }
        self.remove(at, deferred);
    }

    /// Closes the socket as soon as it has no calls.
    pub(super) fn retire(&mut self, deferred: &mut Deferred) {
        self.is_retired = true;
        if self.calls.is_empty() {
            deferred.closed = self.socket.take();
            deferred.dropped.extend(self.reader.take());
        }
    }

    fn position(&self, id: CallId) -> Option<usize> {
        self.calls.iter().position(|call| call.id == id)
    }

    fn remove(&mut self, at: usize, deferred: &mut Deferred) -> Call {
        let mut call = self.calls.remove(at);
        deferred.dropped.extend(call.waker.take());
        if self.is_retired || self.socket.as_ref().is_some_and(|socket| socket.is_runtime_blocked()) {
            self.retire(deferred);
        }
        call
    }

    /// Writes the job of a call, unless it has been sent.
    fn send(&mut self, at: usize) -> Result<(), RedisError> {
        let (Call { job, stage: stage @ Stage::Unsent, .. }, Some(socket)) =
            (&mut self.calls[at], &mut self.socket)
        else {
            return Ok(());
        };
        *stage = Stage::Sent(self.next_command);
        self.next_command += 1;
        socket.write(&command(std::slice::from_ref(job), ScriptRef::Digest).get_packed_command())
    }

    /// Reads the replies that have arrived, and arranges a wake-up for the next. `reader` needs none.
    fn receive(&mut self, reader: CallId, timer: Instant, deferred: &mut Deferred) -> Result<(), RedisError> {
        let Some(socket) = &mut self.socket else { return Ok(()) };
        let mut timer = Some(timer);
        while let Some(waker) = next_reader(&self.calls) {
            // Keep a copy, so that the readiness never drops the last one. Otherwise:
            // 1. it replaces the waker of an earlier call, which may be all that keeps a task alive;
            // 2. that task's guard is dropped, and sends its release;
            // 3. that needs the mutex of this pipeline, which this thread has.
            if !self.reader.as_ref().is_some_and(|known| known.will_wake(waker)) {
                deferred.dropped.extend(self.reader.replace(waker.clone()));
            }
            let Poll::Ready(reply) = socket.poll_reply(&mut Context::from_waker(waker), timer) else { break };
            let reply = reply?;
            let is_next =
                |call: &&mut Call| matches!(call.stage, Stage::Sent(number) if number == self.next_reply);
            if let Some(call) = self.calls.iter_mut().find(is_next) {
                let is_refused = Rejection::matches(&reply, Rejection::is_unknown_script);
                call.end(if is_refused { Stage::Refused } else { Stage::Answered(single_reply(reply)) });
                deferred.woken.extend(call.waker.take_if(|_| call.id != reader));
            }
            self.next_reply += 1;
            // One event reports all the replies that have arrived.
            timer = None;
        }
        Ok(())
    }

    fn fail(&mut self, error: &RedisError, deferred: &mut Deferred) {
        self.is_retired = true;
        for call in self.calls.iter_mut().filter(|call| call.is_pending()) {
            call.end(Stage::Broken(error.clone()));
            deferred.woken.extend(call.waker.take());
        }
    }
}

/// Whom the socket's readiness wakes: a caller rather than the keeper, which would only have to wake that caller.
fn next_reader(calls: &[Call]) -> Option<&Waker> {
    // The owner of a call without a waker is about to poll it.
    let waiting = calls.iter().filter(|call| call.is_pending() && call.waker.is_some());
    waiting.min_by_key(|call| call.job.is_unattended)?.waker.as_ref()
}
