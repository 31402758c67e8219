//! A Consul cluster as a state machine: requests in, replies out, time as an argument.
//!
//! It knows only the requests that Leasehold sends, and panics at any other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use super::keys::{Entry, Keys, Op};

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

    /// The reply to a query, which is 404 if nothing was found.
    fn found(index: u64, items: &[impl Serialize]) -> Self {
        Self { index, ..if items.is_empty() { Self::text(404, "") } else { Self::json(200, &items) } }
    }
}

#[derive(Debug)]
struct Session {
    ttl: Duration,
    lock_delay: Duration,
    renewed: Duration,
}

/// Times count from any fixed moment, by the leader's clock.
#[derive(Debug)]
pub struct Model {
    pub(super) keys: Keys,
    sessions: BTreeMap<String, Session>,
    /// Until when each key cannot be locked.
    delays: BTreeMap<String, Duration>,
    /// The index of the latest write. Only its order matters.
    index: u64,
    sessions_created: u64,
    /// Consul promises 100, and gives 200.
    lifetime: u32,
}

impl Model {
    /// An empty cluster whose sessions last for `lifetime` percent of their TTL.
    pub fn new(lifetime: u32) -> Self {
        let (keys, sessions, delays) = Default::default();
        Self { keys, sessions, delays, index: 1, sessions_created: 0, lifetime }
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = &String> {
        self.sessions.keys()
    }

    /// The session that expires first, and when. The caller destroys it then.
    pub fn next_expiry(&self) -> Option<(Duration, &String)> {
        self.sessions.iter().map(|(id, it)| (it.renewed + it.ttl * self.lifetime / 100, id)).min()
    }

    /// Until when Consul promises that nobody else locks a key that this session has locked.
    pub(super) fn promised(&self, session: &str, key: &str) -> Option<Duration> {
        self.sessions.get(session).map(|it| it.renewed + it.ttl).or_else(|| self.delays.get(key).copied())
    }

    /// Deletes a session and its keys, and starts their lock-delay. Returns the deleted keys.
    pub(super) fn end_session(&mut self, id: &str, now: Duration) -> Vec<Entry> {
        self.index += 1;
        let Some(session) = self.sessions.remove(id) else { return Vec::new() };
        let deleted = self.keys.delete_held_by(id, self.index);
        self.delays.extend(deleted.iter().map(|entry| (entry.key.clone(), now + session.lock_delay)));
        deleted
    }

    fn is_delayed(&self, key: &str, now: Duration) -> bool {
        self.delays.get(key).is_some_and(|until| now < *until)
    }

    /// A new leader gives every session its full time.
    pub(super) fn elect(&mut self, now: Duration) {
        self.sessions.values_mut().for_each(|session| session.renewed = now);
    }

    /// Answers at once. For a [blocking query](Request::blocks), the caller asks again after each change.
    pub fn handle(&mut self, request: &Request, now: Duration) -> Reply {
        let (area, rest) = request.path.split_once('/').unwrap_or((&request.path, ""));
        match (&*request.method, area, rest.split_once('/').unwrap_or((rest, ""))) {
            ("PUT", "txn", _) => self.transact(&request.body, now),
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

    fn transact(&mut self, body: &str, now: Duration) -> Reply {
        let ops: Vec<BTreeMap<&str, Op>> = serde_json::from_str(body).expect("a list of operations");
        let ops: Vec<_> =
            ops.into_iter().map(|mut op| op.remove("KV").expect("an operation on a key")).collect();
        if ops.len() > MAX_OPS {
            let count = ops.len();
            return Reply::text(
                413,
                format!("Transaction contains too many operations ({count} > {MAX_OPS})"),
            );
        }
        // The leader reports lock-delays first, and then nothing else.
        let delayed =
            ops.iter().enumerate().filter(|(_, op)| op.verb == "lock" && self.is_delayed(&op.key, now));
        let delayed: Vec<_> = delayed
            .map(|(at, op)| (at, format!("failed to lock key {:?} due to lock delay", op.key)))
            .collect();
        self.index += u64::from(ops.iter().any(Op::is_write));
        let outcome = if delayed.is_empty() {
            self.keys.transact(&ops, self.index, |id| self.sessions.contains_key(id))
        } else {
            Err(delayed)
        };
        match outcome {
            Ok(entries) => {
                let results: Vec<_> = entries.iter().map(|entry| BTreeMap::from([("KV", entry)])).collect();
                Reply::json(200, &BTreeMap::from([("Results", Some(results)), ("Errors", None)]))
            }
            Err(failures) => {
                let errors: Vec<_> =
                    failures.iter().map(|(at, why)| json!({"OpIndex": at, "What": why})).collect();
                Reply::json(409, &json!({"Results": null, "Errors": errors}))
            }
        }
    }

    fn query(&self, key: &str, query: &BTreeMap<String, String>) -> Reply {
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
        assert_eq!((&body["Behavior"], &body["NodeChecks"]), (&json!("delete"), &json!([])), "not modelled");
        let [ttl, lock_delay] = ["TTL", "LockDelay"].map(|it| millis(body[it].as_str().unwrap_or_default()));
        if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
            return Reply::text(500, format!("Invalid Session TTL '{}'", ttl.as_nanos()));
        }
        self.sessions_created += 1;
        let id = format!("session{}", self.sessions_created);
        self.sessions.insert(id.clone(), Session { ttl, lock_delay, renewed: now });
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
