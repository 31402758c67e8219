//! The separate connection for sharded messages in a cluster.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use redis::{Pipeline, PushKind, Value};

use super::dial::OwnedConnection;
use crate::clock::Instant;
use crate::clock::task::locked;
use crate::stores::redis::error::Rejection;
use crate::types::{Error, ErrorKind, Result};

/// A connection that receives a cluster node's sharded messages.
///
/// When the channel's slot moves, the node sends an unsolicited unsubscribe, which redis-rs mistakes for the
/// reply to the oldest pending command. So this connection carries no lock commands, and is then discarded.
pub(super) struct Listener {
    pub(super) connection: OwnedConnection,
    pub(super) state: Arc<ListenerState>,
    /// When it was opened or last checked.
    pub(super) checked_at: Mutex<Instant>,
    /// Whether the permission to publish has been verified.
    pub(super) can_publish: AtomicBool,
}

/// State shared with the push callback.
#[derive(Debug)]
pub(super) struct ListenerState {
    pub(super) generation: u64,
    pub(super) open: AtomicBool,
    /// Whether an unsubscribe was requested.
    pub(super) is_unsubscribing: AtomicBool,
    /// Shared with the command connection: the generation that receives messages.
    pub(super) listening: Arc<AtomicU64>,
}

impl ListenerState {
    pub(super) fn close(&self) {
        self.open.store(false, Ordering::Release);
        let _ = self.listening.compare_exchange(self.generation, 0, Ordering::AcqRel, Ordering::Acquire);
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
    pub(super) fn into_error(self) -> Error {
        match self {
            Self::Rejected(rejection) => rejection.into_error(None),
            Self::Broken(what) => Error::new(ErrorKind::Unavailable, what),
        }
    }

    /// Whether the cluster currently cannot serve the slot at all.
    pub(super) fn is_routing_error(&self) -> bool {
        match self {
            Self::Rejected(rejection) => {
                matches!(rejection.code.as_str(), "MOVED" | "ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "LOADING")
                    || rejection.is_not_master()
            }
            Self::Broken(_) => false,
        }
    }

    /// Whether retrying is pointless for the lifetime of the command connection.
    pub(super) fn is_permanent(&self) -> bool {
        match self {
            Self::Rejected(rejection) => {
                rejection.is_missing_permission()
                    || rejection.is_unknown_command()
                    || rejection.is_unknown_subcommand()
            }
            Self::Broken(_) => false,
        }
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

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("state", &self.state).finish_non_exhaustive()
    }
}

impl Listener {
    pub(super) fn is_open(&self) -> bool {
        self.state.open.load(Ordering::Acquire)
    }

    pub(super) fn checked_at(&self) -> MutexGuard<'_, Instant> {
        locked(&self.checked_at)
    }

    /// Subscribes. Repeating it confirms the subscription, or reveals that the slot has moved.
    pub(super) async fn subscribe(&self, channel: &str) -> Result<(), ListenError> {
        self.request("SSUBSCRIBE", &PushKind::SSubscribe, channel).await
    }

    pub(super) async fn unsubscribe(&self, channel: &str) -> Result<(), ListenError> {
        self.state.is_unsubscribing.store(true, Ordering::Release);
        self.request("SUNSUBSCRIBE", &PushKind::SUnsubscribe, channel).await
    }

    async fn request(&self, verb: &str, expected: &PushKind, channel: &str) -> Result<(), ListenError> {
        let command = redis::cmd(verb).arg(channel).to_owned();
        let reply = self.connection.clone().send_packed_command(&command).await;
        match reply.map_err(|error| ListenError::Broken(error.to_string()))? {
            Value::ServerError(error) => Err(ListenError::Rejected(Rejection::of(&error))),
            Value::Push { kind, data } if kind == *expected && is_text(data.first(), channel) => Ok(()),
            // An unsolicited unsubscribe came first, so all replies are now off by one.
            _ => Err(ListenError::Broken(format!("unexpected reply to {verb}"))),
        }
    }

    /// Checks the commands that the scripts use to notify a waiter; subscribing is useless without them.
    pub(super) async fn probe_publish(&self, channel: &str) -> Result<(), ListenError> {
        let mut probes = Pipeline::with_capacity(2);
        // Harmless: the message is empty, and there is no subscriber yet.
        probes.cmd("SPUBLISH").arg(channel).arg("").cmd("PUBSUB").arg("SHARDNUMSUB").arg(channel);
        let replies = self.connection.clone().send_packed_commands(&probes, 0, 2).await;
        let replies = replies.map_err(|error| ListenError::Broken(error.to_string()))?;
        let rejected = replies.iter().find_map(|reply| match reply {
            Value::ServerError(error) => Some(Rejection::of(error)),
            _ => None,
        });
        rejected.map_or(Ok(()), |rejection| Err(ListenError::Rejected(rejection)))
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
        assert!(!ListenError::Broken("timed out waiting for a reply".into()).is_permanent());
    }
}
