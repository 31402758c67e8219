//! The separate connection for sharded messages in a cluster.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::future::try_join;
use redis::{Cmd, Pipeline, ProtocolVersion, PushInfo, PushKind, Value};

use super::context::ServerContext;
use super::dial::{OwnedConnection, PushHandler};
use crate::clock::task::{self, locked};
use crate::clock::{self, Instant};
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::config::address::Address;
use crate::types::{Error, Result};

/// A connection that receives a cluster node's sharded messages.
///
/// When the channel's slot moves, the node sends an unsolicited unsubscribe, which some versions of redis-rs mistake for the
/// reply to the oldest pending command. So this connection carries no lock commands, and is then discarded.
pub(super) struct Listener {
    pub(super) generation: u64,
    connection: OwnedConnection,
    /// Shared with the push callback.
    phase: Arc<Mutex<Phase>>,
    /// When it was opened or last checked.
    checked_at: Mutex<Instant>,
    /// Whether the permission to publish has been verified.
    can_publish: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The next unsubscribe message is a reply.
    Unsubscribing,
    Closed,
}

impl Phase {
    /// Returns whether it was `from`.
    fn change(&mut self, from: Self, to: Self) -> bool {
        let was_from = *self == from;
        if was_from {
            *self = to;
        }
        was_from
    }
}

/// Why a sharded subscription failed.
#[derive(Debug)]
pub(super) enum ListenError {
    Rejected(Rejection),
    /// The connection failed, or its replies are out of step.
    Broken(String),
}

impl ListenError {
    pub(super) fn timed_out() -> Self {
        Self::Broken("timed out waiting for a reply".into())
    }

    pub(super) fn into_error(self) -> Error {
        match self {
            Self::Rejected(rejection) => rejection.into_error(None),
            Self::Broken(what) => Error::unavailable(what),
        }
    }

    /// Whether the cluster currently cannot serve the slot at all.
    pub(super) fn is_routing_error(&self) -> bool {
        let Self::Rejected(rejection) = self else { return false };
        matches!(rejection.code.as_str(), "MOVED" | "ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "LOADING")
            || rejection.is_not_master()
    }

    /// Whether retrying is pointless for the lifetime of the command connection.
    pub(super) fn is_permanent(&self) -> bool {
        let Self::Rejected(rejection) = self else { return false };
        rejection.is_missing_permission()
            || rejection.is_unknown_command()
            || rejection.is_unknown_subcommand()
    }
}

impl fmt::Display for ListenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rejected(rejection) => rejection.fmt(f),
            Self::Broken(what) => f.write_str(what),
        }
    }
}

impl Listener {
    pub(super) async fn open(context: &ServerContext, address: &Address) -> Result<Self, ListenError> {
        let broken = |error: &dyn fmt::Display| ListenError::Broken(error.to_string());
        let account = context.account().await.map_err(|error| broken(&error))?;
        let login = context.login(&account, ProtocolVersion::RESP3);
        let server = context.server(address, login).map_err(|error| broken(&error))?;
        let generation = context.shared.generations.fetch_add(1, Ordering::Relaxed) + 1;
        let phase = Arc::new(Mutex::new(Phase::Open));
        let pushes = push_handler(context, generation, phase.clone());
        // Connect on the store's runtime, whatever executor the caller uses.
        let deadline = context.dial_deadline(context.timeout());
        let dial = async move { server.connect(Some(pushes)).await };
        let dialled = task::spawn_on(&context.runtime, clock::timeout_at(deadline, dial)).await;
        let connection = match dialled.map_err(|task::Cancelled| broken(&"the runtime has shut down"))? {
            Some(connected) => connected.map_err(|error| broken(&error))?.map_err(|error| broken(&error))?,
            None => return Err(broken(&"could not connect in time")),
        };
        let (checked_at, can_publish) = (Mutex::new(clock::now()), AtomicBool::new(false));
        Ok(Self { generation, connection, phase, checked_at, can_publish })
    }

    pub(super) fn is_open(&self) -> bool {
        *locked(&self.phase) != Phase::Closed
    }

