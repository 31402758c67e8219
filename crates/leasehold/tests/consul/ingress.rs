//! Replies from a load balancer or service mesh must not be mistaken for Consul's. Without a backend it may
//! return its own page with 200, or 404, which Consul uses for expired sessions and missing keys.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use leasehold::admin::Query;
use leasehold::{Error, ErrorKind, Locks, NoneIfBusy, Status};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::within;
use pollster::block_on;

use crate::support::faults::{lock, unlock};

const TTL: Duration = Duration::from_secs(20);
const LONG: Duration = Duration::from_secs(60);

/// A substring of the requests that have no backend, and the status they get.
type Unrouted = (&'static str, &'static str);
/// Returns the status and body for a request that should be rejected.
pub(crate) type Filter = fn(&str) -> Option<(&'static str, &'static str)>;

/// A reverse proxy in front of an agent that replies to selected requests itself.
#[derive(Clone, Default)]
pub(crate) struct Ingress {
    unrouted: Arc<Mutex<Option<Unrouted>>>,
    filter: Arc<Mutex<Option<Filter>>>,
    intercepted: Arc<AtomicUsize>,
}

impl Ingress {
    /// Starts a proxy for the agent on the given port. Also returns the proxy's port.
    pub(crate) fn start(agent: u16) -> (Self, u16) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (ingress, port) = (Self::default(), listener.local_addr().unwrap().port());
        let shared = ingress.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let (client, server) = (client.unwrap(), TcpStream::connect(("127.0.0.1", agent)).unwrap());
                let (from, to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
                thread::spawn(move || pump(from, to));
                let shared = shared.clone();
                thread::spawn(move || shared.forward(client, server));
            }
        });
        (ingress, port)
    }

    /// Assumes that requests are not pipelined and that each arrives in a single read.
    fn forward(&self, mut client: TcpStream, mut server: TcpStream) {
        let mut buffer = vec![0; 1 << 20];
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            let request = String::from_utf8_lossy(&buffer[..length]);
            let unrouted = *self.unrouted.lock().unwrap_or_else(PoisonError::into_inner);
            let filter = *self.filter.lock().unwrap_or_else(PoisonError::into_inner);
            let unrouted =
                unrouted.filter(|(part, _)| request.contains(part)).map(|(_, status)| (status, "no route\n"));
            let passed = match unrouted.or_else(|| filter?(&request)) {
                Some((status, body)) => {
                    self.intercepted.fetch_add(1, Ordering::SeqCst);
                    write!(client, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
                }
                None => server.write_all(&buffer[..length]),
            };
            if passed.is_err() {
                break;
            }
        }
        let _ = server.shutdown(Shutdown::Both);
    }

    fn set_unrouted(&self, unrouted: Option<Unrouted>) {
        *self.unrouted.lock().unwrap_or_else(PoisonError::into_inner) = unrouted;
        self.intercepted.store(0, Ordering::SeqCst);
    }

    pub(crate) fn set_filter(&self, filter: Option<Filter>) {
        *self.filter.lock().unwrap_or_else(PoisonError::into_inner) = filter;
        self.intercepted.store(0, Ordering::SeqCst);
    }

    pub(crate) fn intercepted(&self) -> usize {
        self.intercepted.load(Ordering::SeqCst)
    }
}

pub(crate) fn behind_ingress(agent: &ConsulAgent, prefix: &str) -> (Ingress, Locks) {
    let (ingress, port) = Ingress::start(agent.port());
    let url = format!("consul://127.0.0.1:{port}/{prefix}?lock_delay=0s");
    (ingress, block_on(leasehold::connect(&url)).unwrap())
}

fn pump(mut from: TcpStream, mut to: TcpStream) {
    let _ = std::io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Both);
}

#[test]
fn ingress_reply_neither_loses_nor_renews_a_lock() {
    let agent = ConsulAgent::start();
    thread::scope(|scope| {
        for (name, status) in [("a", "404 Not Found"), ("b", "200 OK")] {
            let agent = &agent;
            scope.spawn(move || {
                let (ingress, locks) = behind_ingress(agent, "");
                let guard = lock(&locks.mutex(name).ttl(TTL));
                let until = guard.valid_until();
                ingress.set_unrouted(Some(("/v1/session/renew", status)));
                within(LONG, "renewals are intercepted", || ingress.intercepted() >= 3);
                assert_ne!(guard.status(), Status::Lost, "only Consul can report a loss");
                within(LONG, "the guard is unsure", || guard.status() == Status::Unsure);
                assert!(guard.valid_until() < until.plus(TTL / 2), "the lease must not be extended");
                ingress.set_unrouted(None);
                within(LONG, "the lock is renewed", || guard.status() == Status::Held);
                // A loss is permanent, so this also shows that there was none in between.
                unlock(guard);
            });
        }
    });
}

#[test]
fn ingress_404_does_not_make_a_lock_look_free() {
    let agent = ConsulAgent::start();
    let (ingress, locks) = behind_ingress(&agent, "");
    let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
    let list = || block_on(locks.inspect(&all)).map(|page| page.items.len());
    assert_eq!(list().unwrap(), 0, "Consul's own 404 means no locks");
    let guard = lock(&locks.mutex("a").ttl(TTL));
    assert_eq!(list().unwrap(), 1);
    for unrouted in ["/v1/kv", "/v1/txn"] {
        ingress.set_unrouted(Some((unrouted, "404 Not Found")));
        let error: Error = list().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{unrouted}: {error}");
        assert!(error.to_string().contains("not from Consul: 404 no route"), "{error}");
    }
    let error = block_on(locks.mutex("b").try_lock()).none_if_busy().unwrap_err();
    assert!(error.is_transient(), "{error}");
    ingress.set_unrouted(None);
    block_on(guard.unlock()).unwrap();
}
