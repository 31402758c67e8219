//! How waiters are called: over which connection the server's messages come, and by which channel.
//!
//! One server sends them over the connection that carries the commands. A node of a cluster sends them over one of their own, by a
//! channel in a slot that it has, so that they go to no other shard. When that slot moves the node ends the subscription unasked,
//! and redis-rs takes that for the answer to the oldest command under way: so this connection carries no command that counts, and
//! is given up then. Where there can be no such messages, or no such connection just now, the node sends plain ones.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use redis::aio::SendError;
use redis::{Pipeline, ProtocolVersion, PushInfo, PushKind, Value};

use super::super::keys::text_of_slot;
use super::super::reply::Refusal;
use super::{Connector, Link, Session, Slot, options};
use crate::clock::task;
use crate::clock::{self, Instant};
use crate::types::{Error, ErrorKind, Result};

/// Between two questions to a connection for messages whether they still come over it.
const CONFIRMED_EVERY: Duration = Duration::from_secs(2);
/// How long after a vain try to have such a connection the next one is made.
const APART_AGAIN: Duration = Duration::from_secs(10);
/// The same, where there are no plain messages meanwhile: nobody can be called until then.
const ALONE_AGAIN: Duration = Duration::from_secs(1);
/// The longest that such a question waits for its answer.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(5);

/// A connection to a node of a cluster that its messages come over.
pub(super) struct Listener {
    connection: Session,
    state: Arc<State>,
    /// When it was asked last, or made.
    asked: Mutex<Instant>,
    /// Whether it was tried that this user may call somebody, too.
    is_tried: AtomicBool,
}

/// What its driver tells.
#[derive(Debug)]
struct State {
    generation: u64,
    open: AtomicBool,
    /// Whether the end of the subscription was asked for.
    is_ending: AtomicBool,
    /// Over which connection messages come, as the link has it.
    listening: Arc<AtomicU64>,
}

impl State {
    /// Nothing comes over it any more.
    fn end(&self) {
        self.open.store(false, Ordering::Release);
        let _ = self.listening.compare_exchange(self.generation, 0, Ordering::AcqRel, Ordering::Acquire);
    }
}

/// Why no messages come over a connection of their own.
#[derive(Debug)]
enum Trouble {
    /// The server would not have it.
    Refused(Refusal),
    /// The connection could not be made, or broke, or gave another's answer.
    Broken(String),
}

impl Trouble {
    fn into_error(self) -> Error {
        match self {
            Self::Refused(refusal) => refusal.into_error(None),
            Self::Broken(what) => Error::new(ErrorKind::Unavailable, what),
        }
    }

    /// Whether the cluster is not as it should be just now, so that no command about a slot is served.
    fn is_of_cluster(&self) -> bool {
        match self {
            Self::Refused(refusal) => {
                matches!(refusal.code.as_str(), "MOVED" | "ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "LOADING")
                    || refusal.is_of_no_master()
            }
            Self::Broken(_) => false,
        }
    }

    /// Whether it will be so as long as the connection to the node lasts. Whatever else the server says may pass.
    fn is_lasting(&self) -> bool {
        match self {
            Self::Refused(refusal) => {
                refusal.is_lacking_right() || refusal.is_unknown_command() || refusal.is_unknown_subcommand()
            }
            Self::Broken(_) => false,
        }
    }
}

/// How this node's waiters can be called, as a trial showed.
#[derive(Debug)]
pub(in super::super) enum Calls {
    /// By messages of the shard.
    OfShard,
    /// By those, but their end cannot be asked for: why.
    WithoutEnd(String),
    /// Not by those: why.
    Plain(String),
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(refusal) => refusal.fmt(f),
            Self::Broken(what) => f.write_str(what),
        }
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("state", &self.state).finish_non_exhaustive()
    }
}

impl Listener {
    fn is_open(&self) -> bool {
        self.state.open.load(Ordering::Acquire)
    }

    fn asked(&self) -> MutexGuard<'_, Instant> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has what comes by a channel sent over it. Asked again, the server confirms it, or says that it has not the slot any more.
    async fn subscribe(&self, channel: &str) -> Result<(), Trouble> {
        self.ask("SSUBSCRIBE", &PushKind::SSubscribe, channel).await
    }

