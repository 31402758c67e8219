//! The calls that share one direct socket.
//!
//! No task serves the socket. Whichever caller is polled sends the jobs of all, in batches, and reads the replies
//! of all. The socket's readiness wakes the caller that has waited longest.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use redis::{RedisError, Value};
use tokio::runtime::Id;

use super::socket::Socket;
use crate::clock::Instant;
use crate::clock::host::{self, Branch};
use crate::clock::readiness::Reactor;
use crate::stores::redis::batch::{Job, Operation, command, split_reply};
use crate::stores::redis::error::Rejection;
use crate::stores::redis::script::ScriptRef;

/// Bounds the arguments of all calls, because a write that finds the send buffer full breaks the socket.
const MAX_BYTES: usize = 8 * 1024;

/// How a call on a direct socket ended.
pub(super) enum Outcome {
    Reply(Value),
    /// The job's command failed as a whole, perhaps because of another job. The scripts are idempotent.
    Resend(Box<Job>),
    /// The job may have been executed.
    Broken(RedisError),
}

enum Stage {
    Unsent,
    /// The job has this position in the command with this number.
    Sent(u64, usize),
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
    /// In order of arrival.
    calls: Vec<Call>,
    last_id: u64,
    /// The number of jobs in each command that awaits its reply.
    commands: VecDeque<usize>,
    /// The number of the first of those commands.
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

    /// Whether a new job would share a write with an earlier one.
    pub(super) fn has_unsent_calls(&self) -> bool {
        self.calls.last().is_some_and(|call| matches!(call.stage, Stage::Unsent))
    }

    /// Adds a call, or returns its job if the socket cannot take it.
    pub(super) fn enter(
        &mut self,
        job: Box<Job>,
        reactor: &Reactor,
        deferred: &mut Deferred,
    ) -> Result<CallId, Box<Job>> {
        let Some(socket) = self.socket.as_mut().filter(|_| !self.is_retired) else { return Err(job) };
        if self.calls.iter().any(Call::is_pending) {
            let bytes: usize = self.calls.iter().map(|call| call.job.size()).sum();
            if self.runtime.is_none() || self.runtime != reactor.runtime() || bytes + job.size() > MAX_BYTES {
                return Err(job);
            }
            host::reached(Branch::SharedSocket);
        } else if socket.is_quiet() && socket.readiness.attach(reactor) {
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
            if let Err(error) = self.send().and_then(|()| self.receive(id, timer, deferred)) {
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

    /// Ends a call whose job has not been sent, and returns that.
    pub(super) fn withdraw(&mut self, id: CallId, deferred: &mut Deferred) -> Option<Box<Job>> {
        let at = self.position(id).filter(|at| matches!(self.calls[*at].stage, Stage::Unsent))?;
        Some(self.remove(at, deferred).job)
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

    /// Writes the unsent jobs together, with one command for each kind. Releases go first, since a claim may want their lock.
    fn send(&mut self) -> Result<(), RedisError> {
        let mut bytes = Vec::new();
        let next_kind = |calls: &[Call]| {
            let unsent = calls.iter().filter(|call| matches!(call.stage, Stage::Unsent));
            unsent.map(|call| call.job.kind()).min_by_key(|(operation, _)| *operation == Operation::Acquire)
        };
        while let Some(kind) = next_kind(&self.calls) {
            let number = self.next_reply + self.commands.len() as u64;
            let mut batch = Vec::new();
            for Call { job, stage, .. } in &mut self.calls {
                if matches!(stage, Stage::Unsent) && job.kind() == kind {
                    *stage = Stage::Sent(number, batch.len());
                    batch.push(&**job);
                }
            }
            if batch.len() > 1 {
                host::reached(Branch::SharedCommand);
            }
            command(&batch, ScriptRef::Digest).write_packed_command(&mut bytes);
            self.commands.push_back(batch.len());
        }
        match &mut self.socket {
            Some(socket) if !bytes.is_empty() => socket.write(&bytes),
            _ => Ok(()),
        }
    }

    /// Reads the replies that have arrived, and arranges a wake-up for the next. `reader` needs none.
    fn receive(&mut self, reader: CallId, timer: Instant, deferred: &mut Deferred) -> Result<(), RedisError> {
        let Some(socket) = &mut self.socket else { return Ok(()) };
        let mut timer = Some(timer);
        // A caller without a waker has not finished yielding, so it is about to poll.
        while let Some(waker) =
            self.calls.iter().filter(|call| call.is_pending()).find_map(|call| call.waker.as_ref())
        {
            let Poll::Ready(reply) = socket.poll_reply(&mut Context::from_waker(waker), timer) else { break };
            let (reply, size) = (reply?, self.commands.pop_front().unwrap_or(1));
            let is_refused = match &reply {
                Value::ServerError(error) => {
                    size > 1 && error.code() != "GRACE" || Rejection::of(error).is_unknown_script()
                }
                _ => false,
            };
            let mut replies = split_reply(reply, size);
            for call in &mut self.calls {
                if let Stage::Sent(command, position) = call.stage
                    && command == self.next_reply
                {
                    let reply = std::mem::take(&mut replies[position]);
                    call.stage = if is_refused { Stage::Refused } else { Stage::Answered(reply) };
                    deferred.woken.extend(call.waker.take_if(|_| call.id != reader));
                }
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
            call.stage = Stage::Broken(error.clone());
            deferred.woken.extend(call.waker.take());
        }
    }
}
