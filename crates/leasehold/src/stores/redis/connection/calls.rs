//! Subscribes to the push messages that hand a lock to a waiter.
//!
//! A single server sends plain messages on the command connection. A cluster node sends sharded messages,
//! which reach no other shard, to a separate [`Listener`]. It falls back to plain messages while that is not
//! possible.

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

/// The interval between health checks of the listener.
const CONFIRMED_EVERY: Duration = Duration::from_secs(2);
/// The delay before a failed sharded subscription is retried.
const APART_AGAIN: Duration = Duration::from_secs(10);
/// The same if plain messages are rejected too, so that no waiter can be notified.
const ALONE_AGAIN: Duration = Duration::from_secs(1);
/// The maximum timeout of a health check.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(5);

/// A connection that receives a cluster node's sharded messages.
///
/// When the channel's slot moves, the node sends an unsolicited unsubscribe, which redis-rs mistakes for the
/// reply to the oldest pending command. So this connection carries no lock commands, and is then discarded.
pub(super) struct Listener {
    connection: Session,
    state: Arc<State>,
    /// When it was opened or last checked.
    asked: Mutex<Instant>,
    /// Whether the permission to publish has been verified.
    is_tried: AtomicBool,
}

/// State shared with the push callback.
#[derive(Debug)]
struct State {
    generation: u64,
    open: AtomicBool,
    /// Whether an unsubscribe was requested.
    is_ending: AtomicBool,
    /// Shared with the command connection: the generation that receives messages.
    listening: Arc<AtomicU64>,
}

impl State {
    fn end(&self) {
        self.open.store(false, Ordering::Release);
        let _ = self.listening.compare_exchange(self.generation, 0, Ordering::AcqRel, Ordering::Acquire);
    }
}

/// Why a sharded subscription failed.
#[derive(Debug)]
enum Trouble {
    Refused(Refusal),
    /// The connection failed, or its replies are out of step.
    Broken(String),
}

impl Trouble {
    fn into_error(self) -> Error {
        match self {
            Self::Refused(refusal) => refusal.into_error(None),
            Self::Broken(what) => Error::new(ErrorKind::Unavailable, what),
        }
    }

    /// Whether the cluster currently cannot serve the slot at all.
    fn is_of_cluster(&self) -> bool {
        match self {
            Self::Refused(refusal) => {
                matches!(refusal.code.as_str(), "MOVED" | "ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "LOADING")
                    || refusal.is_of_no_master()
            }
            Self::Broken(_) => false,
        }
    }

    /// Whether retrying is pointless for the lifetime of the command connection.
    fn is_lasting(&self) -> bool {
        match self {
            Self::Refused(refusal) => {
                refusal.is_lacking_right() || refusal.is_unknown_command() || refusal.is_unknown_subcommand()
            }
            Self::Broken(_) => false,
        }
    }
}

/// The kind of push message that a node supports.
#[derive(Debug)]
pub(in super::super) enum Calls {
    OfShard,
    /// Sharded, but unsubscribing fails for this reason.
    WithoutEnd(String),
    /// Sharded messages fail for this reason.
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

    /// Subscribes. Repeating it confirms the subscription, or reveals that the slot has moved.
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
            // An unsolicited unsubscribe came first, so all replies are now off by one.
            _ => Err(Trouble::Broken(format!("unexpected reply to {verb}"))),
        }
    }

    /// Checks the commands that the scripts use to notify a waiter; subscribing is useless without them.
    async fn try_calling(&self, channel: &str) -> Result<(), Trouble> {
        let mut trials = Pipeline::with_capacity(2);
        // Harmless: the message is empty, and there is no subscriber yet.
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

    /// The listener, unless it is known to be broken.
    fn listener(&self) -> Option<Arc<Listener>> {
        self.listener_slot().clone().filter(|listener| listener.is_open())
    }

    fn failed_apart(&self) -> MutexGuard<'_, Option<Instant>> {
        self.failed_apart.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a sharded subscription failed so recently that retrying would only delay waiters.
    fn failed_apart_lately(&self) -> bool {
        let pause = if self.refuses.load(Ordering::Acquire) { ALONE_AGAIN } else { APART_AGAIN };
        self.failed_apart().is_some_and(|failed| clock::now().since(failed) < pause)
    }

    fn hears(&self, listener: &Listener) -> bool {
        self.listening.load(Ordering::Acquire) == listener.state.generation
    }

    /// Records which connection receives messages.
    fn hears_over(&self, over: u64) {
        self.listening.store(over, Ordering::Release);
        // The listener may have closed just before the store above.
        if let Some(ended) = self.listener_slot().as_ref().filter(|listener| !listener.is_open()) {
            ended.state.end();
        }
    }
}