    async fn unsubscribe(&self, channel: &str) -> Result<(), Trouble> {
        self.state.is_ending.store(true, Ordering::Release);
        self.ask("SUNSUBSCRIBE", &PushKind::SUnsubscribe, channel).await
    }

    async fn ask(&self, verb: &str, answers: &PushKind, channel: &str) -> Result<(), Trouble> {
        let command = redis::cmd(verb).arg(channel).to_owned();
        let answer = self.connection.clone().send_packed_command(&command).await;
        match answer.map_err(|error| Trouble::Broken(error.to_string()))? {
            Value::ServerError(error) => Err(Trouble::Refused(Refusal::of(&error))),
            Value::Push { kind, data } if kind == *answers && is_text(data.first(), channel) => Ok(()),
            // An end that nobody asked for came first, and all answers from now on belong to the question before.
            _ => Err(Trouble::Broken(format!("another answer than to {verb}"))),
        }
    }

    /// Tries what the scripts do to call somebody: who may listen by a channel must be called by it, too. The first command that
    /// was refused, if any.
    async fn try_calling(&self, channel: &str) -> Result<(), Trouble> {
        let mut trials = Pipeline::with_capacity(2);
        // Nobody listens yet, so it goes to nobody here; and it says nothing.
        trials.cmd("SPUBLISH").arg(channel).arg("").cmd("PUBSUB").arg("SHARDNUMSUB").arg(channel);
        let answers = self.connection.clone().send_packed_commands(&trials, 0, 2).await;
        let answers = answers.map_err(|error| Trouble::Broken(error.to_string()))?;
        let refused = answers.iter().find_map(|answer| match answer {
            Value::ServerError(error) => Some(Refusal::of(error)),
            _ => None,
        });
        refused.map_or(Ok(()), |refusal| Err(Trouble::Refused(refusal)))
    }
}

fn is_text(value: Option<&Value>, text: &str) -> bool {
    matches!(value, Some(Value::BulkString(bytes)) if bytes == text.as_bytes())
}

impl Link {
    fn listener_slot(&self) -> MutexGuard<'_, Option<Arc<Listener>>> {
        self.listener.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The connection for messages, if there is one that is not known to be broken.
    fn listener(&self) -> Option<Arc<Listener>> {
        self.listener_slot().clone().filter(|listener| listener.is_open())
    }

    /// When a connection for messages was tried last, if that was in vain.
    fn failed_apart(&self) -> MutexGuard<'_, Option<Instant>> {
        self.failed_apart.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether that is so little ago that another try would only keep those waiting who are to be called.
    fn failed_apart_lately(&self) -> bool {
        let pause = if self.refuses.load(Ordering::Acquire) { ALONE_AGAIN } else { APART_AGAIN };
        self.failed_apart().is_some_and(|failed| clock::now().since(failed) < pause)
    }

    /// Whether messages come over that connection.
    fn hears(&self, listener: &Listener) -> bool {
        self.listening.load(Ordering::Acquire) == listener.state.generation
    }

    /// Notes over which connection messages come.
    fn hears_over(&self, over: u64) {
        self.listening.store(over, Ordering::Release);
        // It may have ended a moment before, when there was nothing to take back yet.
        if let Some(ended) = self.listener_slot().as_ref().filter(|listener| !listener.is_open()) {
            ended.state.end();
        }
    }
}

