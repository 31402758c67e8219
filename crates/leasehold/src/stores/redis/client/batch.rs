//! Batches concurrent claims, releases or withdrawals into one command.
//!
//! The overhead of a script call exceeds the work for one lock, on both server and client. Jobs that are
//! ready together are therefore sent together. Only under high load does a batch wait for more jobs.
#![expect(clippy::vec_box, reason = "jobs are moved often, and a pointer is cheaper to move")]

use std::collections::VecDeque;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::{Cmd, RedisError, RedisWrite, Value};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::error::Rejection;
use super::granting::{ACQUIRE, WITHDRAW};
use super::unattended::Unanswered;
use crate::clock::task::{spawn_boxed, spawn_on};
use crate::clock::{self, Instant};
use crate::stores::redis::format::keys::{Variant, in_memory};
use crate::stores::redis::format::script::{self, ScriptRef};
use crate::types::Result;

/// Jobs per command, so that it blocks the server for about a millisecond at most.
const MAX_BATCH: usize = 100;
/// The same for claims that join a queue, which cost the server ten times as much.
const MAX_JOINING: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Arguments: lock, fence; value prefix, record, TTL, options.
    Acquire,
    /// Arguments: lock, fence; value prefix with options. The fence is omitted if the script can derive it.
    Release,
    /// The same arguments, without options.
    Withdraw,
}

/// One claim's part of a command.
#[derive(Debug)]
pub(crate) struct Job {
    /// Set when the job is sent.
    operation: Operation,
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
    /// For a withdrawal: how long it may wait for others to share its command.
    pub(crate) linger: Duration,
    /// Whether it is the release of a dropped guard, whose reply nobody waits for.
    pub(crate) is_unattended: bool,
    /// Set from when such a release is sent until it has its reply.
    pub(crate) unanswered: Option<Unanswered>,
    deadline: Instant,
    reply_to: Option<oneshot::Sender<Result<Value, NoReply>>>,
}

