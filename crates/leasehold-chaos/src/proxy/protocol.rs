//! Message framing for the protocols that the proxy supports.

use std::ops::Range;

use crate::resp::{Reply, parse_command, parse_reply};
use crate::{http, pgwire};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Protocol {
    #[default]
    Redis,
    Http,
    Postgres,
}

impl Protocol {
    /// The first command in `bytes` and its length, or `None` if incomplete.
    pub(super) fn parse_command(self, bytes: &[u8]) -> Option<(Vec<Vec<u8>>, usize)> {
        match self {
            Self::Redis => parse_command(bytes),
            Self::Http => http::parse_request(bytes),
            Self::Postgres => pgwire::parse_request(bytes),
        }
    }

    /// The first complete reply or push message in `bytes`, and its position.
    pub(super) fn parse_reply(self, bytes: &[u8]) -> Option<(Incoming, Range<usize>)> {
        match self {
            Self::Redis => {
                let (reply, length) = parse_reply(bytes)?;
                let is_push = bytes[0] == b'>';
                Some((if is_push { Incoming::Push(published(&reply)) } else { Incoming::Reply }, 0..length))
            }
            Self::Http => http::parse_response(bytes).map(|(_, length)| (Incoming::Reply, 0..length)),
            Self::Postgres => {
                let (range, payload) = pgwire::parse_reply(bytes)?;
                Some((payload.map_or(Incoming::Reply, |it| Incoming::Push(Some(it.to_vec()))), range))
            }
        }
    }
}

/// What a server sends.
pub(super) enum Incoming {
    Reply,
    /// With the payload, if it is a published message.
    Push(Option<Vec<u8>>),
}

fn published(push: &Reply) -> Option<Vec<u8>> {
    let Reply::Array(Some(parts)) = push else { return None };
    let [Reply::Bulk(Some(kind)), _, Reply::Bulk(Some(message))] = parts.as_slice() else { return None };
    (kind == b"message" || kind == b"smessage").then(|| message.clone())
}