impl Connector {
    pub(in super::super) fn home(&self) -> Option<u16> {
        *self.home.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the slot to use for the next sharded subscription.
    pub(in super::super) fn set_home(&self, slot: Option<u16>) {
        *self.home.lock().unwrap_or_else(PoisonError::into_inner) = slot;
    }

    /// Subscribes to this process's channel. Returns false if push messages are disabled or unavailable.
    ///
    /// # Errors
    /// `Unavailable` or `Unknown` if the connection fails; a `MOVED` error if the channel's slot has moved.
    pub(in super::super) async fn subscribe(
        self: &Arc<Self>,
        link: &Arc<Link>,
        deadline: Instant,
    ) -> Result<bool> {
        if link.is_subscribed() {
            return Ok(true);
        }
        // Spawned, because a caller that is no longer polled would hold the mutex and block all others.
        let (this, there) = (self.clone(), link.clone());
        let work = async move { this.subscribe_in_turn(&there, deadline).await };
        let ended = |task::Ended| self.unavailable("the connection's runtime has shut down");
        // The deadline also applies here, because that runtime may be blocked.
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

    /// Tests whether push messages work, by subscribing and unsubscribing.
    pub(in super::super) async fn can_call(&self, link: &Arc<Link>, deadline: Instant) -> Result<bool> {
        {
            let _turn = link.subscribing.lock().await;
            if !self.has_line() || !link.can_push {
                return Ok(false);
            }
            // Plain first, to avoid opening a listener before there are waiters.
            let can =
                self.subscribe_here(link, deadline).await? || self.subscribe_apart(link, deadline).await?;
            if !can {
                return Ok(false);
            }
        }
        self.unsubscribe().await;
        Ok(true)
    }

    /// Subscribes on the command connection.
    async fn subscribe_here(&self, link: &Arc<Link>, deadline: Instant) -> Result<bool> {
        if link.refuses.load(Ordering::Acquire) {
            return Ok(false);
        }
        let channel = self.waiting.plain.clone();
        let subscribe = redis::cmd("SUBSCRIBE").arg(&*channel).to_owned();
        if let Value::ServerError(error) = self.send(link, &subscribe, deadline).await? {
            // In a cluster, sharded messages may still work.
            if self.home().is_none() || link.unsharded.load(Ordering::Acquire) {
                tracing::warn!(store = %self.location, %error, "cannot subscribe: waiters poll instead of queueing");
            }
            link.refuses.store(true, Ordering::Release);
            return Ok(false);
        }
        link.is_called_here.store(true, Ordering::Release);
        self.waiting.called_by(link.generation, channel);
        link.hears_over(link.generation);
        Ok(true)
    }

    /// Subscribes on the listener. Returns false if that is not currently possible.
    async fn subscribe_apart(&self, link: &Arc<Link>, deadline: Instant) -> Result<bool> {
        let Some(slot) = self.home().filter(|_| !link.unsharded.load(Ordering::Acquire)) else {
            return Ok(false);
        };
        let channel = self.waiting.channel_in(slot);
        let now = clock::now();
        // Leave half of the time for the fallback to plain messages.
        let by = now.plus(deadline.since(now) / 2);
        let late = || Err(Trouble::Broken("timed out waiting for a reply".into()));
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
                    // Keep it for the next attempt in another slot; many slots may have moved.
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
                tracing::info!(store = %self.location, %trouble, "hand-off messages are broadcast to all cluster nodes");
                Ok(false)
            }
        }
    }