impl Job {
    pub(crate) fn new(is_plain: bool, slot: u16, capacity: usize) -> Self {
        Self {
            operation: Operation::Release,
            slot,
            variant: Variant::Server,
            is_contended: false,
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
    fn class(&self) -> (u16, Variant) {
        (self.slot, self.variant)
    }

    /// The bytes of its arguments.
    pub(crate) fn size(&self) -> usize {
        self.bytes.len()
    }

    fn is_wanted(&self) -> bool {
        self.reply_to.as_ref().is_some_and(|reply| !reply.is_closed())
    }

    fn finish(&mut self, reply: Result<Value, NoReply>) {
        self.unanswered = None;
        if let Some(sender) = self.reply_to.take() {
            // The caller may have been cancelled.
            let _ = sender.send(reply);
        }
    }
}

/// With this many commands in flight, new jobs wait for the next reply. That is about an eighth of a round
/// trip away, which bounds the latency that batching adds.
const MAX_COMMANDS_IN_FLIGHT: usize = 8;
/// From this many concurrent jobs on, the server's time per command matters more than latency.
const HIGH_LOAD: usize = 32;
/// Bounds the wait for a larger batch, because a distant server is idle for most of a round trip.
const MAX_LINGER: Duration = Duration::from_millis(1);
/// A larger batch of withdrawals saves the server too little to wait for.
const ENOUGH_WITHDRAWALS: usize = 10;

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

/// Sends the jobs of one connection.
#[derive(Debug)]
pub(crate) struct CommandBatcher {
    jobs: mpsc::UnboundedSender<Box<Job>>,
    /// The number of jobs whose callers await a reply, batched or not.
    pub(crate) load: Arc<AtomicUsize>,
}

/// Why a job got no reply. Except after `NotSent`, it may have been executed.
#[derive(Clone, Debug)]
pub(crate) enum NoReply {
    /// The batching task had already stopped.
    NotSent,
    Broken(RedisError),
    TimedOut,
    /// The batching task stopped after accepting the job.
    Ended,
}

impl CommandBatcher {
    /// Spawns the batching task, which lives as long as the batcher. Must be called on the connection's
    /// runtime. Unless it `can_batch`, jobs share a write but not a command.
    pub(crate) fn open(connection: MultiplexedConnection, closed: Arc<AtomicBool>, can_batch: bool) -> Self {
        let (jobs, receiver) = mpsc::unbounded_channel();
        let load = Arc::new(AtomicUsize::new(0));
        spawn_boxed(&Handle::current(), serve(receiver, connection, closed, load.clone(), can_batch));
        Self { jobs, load }
    }

    /// False once the connection's runtime has shut down.
    pub(crate) fn is_running(&self) -> bool {
        !self.jobs.is_closed()
    }

    pub(crate) async fn run_in_batch(
        &self,
        mut job: Box<Job>,
        options: SendOptions,
    ) -> Result<Value, NoReply> {
        job.deadline = options.deadline;
        let (sender, receiver) = oneshot::channel();
        job.reply_to = Some(sender);
        self.jobs.send(job).map_err(|_| NoReply::NotSent)?;
        // A timer per job costs more than the job, so the batch shares one. With the default timeout, all
        // earlier jobs expire first, so this one is sent in time.
        let reply = if options.is_short {
            clock::timeout_at(options.deadline, receiver).await.ok_or(NoReply::TimedOut)?
        } else {
            receiver.await
        };
        reply.map_err(|_| NoReply::Ended)?
    }
}

/// Unwraps the reply to a batch of one.
pub(crate) fn single_reply(reply: Value) -> Value {
    match reply {
        Value::Array(mut replies) if replies.len() == 1 => replies.swap_remove(0),
        reply => reply,
    }
}

async fn serve(
    mut jobs: mpsc::UnboundedReceiver<Box<Job>>,
    connection: MultiplexedConnection,
    closed: Arc<AtomicBool>,
    load: Arc<AtomicUsize>,
    can_batch: bool,
) {
    // Claims that will join a queue are rationed, so that a burst of them cannot delay other jobs.
    let mut joining = VecDeque::new();
    let (mut lingering, mut linger_until) = (Vec::<Box<Job>>::new(), Instant::FAR);
    // Aborted with the batcher, so that a call that never returns cannot keep the connection open.
    let mut calls = FuturesUnordered::new();
    loop {
        while calls.next().now_or_never().flatten().is_some() {}
        if calls.len() >= MAX_COMMANDS_IN_FLIGHT {
            calls.next().await;
        } else if calls.len() >= 2 && jobs.len() < 2 * MAX_BATCH && load.load(Ordering::Relaxed) >= HIGH_LOAD
        {
            // The server has one command to run and another waiting, so let this batch grow.
            clock::timeout_at(clock::now().plus(MAX_LINGER), calls.next()).await;
        }
        let mut first = None;
        if joining.is_empty() && lingering.is_empty() {
            let Some(job) = jobs.recv().await else { return };
            first = Some(job);
        } else if joining.is_empty()
            && let Some(received) = clock::timeout_at(linger_until, jobs.recv()).await
        {
            let Some(job) = received else { return };
            first = Some(job);
        }
        let ready = first.into_iter().chain(std::iter::from_fn(|| jobs.try_recv().ok()));
        let [mut acquires, mut releases, mut withdrawals] = [const { Vec::new() }; 3];
        for job in ready.take(2 * MAX_BATCH).filter(|job| job.is_wanted()) {
            match job.operation {
                Operation::Acquire if job.is_contended => joining.push_back(job),
                Operation::Acquire => acquires.push(job),
                Operation::Release => releases.push(job),
                Operation::Withdraw if job.may_linger() => {
                    linger_until = linger_until.min(clock::now().plus(job.linger));
                    lingering.push(job);
                }
                Operation::Withdraw => withdrawals.push(job),
            }
            if acquires.len().max(releases.len()).max(withdrawals.len() + lingering.len()) == MAX_BATCH {
                break;
            }
        }
        // With many commands in flight, the next chance to send may be far off.
        let is_sending = !withdrawals.is_empty() || calls.len() >= MAX_COMMANDS_IN_FLIGHT / 2;
        if !lingering.is_empty()
            && (is_sending || lingering.len() >= ENOUGH_WITHDRAWALS || clock::now() >= linger_until)
        {
            withdrawals.append(&mut lingering);
            linger_until = Instant::FAR;
        }
        let joins = joining.drain(..MAX_JOINING.min(joining.len())).filter(|job| job.is_wanted()).collect();
        // Releases go first, because a claim may want their lock.
        for batch in [releases, withdrawals, acquires, joins] {
            if !batch.is_empty() {
                // The commands of several slots share one write and count as one command in flight.
                let parts = if can_batch { by_slot(batch) } else { singly(batch) };
                let runs =
                    parts.into_iter().map(|part| run(part, connection.clone(), closed.clone()).boxed());
                let runs = join_all(runs.collect::<Vec<_>>());
                calls.push(spawn_on(&Handle::current(), runs.map(drop)));
            }
        }
    }
}

fn singly(batch: Vec<Box<Job>>) -> Vec<Vec<Box<Job>>> {
    batch.into_iter().map(|job| vec![job]).collect()
}

/// Splits a batch by slot, because a cluster rejects cross-slot commands, and by script.
fn by_slot(mut batch: Vec<Box<Job>>) -> Vec<Vec<Box<Job>>> {
    if batch.iter().all(|job| job.class() == batch[0].class()) {
        return vec![batch];
    }
    // A stable sort preserves the order within a slot.
    batch.sort_by_key(|job| job.class());
    let mut parts: Vec<Vec<Box<Job>>> = Vec::new();
    for job in batch {
        match parts.last_mut() {
            Some(part) if part[0].class() == job.class() => part.push(job),
            _ => parts.push(vec![job]),
        }
    }
    parts
}

async fn run(mut batch: Vec<Box<Job>>, connection: MultiplexedConnection, closed: Arc<AtomicBool>) {
    let Some(mut reply) = call(&connection, &mut batch).await else { return };
    let is_grace = |code| matches!(code, "GRACE" | "FLUSHED");
    if batch.len() > 1 && matches!(&reply, Ok(Value::ServerError(error)) if !is_grace(error.code())) {
        // The whole command failed. Retry singly to find the job at fault; the scripts are idempotent.
        for job in &mut batch {
            if let Some(reply) = call(&connection, std::slice::from_mut(job)).await {
                finish(std::slice::from_mut(job), reply);
            }
        }
        return;
    }
    if reply.is_err() {
        closed.store(true, Ordering::Release);
    }
    if let Ok(Value::Array(replies)) = &mut reply
        && replies.len() == batch.len()
    {
        for (job, reply) in batch.iter_mut().zip(replies.drain(..)) {
            job.finish(Ok(reply));
        }
        return;
    }
    finish(&mut batch, reply);
}

/// Gives all jobs the same reply: an error, or a result that they share.
fn finish(batch: &mut [Box<Job>], reply: Result<Value, RedisError>) {
    let reply = reply.map_err(NoReply::Broken);
    match batch {
        [job] => job.finish(reply.map(single_reply)),
        batch => batch.iter_mut().for_each(|job| job.finish(reply.clone())),
    }
}

/// Sends a batch, failing jobs as their deadlines pass. Returns `None` once no caller is waiting.
async fn call(
    connection: &MultiplexedConnection,
    batch: &mut [Box<Job>],
) -> Option<Result<Value, RedisError>> {
    let first = command(batch, ScriptRef::Digest);
    let reply = within_deadlines(batch, send(connection, &first)).await?;
    match &reply {
        Ok(Value::ServerError(error)) if Rejection::of(error).is_unknown_script() => {
            let second = command(batch, ScriptRef::Text);
            within_deadlines(batch, send(connection, &second)).await
        }
        _ => Some(reply),
    }
}

/// Avoids `send_packed_command`, whose 2 KiB future is not boxed.
async fn send(connection: &MultiplexedConnection, command: &Cmd) -> Result<Value, RedisError> {
    connection.clone().req_packed_command(command).await
}

/// Awaits `work`, unless all jobs time out first.
async fn within_deadlines<T>(batch: &mut [Box<Job>], work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    loop {
        let deadline = batch.iter().filter(|job| job.is_wanted()).map(|job| job.deadline).min()?;
        if let Some(reply) = clock::timeout_at(deadline, &mut work).await {
            return Some(reply);
        }
        let now = clock::now();
        for job in batch.iter_mut().filter(|job| job.deadline <= now) {
            job.finish(Err(NoReply::TimedOut));
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_grouped_by_slot() {
        let of = |slots: &[u16]| -> Vec<Vec<u16>> {
            let jobs = slots.iter().map(|slot| Box::new(Job::new(true, *slot, 0))).collect();
            by_slot(jobs).iter().map(|part| part.iter().map(|job| job.slot).collect()).collect()
        };
        assert_eq!(of(&[7, 7, 7]), [[7, 7, 7]]);
        assert_eq!(of(&[2, 1, 2, 3, 1]), [vec![1, 1], vec![2, 2], vec![3]]);
    }
}
