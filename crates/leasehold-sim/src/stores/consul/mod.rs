//! A model of a Consul cluster behind one agent. The library's client reaches it in whole HTTP exchanges.
//!
//! Faults: restarts that may forget the lock-delays, elections, rate limits, an agent that leaves, sessions that
//! end early, even while a claim is being committed, and advisory queues that are deleted or restored. Servers that are behind the leader, ACLs
//! and `consul lock` are not simulated, but a script can follow that command's recipe.

mod keys;
mod locks;
mod model;
mod summary;

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, LocalBoxFuture};
use leasehold::Result;
use leasehold::clock::host::HttpReply;
use leasehold::clock::{Instant, now, sleep, timeout_at};
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::consul::{ConsulConfig, ConsulStore};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use url::Url;

use crate::backend::{Backend, Hold};
use crate::checks;
use crate::machine::{Machine, Role};
use crate::plan::plan;
use crate::random::{chance, pick};
use crate::report::{Violation, fail};
use crate::scheduler::spawn;
use crate::{network, trace};
use keys::Entry;
pub use model::{Model, Reply, Request};

thread_local! {
    static CLUSTER: RefCell<Weak<Consul>> = RefCell::default();
    static RECORDED: RefCell<Option<Vec<Request>>> = RefCell::default();
}

/// Returns the requests that the model handles during `run`. A session that ends appears as destroyed.
pub fn record(run: impl FnOnce()) -> Vec<Request> {
    RECORDED.set(Some(Vec::new()));
    run();
    RECORDED.take().unwrap_or_default()
}

fn note(request: impl FnOnce() -> Request) {
    RECORDED.with_borrow_mut(|recorded| recorded.as_mut().map(|recorded| recorded.push(request())));
}

