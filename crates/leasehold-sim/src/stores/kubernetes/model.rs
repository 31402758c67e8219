//! The Leases of one namespace, as the API server keeps them. No I/O: the time is an argument.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

/// The path of the Leases.
pub const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

/// An HTTP request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The method.
    pub method: String,
    /// The path, without the query.
    pub path: String,
    /// The query.
    pub query: BTreeMap<String, String>,
    /// The body, or `Null`.
    pub body: Value,
}

impl Request {
    /// A request about the Lease `name`, or about all of them if that is empty.
    pub fn new(method: &str, name: &str, body: Value) -> Self {
        let path = format!("{LEASES}/{name}").trim_end_matches('/').to_owned();
        Self { method: method.into(), path, query: BTreeMap::new(), body }
    }

    /// The name of the Lease that it is about.
    pub fn name(&self) -> &str {
        let selected = self.query.get("fieldSelector").and_then(|it| it.strip_prefix("metadata.name="));
        let in_path = self.path.strip_prefix(LEASES).and_then(|rest| rest.strip_prefix('/'));
        selected.or(in_path).or(self.body["metadata"]["name"].as_str()).unwrap_or_default()
    }
}

/// A reply's status code and body.
pub type Reply = (u16, Value);

pub(super) fn failure(code: u16, reason: &str) -> Reply {
    (code, json!({ "kind": "Status", "code": code, "reason": reason }))
}

/// An object without its type, as a list has it.
fn listed(object: &Value) -> Value {
    json!({ "metadata": object["metadata"], "spec": object["spec"] })
}

/// The objects and their history.
#[derive(Clone, Debug, Default)]
pub struct Model {
    objects: BTreeMap<String, Value>,
    version: u64,
    /// A watch cannot continue from before this version.
    oldest: u64,
    /// The version, the Lease and the event.
    events: Vec<(u64, String, Value)>,
}

impl Model {
    /// The Lease with this name.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.objects.get(name)
    }

    /// Forgets the events so far, as a server does that restarts while other objects change.
    pub fn compact(&mut self) {
        self.version += 1;
        self.oldest = self.version;
        self.events.clear();
    }

    /// Executes any request but a watch. `now` counts from the Unix epoch.
    pub fn handle(&mut self, request: &Request, now: Duration) -> Reply {
        let (name, body) = (request.name(), &request.body);
        let differs = |wanted: &Value, field: &str| {
            !wanted[field].is_null() && self.get(name).is_none_or(|it| it["metadata"][field] != wanted[field])
        };
        let is_outdated = |wanted| differs(wanted, "uid") || differs(wanted, "resourceVersion");
        match (request.method.as_str(), self.get(name)) {
            ("GET", _) if name.is_empty() => (200, self.first_page(request)),
            ("GET", Some(object)) => (200, object.clone()),
            ("GET" | "DELETE", None) => {
                let (code, mut status) = failure(404, "NotFound");
                status["details"] = json!({ "kind": "leases" });
                (code, status)
            }
            ("POST", Some(_)) => failure(409, "AlreadyExists"),
            ("PUT", None) if differs(&body["metadata"], "uid") => failure(409, "Conflict"),
            ("POST" | "PUT", None) => {
                let mut object = body.clone();
                object["metadata"]["uid"] = format!("uid-{}", self.version + 1).into();
                let created = humantime::format_rfc3339_seconds(UNIX_EPOCH + now);
                object["metadata"]["creationTimestamp"] = created.to_string().into();
                (201, self.commit("ADDED", name, object))
            }
            ("PUT", _) if is_outdated(&body["metadata"]) => failure(409, "Conflict"),
            ("PUT", _) if body["metadata"]["resourceVersion"].is_null() => failure(422, "Invalid"),
            ("PUT", Some(old)) => {
                let mut object = body.clone();
                for field in ["uid", "creationTimestamp"] {
                    object["metadata"][field] = old["metadata"][field].clone();
                }
                (200, if object == *old { object } else { self.commit("MODIFIED", name, object) })
            }
            ("DELETE", _) if is_outdated(&body["preconditions"]) => failure(409, "Conflict"),
            ("DELETE", Some(old)) => {
                self.commit("DELETED", name, old.clone());
                (200, json!({ "kind": "Status", "status": "Success" }))
            }
            _ => failure(405, "MethodNotAllowed"),
        }
    }

    fn first_page(&self, request: &Request) -> Value {
        let limit = request.query.get("limit").map_or(usize::MAX, |text| text.parse().expect("a number"));
        let mut page = json!({ "items": self.objects.values().take(limit).map(listed).collect::<Vec<_>>() });
        if self.objects.len() > limit {
            page["metadata"] = json!({ "remainingItemCount": self.objects.len() - limit });
        }
        page
    }

    fn commit(&mut self, kind: &str, name: &str, mut object: Value) -> Value {
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        self.events.push((self.version, name.into(), json!({ "type": kind, "object": object })));
        if kind == "DELETED" {
            self.objects.remove(name);
        } else {
            self.objects.insert(name.into(), object.clone());
        }
        object
    }

    /// The event with which a watch ends.
    pub(super) fn bookmark(&self) -> Value {
        json!({ "type": "BOOKMARK", "object": { "metadata": { "resourceVersion": self.version.to_string() } } })
    }

    /// The events that a watch has so far. Without a version, that is the present state.
    pub fn watch(&self, name: &str, after: Option<u64>) -> Vec<Value> {
        match after {
            None => self.get(name).map(|it| json!({ "type": "ADDED", "object": it })).into_iter().collect(),
            Some(after) if after < self.oldest => {
                vec![json!({ "type": "ERROR", "object": failure(410, "Expired").1 })]
            }
            Some(after) => {
                let later = &self.events[self.events.partition_point(|event| event.0 <= after)..];
                later.iter().filter(|event| event.1 == name).map(|event| event.2.clone()).collect()
            }
        }
    }
}
