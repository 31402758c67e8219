//! Replies from a load balancer or service mesh must not be mistaken for Consul's. Without a backend it may
//! return its own page with 200, or 404, which Consul uses for expired sessions and missing keys.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use leasehold::{Error, ErrorKind, Locks, Query, Status};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::within;
use pollster::block_on;

use crate::support::bad_days::{lock, unlock};

const TTL: Duration = Duration::from_secs(20);
const LONG: Duration = Duration::from_secs(60);

/// A substring of the requests that have no backend, and the status they get.
type Stray = (&'static str, &'static str);
/// Returns the status and body for a request that should be rejected.
pub(crate) type Refuse = fn(&str) -> Option<(&'static str, &'static str)>;

/// A reverse proxy in front of an agent that replies to selected requests itself.
#[derive(Clone, Default)]
pub(crate) struct Ingress {
    stray: Arc<Mutex<Option<Stray>>>,
    refuse: Arc<Mutex<Option<Refuse>>>,
    turned_away: Arc<AtomicUsize>,
}

impl Ingress {
    /// Starts a proxy for the agent on the given port. Also returns the proxy's port.
    pub(crate) fn start(agent: u16) -> (Self, u16) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (ingress, port) = (Self::default(), listener.local_addr().unwrap().port());
        let here = ingress.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let (client, server) = (client.unwrap(), TcpStream::connect(("127.0.0.1", agent)).unwrap());
                let (from, to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
                thread::spawn(move || pump(from, to));
                let here = here.clone();
                thread::spawn(move || here.pass(client, server));
            }
        });
        (ingress, port)
    }

    /// Assumes that requests are not pipelined and that each arrives in a single read.
    fn pass(&self, mut client: TcpStream, mut server: TcpStream) {
        let mut heard = vec![0; 1 << 20];
        while let Ok(length @ 1..) = client.read(&mut heard) {
            let request = String::from_utf8_lossy(&heard[..length]);
            let stray = *self.stray.lock().unwrap_or_else(PoisonError::into_inner);
            let refuse = *self.refuse.lock().unwrap_or_else(PoisonError::into_inner);
            let stray =
                stray.filter(|(part, _)| request.contains(part)).map(|(_, status)| (status, "no route\n"));
            let passed = match stray.or_else(|| refuse?(&request)) {
                Some((status, body)) => {
                    self.turned_away.fetch_add(1, Ordering::SeqCst);
                    write!(client, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
                }
                None => server.write_all(&heard[..length]),
            };
            if passed.is_err() {
                break;
            }
        }
        let _ = server.shutdown(Shutdown::Both);
    }

    fn strays(&self, stray: Option<Stray>) {
        *self.stray.lock().unwrap_or_else(PoisonError::into_inner) = stray;
        self.turned_away.store(0, Ordering::SeqCst);
    }

    pub(crate) fn refuses(&self, refuse: Option<Refuse>) {
        *self.refuse.lock().unwrap_or_else(PoisonError::into_inner) = refuse;
        self.turned_away.store(0, Ordering::SeqCst);
    }

    pub(crate) fn turned_away(&self) -> usize {
        self.turned_away.load(Ordering::SeqCst)
    }
}

pub(crate) fn before(agent: &ConsulAgent, prefix: &str) -> (Ingress, Locks) {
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
                let (ingress, locks) = before(agent, "");
                let guard = lock(&locks.mutex(name).ttl(TTL));
                let until = guard.valid_until();
                ingress.strays(Some(("/v1/session/renew", status)));
                within(LONG, "renewals are intercepted", || ingress.turned_away() >= 3);
                assert_ne!(guard.status(), Status::Lost, "only Consul can report a loss");
                within(LONG, "the guard is unsure", || guard.status() == Status::Unsure);
                assert!(guard.valid_until() < until.plus(TTL / 2), "the lease must not be extended");
                ingress.strays(None);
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
    let (ingress, locks) = before(&agent, "");
    let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
    let list = || block_on(locks.inspect(&all)).map(|page| page.items.len());
    assert_eq!(list().unwrap(), 0, "Consul's own 404 means no locks");
    let guard = lock(&locks.mutex("a").ttl(TTL));
    assert_eq!(list().unwrap(), 1);
    for stray in ["/v1/kv", "/v1/txn"] {
        ingress.strays(Some((stray, "404 Not Found")));
        let error: Error = list().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{stray}: {error}");
        assert!(error.to_string().contains("none of Consul's: 404 no route"), "{error}");
    }
    let error = block_on(locks.mutex("b").try_lock()).unwrap_err();
    assert!(error.is_transient(), "{error}");
    ingress.strays(None);
    block_on(guard.unlock()).unwrap();
}
