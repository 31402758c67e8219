//! A model of two Kubernetes API servers with one etcd. The library's client reaches them in whole HTTP exchanges,
//! so a watch ends with its first events.
//!
//! Faults: clocks that differ, restarts, throttling, writes that time out, expired watches, deleted Leases, a
//! `spec` that is reset, and client-go's leader election on the same Lease. Tokens and roles are not simulated.

mod locks;
mod model;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{BoxFuture, LocalBoxFuture};
use leasehold::Result;
use leasehold::clock::host::HttpReply;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::kubernetes::{KubernetesConfig, KubernetesStore};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use url::Url;

use crate::backend::{Backend, Hold};
use crate::checks;
use crate::machine::{Machine, Role, elapsed};
use crate::plan::plan;
use crate::random::{ms, pick, secs};
use crate::report::{Violation, fail};
use crate::scheduler::spawn;
use crate::{network, trace};
use locks::{CLIENT_GO, Claims, MAX_SKEW};
use model::failure;
pub use model::{LEASES, Model, Reply, Request};

/// The start of every URL.
pub(crate) const ADDRESS: &str = "http://kubernetes.invalid";

thread_local! {
    static CLUSTER: RefCell<Weak<Kubernetes>> = RefCell::default();
    static RECORDED: RefCell<Option<Vec<Option<Request>>>> = RefCell::default();
}

/// Returns the requests that the model handles during `run`. `None` stands for [`Model::compact`].
pub fn record(run: impl FnOnce()) -> Vec<Option<Request>> {
    RECORDED.set(Some(Vec::new()));
    run();
    RECORDED.take().unwrap_or_default()
}

fn note(request: Option<&Request>) {
    RECORDED.with_borrow_mut(|recorded| recorded.as_mut().map(|recorded| recorded.push(request.cloned())));
}

/// Sends a request to the cluster of the current run.
pub(crate) fn http(method: &str, url: &str, body: &[u8]) -> BoxFuture<'static, io::Result<HttpReply>> {
    let cluster = CLUSTER.with_borrow(Weak::upgrade).expect("a cluster");
    let url = Url::parse(url).expect("a URL");
    let request = Request {
        method: method.into(),
        path: url.path().into(),
        query: url.query_pairs().into_owned().collect(),
        body: serde_json::from_slice(body).unwrap_or_default(),
    };
    trace!("-> {}", summary(&request));
    let reply = network::exchange(cluster.machine, cluster.clone().serve(request));
    Box::pin(async move { Ok(reply.await?.ok_or(io::ErrorKind::ConnectionReset)?) })
}

fn summary(request: &Request) -> String {
    let method = if request.query.contains_key("watch") { "WATCH" } else { &request.method };
    let version = request.body["metadata"]["resourceVersion"].as_str();
    let version = version.or(request.query.get("resourceVersion").map(String::as_str));
    format!("{method} {} {}", request.name(), version.unwrap_or_default())
}

/// How the servers treat requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// They execute them.
    Healthy,
    /// They turn them away with 429.
    Throttling,
    /// They do that to watches only, while they fill their cache.
    ThrottlingWatches,
    /// etcd is slow: a write fails, and may be committed later.
    TimingOut,
    /// An admission webhook delays every write by this long.
    SlowWrites(Duration),
    /// Connections break.
    Stopped,
    /// No role is loaded yet, so they deny everything.
    Starting,
}

/// The cluster.
#[derive(Debug)]
pub struct Kubernetes {
    /// Has the slower of the two clocks.
    machine: Machine,
    skew: Duration,
    model: RefCell<Model>,
    claims: RefCell<BTreeMap<String, Claims>>,
    condition: Cell<Condition>,
    requests: Cell<u64>,
    /// By Lease: the true time until which client-go believes that it leads.
    leaders: RefCell<BTreeMap<String, Duration>>,
    changed: Notify,
}

