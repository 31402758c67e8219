//! A Consul cluster as a state machine: requests in, replies out, time as an argument.
//!
//! It knows only the requests that Leasehold sends, and panics at any other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use super::keys::{Behavior, Entry, Keys, Op};

const MIN_TTL: Duration = Duration::from_secs(1);
const MAX_TTL: Duration = Duration::from_secs(24 * 3600);
const MAX_OPS: usize = 64;

/// An HTTP request.
#[derive(Clone, Debug)]
pub struct Request {
    /// `GET` or `PUT`.
    pub method: String,
    /// Decoded, and without `/v1/`.
    pub path: String,
    /// The parameters.
    pub query: BTreeMap<String, String>,
    /// JSON, or empty.
    pub body: String,
}

impl Request {
    /// A `PUT` without parameters.
    pub fn put(path: &str, body: &str) -> Self {
        Self { method: "PUT".into(), path: path.into(), query: BTreeMap::new(), body: body.into() }
    }

    /// For a blocking query: the index that the reply must exceed, and how long to wait for that.
    pub fn blocks(&self) -> Option<(u64, Duration)> {
        let index = self.query.get("index")?.parse().ok().filter(|index| *index > 0)?;
        Some((index, millis(self.query.get("wait")?)))
    }

    /// The operations of a transaction.
    pub(super) fn ops(&self) -> Vec<Op> {
        let ops: Vec<BTreeMap<&str, Op>> = serde_json::from_str(&self.body).expect("a list of operations");
        ops.into_iter().map(|mut op| op.remove("KV").expect("an operation on a key")).collect()
    }

    /// Leasehold marks each transaction that only reads as consistent.
    pub(super) fn is_write(&self) -> bool {
        self.method == "PUT" && !self.query.contains_key("consistent")
    }
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The status code.
    pub status: u16,
    /// `X-Consul-Index`, or 0 if there is none.
    pub index: u64,
    /// JSON, or the text of an error.
    pub body: String,
}

impl Reply {
    pub(super) fn text(status: u16, body: impl Into<String>) -> Self {
        Self { status, index: 0, body: body.into() }
    }

    fn json(status: u16, body: &impl Serialize) -> Self {
        Self::text(status, serde_json::to_string(body).expect("a reply is JSON"))
    }

    fn conflict(failures: &[(usize, String)]) -> Self {
        let errors: Vec<_> = failures.iter().map(|(at, why)| json!({"OpIndex": at, "What": why})).collect();
        Self::json(409, &json!({"Results": null, "Errors": errors}))
    }

    /// The reply to a query, which is 404 if nothing was found.
    fn found(index: u64, items: &[impl Serialize]) -> Self {
        Self { index, ..if items.is_empty() { Self::text(404, "") } else { Self::json(200, &items) } }
    }
}

#[derive(Clone, Debug)]
struct Session {
    ttl: Duration,
    lock_delay: Duration,
    behavior: Behavior,
    is_on_agent: bool,
    renewed: Duration,
}

/// Times count from any fixed moment, by the leader's clock.
#[derive(Clone, Debug)]
pub struct Model {
    pub(super) keys: Keys,
    sessions: BTreeMap<String, Session>,
    /// The catalog's nodes that have no agent.
    nodes: BTreeSet<String>,
    /// Until when each key cannot be locked.
    delays: BTreeMap<String, Duration>,
    /// The index of the latest write. Only its order matters.
    pub(super) index: u64,
    sessions_created: u64,
    /// Consul promises 100, and gives 200.
    lifetime: u32,
}

