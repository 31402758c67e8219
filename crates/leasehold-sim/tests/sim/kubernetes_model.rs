//! Compares the model of Kubernetes with a real API server. `scripts/test kubernetes` runs this.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::{eventually, http};
use leasehold_sim::simulate;
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::kubernetes::{LEASES, Model, Reply, Request, record};
use serde_json::{Value, json};

/// The fields whose values the server chooses.
const CHOSEN: [&str; 2] = ["uid", "resourceVersion"];

/// The model and the server, which get the same requests.
struct Pair {
    port: u16,
    model: Model,
    /// The server's value for each that the model has chosen.
    chosen: BTreeMap<String, Value>,
}

impl Pair {
    /// Starts without any Lease.
    fn new(port: u16) -> Self {
        let pair = Self { port, model: Model::default(), chosen: BTreeMap::new() };
        for lease in pair.ask_server(&Request::new("GET", "", Value::Null)).1["items"].as_array().unwrap() {
            pair.ask_server(&Request::new(
                "DELETE",
                lease["metadata"]["name"].as_str().unwrap(),
                Value::Null,
            ));
        }
        pair
    }

    fn ask_server(&self, request: &Request) -> Reply {
        let mut body = request.body.clone();
        for path in
            CHOSEN.iter().flat_map(|field| ["metadata", "preconditions"].map(|it| format!("/{it}/{field}")))
        {
            if let Some(value) = body.pointer_mut(&path) {
                *value = self.chosen[value.as_str().unwrap()].clone();
            }
        }
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let json = [("Content-Type", "application/json")];
        let query = request.query.get("limit").map_or_default(|limit| format!("?limit={limit}"));
        let path = request.path.clone() + &query;
        let reply = http::request(self.port, &request.method, &path, &json, &body).unwrap();
        (reply.status, serde_json::from_str(&reply.body).unwrap())
    }

    /// Sends a request to both, and returns the model's reply.
    fn send(&mut self, request: &Request) -> Reply {
        let (ours, theirs) = (self.model.handle(request, Duration::ZERO), self.ask_server(request));
        let is_same = ours.0 == theirs.0 && self.is_same("", &ours.1, &theirs.1);
        assert!(is_same, "{request:?}\nmodel: {ours:?}\nserver: {theirs:?}");
        ours
    }

    fn server_events(&self, from: &str) -> Vec<Value> {
        let query =
            format!("watch=true&timeoutSeconds=3&fieldSelector=metadata.name%3Da&resourceVersion={from}");
        let mut events = String::new();
        // Watches are throttled until the server has filled its cache.
        eventually("the watch starts", || {
            let reply = http::request(self.port, "GET", &format!("{LEASES}?{query}"), &[], "").unwrap();
            assert!([200, 429].contains(&reply.status), "{reply:?}");
            events = reply.body;
            reply.status == 200
        });
        events.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn compare_events(&mut self, after: Option<u64>, theirs: &str) {
        let (ours, theirs) = (json!(self.model.watch("a", after)), json!(self.server_events(theirs)));
        assert!(ours != json!([]) && self.is_same("", &ours, &theirs), "model: {ours}\nserver: {theirs}");
    }

    /// The server may add fields. Chosen values must correspond one to one.
    fn is_same(&mut self, field: &str, ours: &Value, theirs: &Value) -> bool {
        match (ours, theirs) {
            _ if field == "creationTimestamp" => !theirs.is_null(),
            (Value::Object(ours), _) => {
                ours.iter().all(|(field, value)| self.is_same(field, value, &theirs[field]))
            }
            (Value::Array(ours), Value::Array(theirs)) => {
                ours.len() == theirs.len() && ours.iter().zip(theirs).all(|(a, b)| self.is_same("", a, b))
            }
            (Value::String(ours), _) if CHOSEN.contains(&field) => {
                let is_taken = self.chosen.iter().any(|(other, known)| other != ours && known == theirs);
                !is_taken && self.chosen.entry(ours.clone()).or_insert_with(|| theirs.clone()) == theirs
            }
            _ => ours == theirs,
        }
    }
}

/// Writes that the client never sends, but on whose outcome its rules depend.
fn compare_preconditions_and_watches(mut pair: Pair, server: &mut ApiServer) {
    let new = json!({ "metadata": { "name": "a" }, "spec": { "holderIdentity": "1" } });
    let mut write = |method, body: &Value| {
        pair.send(&Request::new(method, if method == "POST" { "" } else { "a" }, body.clone()))
    };
    let without = |object: &Value, field| {
        let mut object = object.clone();
        object["metadata"].as_object_mut().unwrap().remove(field);
        object
    };
    let (_, first) = write("POST", &new);
    assert_eq!((write("POST", &new).0, write("PUT", &new).0), (409, 422));
    assert_eq!(write("PUT", &first).1, first, "a write without a change keeps the version");
    let mut changed = first.clone();
    changed["spec"]["holderIdentity"] = "2".into();
    let (_, second) = write("PUT", &changed);
    assert_eq!(write("PUT", &changed).0, 409);
    let preconditions = |object: &Value| {
        let metadata = &object["metadata"];
        json!({ "preconditions": { "uid": metadata["uid"], "resourceVersion": metadata["resourceVersion"] } })
    };
    assert_eq!([&first, &second, &second].map(|it| write("DELETE", &preconditions(it)).0), [409, 200, 404]);
    assert_eq!((write("PUT", &second).0, write("PUT", &without(&second, "uid")).0), (409, 201));
    assert_eq!(write("PUT", &second).0, 409);

    let from = pair.chosen["1"].clone();
    pair.compare_events(Some(1), from.as_str().unwrap());
    pair.compare_events(None, "");
    server.kill9();
    server.restart();
    pair.model.compact();
    pair.compare_events(Some(1), from.as_str().unwrap());
}

#[test]
#[ignore = "needs kubernetes"]
fn model_replies_like_the_api_server() {
    let mut server = ApiServer::start();
    let proxy = server.kubectl_proxy();
    compare_preconditions_and_watches(Pair::new(proxy.port()), &mut server);
    let store = STORES.iter().find(|store| store.name == "kubernetes").unwrap();
    let (mut seen, mut count) = (BTreeSet::new(), 0);
    for seed in 0..12 {
        let mut pair = Pair::new(proxy.port());
        for request in record(|| drop(simulate(store, seed))).into_iter().take(150) {
            match request {
                Some(request) => {
                    seen.insert(format!("{} {}", request.method, pair.send(&request).0));
                    count += 1;
                }
                None => pair.model.compact(),
            }
        }
    }
    println!("{count} requests: {seen:?}");
    for expected in ["GET 200", "GET 404", "POST 201", "POST 409", "PUT 200", "PUT 409"] {
        assert!(seen.contains(expected), "{expected} is not in {seen:?}");
    }
}