/// Sends a request to the cluster of the current run.
pub(crate) fn http(method: &str, url: &str, body: &[u8]) -> BoxFuture<'static, io::Result<HttpReply>> {
    let consul = CLUSTER.with_borrow(Weak::upgrade).expect("a cluster");
    let url = Url::parse(url).expect("a URL");
    let request = Request {
        method: method.into(),
        path: url.path().trim_start_matches("/v1/").replace("%2F", "/").replace("%25", "%"),
        query: url.query_pairs().into_owned().collect(),
        body: String::from_utf8_lossy(body).into_owned(),
    };
    trace!("-> {}", summary::request(&request));
    let reply = network::exchange(consul.machine, consul.clone().serve(request));
    Box::pin(async move {
        let Reply { status, index, body } = reply.await?.ok_or(io::ErrorKind::ConnectionReset)?;
        Ok(HttpReply { status, headers: vec![("x-consul-index", index.to_string())], body: body.into() })
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Healthy,
    /// Some writes are refused.
    RateLimited,
    /// The next write finds out that the leader is gone, and may or may not be committed.
    LosingLeader,
    Leaderless,
    Stopped,
}

/// The cluster, and the agent in front of it.
#[derive(Debug)]
pub struct Consul {
    machine: Machine,
    url: String,
    model: RefCell<Model>,
    condition: Cell<Condition>,
    /// The keys of sessions that ended early. Their lock-delay protects the holders.
    interrupted: RefCell<Vec<Entry>>,
    /// Whether the next claim for a held key is committed just after the end of the holder's session.
    is_race_due: Cell<bool>,
    /// If set, a listing of the whole prefix is refused after this long.
    listing_refusal: Cell<Option<Duration>>,
    changed: Notify,
}

impl Consul {
    /// Starts a cluster for a script. Sessions belong to their agent, so that the script can end them.
    pub fn start() -> Rc<Self> {
        Self::with_query(&format!("?durable_sessions=no{}", pick(&["", "", "&lock_delay=0s"])))
    }

    /// Like [`start`](Self::start), but the first session may need further requests, which no script expects.
    pub(crate) fn for_seed() -> Rc<Self> {
        if chance(0.25) { Self::with_query("") } else { Self::start() }
    }

    /// Starts a cluster whose clients end their URL with `query`.
    pub fn with_query(query: &str) -> Rc<Self> {
        let consul = Rc::new(Self {
            machine: plan().machine(Role::Server),
            url: format!("consul://simulated.invalid/locks{query}"),
            model: RefCell::new(Model::new(pick(&[100, 150, 200]))),
            condition: Cell::new(Condition::Healthy),
            interrupted: RefCell::default(),
            is_race_due: Cell::new(false),
            listing_refusal: Cell::new(None),
            changed: Notify::new(),
        });
        CLUSTER.set(Rc::downgrade(&consul));
        spawn(consul.machine, consul.clone().expire_sessions());
        consul
    }

    /// Destroys the session that holds a lock, which starts its lock-delay.
    pub fn destroy_holder(&self, name: &Name) {
        let session = self.model.borrow().keys.under(&key_of(name)).find_map(|entry| entry.session.clone());
        self.end_session(&session.expect("a holder"));
    }

    /// Ends a holder's session when the next claim for its key has passed the check for a lock-delay.
    pub fn end_holder_during_next_claim(&self) {
        self.is_race_due.set(true);
    }

    /// Like a leader that restarts from a snapshot. This excuses only holders whose sessions had ended early.
    pub fn forget_lock_delays(&self) {
        let forget = || self.model.borrow_mut().forget_delays();
        let is_protected = |entry: &Entry| self.model.borrow().is_delayed(&entry.key, self.now());
        if self.interrupted.borrow().iter().any(is_protected) {
            checks::losing_holds(forget);
        } else {
            forget();
        }
    }

    /// The cluster's present state, for [`rebuild`](Self::rebuild).
    pub fn backup(&self) -> Model {
        self.model.borrow().clone()
    }

    /// Replaces the cluster by one that starts from `backup`, so that the indexes since then repeat.
    pub fn rebuild(&self, backup: &Model) {
        checks::losing_holds(|| self.model.borrow_mut().go_back(backup, self.now()));
        self.changed.notify_waiters();
    }

    /// The index of the latest write.
    pub fn index(&self) -> u64 {
        self.model.borrow().index
    }

    /// Like an agent that leaves the cluster, and joins it again. That ends all sessions of its node.
    pub fn end_all_sessions(&self) {
        let sessions = self.model.borrow().sessions_of_agent();
        for session in &sessions {
            self.end_session(session);
        }
    }

    /// Refuses each listing of the whole prefix, after `delay`.
    pub fn refuse_listings(&self, delay: Duration) {
        self.listing_refusal.set(Some(delay));
    }

    /// Empties the value of a lock's key, which then looks like that of `consul lock`.
    pub fn clear_value(&self, name: &Name) {
        let (model, key) = (&mut *self.model.borrow_mut(), key_of(name));
        let flags = model.keys.get(&key).expect("a key").flags;
        let ops = serde_json::json!([{"KV": {"Verb": "set", "Key": key, "Flags": flags}}]);
        model.handle(&Request::put("txn", &ops.to_string()), self.now());
    }

    /// The names of all keys.
    pub fn keys(&self) -> Vec<String> {
        self.model.borrow().keys.under("").map(|entry| entry.key.clone()).collect()
    }

    /// Destroys the sessions that hold no key. Returns their number.
    pub fn destroy_idle_sessions(&self) -> usize {
        let idle: Vec<String> = {
            let model = self.model.borrow();
            let is_idle =
                |id: &&String| model.keys.under("").all(|entry| entry.session.as_ref() != Some(*id));
            model.sessions().filter(is_idle).cloned().collect()
        };
        for session in &idle {
            self.end_session(session);
        }
        idle.len()
    }

    /// Deletes the tombstones, like `consul kv delete -recurse`. Returns their number.
    pub fn delete_tombstones(&self) -> usize {
        let model = &mut *self.model.borrow_mut();
        let tombstones = model.keys.under("").filter(|entry| entry.key.contains("/.gone/"));
        let delete = |key: &str| serde_json::json!({"KV": {"Verb": "delete", "Key": key}});
        let deletions: Vec<_> = tombstones.map(|entry| delete(&entry.key)).collect();
        model.handle(&Request::put("txn", &serde_json::json!(deletions).to_string()), self.now());
        deletions.len()
    }

    /// The places and flags of all advisory queues.
    pub fn line_keys(&self) -> Vec<String> {
        self.keys().into_iter().filter(|key| key.contains("/.lock-line")).collect()
    }

    /// The number of distinct keys of a lock that were ever deleted. Each read of the lock's keys scans them.
    pub fn deleted_keys(&self, name: &str) -> usize {
        self.model.borrow().keys.deleted_under(&format!("locks/{name}/"))
    }

    /// Like an operator, applies the verb `set`, `delete` or `delete-tree` to each key.
    pub fn change_keys(&self, verb: &str, keys: &[String]) {
        for key in keys {
            let ops = serde_json::json!([{"KV": {"Verb": verb, "Key": key}}]);
            self.apply(&Request::put("txn", &ops.to_string()));
        }
    }

    /// Creates a session for a program other than Leasehold. It lasts for an hour.
    pub fn foreign_session(&self) -> String {
        let body = r#"{"NodeChecks": [], "Behavior": "release", "TTL": "3600000ms", "LockDelay": "0ms"}"#;
        let reply = self.apply(&Request::put("session/create", body));
        let session: serde_json::Value = serde_json::from_str(&reply.body).expect("a session");
        session["ID"].as_str().expect("an ID").to_owned()
    }

    /// Like `consul lock`, applies the verb `lock` or `unlock` to a lock's key. Returns whether that succeeded.
    pub fn follow_recipe(&self, verb: &str, name: &str, session: &str) -> bool {
        let (key, flags) = (format!("locks/{name}/.lock"), 0x2ddc_cbc0_58a5_0c18_u64);
        let ops = serde_json::json!([{"KV": {"Verb": verb, "Key": key, "Session": session, "Flags": flags}}]);
        self.apply(&Request::put("txn", &ops.to_string())).status == 200
    }

    /// Deletes some keys of the advisory queues, and later puts all of them back. That excuses nothing.
    async fn meddle_with_lines(&self) {
        let keys = self.line_keys();
        trace!("an operator deletes and restores some of {keys:?}");
        self.change_keys("delete", &keys.iter().filter(|_| chance(0.6)).cloned().collect::<Vec<_>>());
        sleep(plan().long_delay()).await;
        self.change_keys("set", &keys);
    }

    fn now(&self) -> Duration {
        self.machine.now().boot.after_boot()
    }

    fn has_leader(&self) -> bool {
        matches!(self.condition.get(), Condition::Healthy | Condition::RateLimited)
    }

    async fn expire_sessions(self: Rc<Self>) {
        loop {
            let next = self.model.borrow().next_expiry().map(|(at, id)| (at, id.clone()));
            match next.filter(|_| self.has_leader()) {
                Some((at, id)) if at <= self.now() => {
                    trace!("{id} expires");
                    self.end_session(&id);
                    checks::servers_changed();
                }
                Some((at, _)) => drop(timeout_at(Instant::since_boot(at), self.changed.notified()).await),
                None => self.changed.notified().await,
            }
        }
    }

    fn end_session(&self, id: &str) -> Vec<Entry> {
        note(|| Request::put(&format!("session/destroy/{id}"), ""));
        let held = self.model.borrow_mut().end_session(id, self.now());
        self.changed.notify_waiters();
        held
    }

    /// Returns `None` if the connection breaks.
    async fn serve(self: Rc<Self>, request: Request) -> Option<Reply> {
        if let Some(delay) = self.listing_refusal.get().filter(|_| request.path == "kv/locks/") {
            sleep(delay).await;
            return Some(Reply::text(403, "Permission denied"));
        }
        let (index, wait) = request.blocks().unwrap_or_default();
        let deadline = now().plus(wait + wait.mul_f64(fastrand::f64() / 16.0));
        loop {
            let reply = self.answer(&request)?;
            if !matches!(reply.status, 200 | 404) || reply.index > index || now() >= deadline {
                trace!("   {} = {}", summary::request(&request), summary::reply(&reply));
                return Some(reply);
            }
            timeout_at(deadline, self.changed.notified()).await;
        }
    }

    fn answer(&self, request: &Request) -> Option<Reply> {
        Some(match self.condition.get() {
            Condition::Stopped => return None,
            Condition::RateLimited if request.is_write() && chance(0.7) => {
                Reply::text(pick(&[429, 503]), "rate limit exceeded, try again later")
            }
            Condition::Healthy | Condition::RateLimited => self.apply(request),
            Condition::LosingLeader if request.is_write() => {
                self.condition.set(Condition::Leaderless);
                if fastrand::bool() {
                    self.apply(request);
                }
                Reply::text(500, "leadership lost while committing log")
            }
            Condition::LosingLeader | Condition::Leaderless => Reply::text(500, "No cluster leader"),
        })
    }

    fn apply(&self, request: &Request) -> Reply {
        if let Some(id) = request.path.strip_prefix("session/destroy/") {
            if let Some(entry) = self.end_session(id).iter().find(|entry| locks::blocks_claims(entry)) {
                fail(
                    Violation::Leak,
                    format!("a client destroys {id}, and leaves a lock-delay on {}", entry.key),
                );
            }
            checks::servers_changed();
            return Reply::text(200, "true");
        }
        let reply = self.race(request).unwrap_or_else(|| self.model.borrow_mut().handle(request, self.now()));
        note(|| request.clone());
        if request.is_write() && reply.status == 200 {
            self.changed.notify_waiters();
            checks::servers_changed();
        }
        reply
    }

    /// Returns `None` unless the request is the claim that a race was waiting for.
    fn race(&self, request: &Request) -> Option<Reply> {
        let ops = (self.is_race_due.get() && request.path == "txn").then(|| request.ops())?;
        let holder = {
            let model = self.model.borrow();
            let mut locks = ops.iter().filter(|op| op.verb == "lock");
            let holder = locks.find_map(|op| model.keys.under(&op.key).find_map(|it| it.session.clone()));
            holder.filter(|_| model.refusal(&ops, self.now()).is_none())?
        };
        self.is_race_due.set(false);
        self.interrupt(&holder);
        Some(self.model.borrow_mut().commit(&ops))
    }

    /// Like an operator, or an agent that leaves.
    async fn interrupt_sessions(&self) {
        if chance(0.4) {
            self.is_race_due.set(true);
            sleep(plan().long_delay()).await;
            return self.is_race_due.set(false);
        }
        let mut sessions = self.model.borrow().sessions_of_agent();
        if chance(0.7) {
            let all: Vec<_> = self.model.borrow().sessions().cloned().collect();
            sessions = Vec::from_iter(fastrand::choice(all));
        }
        for id in &sessions {
            self.interrupt(id);
        }
    }

    /// Ends a session early. Only a lock-delay that is too short excuses a second holder.
    fn interrupt(&self, id: &str) {
        trace!("{id} is destroyed");
        checks::losing_holds(|| {
            let held = self.end_session(id);
            // They count as holders until the lock-delay is over.
            for (id, _) in held.iter().filter_map(locks::claim_of) {
                checks::excuse_leftover(id);
                checks::ousting(id);
            }
            self.interrupted.borrow_mut().extend(held);
        });
    }
}

fn key_of(name: &Name) -> String {
    format!("locks/{name}/.lock")
}

impl Backend for Consul {
    fn servers(&self) -> Vec<Machine> {
        vec![self.machine]
    }

    fn open(&self, runtime: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>> {
        Box::pin(async {
            Ok(ConsulStore::connect(ConsulConfig::from_url(&self.url)?, runtime).await? as Arc<dyn Store>)
        })
    }

    fn holds(&self, name: &Name) -> Vec<Hold> {
        let (model, interrupted, key) = (self.model.borrow(), self.interrupted.borrow(), key_of(name));
        let holds =
            model.keys.under(&key).chain(&*interrupted).filter_map(|it| locks::hold(&model, &key, it));
        let true_time = |until| self.machine.true_time(Instant::since_boot(until));
        holds.map(|(id, until)| Hold { id, until: true_time(until), is_stale: false }).collect()
    }

    fn waiters(&self, name: &Name) -> Vec<ClaimId> {
        locks::waiters(&self.model.borrow(), &key_of(name))
    }

    fn hints(&self) -> Vec<String> {
        self.line_keys()
    }

    fn disturb(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            if !self.line_keys().is_empty() && chance(0.3) {
                return self.meddle_with_lines().await;
            }
            if chance(0.25) {
                return self.interrupt_sessions().await;
            }
            let condition = pick(&[Condition::RateLimited, Condition::LosingLeader, Condition::Stopped]);
            let length = plan().long_delay();
            trace!("{:?} is {condition:?} for {length:?}", self.machine);
            if condition == Condition::Stopped {
                network::take_down(self.machine, length);
                if fastrand::bool() {
                    self.forget_lock_delays();
                }
            }
            self.condition.set(condition);
            self.changed.notify_waiters();
            sleep(length).await;
            if !self.has_leader() {
                self.model.borrow_mut().elect(self.now());
            }
            self.condition.set(Condition::Healthy);
            self.changed.notify_waiters();
        })
    }
}
