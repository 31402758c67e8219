//! The default grace period: a new server process, or a promoted replica, grants nothing for a few seconds, while
//! live holders reclaim their locks.
//!
//! The option `grace` checks the server in each script. This checks it once for each connection, which carries no
//! claim until the period is over. Its direct sockets lead to the same process. `lua/default_grace.lua` decides when a
//! period is due.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::{RedisWrite as _, Value};

use super::Connection;
use super::connector::Connector;
use super::gate::Answer;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::store::connect::flight::Flight;
use crate::store::grace::Protection;
use crate::store::grace::default::{Cause, Obstacle, Period, Running, Watched};
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::config::address::Address;
use crate::stores::redis::format::keys::slot_tag;
use crate::stores::redis::format::{reply, script};
use crate::types::{Error, Held, Result};

/// Resharding leaves records behind. Only those of a finished period expire.
const RECORD_TTL_IN_CLUSTER_MS: u64 = 24 * 3600 * 1000;
/// For how long claims go without the question, after a sharding proxy has left it unanswered.
const SILENT_SHARD_RETRY: Duration = Duration::from_secs(30);
/// Unlike a refused `SCRIPT LOAD`, this leaves nothing in the server's `ACL LOG`.
const MAY_LOAD: &str = "return redis.acl_check_cmd and redis.acl_check_cmd('SCRIPT', 'LOAD', '') and 1";

/// What the server says about its current incarnation.
#[derive(Debug)]
enum Report {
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
    Lacking(Obstacle),
    /// The record cannot be reached just now, although locks may be.
    Unreachable,
    /// The same, because a cluster node does not have the slot of the lock. It may be importing it.
    Moved(Error),
}

impl Report {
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
struct Place {
    key: String,
    /// Whether the slot map gives the key to this node.
    is_on_map: bool,
}

impl Place {
    fn in_slot(slot: u16, is_on_map: bool) -> Self {
        Self { key: format!("leasehold:{{{}}}:restart", slot_tag(slot)), is_on_map }
    }
}

/// The calls of the script.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verb {
    /// Writes nothing, and needs no right to write.
    Read,
    /// Writes nothing, but is refused if the user may not write the record.
    Look,
    /// Updates the record, but only reports a period that is due.
    Ask,
    Start,
}

impl Connection {
    /// Whether claims may be sent without asking first.
    pub(crate) fn is_past_default_grace(&self) -> bool {
        self.gate.passed.load(Ordering::Acquire) > self.doubts() || !self.context.config.grace.is_default()
    }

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

    /// Makes the next claim ask again, because the server may have been a replica while this connection was open.
    pub(super) fn doubt_incarnation(&self) {
        self.gate.doubts.fetch_add(1, Ordering::AcqRel);
    }

    fn doubts(&self) -> u64 {
        self.gate.doubts.load(Ordering::Acquire)
    }

    /// Starts a period that is due, and lets claims pass if none is running.
    async fn ask_about_grace(self: Arc<Self>, mut place: Place, slot: u16) -> Result<Answer> {
        let doubts = self.doubts();
        let mut report = self.report(&place, Verb::Ask).await?;
        if place.is_on_map && matches!(report, Report::Unreachable) {
            // The record's slot is migrating, which must not unprotect the node's other slots.
            place = Place::in_slot(slot, false);
            report = self.report(&place, Verb::Ask).await?;
        }
        self.conclude(&place, report, doubts).await
    }

    async fn conclude(self: &Arc<Self>, place: &Place, report: Report, doubts: u64) -> Result<Answer> {
        let context = &self.context;
        let answer = |running, is_protected| Ok(Answer { running, is_protected, moved: None, doubts });
        let (record, period, needs_marker) = match report {
            Report::Over { record, is_restored } => (record, None, is_restored),
            Report::Started { record, period } => (record, Some(period), true),
            Report::Lacking(obstacle) => {
                context.acquaintance.warn(&obstacle, &context.location, &context.config.setup);
                self.gate.passed.store(doubts + 1, Ordering::Release);
                return answer(None, false);
            }
            // The next claim asks again.
            Report::Unreachable | Report::Due { .. } => return answer(None, false),
            Report::Moved(error) => {
                return Ok(Answer { running: None, is_protected: false, moved: Some(error), doubts });
            }
        };
        locked(&context.grace_record).clone_from(&record);
        if let Some(running) = context.acquaintance.meet(period) {
            self.gate.passed.store(0, Ordering::Release);
            return answer(Some(running), true);
        }
        if needs_marker {
            self.cache_marker(place, record.split(' ').next().unwrap_or_default()).await?;
        }
        self.gate.passed.store(doubts + 1, Ordering::Release);
        answer(None, true)
    }

