//! Message framing for the protocols that the proxy supports.

use crate::http;
use crate::resp::{Reply, parse_command, parse_reply};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Protocol {
    #[default]
    Redis,
    Http,
}

impl Protocol {
    /// The first command in `bytes` and its length, or `None` if incomplete.
    pub(super) fn parse_command(self, bytes: &[u8]) -> Option<(Vec<Vec<u8>>, usize)> {
        match self {
            Self::Redis => parse_command(bytes),
            Self::Http => http::parse_request(bytes),
        }
    }

    /// The first reply in `bytes` and its length, or `None` if incomplete.
    pub(super) fn parse_reply(self, bytes: &[u8]) -> Option<(Reply, usize)> {
        match self {
            Self::Redis => parse_reply(bytes),
            Self::Http => {
                http::parse_response(bytes).map(|(response, length)| (Reply::Simple(response.body), length))
            }
        }
    }
}
