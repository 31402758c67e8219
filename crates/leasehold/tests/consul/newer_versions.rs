//! Simulated restrictions of newer Consul versions: key name validation and rate limits.

use std::thread;
use std::time::Duration;

use leasehold::admin::{Query, Severity};
use leasehold::clock;
use leasehold::{ErrorKind, Locks, NoneIfBusy};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::within;
use pollster::block_on;

use crate::common::connect_to;
use crate::ingress::behind_ingress;
use crate::support::faults::{Waiter, lock, unlock};

const TTL: Duration = Duration::from_secs(20);
const LONG: Duration = Duration::from_secs(60);

/// Validates keys in the request path like Consul 1.21.
fn strict(request: &str) -> Option<(&'static str, &'static str)> {
    let (key, _) = request.split_once("/v1/kv/")?.1.split_once(' ')?;
    let key = key.split('?').next()?.replace("%2F", "/");
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ",_./-?&=".contains(c);
    let why = "invalid key name, keys should respect the \"^[a-zA-Z0-9,_./\\-?&=]+$\" format";
    (!key.chars().all(is_allowed)).then_some(("500 Internal Server Error", why))
}

/// Rejects writes like Consul 1.15 and later with `request_limits`.
fn limited(request: &str) -> Option<(&'static str, &'static str)> {
    let why = "rate limit exceeded for operation that can only be performed by the leader, try again later";
    let is_write = request.starts_with("PUT /v1/") && !request.contains("?consistent");
    is_write.then_some(("503 Service Unavailable", why))
}

fn listed(locks: &Locks, prefix: &str) -> Vec<String> {
    let query = Query::Prefix { prefix: prefix.into(), after: None, limit: 10 };
    block_on(locks.inspect(&query)).unwrap().items.iter().map(|view| view.name.to_string()).collect()
}

#[test]
fn names_rejected_in_paths_can_be_listed_and_waited_for() {
    let agent = ConsulAgent::start();
    for prefix in ["", "plain", "with%20blank"] {
        let (ingress, locks) = behind_ingress(&agent, prefix);
        ingress.set_filter(Some(strict));
        for name in ["job:1", "a b", "50%", "f\u{fc}r"] {
            let guard = lock(&locks.mutex(name).ttl(TTL));
            assert_eq!(listed(&locks, &name[..name.len() - 1]), [name], "{prefix}");
            thread::scope(|scope| {
                let waiter = scope
                    .spawn(|| block_on(locks.mutex(name).ttl(TTL).lock_for(LONG)).none_if_busy().unwrap());
                // A rejected query shows that the thread is waiting.
                let seen = ingress.intercepted();
                within(LONG, "the thread is waiting", || ingress.intercepted() > seen);
                unlock(guard);
                let next = waiter.join().unwrap().expect("the lock is free");
                unlock(next);
            });
        }
        assert_eq!(listed(&locks, ""), [""; 0], "{prefix}");
        let findings = block_on(locks.diagnose());
        let failed: Vec<_> = findings.iter().filter(|found| found.severity == Severity::Failure).collect();
        assert!(failed.is_empty(), "{failed:?}");
    }
}

#[test]
fn queue_of_a_name_rejected_in_paths_is_polled() {
    let agent = ConsulAgent::start();
    let (ingress, locks) = behind_ingress(&agent, "");
    ingress.set_filter(Some(strict));
    let reader = block_on(connect_to(&agent).rw_lock("job:1").read()).unwrap();
    let writer = Waiter::start(&locks.mutex("job:1"));
    within(LONG, "a query is rejected", || ingress.intercepted() > 0);
    unlock(reader);
    unlock(writer.guard_within(LONG));
}

#[test]
fn client_agent_that_refuses_another_datacenter_is_not_an_outage() {
    let agent = ConsulAgent::start();
    let (ingress, locks) = behind_ingress(&agent, "");
    ingress.set_filter(Some(|request| {
        let why = "cross datacenter lock must be created at server agent";
        request.contains("/v1/session/create").then_some(("500 Internal Server Error", why))
    }));
    let error = block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap_err();
    assert!(
        error.kind() == ErrorKind::Rejected && error.to_string().contains("need a server agent"),
        "{error}"
    );
}

#[test]
fn rate_limited_writes_are_retried_with_backoff() {
    let agent = ConsulAgent::start();
    let (ingress, locks) = behind_ingress(&agent, "");
    // Create a session first.
    let guard = lock(&locks.mutex("held").ttl(TTL));
    ingress.set_filter(Some(limited));
    let error = block_on(locks.mutex("a").ttl(TTL).try_lock()).none_if_busy().unwrap_err();
    assert_eq!((error.kind(), ingress.intercepted()), (ErrorKind::Unavailable, 1), "{error}");
    ingress.set_filter(Some(limited));
    let error = block_on(guard.unlock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    // The release is retried in the background with exponential backoff.
    block_on(clock::sleep(Duration::from_secs(2)));
    let writes = ingress.intercepted();
    assert!((2..=5).contains(&writes), "{writes}");
    ingress.set_filter(None);
    let next = block_on(locks.mutex("held").ttl(TTL).lock_for(LONG)).expect("the lock is released");
    unlock(next);
}