impl Model {
    /// An empty cluster whose sessions last for `lifetime` percent of their TTL.
    pub fn new(lifetime: u32) -> Self {
        let (keys, sessions, nodes, delays) = Default::default();
        Self { keys, sessions, nodes, delays, index: 1, sessions_created: 0, lifetime }
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = &String> {
        self.sessions.keys()
    }

    pub(super) fn sessions_of_agent(&self) -> Vec<String> {
        self.sessions.iter().filter(|(_, it)| it.is_on_agent).map(|(id, _)| id.clone()).collect()
    }

    /// The session that expires first, and when. The caller destroys it then.
    pub fn next_expiry(&self) -> Option<(Duration, &String)> {
        self.sessions.iter().map(|(id, it)| (it.renewed + it.ttl * self.lifetime / 100, id)).min()
    }

    /// Until when Consul promises that nobody else locks a key that this session has locked.
    pub(super) fn promised(&self, session: &str, key: &str) -> Option<Duration> {
        self.sessions.get(session).map(|it| it.renewed + it.ttl).or_else(|| self.delays.get(key).copied())
    }

    /// Ends a session, and starts the lock-delay of its keys. Returns them as they were.
    pub(super) fn end_session(&mut self, id: &str, now: Duration) -> Vec<Entry> {
        self.index += 1;
        let Some(session) = self.sessions.remove(id) else { return Vec::new() };
        let held = self.keys.free_held_by(id, session.behavior, self.index);
        self.delays.extend(held.iter().map(|entry| (entry.key.clone(), now + session.lock_delay)));
        held
    }

    /// Lock-delays are only in memory, and no snapshot has them.
    pub(super) fn forget_delays(&mut self) {
        self.delays.clear();
    }

    pub(super) fn is_delayed(&self, key: &str, now: Duration) -> bool {
        self.delays.get(key).is_some_and(|until| now < *until)
    }

    /// A new leader gives every session its full time.
    pub(super) fn elect(&mut self, now: Duration) {
        self.sessions.values_mut().for_each(|session| session.renewed = now);
    }

    /// Goes back to an earlier state, including its index. The IDs of sessions do not repeat.
    pub(super) fn go_back(&mut self, backup: &Self, now: Duration) {
        *self = Self { sessions_created: self.sessions_created, ..backup.clone() };
        self.forget_delays();
        self.elect(now);
    }

    /// Answers at once. For a [blocking query](Request::blocks), the caller asks again after each change.
    pub fn handle(&mut self, request: &Request, now: Duration) -> Reply {
        let (area, rest) = request.path.split_once('/').unwrap_or((&request.path, ""));
        match (&*request.method, area, rest.split_once('/').unwrap_or((rest, ""))) {
            ("PUT", "txn", _) => {
                let ops = request.ops();
                self.refusal(&ops, now).unwrap_or_else(|| self.commit(&ops))
            }
            ("PUT", "catalog", ("register", _)) => {
                let body: Value = serde_json::from_str(&request.body).expect("a node");
                self.nodes.insert(body["Node"].as_str().expect("a name").into());
                Reply::json(200, &true)
            }
            ("GET", "kv", _) => self.query(rest, &request.query),
            ("PUT", "session", ("create", _)) => self.create_session(&request.body, now),
            ("PUT", "session", ("renew", id)) => self.renew_session(id, now),
            ("PUT", "session", ("destroy", id)) => {
                self.end_session(id, now);
                Reply::json(200, &true)
            }
            ("GET", "status", ("leader", _)) => Reply::json(200, &"127.0.0.1:8300"),
            ("GET", "agent", ("self", _)) => {
                let debug = json!({"DevMode": false, "SessionTTLMin": format!("{MIN_TTL:?}")});
                Reply::json(
                    200,
                    &json!({"Config": {"Version": "1.8.7", "Server": true}, "DebugConfig": debug}),
                )
            }
            _ => panic!("the model of Consul does not know {} {}", request.method, request.path),
        }
    }

    /// The leader's checks before a transaction enters Raft. They are not repeated when it is applied.
    pub(super) fn refusal(&self, ops: &[Op], now: Duration) -> Option<Reply> {
        if ops.len() > MAX_OPS {
            let text = format!("Transaction contains too many operations ({} > {MAX_OPS})", ops.len());
            return Some(Reply::text(413, text));
        }
        let delayed =
            ops.iter().enumerate().filter(|(_, op)| op.verb == "lock" && self.is_delayed(&op.key, now));
        let delayed: Vec<_> = delayed
            .map(|(at, op)| (at, format!("failed to lock key {:?} due to lock delay", op.key)))
            .collect();
        (!delayed.is_empty()).then(|| Reply::conflict(&delayed))
    }

    pub(super) fn commit(&mut self, ops: &[Op]) -> Reply {
        self.index += u64::from(ops.iter().any(Op::is_write));
        match self.keys.transact(ops, self.index, |id| self.sessions.contains_key(id)) {
            Ok(entries) => {
                let results: Vec<_> = entries.iter().map(|entry| BTreeMap::from([("KV", entry)])).collect();
                Reply::json(200, &BTreeMap::from([("Results", Some(results)), ("Errors", None)]))
            }
            Err(failures) => Reply::conflict(&failures),
        }
    }

    fn query(&self, key: &str, query: &BTreeMap<String, String>) -> Reply {
        if query.contains_key("recurse") {
            return Reply::found(self.keys.index_of_prefix(key), &self.keys.under(key).collect::<Vec<_>>());
        }
        if !query.contains_key("keys") {
            return Reply::found(self.keys.index_of_key(key), self.keys.get(key).as_slice());
        }
        // A name ends at the first separator after the prefix.
        let end = |name: &str| {
            let separator = query.get("separator")?;
            Some(key.len() + name[key.len()..].find(separator)? + separator.len())
        };
        let names =
            self.keys.under(key).map(|entry| &entry.key[..end(&entry.key).unwrap_or(entry.key.len())]);
        Reply::found(self.keys.index_of_prefix(key), &Vec::from_iter(names.collect::<BTreeSet<_>>()))
    }

    fn create_session(&mut self, body: &str, now: Duration) -> Reply {
        let body: Value = serde_json::from_str(body).expect("a session");
        assert_eq!(body["NodeChecks"], json!([]), "not modelled");
        let behavior = serde_json::from_value(body["Behavior"].clone()).expect("a behavior");
        let [ttl, lock_delay] = ["TTL", "LockDelay"].map(|it| millis(body[it].as_str().unwrap_or_default()));
        if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
            return Reply::text(500, format!("Invalid Session TTL '{}'", ttl.as_nanos()));
        }
        let node = body["Node"].as_str();
        if node.is_some_and(|node| !self.nodes.contains(node)) {
            return Reply::text(500, "Missing node registration");
        }
        self.sessions_created += 1;
        let id = format!("session{}", self.sessions_created);
        self.sessions.insert(
            id.clone(),
            Session { ttl, lock_delay, behavior, is_on_agent: node.is_none(), renewed: now },
        );
        Reply::json(200, &json!({"ID": id}))
    }

    fn renew_session(&mut self, id: &str, now: Duration) -> Reply {
        let Some(session) = self.sessions.get_mut(id) else {
            return Reply::text(404, format!("Session id '{id}' not found"));
        };
        session.renewed = now;
        Reply::json(200, &json!([{"ID": id}]))
    }
}

fn millis(text: &str) -> Duration {
    let millis = text.strip_suffix("ms").and_then(|millis| millis.parse().ok());
    Duration::from_millis(millis.expect("a duration in milliseconds"))
}
