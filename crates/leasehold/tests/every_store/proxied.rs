//! One lock on any store's server, behind a proxy that injects faults.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::sync::Arc;

use leasehold::admin::LockView;
use leasehold::{FencingToken, Locks, clock};
use leasehold_chaos::etcd::{EtcdServer, Version};
use leasehold_chaos::grpc::{self, GrpcProxy};
use leasehold_chaos::proxy::{self, Command, Fault, Proxy};
use leasehold_chaos::sentinel::{Layout, url_via};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site, shared};
use pollster::block_on;

use crate::support::faults::{connect, warm_up};
use crate::support::requests::{consul, etcd, postgres, redis};

/// The request that a fault applies to.
#[derive(Clone, Copy)]
pub(crate) enum Request {
    Acquire,
    Renew,
    Release,
}

/// Tells whether a message is that request for the lock with that name.
type Matcher<M> = fn(Request, &'static str, &M) -> bool;

enum AnyProxy {
    Stream(Proxy, Matcher<Command>),
    Grpc(GrpcProxy, Matcher<grpc::Message>),
}

pub(crate) struct Proxied {
    kind: Kind,
    name: &'static str,
    /// The URL that leads through the proxy, without parameters.
    url: String,
    direct: Locks,
    proxy: AnyProxy,
    _servers: (Arc<Site>, Option<RedisServer>),
}

impl AnyProxy {
    fn start(kind: Kind, port: u16) -> Self {
        match kind {
            Kind::Postgres => {
                Self::Stream(Proxy::start_postgres(port), |request, _, command| match request {
                    Request::Acquire => postgres::acquires(command),
                    Request::Renew => postgres::renews(command),
                    Request::Release => postgres::releases(command),
                })
            }
            Kind::Etcd => Self::Grpc(GrpcProxy::start(port), |request, name, message| match request {
                Request::Acquire => etcd::acquires(name)(message),
                Request::Renew => etcd::keeps_alive(message),
                Request::Release => etcd::releases(name)(message),
            }),
            Kind::Consul => Self::Stream(Proxy::start_http(port), |request, name, command| match request {
                Request::Acquire => consul::acquires(name)(command),
                Request::Renew => consul::renews(command),
                Request::Release => consul::releases(name)(command),
            }),
            _ => Self::Stream(Proxy::start(port), |request, name, command| match request {
                Request::Acquire => redis::acquires(name)(command),
                Request::Renew => redis::renews(name)(command),
                Request::Release => redis::releases(name)(command),
            }),
        }
    }
}

/// Sentinel, Cluster and the ring have a single server, which the direct client uses as a plain Redis.
impl From<Kind> for Proxied {
    fn from(kind: Kind) -> Self {
        let site = match kind {
            Kind::Sentinel | Kind::Ring => Arc::new(Site::start(Kind::Redis)),
            Kind::Cluster => Arc::new(Site::Redis(Kind::Redis, vec![RedisServer::enforcing_slots()])),
            // Requests are recognised by their keys, so these have no prefix.
            Kind::Rented => {
                shared("any key", || Site::Redis(kind, vec![RedisServer::builder().rented("").start()]))
            }
            _ => Site::shared(kind),
        };
        Self::new(kind, site)
    }
}

impl Proxied {
    pub(crate) fn etcd_3_4() -> Self {
        let start = || Site::Etcd(EtcdServer::builder().version(Version::V3_4).start());
        Self::new(Kind::Etcd, shared("etcd 3.4", start))
    }

    fn new(kind: Kind, site: Arc<Site>) -> Self {
        let (upstream, mut sentinel) = (site.ports()[0], None);
        let proxy = AnyProxy::start(kind, upstream);
        let (port, mut url) = match &proxy {
            AnyProxy::Stream(proxy, _) => (proxy.port(), proxy.url()),
            AnyProxy::Grpc(proxy, _) => (proxy.port(), format!("etcd://127.0.0.1:{}", proxy.port())),
        };
        match kind {
            Kind::Consul => url = format!("consul://127.0.0.1:{port}"),
            Kind::Rented => url = site.redis_servers()[0].url_at(&format!("127.0.0.1:{port}")),
            Kind::Sentinel => {
                let layout = Layout::default().sentinels(1).down_after_ms(600_000);
                url = url_via(&[sentinel.insert(layout.watching(port)).port()]);
            }
            Kind::Cluster => {
                site.redis_servers()[0].cli(&["CONFIG", "SET", "cluster-announce-port", &port.to_string()]);
                url = format!("redis+cluster://127.0.0.1:{port}");
            }
            _ => {}
        }
        // Tests share their server, so each has its own lock.
        let name = format!("job-{}", clock::claim_id()).leak();
        let direct = connect(&site.url_with("timeout=20s"));
        Self { kind, name, url, direct, proxy, _servers: (site, sentinel) }
    }

    /// The name of the lock.
    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    /// A client behind the proxy, whose requests do not time out on a busy machine.
    pub(crate) fn client(&self) -> Locks {
        self.connect("timeout=20s")
    }

    /// A client behind the proxy for tests that wait for a timeout or an expiry.
    pub(crate) fn impatient_client(&self) -> Locks {
        self.connect(if self.url.starts_with("consul:") { "timeout=3s&lock_delay=0s" } else { "timeout=3s" })
    }

    fn connect(&self, parameters: &str) -> Locks {
        let locks = connect(&self.kind.url_of([format!("{}?{parameters}", self.url)]));
        warm_up(&locks);
        match &self.proxy {
            AnyProxy::Stream(proxy, _) => proxy.forget(),
            AnyProxy::Grpc(proxy, _) => proxy.forget(),
        }
        locks
    }

    /// A client that bypasses the proxy.
    pub(crate) fn direct_client(&self) -> &Locks {
        &self.direct
    }

    fn view(&self) -> LockView {
        block_on(self.direct.show(self.name)).unwrap()
    }

    pub(crate) fn holders_token(&self) -> Option<FencingToken> {
        self.view().holder?.token
    }

    /// Whether the server has neither a holder nor a waiter for the lock.
    pub(crate) fn is_free(&self) -> bool {
        let view = self.view();
        view.holder.is_none() && view.waiters == 0
    }

    /// Applies `fault` to the next such request.
    pub(crate) fn inject(&self, fault: Fault, request: Request) -> Injected {
        let name = self.name;
        match self.proxy {
            AnyProxy::Stream(ref proxy, matches) => {
                Injected::Stream(proxy.inject(fault, move |it| matches(request, name, it)))
            }
            AnyProxy::Grpc(ref proxy, matches) => {
                Injected::Grpc(proxy.inject(fault, move |it| matches(request, name, it)))
            }
        }
    }

    /// How many such requests the proxy has seen.
    pub(crate) fn count(&self, request: Request) -> usize {
        match &self.proxy {
            AnyProxy::Stream(proxy, matches) => proxy.count(|it| matches(request, self.name, it)),
            AnyProxy::Grpc(proxy, matches) => proxy.count(|it| matches(request, self.name, it)),
        }
    }

    /// How many connections the proxy has accepted.
    pub(crate) fn accepted(&self) -> u64 {
        match &self.proxy {
            AnyProxy::Stream(proxy, _) => proxy.accepted(),
            AnyProxy::Grpc(proxy, _) => proxy.accepted(),
        }
    }

    /// Starts or ends a partition.
    pub(crate) fn black_hole(&self, on: bool) {
        match &self.proxy {
            AnyProxy::Stream(proxy, _) => proxy.black_hole(on),
            AnyProxy::Grpc(proxy, _) => proxy.black_hole(on),
        }
    }
}

/// A fault injected by either proxy.
pub(crate) enum Injected {
    Stream(proxy::Injected),
    Grpc(grpc::Injected),
}

impl Injected {
    pub(crate) fn happened(&self) -> bool {
        match self {
            Self::Stream(fault) => fault.happened(),
            Self::Grpc(fault) => fault.happened(),
        }
    }

    /// Waits for the fault, then breaks the client's connection. A held message stays held.
    #[track_caller]
    pub(crate) fn cut_client(&self) {
        leasehold_chaos::eventually("the fault happens", || self.happened());
        match self {
            Self::Stream(fault) => fault.cut_client(),
            Self::Grpc(fault) => fault.cut_client(),
        }
    }

    /// Forwards a held reply.
    #[track_caller]
    pub(crate) fn release(&self) {
        match self {
            Self::Stream(fault) => fault.release(),
            Self::Grpc(fault) => fault.release(),
        }
    }

    /// Forwards a held request after [`cut_client`](Self::cut_client), and waits for its effect.
    #[track_caller]
    pub(crate) fn deliver_late(&self) {
        self.release();
        // PostgreSQL replies before it commits.
        if let Self::Stream(fault) = self {
            fault.wait_until_disconnected();
        }
    }
}