impl Connector {
    /// The slot of a cluster in which this node's waiters are called.
    pub(in super::super) fn home(&self) -> Option<u16> {
        *self.home.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says in which of its slots a node's waiters are called from now on, when they are called by another channel anyway.
    pub(in super::super) fn set_home(&self, slot: Option<u16>) {
        *self.home.lock().unwrap_or_else(PoisonError::into_inner) = slot;
    }

    /// Has the server's messages come to this process; false if it cannot or will not.
    ///
    /// # Errors
    /// `Unavailable` or `Unknown` if the connection fails; that the slot has moved, if this node has not the one that it is known for.
    pub(in super::super) async fn subscribe(
        self: &Arc<Self>,
        link: &Arc<Link>,
        deadline: Instant,
    ) -> Result<bool> {
        if link.is_subscribed() {
            return Ok(true);
        }
        // Where connections live: whoever asks may be polled no more, and would keep the turn from all others.
        let (this, there) = (self.clone(), link.clone());
        let work = async move { this.subscribe_in_turn(&there, deadline).await };
        let ended = |task::Ended| self.unavailable("the runtime that kept the connection has ended");
        // The deadline counts here, too: that runtime may stand still.
        let answer = clock::timeout_at(deadline, task::spawn_on(&self.runtime, work)).await;
        answer.ok_or_else(|| self.unanswered(link, None))?.map_err(ended)?
    }

    async fn subscribe_in_turn(&self, link: &Arc<Link>, deadline: Instant) -> Result<bool> {
        let late = || self.unanswered(link, None);
        let _turn = clock::timeout_at(deadline, link.subscribing.lock()).await.ok_or_else(late)?;
        if link.is_subscribed() || !self.has_line() || !link.can_push {
            return Ok(link.is_subscribed());
        }
        if link.failed_apart_lately() {
            return self.subscribe_here(link, deadline).await;
        }
        Ok(self.subscribe_apart(link, deadline).await? || self.subscribe_here(link, deadline).await?)
    }

    /// Whether the server can call this process: only a trial tells. Leaves things as they were.
    pub(in super::super) async fn can_call(&self, link: &Arc<Link>, deadline: Instant) -> Result<bool> {
        {
            let _turn = link.subscribing.lock().await;
            if !self.has_line() || !link.can_push {
                return Ok(false);
            }
            // Plain messages first: a connection for others is made when there is somebody to call.
            let can =
                self.subscribe_here(link, deadline).await? || self.subscribe_apart(link, deadline).await?;
            if !can {
                return Ok(false);
            }
        }
        self.unsubscribe().await;
        Ok(true)
    }

    /// Has plain messages come over the connection that carries the commands.
    async fn subscribe_here(&self, link: &Arc<Link>, deadline: Instant) -> Result<bool> {
        if link.refuses.load(Ordering::Acquire) {
            return Ok(false);
        }
        let channel = self.waiting.plain.clone();
        let subscribe = redis::cmd("SUBSCRIBE").arg(&*channel).to_owned();
        if let Value::ServerError(error) = self.send(link, &subscribe, deadline).await? {
            // In a cluster there may be another way.
            if self.home().is_none() || link.unsharded.load(Ordering::Acquire) {
                tracing::warn!(store = %self.location, %error, "waiters cannot be called, and ask again instead");
            }
            link.refuses.store(true, Ordering::Release);
            return Ok(false);
        }
        link.is_called_here.store(true, Ordering::Release);
        self.waiting.called_by(link.generation, channel);
        link.hears_over(link.generation);
        Ok(true)
    }

    /// Has messages come over a connection of their own, by a channel that only this node sends by; false if that cannot be,
    /// or not now.
    async fn subscribe_apart(&self, link: &Arc<Link>, deadline: Instant) -> Result<bool> {
        let Some(slot) = self.home().filter(|_| !link.unsharded.load(Ordering::Acquire)) else {
            return Ok(false);
        };
        let channel = self.waiting.channel_in(slot);
        let now = clock::now();
        // Half of the time: if it is all in vain, plain messages are asked for in the other.
        let by = now.plus(deadline.since(now) / 2);
        let late = || Err(Trouble::Broken("no answer came in time".into()));
        match clock::timeout_at(by, Box::pin(self.listen(link, &channel))).await.unwrap_or_else(late) {
            Ok(over) => {
                *link.failed_apart() = None;
                self.waiting.called_by(link.generation, channel);
                link.hears_over(over);
                Ok(link.is_subscribed())
            }
            Err(trouble) => {
                let listener = link.listener_slot().take();
                if let Some(listener) = &listener {
                    self.waiting.deaf(listener.state.generation);
                }
                if trouble.is_of_cluster() {
                    // Kept for the next attempt, in another slot: many slots may have moved.
                    *link.listener_slot() = listener;
                    self.hub.stale.notify_one();
                    return Err(trouble.into_error().on_store(&self.location));
                }
                if let Some(listener) = listener {
                    listener.state.end();
                }
                *link.failed_apart() = Some(clock::now());
                if trouble.is_lasting() {
                    link.unsharded.store(true, Ordering::Release);
                }
                tracing::info!(store = %self.location, %trouble, "waiters are called by messages to all nodes of the cluster");
                Ok(false)
            }
        }
    }

    /// Has messages come by that channel over the connection for them, which is made if there is none. Answers which one it is.
    async fn listen(&self, link: &Arc<Link>, channel: &str) -> Result<u64, Trouble> {
        let listener = if let Some(kept) = link.listener() {
            kept
        } else {
            let new = Arc::new(self.dial_listener(link).await?);
            *link.listener_slot() = Some(new.clone());
            new
        };
        if !listener.is_tried.load(Ordering::Acquire) {
            listener.try_calling(channel).await?;
            listener.is_tried.store(true, Ordering::Release);
        }
        let generation = listener.state.generation;
        self.waiting.listens(link.generation, generation);
        *listener.asked() = clock::now();
        listener.subscribe(channel).await?;
        Ok(generation)
    }

    async fn dial_listener(&self, link: &Arc<Link>) -> Result<Listener, Trouble> {
        let broken = |error: &dyn fmt::Display| Trouble::Broken(error.to_string());
        let login = self.login(ProtocolVersion::RESP3).map_err(|error| broken(&error))?;
        let server = self.server(&link.address, login).map_err(|error| broken(&error))?;
        let generation = self.hub.generations.fetch_add(1, Ordering::Relaxed) + 1;
        let state = Arc::new(State {
            generation,
            open: AtomicBool::new(true),
            is_ending: AtomicBool::new(false),
            listening: link.listening.clone(),
        });
        let (told, waiting, prefix) = (state.clone(), self.waiting.clone(), self.config.prefix.clone());
        let hub = self.hub.clone();
        let options = options().set_push_sender(move |push: PushInfo| -> Result<(), SendError> {
            match (push.kind, push.data.as_slice()) {
                (PushKind::SMessage, [_, Value::BulkString(message)]) => {
                    waiting.pushed(&prefix, generation, message);
                }
                (PushKind::SUnsubscribe, _) if told.is_ending.swap(false, Ordering::AcqRel) => {}
                (PushKind::SUnsubscribe | PushKind::Disconnection, _) => {
                    told.end();
                    waiting.disconnected(generation);
                    // The slot that it was called in has moved, or the node is gone.
                    hub.stale.notify_one();
                }
                _ => {}
            }
            Ok(())
        });
        // Where connections live, whatever executor the caller is on.
        let by = clock::now().plus(self.timeout());
        let dial = async move { server.session(options).await };
        let dialled = self.runtime.spawn(clock::timeout_at(by, dial)).await;
        let connection = match dialled.map_err(|error| broken(&error))? {
            Some(made) => made.map_err(|error| broken(&error))?.map_err(|error| broken(&error))?,
            None => return Err(Trouble::Broken("could not connect in time".into())),
        };
        Ok(Listener { connection, state, asked: Mutex::new(clock::now()), is_tried: AtomicBool::new(false) })
    }

    /// Asks the connection for messages whether they still come over it, unless it was asked lately. It is given up if not, and
    /// all who wait ask over the next.
    pub(in super::super) fn confirm(self: &Arc<Self>) {
        let Some(link) = self.current() else { return };
        let Some(listener) = link.listener().filter(|listener| link.hears(listener)) else {
            return self.try_apart_again(link);
        };
        let now = clock::now();
        if now.since(*listener.asked()) < CONFIRMED_EVERY {
            return;
        }
        *listener.asked() = now;
        let this = self.clone();
        self.runtime.spawn(async move {
            let _turn = link.subscribing.lock().await;
            if !link.hears(&listener) {
                return;
            }
            let (channel, sent) = (this.waiting.channel(), clock::now());
            let by = sent.plus(this.timeout().min(CONFIRMED_WITHIN));
            let generation = listener.state.generation;
            match clock::timeout_at(by, listener.subscribe(&channel)).await {
                Some(Ok(())) => this.waiting.listened(generation, sent),
                failed => {
                    tracing::debug!(store = %this.location, ?failed, "no messages come any more");
                    link.listener_slot().take();
                    listener.state.end();
                    this.waiting.disconnected(generation);
                    this.hub.stale.notify_one();
                }
            }
        });
    }

    /// Whoever is called by plain messages, for there was some trouble, is called by others as soon as that can be.
    fn try_apart_again(self: &Arc<Self>, link: Arc<Link>) {
        let is_plain = link.listening.load(Ordering::Acquire) == link.generation;
        let may_be_otherwise = self.home().is_some() && !link.unsharded.load(Ordering::Acquire);
        if !is_plain || !may_be_otherwise || link.failed_apart_lately() {
            return;
        }
        // Until it is known better: one try at a time.
        *link.failed_apart() = Some(clock::now());
        let this = self.clone();
        self.runtime.spawn(async move {
            let _turn = link.subscribing.lock().await;
            if link.listening.load(Ordering::Acquire) == link.generation {
                // Plain ones may still come, to those who stand in line by them.
                let _ = this.subscribe_apart(&link, clock::now().plus(this.timeout())).await;
            }
        });
    }

    /// Tries whether this node's messages can come over a connection of their own.
    pub(in super::super) async fn try_listening(
        &self,
        link: &Arc<Link>,
        slot: u16,
        deadline: Instant,
    ) -> Calls {
        let channel = format!("leasehold:shard:{{{}}}probe", text_of_slot(slot));
        let trial = async {
            let listener = self.dial_listener(link).await?;
            listener.try_calling(&channel).await?;
            listener.subscribe(&channel).await?;
            Ok(listener.unsubscribe(&channel).await)
        };
        let late = || Err(Trouble::Broken("no answer came in time".into()));
        match clock::timeout_at(deadline, Box::pin(trial)).await.unwrap_or_else(late) {
            Ok(Ok(())) => Calls::OfShard,
            Ok(Err(trouble)) => Calls::WithoutEnd(trouble.to_string()),
            Err(trouble) => Calls::Plain(trouble.to_string()),
        }
    }

    /// Ends the subscription, if nobody waits; false if somebody does.
    pub(in super::super) async fn unsubscribe(&self) -> bool {
        let link = match &*self.slot() {
            Slot::Up(link) => Some(link.clone()),
            Slot::Down | Slot::Dialling(_) => None,
        };
        let Some(link) = link.filter(|link| link.is_subscribed()) else { return self.waiting.retire() };
        let _turn = link.subscribing.lock().await;
        // Before looking whether anybody waits: whoever comes from now on subscribes again, after us.
        let over = link.listening.swap(0, Ordering::AcqRel);
        if !self.waiting.retire() {
            link.hears_over(over);
            return false;
        }
        let by = clock::now().plus(self.timeout());
        let channel = self.waiting.channel();
        if let Some(listener) = link.listener().filter(|listener| listener.state.generation == over) {
            self.waiting.deaf(over);
            // The connection stays for the next who waits, if all is well with it.
            if !matches!(clock::timeout_at(by, listener.unsubscribe(&channel)).await, Some(Ok(()))) {
                listener.state.end();
                link.listener_slot().take();
            }
        }
        if link.is_called_here.swap(false, Ordering::AcqRel) {
            let unsubscribe = redis::cmd("UNSUBSCRIBE").arg(&*self.waiting.plain).to_owned();
            let _ = self.send(&link, &unsubscribe, by).await;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_right_or_a_command_that_is_lacking_makes_a_node_call_by_plain_messages_for_good() {
        let refused = |code: &str, detail: &str| {
            Trouble::Refused(Refusal { code: code.into(), detail: detail.into() }).is_lasting()
        };
        for (code, detail) in [
            ("NOPERM", "User locks has no permissions to run the 'ssubscribe' command"),
            ("NOPERM", "No permissions to access a channel"),
            ("ERR", "unknown command 'SPUBLISH', with args beginning with: 'leasehold:shard:{1}a' "),
            ("ERR", "unknown command `SSUBSCRIBE`, with args beginning with: "),
            ("ERR", "unknown subcommand 'SHARDNUMSUB'. Try PUBSUB HELP."),
            ("ERR", "Unknown subcommand or wrong number of arguments for 'SHARDNUMSUB'. Try PUBSUB HELP."),
        ] {
            assert!(refused(code, detail), "{code} {detail}");
        }
        for (code, detail) in [
            ("BUSY", "Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."),
            ("LOADING", "Redis is loading the dataset in memory"),
            ("ERR", "max number of clients reached"),
            ("ERR", ""),
            ("SOMETHING", "that a later version says"),
        ] {
            assert!(!refused(code, detail), "{code} {detail}");
        }
        assert!(!Trouble::Broken("no answer came in time".into()).is_lasting());
    }
}