    /// Reads the record. If a period seems due, the script cache may know that it is over. Otherwise `Ask` starts it.
    async fn report(self: &Arc<Self>, place: &Place, verb: Verb) -> Result<Report> {
        let known = locked(&self.context.grace_record).clone();
        let report = self.run_grace_script(place, verb, &known).await?;
        let Report::Due { incarnation, .. } = &report else { return Ok(report) };
        let marker = redis::Script::new(&self.marker(incarnation));
        let call = redis::cmd("EVALSHA").arg(marker.get_hash()).arg(1).arg(&place.key).to_owned();
        let is_over = self.send(&call, self.context.deadline()).await? == Value::Int(1);
        match verb {
            Verb::Ask => {
                self.run_grace_script(place, Verb::Start, if is_over { incarnation } else { &known }).await
            }
            _ if is_over => Ok(Report::Over { record: incarnation.clone(), is_restored: true }),
            _ => Ok(report),
        }
    }

    /// A script that does nothing, and is cached once the period is over. The cache survives a flush, an eviction of
    /// keys and a resharding.
    fn marker(&self, incarnation: &str) -> String {
        let database = self.context.config.database;
        format!("return 1 -- leasehold: database {database} of {incarnation} has had its grace period")
    }

    /// Redis 7.4 and Valkey 8 evict the scripts of `EVAL`, but keep those that were loaded first.
    async fn cache_marker(self: &Arc<Self>, place: &Place, incarnation: &str) -> Result<()> {
        let (marker, deadline) = (self.marker(incarnation), self.context.deadline());
        let eval = |text: &str| redis::cmd("EVAL").arg(text).arg(1).arg(&place.key).to_owned();
        // A proxy may close the connection at a command that it does not know.
        if !self.may_be_proxy() && self.send(&eval(MAY_LOAD), deadline).await? == Value::Int(1) {
            self.send(redis::cmd("SCRIPT").arg("LOAD").arg(&marker), deadline).await?;
        }
        self.send(&eval(&marker), deadline).await.map(drop)
    }

    async fn run_grace_script(self: &Arc<Self>, place: &Place, verb: Verb, known: &str) -> Result<Report> {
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

    /// Fails only where a claim would. Whatever works without the period must keep working.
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
        Ok(Report::Lacking(match (rejection.lacks_info(), rejection.is_missing_permission()) {
            (true, true) => Obstacle::Permission("scripts need the permission +info".into()),
            (true, false) => {
                Obstacle::Server("the server does not tell scripts whether it has restarted".into())
            }
            (false, true) => {
                Obstacle::Permission(format!("scripts must be able to read and write the key {key}"))
            }
            (false, false) => Obstacle::Server(format!("scripts cannot use the key {key} ({rejection})")),
        }))
    }
}

/// In these functions, `slot` is that of any lock on this cluster node. It matters only if the map gives the node none,
/// or that one is migrating.
impl Connector {
    fn place(&self, slot: u16) -> Place {
        if !self.context.shared.is_cluster {
            return Place { key: "leasehold:restart".into(), is_on_map: false };
        }
        let own = self.channel_slot();
        Place::in_slot(own.unwrap_or(slot), own.is_some())
    }

    /// Joins the question that is under way, or the answer that a period is still running. Otherwise asks.
    fn question(&self, connection: &Arc<Connection>, slot: u16) -> Flight<Answer> {
        let is_current = |answer: &Answer| {
            answer.doubts == connection.doubts() && answer.running.is_some_and(|it| clock::now() < it.ends)
        };
        connection.gate.question.join(
            |outcome| outcome.as_ref().is_ok_and(is_current),
            || {
                Flight::start(
                    &self.context.runtime,
                    connection.clone().ask_about_grace(self.place(slot), slot),
                )
            },
        )
    }

    /// Starts a period that is due, in the background.
    pub(crate) fn start_default_grace(&self, connection: &Arc<Connection>, slot: u16) {
        if !connection.is_past_default_grace() {
            self.question(connection, slot);
        }
    }

    /// Returns the running period, and starts one that is due. It asks even if the last one was over.
    pub(crate) async fn default_grace(
        &self,
        connection: &Arc<Connection>,
        slot: u16,
        deadline: Instant,
    ) -> Result<Option<Running>> {
        Ok(self.answer(connection, slot, deadline).await?.running)
    }

    /// Fails unless a claim may be sent now. `asking` if it is to follow `ASKING`.
    pub(crate) async fn admit_claim(
        &self,
        connection: &Arc<Connection>,
        slot: u16,
        asking: bool,
        deadline: Instant,
    ) -> Result<()> {
        match self.answer(connection, slot, deadline).await? {
            Answer { running: Some(running), .. } => Err(running.refusal().on_store(&self.context.location)),
            // The claim would get the same redirect, unless this replica were promoted just before it arrives.
            Answer { moved: Some(error), .. } if !asking => Err(error),
            _ => Ok(()),
        }
    }

    async fn answer(&self, connection: &Arc<Connection>, slot: u16, deadline: Instant) -> Result<Answer> {
        let doubts = connection.doubts();
        loop {
            let answer = clock::timeout_at(deadline, self.question(connection, slot).outcome()).await;
            let answer = answer.ok_or_else(|| connection.no_reply(None))??;
            // A question that was already under way may have been answered by the previous incarnation.
            if answer.doubts >= doubts {
                return Ok(answer);
            }
        }
    }