impl Kubernetes {
    /// Starts a cluster.
    pub fn start() -> Rc<Self> {
        let cluster = Rc::new(Self {
            machine: plan().machine(Role::Server),
            skew: pick(&[Duration::ZERO, MAX_SKEW.saturating_sub(ms(1))]),
            model: RefCell::default(),
            claims: RefCell::default(),
            condition: Cell::new(Condition::Healthy),
            requests: Cell::default(),
            leaders: RefCell::default(),
            changed: Notify::new(),
        });
        CLUSTER.set(Rc::downgrade(&cluster));
        cluster
    }

    /// The number of requests that have arrived.
    pub fn requests(&self) -> u64 {
        self.requests.get()
    }

    /// Changes how requests are treated.
    pub fn set_condition(&self, condition: Condition) {
        trace!("{:?} is {condition:?}", self.machine);
        self.condition.set(condition);
        self.changed.notify_waiters();
    }

    /// Deletes a Lease, as an operator might. The holders become ghosts.
    pub fn delete(&self, name: &str) {
        trace!("{name} is deleted");
        checks::losing_holds(|| drop(self.claims.borrow_mut().remove(name)));
        self.leaders.borrow_mut().remove(name);
        self.apply(&Request::new("DELETE", name, Value::Null));
    }

    /// A snapshot of the cluster's etcd.
    pub fn backup(&self) -> Model {
        self.model.borrow().clone()
    }

    /// Goes back to a snapshot, so that the versions after it are used again. Holders that it lacks become ghosts.
    pub fn restore(&self, backup: Model) {
        trace!("a backup is restored");
        checks::losing_holds(|| {
            for (name, claims) in self.claims.borrow_mut().iter_mut() {
                *claims = backup.get(name).map_or_default(Claims::of);
            }
        });
        self.leaders.borrow_mut().clear();
        self.model.replace(backup);
        self.changed.notify_waiters();
    }

    /// Overwrites fields of a Lease's `spec`, as a manifest or client-go's late release does. `Null` removes them
    /// all. No hold ends by that.
    pub fn reset_spec(&self, name: &str, fields: &Value) {
        let Some(mut lease) = self.model.borrow().get(name).cloned() else { return };
        trace!("the spec of {name} is reset: {fields}");
        match fields.as_object() {
            Some(fields) => fields.iter().for_each(|(field, value)| lease["spec"][field] = value.clone()),
            None => lease["spec"] = json!({}),
        }
        // For client-go, the `spec` is all that there is.
        self.leaders.borrow_mut().remove(name);
        self.overwrite(name, lease);
    }

    /// The `spec` of a Lease, or `Null`.
    pub fn spec(&self, name: &str) -> Value {
        self.model.borrow().get(name).map_or_default(|lease| lease["spec"].clone())
    }

    /// Another program's write, which leaves the claims as they are.
    fn overwrite(&self, name: &str, lease: Value) {
        let request = Request::new("PUT", name, lease);
        note(Some(&request));
        self.model.borrow_mut().handle(&request, self.wall());
        self.changed.notify_waiters();
    }

    /// Forgets all events, so that watches expire.
    pub fn compact(&self) {
        note(None);
        self.model.borrow_mut().compact();
        self.changed.notify_waiters();
    }

    /// The clock of either server.
    fn wall(&self) -> Duration {
        self.machine.now().wall + pick(&[Duration::ZERO, self.skew])
    }

    /// The true time at which the faster clock shows `time`, if that is still to come.
    fn true_time(&self, time: Duration) -> Option<Duration> {
        Some(self.machine.after(time.checked_sub(self.machine.now().wall + self.skew)?))
    }

