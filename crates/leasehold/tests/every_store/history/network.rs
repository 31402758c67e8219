//! The proxies between clients and servers, and their faults.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold_chaos::grpc::{self, GrpcProxy};
use leasehold_chaos::proxy::{self, Command, Fault, Proxy};
use leasehold_chaos::within;

use super::schedule::NetworkFault;

/// How many requests on each link lose their reply or are held up.
const VICTIMS: usize = 3;

/// A proxy, and a way to recognize the requests that lock, renew or unlock.
pub(crate) enum Link {
    Plain(Proxy, fn(&Command) -> bool),
    Grpc(GrpcProxy),
}

enum Injected {
    Plain(proxy::Injected),
    Grpc(grpc::Injected),
}

/// Calls a method that both kinds of proxy have.
macro_rules! either {
    ($type:ident, $value:expr, $($call:tt)*) => {
        match $value {
            $type::Plain(inner, ..) => inner.$($call)*,
            $type::Grpc(inner) => inner.$($call)*,
        }
    };
}

impl Link {
    pub(crate) fn redis(port: u16) -> Self {
        Self::Plain(Proxy::start(port), Command::is_script)
    }

    /// Switches a lasting fault on or off.
    fn set(&self, fault: NetworkFault, on: bool, delay: Duration) {
        match (fault, self) {
            (NetworkFault::Partition, _) => either!(Self, self, black_hole(on)),
            (NetworkFault::Reset, _) => {
                either!(Self, self, refuse(on));
                if on {
                    either!(Self, self, cut_all());
                }
            }
            (NetworkFault::SlowReplies, Self::Plain(proxy, _)) => proxy.delay_replies(delay * u32::from(on)),
            (NetworkFault::SlowReplies, Self::Grpc(_)) => unreachable!("the gRPC proxy has no delay"),
            (NetworkFault::LostReplies | NetworkFault::LateRequests, _) => {}
        }
    }

    /// Applies `fault` to the next request, unless `is_on` is cleared first.
    fn inject(&self, fault: Fault, is_on: &Arc<AtomicBool>) -> Injected {
        let is_on = Arc::clone(is_on);
        let is_on = move || is_on.load(Ordering::Acquire);
        match self {
            &Self::Plain(ref proxy, locks) => {
                Injected::Plain(proxy.inject(fault, move |it| is_on() && locks(it)))
            }
            Self::Grpc(proxy) => Injected::Grpc(proxy.inject(fault, move |it| is_on() && it.method == "Txn")),
        }
    }
}

/// Clients are divided among sides, and each side has its own link to each server.
#[derive(Default)]
pub(crate) struct Network(Vec<Vec<Link>>);

impl Network {
    pub(crate) fn start(sides: usize, servers: &[u16], link: impl Fn(u16) -> Link) -> Rc<Self> {
        Rc::new(Self((0..sides).map(|_| servers.iter().map(|port| link(*port)).collect()).collect()))
    }

    /// Two sides of Redis servers that name each other in their replies.
    pub(crate) fn announcing(servers: &[u16]) -> Rc<Self> {
        let network = Self::start(2, servers, Link::redis);
        for (side, links) in network.0.iter().enumerate() {
            let ports: Vec<_> = servers.iter().copied().zip(network.ports(side)).collect();
            plain(links).for_each(|proxy| proxy.announce(&ports));
        }
        network
    }

    pub(crate) fn side_of(&self, client: usize) -> usize {
        client % self.0.len()
    }

    /// The port at which this client reaches each server.
    pub(crate) fn ports(&self, client: usize) -> Vec<u16> {
        self.0[self.side_of(client)].iter().map(|link| either!(Link, link, port())).collect()
    }

    /// Sends all new connections to this port.
    pub(crate) fn redirect(&self, port: u16) {
        self.0.iter().flat_map(|links| plain(links)).for_each(|proxy| proxy.set_upstream(port));
    }

    /// Clears the recorded traffic, which would fill the memory in a long run.
    pub(crate) fn forget(&self) {
        self.0.iter().flatten().for_each(|link| either!(Link, link, forget()));
    }

    /// Causes a fault on the links for which `affects(side, server)` is true, while `meanwhile` runs.
    pub(crate) fn suffer(
        &self,
        fault: NetworkFault,
        affects: impl Fn(usize, usize) -> bool,
        (delay, patience): (Duration, Duration),
        meanwhile: impl FnOnce(),
    ) {
        let mut links = Vec::new();
        for (side, all) in self.0.iter().enumerate() {
            links.extend((0..all.len()).filter(|server| affects(side, *server)).map(|server| &all[server]));
        }
        let of_request = match fault {
            NetworkFault::LostReplies => Some(Fault::CutBeforeReply),
            NetworkFault::LateRequests => Some(Fault::HoldRequest),
            _ => None,
        };
        let (is_on, mut injected) = (Arc::new(AtomicBool::new(true)), Vec::new());
        for link in &links {
            link.set(fault, true, delay);
            injected.extend((0..VICTIMS).filter_map(|_| Some(link.inject(of_request?, &is_on))));
        }
        let happened = |it: &Injected| either!(Injected, it, happened());
        within(patience, "a request meets the fault", || {
            injected.is_empty() || injected.iter().any(happened)
        });
        // The other clients are left to their timeouts.
        if let Some(first) = injected.iter().find(|it| happened(it)) {
            either!(Injected, first, cut_client());
        }
        meanwhile();
        is_on.store(false, Ordering::Release);
        for injected in &injected {
            either!(Injected, injected, let_go());
        }
        for link in links {
            link.set(fault, false, delay);
        }
    }
}

fn plain(links: &[Link]) -> impl Iterator<Item = &Proxy> {
    links.iter().filter_map(|link| if let Link::Plain(proxy, _) = link { Some(proxy) } else { None })
}

/// The hosts of a URL.
pub(crate) fn hosts(ports: &[u16]) -> String {
    ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",")
}
