//! A claim, release or withdrawal on its way to the server, and the command for several of them.

use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use redis::{Cmd, RedisError, RedisWrite, Value};
use tokio::sync::oneshot;

use super::granting::{ACQUIRE, WITHDRAW};
use super::unattended::Unanswered;
use crate::clock::Instant;
use crate::stores::redis::format::keys::{Variant, in_memory};
use crate::stores::redis::format::script::{self, ScriptRef};

/// Jobs are moved often, and a pointer is cheaper to move.
pub(super) type Batch = Vec<Box<Job>>;

/// In the order in which they are sent. Releases go first, because a claim may want their lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    /// Arguments: lock, fence; value prefix with options. The fence is omitted if the script can derive it.
    Release,
    /// The same arguments, without options.
    Withdraw,
    /// Arguments: lock, fence; value prefix, record, TTL, options.
    Acquire,
}

/// One claim's part of a command.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Job {
    /// Set when the job is sent.
    pub(super) operation: Operation,
    bytes: Vec<u8>,
    ends: [usize; 6],
    count: usize,
    /// Whether a script can derive the side keys from the lock's key.
    is_plain: bool,
    /// Only jobs in the same slot share a command. Always 0 if the server has no slots.
    slot: u16,
    pub(crate) variant: Variant,
    /// Whether the lock is expected to have a queue, which a claim joins and a release serves.
    pub(crate) is_contended: bool,
    /// Whether its caller has too little time to wait for others to share its command.
    pub(crate) is_urgent: bool,
    /// For a withdrawal: how long it may wait for others to share its command.
    pub(crate) linger: Duration,
    /// Whether it is the release of a dropped guard, whose reply nobody waits for.
    pub(crate) is_unattended: bool,
    /// Set from when such a release is sent until it has its reply.
    pub(crate) unanswered: Option<Unanswered>,
    pub(super) deadline: Instant,
    reply_to: Option<oneshot::Sender<Reply>>,
}

/// A job returns with its reply, because the allocator is much faster if the thread that frees it has allocated it.
type Reply = (Result<Value, NoReply>, Box<Job>);

impl Job {
    pub(crate) fn new(is_plain: bool, slot: u16, capacity: usize) -> Self {
        Self {
            operation: Operation::Release,
            slot,
            variant: Variant::Server,
            is_contended: false,
            is_urgent: false,
            linger: Duration::ZERO,
            is_unattended: false,
            unanswered: None,
            bytes: Vec::with_capacity(capacity),
            ends: [0; 6],
            count: 0,
            is_plain,
            deadline: Instant::FAR,
            reply_to: None,
        }
    }

    pub(super) fn sent_as(mut self: Box<Self>, operation: Operation) -> Box<Self> {
        self.operation = operation;
        self
    }

    /// Whether it waits for other jobs to share its command.
    pub(crate) fn may_linger(&self) -> bool {
        !self.linger.is_zero()
    }

    /// Adds an argument.
    pub(crate) fn push(&mut self, write: impl FnOnce(&mut Vec<u8>) -> std::io::Result<()>) {
        in_memory(write(&mut self.bytes));
        self.ends[self.count] = self.bytes.len();
        self.count += 1;
    }

    fn argument(&self, number: usize) -> &[u8] {
        let start = if number == 0 { 0 } else { self.ends[number - 1] };
        &self.bytes[start..self.ends[number]]
    }

    /// Jobs can share a command if this is equal.
    pub(super) fn class(&self) -> (Operation, u16, Variant) {
        (self.operation, self.slot, self.variant)
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.reply_to.as_ref().is_some_and(|reply| !reply.is_closed())
    }

    pub(super) fn expect_reply(&mut self, deadline: Instant) -> PendingReply {
        let (sender, receiver) = oneshot::channel();
        (self.deadline, self.reply_to) = (deadline, Some(sender));
        PendingReply(receiver)
    }

