//! The ways in which push messages reach a command connection's waiters. No I/O.

use std::sync::Arc;
use std::time::Duration;

use super::listener::Listener;
use crate::clock::Instant;

/// The delay before a failed sharded subscription is retried.
const SHARDED_RETRY: Duration = Duration::from_secs(10);
/// The same if plain messages are rejected too, so that no waiter can be notified.
const SHARDED_ONLY_RETRY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Routes {
    pub(super) receiver: Receiver,
    pub(super) plain: Plain,
    pub(super) sharded: Sharded,
    /// A second connection to the node for sharded messages, opened on demand.
    pub(super) listener: Option<Arc<Listener>>,
}

/// The connection whose channel new waiters use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Receiver {
    #[default]
    Nobody,
    Commands,
    /// The listener of this generation, for as long as it is open.
    Listener(u64),
}

/// The command connection's subscription to the plain channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Plain {
    #[default]
    Off,
    On,
    Rejected,
}

/// What is known about sharded messages on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Sharded {
    #[default]
    Possible,
    FailedAt(Instant),
    Forbidden,
}

impl Routes {
    pub(super) fn is_subscribed(&self) -> bool {
        self.receiver == Receiver::Commands || self.listener_of(self.receiver).is_some()
    }

    /// The listener, unless it is known to be broken.
    pub(super) fn open_listener(&self) -> Option<Arc<Listener>> {
        self.listener.clone().filter(|listener| listener.is_open())
    }

    /// The open listener, if it is `receiver`.
    pub(super) fn listener_of(&self, receiver: Receiver) -> Option<Arc<Listener>> {
        self.open_listener().filter(|listener| receiver == Receiver::Listener(listener.generation))
    }

    /// False also if a sharded subscription failed so recently that retrying would only delay waiters.
    pub(super) fn may_try_sharded(&self, now: Instant) -> bool {
        match self.sharded {
            Sharded::Possible => true,
            Sharded::FailedAt(at) if self.plain == Plain::Rejected => now.since(at) >= SHARDED_ONLY_RETRY,
            Sharded::FailedAt(at) => now.since(at) >= SHARDED_RETRY,
            Sharded::Forbidden => false,
        }
    }
}