    /// Subscribes the listener to `channel`, connecting it if needed. Returns its generation.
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
                    // The channel's slot has moved, or the node is gone.
                    hub.stale.notify_one();
                }
                _ => {}
            }
            Ok(())
        });
        // Connect on the store's runtime, whatever executor the caller uses.
        let by = clock::now().plus(self.timeout());
        let dial = async move { server.session(options).await };
        let dialled = self.runtime.spawn(clock::timeout_at(by, dial)).await;
        let connection = match dialled.map_err(|error| broken(&error))? {
            Some(made) => made.map_err(|error| broken(&error))?.map_err(|error| broken(&error))?,
            None => return Err(Trouble::Broken("could not connect in time".into())),
        };
        Ok(Listener { connection, state, asked: Mutex::new(clock::now()), is_tried: AtomicBool::new(false) })
    }

    /// Checks the listener, unless that was done recently. On failure it is closed, and all waiters are
    /// refreshed with a new subscription.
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
                    tracing::debug!(store = %this.location, ?failed, "the subscription was lost");
                    link.listener_slot().take();
                    listener.state.end();
                    this.waiting.disconnected(generation);
                    this.hub.stale.notify_one();
                }
            }
        });
    }

    /// Tries to return to sharded messages after a fallback to plain ones.
    fn try_apart_again(self: &Arc<Self>, link: Arc<Link>) {
        let is_plain = link.listening.load(Ordering::Acquire) == link.generation;
        let may_be_otherwise = self.home().is_some() && !link.unsharded.load(Ordering::Acquire);
        if !is_plain || !may_be_otherwise || link.failed_apart_lately() {
            return;
        }
        // Assume failure for now, so that only one attempt runs at a time.
        *link.failed_apart() = Some(clock::now());
        let this = self.clone();
        self.runtime.spawn(async move {
            let _turn = link.subscribing.lock().await;
            if link.listening.load(Ordering::Acquire) == link.generation {
                // The plain subscription stays, for claims that are queued with its channel.
                let _ = this.subscribe_apart(&link, clock::now().plus(this.timeout())).await;
            }
        });
    }

    /// Tests sharded messages on a temporary connection.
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
        let late = || Err(Trouble::Broken("timed out waiting for a reply".into()));
        match clock::timeout_at(deadline, Box::pin(trial)).await.unwrap_or_else(late) {
            Ok(Ok(())) => Calls::OfShard,
            Ok(Err(trouble)) => Calls::WithoutEnd(trouble.to_string()),
            Err(trouble) => Calls::Plain(trouble.to_string()),
        }
    }

    /// Unsubscribes, or returns false if there are waiters.
    pub(in super::super) async fn unsubscribe(&self) -> bool {
        let link = match &*self.slot() {
            Slot::Up(link) => Some(link.clone()),
            Slot::Down | Slot::Dialling(_) => None,
        };
        let Some(link) = link.filter(|link| link.is_subscribed()) else { return self.waiting.retire() };
        let _turn = link.subscribing.lock().await;
        // Clear this before checking for waiters, so that a new waiter subscribes again afterwards.
        let over = link.listening.swap(0, Ordering::AcqRel);
        if !self.waiting.retire() {
            link.hears_over(over);
            return false;
        }
        let by = clock::now().plus(self.timeout());
        let channel = self.waiting.channel();
        if let Some(listener) = link.listener().filter(|listener| listener.state.generation == over) {
            self.waiting.deaf(over);
            // A healthy listener is kept for the next waiter.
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
    fn only_a_missing_permission_or_command_disables_sharded_messages() {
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
            ("SOMETHING", "from a future version"),
        ] {
            assert!(!refused(code, detail), "{code} {detail}");
        }
        assert!(!Trouble::Broken("timed out waiting for a reply".into()).is_lasting());
    }
}