    pub(super) fn finish(mut self: Box<Self>, reply: Result<Value, NoReply>) {
        self.unanswered = None;
        if let Some(sender) = self.reply_to.take() {
            // The caller may have been cancelled.
            let _ = sender.send((reply, self));
        }
    }

    /// Moves the caller to an empty job.
    pub(super) fn take_call(&mut self) -> Box<Self> {
        let (unanswered, reply_to) = (self.unanswered.take(), self.reply_to.take());
        Box::new(Self { unanswered, reply_to, ..Self::new(true, 0, 0) })
    }
}

/// How to send a job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendOptions {
    pub(crate) deadline: Instant,
    /// The deadline is shorter than the default, so it can pass while the job waits behind others.
    pub(crate) is_short: bool,
    /// The slot is migrating to this node, so the command needs `ASKING`.
    pub(crate) asking: bool,
    /// The claim may be queued already, so the reply must keep its order relative to push messages.
    pub(crate) is_ordered: bool,
}

/// Why a job got no reply. Except after `NotSent`, it may have been executed.
#[derive(Clone, Debug)]
pub(crate) enum NoReply {
    /// The batching task had already stopped.
    NotSent,
    Broken(RedisError),
    TimedOut,
    /// The batching task stopped after accepting the job, or this is a forked child.
    Ended,
}

/// The caller's side of a job. Dropping it cancels the job, unless that has been sent.
pub(super) struct PendingReply(oneshot::Receiver<Reply>);

impl PendingReply {
    pub(super) fn has_arrived(&self) -> bool {
        self.0.is_terminated() || !self.0.is_empty()
    }

    pub(super) fn cancel(&mut self) {
        self.0.close();
    }
}

impl Future for PendingReply {
    type Output = Result<Value, NoReply>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(|reply| reply.map_or(Err(NoReply::Ended), |(reply, _)| reply))
    }
}

/// Unwraps the reply to a batch of one.
pub(crate) fn single_reply(reply: Value) -> Value {
    match reply {
        Value::Array(mut replies) if replies.len() == 1 => replies.swap_remove(0),
        reply => reply,
    }
}

/// Builds the command for jobs of one operation.
pub(crate) fn command(batch: &[impl Deref<Target = Job>], by: ScriptRef) -> Cmd {
    let bytes = batch.iter().map(|job| job.bytes.len()).sum();
    let variant = batch[0].variant;
    if batch[0].operation == Operation::Acquire {
        let mut call = ACQUIRE.using(variant).call(by, 2 * batch.len(), 4 * batch.len(), bytes);
        for number in 0..3 {
            write_all(&mut call, batch, number);
        }
        // Every argument costs server time, and most claims of a process differ only in lock and id.
        let same = |number| batch.iter().all(|job| job.argument(number) == batch[0].argument(number));
        let tail = if (3..6).all(same) { &batch[..1] } else { batch };
        for number in 3..6 {
            // A single claim omits empty options.
            if number < 5 || batch.len() > 1 || !batch[0].argument(number).is_empty() {
                write_all(&mut call, tail, number);
            }
        }
        variant.add_to(&mut call);
        return call;
    }
    let is_plain = batch.iter().all(|job| job.is_plain);
    let keys = if is_plain { batch.len() } else { 2 * batch.len() };
    let scripts = if batch[0].operation == Operation::Release { &script::RELEASE } else { &WITHDRAW };
    let mut call = scripts.using(variant).call(by, keys, batch.len(), bytes);
    write_all(&mut call, batch, 0);
    if !is_plain {
        write_all(&mut call, batch, 1);
    }
    write_all(&mut call, batch, 2);
    variant.add_to(&mut call);
    call
}

/// Appends argument `number` of every job.
fn write_all(call: &mut Cmd, batch: &[impl Deref<Target = Job>], number: usize) {
    for job in batch {
        call.write_arg(job.argument(number));
    }
}