    pub(super) fn checked_at(&self) -> MutexGuard<'_, Instant> {
        locked(&self.checked_at)
    }

    /// Subscribes. Repeating it confirms the subscription, or reveals that the slot has moved.
    pub(super) async fn subscribe(&self, channel: &str) -> Result<(), ListenError> {
        let reply = self.request(redis::cmd("SSUBSCRIBE").arg(channel)).await?;
        check_confirmation(&reply, &PushKind::SSubscribe, channel)
    }

    /// Unsubscribes. After an error, the connection must be discarded.
    ///
    /// Depending on its version, redis-rs either returns the confirmation, or drops it and returns the next reply instead.
    /// A `PING` supplies that reply, and shows which of the two has happened.
    pub(super) async fn unsubscribe(&self, channel: &str) -> Result<(), ListenError> {
        locked(&self.phase).change(Phase::Open, Phase::Unsubscribing);
        let unsubscribe = async {
            let reply = self.request(redis::cmd("SUNSUBSCRIBE").arg(channel)).await?;
            if !matches!(reply, Value::SimpleString(_)) {
                return check_confirmation(&reply, &PushKind::SUnsubscribe, channel);
            }
            // The `PING` now lacks its reply. Two commands that await only one reply bring the connection back in step.
            let mut pings = Pipeline::with_capacity(2);
            pings.cmd("PING").cmd("PING");
            let replies = self.connection.clone().send_packed_commands(&pings, 0, 1).await;
            replies.map(drop).map_err(|error| ListenError::Broken(error.to_string()))
        };
        try_join(unsubscribe, self.request(&redis::cmd("PING"))).await.map(drop)
    }

    async fn request(&self, command: &Cmd) -> Result<Value, ListenError> {
        let reply = self.connection.clone().send_packed_command(command).await;
        match reply.map_err(|error| ListenError::Broken(error.to_string()))? {
            Value::ServerError(error) => Err(ListenError::Rejected(Rejection::of(&error))),
            reply => Ok(reply),
        }
    }

    /// Checks once the commands that the scripts use to notify a waiter; subscribing is useless without them.
    pub(super) async fn probe_publish(&self, channel: &str) -> Result<(), ListenError> {
        if self.can_publish.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut probes = Pipeline::with_capacity(2);
        // Harmless: the message is empty, and there is no subscriber yet.
        probes.cmd("SPUBLISH").arg(channel).arg("").cmd("PUBSUB").arg("SHARDNUMSUB").arg(channel);
        let replies = self.connection.clone().send_packed_commands(&probes, 0, 2).await;
        let replies = replies.map_err(|error| ListenError::Broken(error.to_string()))?;
        let rejected = replies.iter().find_map(|reply| match reply {
            Value::ServerError(error) => Some(Rejection::of(error)),
            _ => None,
        });
        self.can_publish.store(rejected.is_none(), Ordering::Release);
        rejected.map_or(Ok(()), |rejection| Err(ListenError::Rejected(rejection)))
    }
}

fn push_handler(context: &ServerContext, generation: u64, phase: Arc<Mutex<Phase>>) -> PushHandler {
    let (waiting, shared, prefix) =
        (context.waiting.clone(), context.shared.clone(), context.config.prefix.clone());
    Arc::new(move |push: PushInfo| -> Result<(), redis::aio::SendError> {
        match (push.kind, push.data.as_slice()) {
            (PushKind::SMessage, [_, Value::BulkString(message)]) => {
                waiting.pushed(&prefix, generation, message);
            }
            (PushKind::SUnsubscribe, _) if locked(&phase).change(Phase::Unsubscribing, Phase::Open) => {}
            (PushKind::SUnsubscribe | PushKind::Disconnection, _) => {
                *locked(&phase) = Phase::Closed;
                waiting.disconnected(generation);
                // The channel's slot has moved, or the node is gone.
                shared.map_stale.notify_one();
            }
            _ => {}
        }
        Ok(())
    })
}

fn check_confirmation(reply: &Value, expected: &PushKind, channel: &str) -> Result<(), ListenError> {
    match reply {
        Value::Push { kind, data } if kind == expected && is_text(data.first(), channel) => Ok(()),
        // An unsolicited unsubscribe came first, so all replies are now off by one.
        _ => Err(ListenError::Broken(format!("unexpected reply to {}", expected.to_string().to_uppercase()))),
    }
}

fn is_text(value: Option<&Value>, text: &str) -> bool {
    matches!(value, Some(Value::BulkString(bytes)) if bytes == text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_permission_or_command_disables_sharded_messages() {
        let is_permanent = |code: &str, detail: &str| {
            ListenError::Rejected(Rejection { code: code.into(), detail: detail.into() }).is_permanent()
        };
        for (code, detail) in [
            ("NOPERM", "User locks has no permissions to run the 'ssubscribe' command"),
            ("NOPERM", "No permissions to access a channel"),
            ("ERR", "unknown command 'SPUBLISH', with args beginning with: 'leasehold:shard:{1}a' "),
            ("ERR", "unknown command `SSUBSCRIBE`, with args beginning with: "),
            ("ERR", "unknown subcommand 'SHARDNUMSUB'. Try PUBSUB HELP."),
            ("ERR", "Unknown subcommand or wrong number of arguments for 'SHARDNUMSUB'. Try PUBSUB HELP."),
        ] {
            assert!(is_permanent(code, detail), "{code} {detail}");
        }
        for (code, detail) in [
            ("BUSY", "Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."),
            ("LOADING", "Redis is loading the dataset in memory"),
            ("ERR", "max number of clients reached"),
            ("ERR", ""),
            ("SOMETHING", "from a future version"),
        ] {
            assert!(!is_permanent(code, detail), "{code} {detail}");
        }
        assert!(!ListenError::timed_out().is_permanent());
    }
}