    /// Returns whether the user is protected, as part of connecting. On a single server, it starts a period that is
    /// due. A cluster node gets no record yet, because any key would make it refuse `CLUSTER RESET`.
    pub(crate) async fn greet_default_grace(&self, connection: &Arc<Connection>) -> Result<bool> {
        let is_deferred = self.context.config.setup.is_deferred;
        if !is_deferred && !self.context.shared.is_cluster {
            // Not as a task, which could start too late to share a round trip.
            return Ok(connection.clone().ask_about_grace(self.place(0), 0).await?.is_protected);
        }
        let (place, doubts) = (self.place(0), connection.doubts());
        Ok(match connection.report(&place, Verb::Look).await? {
            // A program that only looks needs no warning.
            Report::Lacking(_) if is_deferred => false,
            // These write nothing, and spare the first claim its question.
            report @ (Report::Over { is_restored: false, .. }
            | Report::Lacking(_)
            | Report::Unreachable
            | Report::Moved(_)) => connection.conclude(&place, report, doubts).await?.is_protected,
            Report::Over { .. } | Report::Due { .. } | Report::Started { .. } => true,
        })
    }

    /// What protects this user now. It starts and writes nothing.
    pub(crate) async fn protection(self: &Arc<Self>) -> Result<Protection> {
        if !self.context.config.grace.is_default() {
            return Ok(Protection::Off);
        }
        let connection = self.connection(clock::now().plus(self.timeout())).await?;
        Ok(match connection.report(&self.place(0), Verb::Look).await? {
            Report::Started { period, .. } if !period.left().is_zero() => Protection::Running(period.left()),
            Report::Over { .. } | Report::Started { .. } => Protection::Ready,
            Report::Due { cause, .. } => Protection::Due(cause),
            Report::Lacking(obstacle) => Protection::Lacking(obstacle),
            Report::Unreachable | Report::Moved(_) => {
                Protection::Lacking(Obstacle::Server("its record cannot be reached just now".into()))
            }
        })
    }

    /// Returns the rest of a running period, and starts none.
    pub(crate) async fn default_grace_left(self: &Arc<Self>, is_read_only: bool) -> Result<Duration> {
        let connection = self.connection(clock::now().plus(self.timeout())).await?;
        if connection.is_past_default_grace() || connection.has_silent_shard() {
            return Ok(Duration::ZERO);
        }
        let known = locked(&self.context.grace_record).clone();
        let verb = if is_read_only { Verb::Read } else { Verb::Look };
        Ok(match connection.run_grace_script(&self.place(0), verb, &known).await? {
            Report::Started { period, .. } => period.left(),
            _ => Duration::ZERO,
        })
    }

    /// Keeps asking the server on this connection, while any of the `renewed` locks is far from its next renewal.
    pub(crate) fn watch_over<'a>(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        slot: u16,
        renewed: impl IntoIterator<Item = &'a Held>,
    ) {
        if self.context.config.grace.is_default() && connection.gate.watched.add(renewed) {
            let watched = connection.gate.watched.clone();
            spawn_boxed(
                &self.context.runtime,
                watch(Arc::downgrade(self), Arc::downgrade(connection), watched, slot),
            );
        }
    }
}

/// Ends with the connection. All locks are then renewed on the next one.
async fn watch(connector: Weak<Connector>, connection: Weak<Connection>, watched: Arc<Watched>, slot: u16) {
    while watched.next().await {
        let open = connection.upgrade().filter(|connection| connection.is_open());
        let Some((connector, connection)) = connector.upgrade().zip(open) else { return };
        if connection.has_silent_shard() {
            continue;
        }
        let context = &connector.context;
        context.hurry_dials();
        // A lock whose slot has moved depends on another master, which nobody is watching.
        context.shared.map_watched.notify_one();
        let answer = connector.default_grace(&connection, slot, Instant::FAR).await;
        if answer.is_err() {
            context.shared.map_stale.notify_one();
        }
        if !matches!(answer, Ok(None)) || context.shared.is_cluster && is_cluster_down(&connection).await {
            context.shared.request_revalidation();
        }
    }
}

/// With `cluster-allow-reads-when-down`, a master in a minority still answers the question about its period.
async fn is_cluster_down(connection: &Connection) -> bool {
    let question = redis::pipe().cmd("CLUSTER").arg("INFO").to_owned();
    let replies = clock::timeout_at(connection.context.deadline(), connection.ask(&question)).await;
    let info = replies.and_then(|replies| reply::text(replies.ok()?.first()?));
    info.is_some_and(|info| info.contains("cluster_state:fail"))
}

fn is_local(address: &Address) -> bool {
    match address {
        Address::Tcp { host, .. } => {
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        }
        Address::Unix(_) => true,
        Address::Sentinel(_) => false,
    }
}