    /// Returns `None` if the connection breaks.
    async fn serve(self: Rc<Self>, request: Request) -> Option<HttpReply> {
        self.requests.set(self.requests.get() + 1);
        let text = |(status, body): Reply| (status, body.to_string());
        let (status, body) = match self.condition.get() {
            Condition::Stopped => return None,
            Condition::Starting => text(failure(403, "Forbidden")),
            Condition::Throttling => text(failure(429, "TooManyRequests")),
            Condition::ThrottlingWatches if request.query.contains_key("watch") => {
                text(failure(429, "TooManyRequests"))
            }
            _ if request.path == "/version" => text((200, json!({ "gitVersion": "simulated" }))),
            _ if request.path == "/readyz" => (200, "ok".into()),
            _ if request.query.contains_key("watch") => (200, self.watch(&request).await?),
            Condition::TimingOut if request.method != "GET" => {
                let (cluster, late, delay) = (self.clone(), request.clone(), plan().long_delay());
                if fastrand::bool() {
                    spawn(self.machine, async move {
                        sleep(delay).await;
                        cluster.apply(&late);
                    });
                }
                text(failure(pick(&[500, 504]), "Timeout"))
            }
            Condition::SlowWrites(delay) if request.method != "GET" => {
                sleep(delay).await;
                text(self.apply(&request))
            }
            Condition::Healthy
            | Condition::ThrottlingWatches
            | Condition::TimingOut
            | Condition::SlowWrites(_) => text(self.apply(&request)),
        };
        let date = httpdate::fmt_http_date(UNIX_EPOCH + self.wall());
        trace!("   {} = {status} at {}", summary(&request), &date[20..25]);
        Some(HttpReply {
            status,
            headers: vec![("date", date), ("retry-after", "1".into())],
            body: body.into(),
        })
    }

    async fn watch(&self, request: &Request) -> Option<String> {
        let number = |key: &str| request.query.get(key).map(|text| text.parse::<u64>().expect("a number"));
        let deadline = now().plus(secs(number("timeoutSeconds").expect("a limit")));
        // A real reply begins at once. This one must begin before the client's timeout, even after a brief stall.
        let deadline = deadline.min(now().plus(ms(3400)));
        while self.condition.get() != Condition::Stopped {
            let events = self.model.borrow().watch(request.name(), number("resourceVersion"));
            if !events.is_empty() || now() >= deadline {
                let bookmark = self.model.borrow().bookmark();
                return Some(
                    events.iter().chain([&bookmark]).map(|event| event.to_string() + "\n").collect(),
                );
            }
            timeout_at(deadline, self.changed.notified()).await;
        }
        None
    }

    fn apply(&self, request: &Request) -> Reply {
        note(Some(request));
        let (name, reply) = (request.name(), self.model.borrow_mut().handle(request, self.wall()));
        if request.method == "GET" || reply.0 >= 300 {
            return reply;
        }
        let (claims, leader) = (Claims::of(&reply.1), self.leaders.borrow().get(name).copied());
        trace!("   {name} has {} {}", reply.1["spec"]["holderIdentity"], claims.summary());
        if leader > Some(elapsed()) && reply.1["spec"]["holderIdentity"] != CLIENT_GO {
            fail(Violation::TwoHolders, format!("{name} is taken from client-go"));
        }
        self.claims.borrow_mut().insert(name.into(), claims);
        self.changed.notify_waiters();
        checks::servers_changed();
        reply
    }

