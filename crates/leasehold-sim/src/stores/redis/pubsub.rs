//! A server's subscribers.

use super::reply::{Bytes, Reply};
use crate::network::Connection;

/// A connection as the server sees it.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) connection: Connection,
    pub(super) protocol: u8,
}

impl Client {
    pub(super) fn send(&self, reply: &Reply) {
        self.connection.send(&reply.encoded(self.protocol));
    }
}

/// Plain and sharded channels do not share their names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    Sharded,
}

impl Kind {
    fn push(self, event: &str, channel: &[u8], last: Reply) -> Reply {
        let event = if self == Self::Sharded { format!("s{event}") } else { event.into() };
        Reply::Push(vec![Reply::text(event), Reply::text(channel), last])
    }
}

/// A message and its receiver.
pub(super) type Delivery = (Client, Reply);

#[derive(Debug, Default)]
pub(super) struct Subscribers(Vec<(Kind, Bytes, Client)>);

impl Subscribers {
    /// Subscribes or unsubscribes, and returns the confirmation.
    pub(super) fn set(&mut self, kind: Kind, channel: &[u8], client: &Client, is_on: bool) -> Reply {
        let is_own = |it: &(Kind, Bytes, Client)| it.0 == kind && it.2.connection == client.connection;
        self.0.retain(|it| !(is_own(it) && it.1 == channel));
        self.0.extend(is_on.then(|| (kind, channel.into(), client.clone())));
        let count = Reply::count(self.0.iter().filter(|it| is_own(it)).count());
        kind.push(if is_on { "subscribe" } else { "unsubscribe" }, channel, count)
    }

    pub(super) fn disconnect(&mut self, client: &Client) {
        self.0.retain(|it| it.2.connection != client.connection);
    }

    /// Ends the sharded subscriptions whose slots have moved, and tells their clients.
    pub(super) fn evict(&mut self, has_moved: impl Fn(&[u8]) -> bool) {
        for (kind, channel, client) in self.0.clone() {
            if kind == Kind::Sharded && has_moved(&channel) {
                client.send(&self.set(kind, &channel, &client, false));
            }
        }
    }

    pub(super) fn of(&self, kind: Kind, channel: &[u8]) -> impl Iterator<Item = &Client> {
        self.0.iter().filter(move |it| it.0 == kind && it.1 == channel).map(|it| &it.2)
    }

    pub(super) fn deliveries(&self, kind: Kind, channel: &[u8], text: &[u8]) -> Vec<Delivery> {
        let message = || kind.push("message", channel, Reply::text(text));
        self.of(kind, channel).map(|client| (client.clone(), message())).collect()
    }

    /// The channel of each subscription.
    pub(super) fn channels(&self) -> Vec<Bytes> {
        self.0.iter().map(|it| it.1.clone()).collect()
    }
}
