//! Calls `lua/default_grace.lua`, which keeps the server's record of its periods.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use redis::{RedisWrite as _, Value};

use crate::clock;
use crate::clock::task::locked;
use crate::store::grace::default::{Cause, Obstacle, Period};
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::connection::connector::Connector;
use crate::stores::redis::client::connection::missing::Missing;
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::config::address::Address;
use crate::stores::redis::format::keys::slot_tag;
use crate::stores::redis::format::{reply, script};
use crate::types::{Error, Result};

/// Resharding leaves records behind. Only those of a finished period expire.
const RECORD_TTL_IN_CLUSTER_MS: u64 = 24 * 3600 * 1000;
/// For how long claims go without the question, after a sharding proxy has left it unanswered.
const SILENT_SHARD_RETRY: Duration = Duration::from_secs(30);

/// What the server says about its current incarnation.
#[derive(Debug)]
pub(super) enum Report {
    Over {
        record: String,
        is_restored: bool,
    },
    Due {
        incarnation: String,
        cause: Cause,
    },
    Started {
        record: String,
        period: Period,
    },
    /// A permission would give this user the period.
    Forbidden(Missing),
    Lacking(Obstacle),
    /// The record cannot be reached just now, although locks may be.
    Unreachable,
    /// The same, because a cluster node does not have the slot of the lock. It may be importing it.
    Moved(Error),
}

impl Report {
    pub(super) fn without_info() -> Self {
        Self::Lacking(Obstacle::Server("the server does not tell scripts whether it has restarted".into()))
    }

    fn parse(reply: &Value) -> Option<Self> {
        let [kind, record, rest @ ..] = reply.as_sequence()? else { return None };
        let (kind, record) = (reply::text(kind)?, reply::text(record)?);
        let cause = |text: &str| match text {
            "promoted" => Cause::Promotion,
            "restarted" => Cause::Restart,
            _ => Cause::Empty,
        };
        Some(match rest {
            [] => Self::Over { record, is_restored: kind == "restored" },
            [why] => Self::Due { incarnation: record, cause: cause(&reply::text(why)?) },
            [Value::Int(start), Value::Int(length), Value::Int(elapsed)] => {
                let [start, length, elapsed] =
                    [start, length, elapsed].map(|ms| Duration::from_millis(ms.unsigned_abs()));
                Self::Started { record, period: Period { cause: cause(&kind), start, length, elapsed } }
            }
            _ => return None,
        })
    }
}

/// Where a server keeps its record.
pub(super) struct Place {
    pub(super) key: String,
    /// Whether the slot map gives the key to this node.
    pub(super) is_on_map: bool,
}

impl Place {
    pub(super) fn in_slot(slot: u16, is_on_map: bool) -> Self {
        Self { key: format!("leasehold:{{{}}}:restart", slot_tag(slot)), is_on_map }
    }
}

/// The calls of the script.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    /// Writes nothing, and needs no right to write.
    Read,
    /// Writes nothing, but is refused if the user may not write the record.
    Look,
    /// Updates the record, but only reports a period that is due.
    Ask,
    Start,
}

impl Connector {
    pub(super) fn place(&self, slot: u16) -> Place {
        if !self.context.shared.is_cluster {
            return Place { key: "leasehold:restart".into(), is_on_map: false };
        }
        let own = self.channel_slot();
        Place::in_slot(own.unwrap_or(slot), own.is_some())
    }
}

impl Connection {
    /// Whether the record may be on another server than a lock, so that its failure says nothing about that lock.
    fn may_be_sharded(&self) -> bool {
        self.may_be_proxy() && !self.context.can_fail_over() && self.context.first_seen.get().is_none()
    }

    /// Whether the record's shard has lately been silent. A proxy replies in order, so the question would hold up the
    /// locks of all other shards.
    pub(crate) fn has_silent_shard(&self) -> bool {
        self.may_be_sharded()
            && locked(&self.context.question_timed_out)
                .is_some_and(|at| clock::now().since(at) < SILENT_SHARD_RETRY)
    }

    pub(super) async fn run_grace_script(
        self: &Arc<Self>,
        place: &Place,
        verb: Verb,
        known: &str,
    ) -> Result<Report> {
        let word = match verb {
            Verb::Read | Verb::Look => "look",
            Verb::Ask => "ask",
            Verb::Start => "start",
        };
        let distance = if is_local(&self.address) { "local" } else { "remote" };
        let ttl = if self.context.shared.is_cluster { RECORD_TTL_IN_CLUSTER_MS } else { 0 };
        let call = |by| {
            let mut call = script::DEFAULT_GRACE.call_as(verb == Verb::Read, by, 1, 4, 192);
            for argument in [&*place.key, word, known, distance] {
                call.write_arg(argument.as_bytes());
            }
            call.write_arg_fmt(ttl);
            call
        };
        let deadline = self.context.deadline();
        let reply = self.eval(false, deadline, call).await;
        let now = clock::now();
        *locked(&self.context.question_timed_out) = (reply.is_err() && now >= deadline).then_some(now);
        match reply? {
            Value::ServerError(error) => self.explain_refusal(place, &Rejection::of(&error)),
            reply => Ok(Report::parse(&reply).unwrap_or_else(|| {
                Report::Lacking(Obstacle::Server("the server's reply about it is not understood".into()))
            })),
        }
    }

    /// Fails only where a claim would.
    fn explain_refusal(&self, place: &Place, rejection: &Rejection) -> Result<Report> {
        let error = rejection.clone().into_error(self.context.user().as_deref());
        let (code, key) = (rejection.code.as_str(), &place.key);
        // A shard that is loading has just restarted, and its period is about to begin.
        if self.may_be_sharded() && code != "LOADING" && (error.is_transient() || error.has_passing_cause()) {
            return Ok(Report::Unreachable);
        }
        // Sending the claim anyway could hit the moment at which the cause ends. After `MOVED`, the router corrects
        // its map and tries again.
        if error.is_transient() || error.has_passing_cause() || code == "MOVED" && place.is_on_map {
            return Err(error.on_store(&self.context.location));
        }
        if self.context.shared.is_cluster && code == "MOVED" {
            return Ok(Report::Moved(error.on_store(&self.context.location)));
        }
        let is_redirect = self.context.shared.is_cluster && code == "ASK";
        // A proxy reports the failure of a shard in its own words, without an error code.
        let is_from_proxy = code.starts_with(char::is_lowercase);
        if is_redirect || is_from_proxy {
            return Ok(Report::Unreachable);
        }
        Ok(match (rejection.lacks_info(), rejection.is_missing_permission()) {
            (true, true) => Report::Forbidden(Missing::Info),
            (true, false) => Report::without_info(),
            (false, true) if rejection.is_missing_pattern() => Report::Forbidden(Missing::Key(key.clone())),
            // The user lacks a command such as `SET`, which the error of its claims names.
            (false, true) => Report::Lacking(Obstacle::Permission(format!(
                "scripts must be able to read and write the key {key}"
            ))),
            (false, false) => {
                Report::Lacking(Obstacle::Server(format!("scripts cannot use the key {key} ({rejection})")))
            }
        })
    }
}

pub(super) fn is_local(address: &Address) -> bool {
    match address {
        Address::Tcp { host, .. } => {
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        }
        Address::Unix(_) => true,
        Address::Sentinel(_) => false,
    }
}