    /// Campaigns like client-go until the storm is over, leads for a while, and then dies or steps down. Its clock
    /// may be far off.
    async fn campaign(self: Rc<Self>, name: &'static str) {
        let (mut seen, mut renewals) = (None, fastrand::u32(1..30));
        let (seconds, behind) = (pick(&[1, 3]), pick(&[secs(0), secs(3600)]));
        while plan().is_stormy() && renewals > 0 {
            sleep(ms(100)).await;
            let Some(mut lease) = self.model.borrow().get(name).cloned() else { continue };
            let spec = &lease["spec"];
            let (holder, duration) = (spec["holderIdentity"].clone(), spec["leaseDurationSeconds"].as_u64());
            let record = (holder.clone(), locks::time(&spec["renewTime"]).as_secs(), duration);
            seen.take_if(|(known, _)| *known != record);
            let since = seen.get_or_insert((record, now())).1;
            let is_taken = holder.as_str().is_some_and(|holder| !["", CLIENT_GO].contains(&holder));
            if is_taken && now() < since.plus(secs(duration.unwrap_or(0))) {
                continue;
            }
            renewals -= 1;
            let steps_down = renewals == 0 && fastrand::bool();
            let time = UNIX_EPOCH + self.wall().saturating_sub(behind);
            let transitions = spec["leaseTransitions"].as_u64().unwrap_or(0) + u64::from(holder != CLIENT_GO);
            lease["spec"] = json!({
                "leaseTransitions": transitions,
                "holderIdentity": if steps_down { "" } else { CLIENT_GO },
                "leaseDurationSeconds": seconds,
                "renewTime": humantime::format_rfc3339_micros(time).to_string(),
            });
            let until = if steps_down { Duration::ZERO } else { self.machine.after(secs(seconds)) };
            self.leaders.borrow_mut().insert(name.into(), until);
            trace!("   {name} has {}", lease["spec"]["holderIdentity"]);
            for (id, _) in Claims::of(&lease).holds {
                checks::ousting(id);
            }
            self.overwrite(name, lease);
        }
    }
}

impl Backend for Kubernetes {
    fn servers(&self) -> Vec<Machine> {
        vec![self.machine]
    }

    fn open(&self, runtime: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>> {
        Box::pin(async {
            let config = KubernetesConfig::from_url(&format!("kubernetes+{ADDRESS}/default"))?;
            Ok(KubernetesStore::connect(config, runtime).await? as Arc<dyn Store>)
        })
    }

    fn holds(&self, name: &Name) -> Vec<Hold> {
        let claims = self.claims.borrow();
        let holds = claims.get(&name.to_string()).into_iter().flat_map(|claims| &claims.holds);
        holds
            .filter_map(|&(id, until)| Some(Hold { id, until: self.true_time(until)?, is_stale: false }))
            .collect()
    }

    fn waiters(&self, name: &Name) -> Vec<ClaimId> {
        let reservation = self.claims.borrow().get(&name.to_string()).and_then(|claims| claims.reservation);
        reservation
            .filter(|(_, until)| self.true_time(*until).is_some())
            .map(|(id, _)| id)
            .into_iter()
            .collect()
    }

    fn token_lag(&self) -> Duration {
        // The client knows the time only from `Date` headers, in whole seconds.
        secs(2)
    }

    fn disturb(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            let name = pick(plan().names);
            let conditions: &[Condition] = match plan().server_fault(7) {
                0 => {
                    // A claim that found no Lease before it was created may still create another.
                    let lock = Name::new(name).expect("a name");
                    checks::claims_on(&lock).into_iter().for_each(checks::excuse_leftover);
                    checks::losing_tokens(&lock, 0);
                    return self.delete(name);
                }
                1 => {
                    let cluster = CLUSTER.with_borrow(Weak::upgrade).expect("a cluster");
                    return spawn(self.machine, cluster.campaign(name));
                }
                2 => return self.compact(),
                3 => &[Condition::Throttling],
                4 => &[Condition::TimingOut],
                5 => {
                    let resets = [
                        Value::Null,
                        json!({ "holderIdentity": "" }),
                        json!({ "holderIdentity": "", "leaseDurationSeconds": 1, "leaseTransitions": 0 }),
                        json!({ "leaseDurationSeconds": 1 }),
                    ];
                    return self.reset_spec(name, &resets[fastrand::usize(..resets.len())]);
                }
                _ => &[Condition::Stopped, Condition::Starting, Condition::ThrottlingWatches],
            };
            for condition in conditions {
                let length = plan().long_delay();
                self.set_condition(*condition);
                if *condition == Condition::Stopped {
                    network::take_down(self.machine, length);
                    self.compact();
                }
                sleep(length).await;
            }
            self.set_condition(Condition::Healthy);
        })
    }
}
