//! The public API on a healthy Consul agent: request counts, stored data, and rejected input.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold::admin::Severity;
use leasehold::store::{Acquired, Claim, Fencing, Held, Name, Renewal, Store};
use leasehold::{ErrorKind, NoneIfBusy, clock};
use leasehold_chaos::consul::{ConsulAgent, ConsulLock, MASTER_TOKEN};
use leasehold_chaos::proxy::{Command, Fault, Proxy};
use leasehold_chaos::{eventually, within};
use pollster::block_on;
use serde_json::Value;

use crate::common::{LONG, Ledger, TTL, Waiter, connect_to, open_store, proxied, store_at, store_for_load};
use crate::support::faults::{HOUR, connect, lock, ms, unlock};
use crate::support::requests::consul::{about, acquires, creates_session, key, releases, renews, watches};
use crate::support::store_calls::{hold, release};

/// The KV entry of a lock, if it exists.
fn entry(agent: &ConsulAgent, name: &str) -> Option<Value> {
    let reply = agent.call("GET", &format!("/v1/kv/{}", key(name)), "");
    (reply.status == 200).then(|| serde_json::from_str::<Value>(&reply.body).unwrap()[0].take())
}

/// Matches every request except session maintenance.
fn is_foreground(command: &Command) -> bool {
    !renews(command) && !creates_session(command)
}

#[test]
fn lock_and_unlock_take_one_request_each_on_a_warm_session() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let (proxy, locks) = proxied(&agent, "lock_delay=0s");
    let mutex = locks.mutex("a");
    let guard = ledger.lock(&mutex);
    assert_eq!((proxy.count(acquires("a")), proxy.count(is_foreground)), (1, 1), "{:?}", proxy.commands());
    ledger.unlock(guard);
    assert_eq!((proxy.count(releases("a")), proxy.count(is_foreground)), (1, 2), "{:?}", proxy.commands());
    for _ in 0..20 {
        ledger.unlock(ledger.lock(&mutex));
    }
    assert_eq!((proxy.count(is_foreground), proxy.count(creates_session)), (42, 0), "{:?}", proxy.commands());
    assert!(entry(&agent, "a").is_none_or(|entry| entry["Session"].is_null()));
}

#[test]
fn try_lock_on_a_busy_lock_takes_at_most_two_requests_and_writes_nothing() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let holder = ledger.lock(&connect_to(&agent).mutex("a"));
    let before = entry(&agent, "a").unwrap();
    let (proxy, locks) = proxied(&agent, "lock_delay=0s");
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    assert!(proxy.count(is_foreground) <= 2, "{:?}", proxy.commands());
    assert_eq!(entry(&agent, "a").unwrap(), before);
    ledger.unlock(holder);
}

#[test]
fn hand_off_takes_one_request_after_the_blocking_query_returns() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let (proxy, waiting) = proxied(&agent, "lock_delay=0s");
    let others = connect_to(&agent);
    for _ in 0..5 {
        let holder = ledger.lock(&others.mutex("a"));
        let waiter = Waiter::start(&waiting.mutex("a"));
        proxy.wait_for(1, watches("a"));
        proxy.forget();
        ledger.unlock(holder);
        let guard = waiter.guard(&ledger);
        // The blocking query was sent before the release, so the hand-off takes 1.5 round trips.
        assert_eq!(proxy.count(acquires("a")), 1, "{:?}", proxy.commands());
        ledger.unlock(guard);
        proxy.forget();
    }
}

#[test]
fn waiters_share_one_blocking_query_per_name() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let holder = ledger.lock(&connect_to(&agent).mutex("a"));
    let (proxy, locks) = proxied(&agent, "lock_delay=0s");
    let mutex = locks.mutex("a").ttl(ms(30_000));
    let waiters: Vec<_> = (0..10).map(|_| Waiter::start(&mutex)).collect();
    proxy.wait_for(1, watches("a"));
    proxy.forget();
    block_on(clock::sleep(ms(3_000)));
    let idle = proxy.commands();
    assert!(idle.iter().filter(|command| about("a")(command)).count() <= 1, "{idle:?}");
    assert!(waiters.iter().all(|waiter| !waiter.has_ended()));
    proxy.forget();
    ledger.unlock(holder);
    let passed: Vec<_> =
        waiters.into_iter().map(|waiter| std::thread::spawn(move || waiter.pass())).collect();
    let mut tokens: Vec<u64> = passed.into_iter().map(|thread| thread.join().unwrap()).collect();
    tokens.sort_unstable();
    tokens.dedup();
    assert_eq!(tokens.len(), 10);
    let claims = proxy.count(acquires("a"));
    println!("10 waiters of one process took {claims} claims for 10 grants");
    assert!(claims <= 30, "thundering herd: {claims} claims for 10 grants");
}

#[test]
fn thousand_held_locks_share_one_session_and_are_checked_in_batches() {
    const LOCKS: usize = 1_000;
    let ttl = ms(30_000);
    let agent = ConsulAgent::start();
    let (proxy, locks) = proxied(&agent, "lock_delay=0s&timeout=30s");
    let ledger = Ledger::default();
    let started = clock::now();
    let guards: Vec<_> =
        (0..LOCKS).map(|n| ledger.lock(&locks.mutex(format!("lock-{n}")).ttl(ttl))).collect();
    let took = clock::now().since(started);
    assert_eq!(proxy.count(is_foreground).min(LOCKS), LOCKS, "a request each");
    assert_eq!(agent.sessions(), 1, "all locks share one session");
    // Skip the checks that follow within a second of each grant.
    block_on(clock::sleep(ms(2_000)));
    proxy.forget();
    let (from, before) = (clock::now(), guards.iter().map(leasehold::Guard::valid_until).max().unwrap());
    let intervals = 4;
    block_on(clock::sleep(ttl / 10 * intervals));
    let (sent, over) = (proxy.commands(), clock::now().since(from));
    assert!(guards.iter().all(|guard| guard.valid_until() > before), "every lock is renewed");
    let renewals = sent.iter().filter(|command| renews(command)).count();
    let per_second = sent.len() as u128 * 1_000 / over.as_millis();
    println!(
        "{LOCKS} locks, taken in {took:?}: {} requests in {over:?}, {per_second} a second, {renewals} of them renewals",
        sent.len()
    );
    // The session is renewed every eighth of the TTL.
    let max = over.as_millis() / (ttl / 8).as_millis() + 2;
    assert!(renewals as u128 <= max, "{renewals} renewals in {over:?}");
    // 16 reads of 64 keys every tenth of the TTL are 5.3 requests per second. The limit is higher because the
    // locks' schedules take a while to align.
    assert!(per_second <= 15, "{per_second} requests a second for {LOCKS} locks");
    for guard in guards {
        unlock(guard);
    }
    assert_eq!(agent.sessions(), 1);
}

#[test]
fn token_is_the_modify_index_of_the_acquiring_write() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let locks = connect_to(&agent);
    assert_eq!(locks.guarantees().fencing, Fencing::Strict);
    for _ in 0..3 {
        let guard = ledger.lock(&locks.mutex("a").label("why"));
        let entry = entry(&agent, "a").unwrap();
        assert_eq!(entry["ModifyIndex"].as_u64(), Some(guard.fencing_token().get()), "{entry}");
        assert_eq!(entry["Flags"].as_u64(), Some(0x2ddc_cbc0_58a5_0c18), "{entry}");
        block_on(guard.extend(TTL)).unwrap();
        assert_eq!(
            self::entry(&agent, "a").unwrap()["ModifyIndex"],
            entry["ModifyIndex"],
            "renewing writes nothing"
        );
        ledger.unlock(guard);
    }
    // Tokens keep growing after the key is deleted.
    agent.ask("DELETE", "/v1/kv/a?recurse", "");
    ledger.unlock(ledger.lock(&locks.mutex("a")));
}

#[test]
fn lock_delay_defaults_to_the_ttl_capped_at_a_minute() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    for (parameters, ttl, delay) in
        [("", 10, 10), ("", 30, 30), ("", 3_600, 60), ("?lock_delay=4s", 30, 4), ("?lock_delay=0s", 30, 0)]
    {
        let locks = connect(&format!("{}{parameters}", agent.url()));
        let guard = ledger.lock(&locks.mutex("a").ttl(Duration::from_secs(ttl)));
        let session = agent.session_of(&key("a")).unwrap();
        let info: Value =
            serde_json::from_str(&agent.ask("GET", &format!("/v1/session/info/{session}"), "")).unwrap();
        assert_eq!(info[0]["LockDelay"].as_u64(), Some(delay * 1_000_000_000), "{parameters} {ttl}: {info}");
        let free = locks.guarantees().free_after(Duration::from_secs(ttl));
        assert!(free >= Duration::from_secs(2 * ttl + delay), "{parameters} {ttl}: {free:?}");
        let found = format!("{:?}", block_on(locks.diagnose()));
        let is_reported =
            found.contains(if parameters.is_empty() { "the TTL of each lock" } else { "leases up to" });
        assert!(is_reported || delay == 0, "{found}");
        ledger.unlock(guard);
    }
}

#[test]
fn nested_and_unusual_names_are_distinct_locks() {
    let agent = ConsulAgent::start();
    let locks = connect_to(&agent);
    let names: &[&[u8]] = &[
        b"a",
        b"A",
        b"a/b",
        b"a/b/c",
        b"a/",
        b"a/.lock",
        b".lock",
        b"a//b",
        b"a ",
        b"a?b",
        b"a#b",
        b"a%2Fb",
        b"a%b",
        b"a+b",
        b"../a",
        b"./a",
        "\u{430}".as_bytes(),
        b"a\\",
        b"a\"b",
        b"a\xcc\x81",
    ];
    let guards: Vec<_> = names
        .iter()
        .map(|name| {
            let shown = String::from_utf8_lossy(name).into_owned();
            let guard = block_on(locks.mutex(name).try_lock())
                .none_if_busy()
                .unwrap_or_else(|error| panic!("{shown}: {error}"));
            guard.unwrap_or_else(|| panic!("{shown} collides"))
        })
        .collect();
    for name in names {
        assert!(
            block_on(locks.mutex(name).try_lock()).none_if_busy().unwrap().is_none(),
            "{}",
            String::from_utf8_lossy(name)
        );
        assert!(block_on(locks.show(name)).unwrap().holder.is_some(), "{}", String::from_utf8_lossy(name));
    }
    for guard in guards {
        unlock(guard);
    }
}

#[test]
fn semaphore_at_the_key_is_busy_and_foreign_data_is_rejected() {
    let agent = ConsulAgent::start();
    let locks = connect_to(&agent);
    let _semaphore = ConsulLock::start(&agent, &["-n", "2"], "sem", "sleep 60");
    eventually("the semaphore is there", || entry(&agent, "sem").is_some());
    let before = entry(&agent, "sem").unwrap();
    let shown = block_on(locks.show("sem")).unwrap().holder.expect("the lock has a holder");
    assert!(shown.foreign.as_ref().is_some_and(|foreign| foreign.contains("a Consul semaphore")), "{shown}");
    assert!(block_on(locks.mutex("sem").try_lock()).none_if_busy().unwrap().is_none());
    assert_eq!(entry(&agent, "sem").unwrap(), before);
    // Unrelated data at the key must not be overwritten either.
    agent.ask("PUT", "/v1/kv/config/.lock?flags=7", "precious");
    let error = block_on(locks.mutex("config").lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(block_on(locks.mutex("config").try_lock()).none_if_busy().is_err());
    assert_eq!(agent.ask("GET", "/v1/kv/config/.lock?raw", ""), "precious");
    let shown = block_on(locks.show("config")).unwrap().holder.expect("the lock has a holder");
    assert!(shown.foreign.is_some_and(|foreign| foreign.contains("no lock's")));
}

#[test]
fn out_of_range_ttl_is_rejected_without_a_request() {
    let agent = ConsulAgent::start();
    let (proxy, locks) = proxied(&agent, "");
    for ttl in [ms(9_000), ms(9_999), Duration::from_secs(25 * 3_600), ms(1)] {
        let error = block_on(locks.mutex("a").ttl(ttl).lock()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{ttl:?}: {error}");
        assert!(
            error.to_string().contains("10s") || error.to_string().contains("10 s"),
            "the error must state the bounds: {error}"
        );
    }
    assert_eq!(proxy.count(about("a")), 0);
    for ttl in [TTL, Duration::from_secs(24 * 3_600)] {
        let asked = clock::now();
        let guard = lock(&locks.mutex("a").ttl(ttl));
        let (left, lease) = (guard.remaining(), guard.valid_until().since(asked));
        assert!(left <= ttl && lease > ttl.mul_f64(0.9), "{left:?} left of {lease:?}, for {ttl:?}");
        unlock(guard);
    }
    let promised = locks.guarantees();
    assert_eq!((promised.least_ttl, promised.most_ttl), (TTL, Duration::from_secs(24 * 3_600)));
    assert!(!promised.fifo && promised.slack >= TTL, "{promised:?}");
}

#[test]
fn show_reports_own_and_foreign_holders() {
    let agent = ConsulAgent::start();
    let locks = connect_to(&agent);
    let guard = lock(&locks.mutex("ours/a").label("nightly"));
    let _theirs = ConsulLock::start(&agent, &[], "theirs", "sleep 60");
    eventually("consul lock holds", || agent.session_of(&key("theirs")).is_some());
    let holder = block_on(locks.show("ours/a")).unwrap().holder.unwrap();
    assert_eq!((holder.id, holder.token), (Some(guard.claim_id()), Some(guard.fencing_token())));
    assert_eq!(holder.record.as_ref().and_then(|record| record.label.as_deref()), Some("nightly"));
    let holder = block_on(locks.show("theirs")).unwrap().holder.unwrap();
    assert!(holder.foreign.is_some() && holder.id.is_none(), "{holder:?}");
    let query = leasehold::admin::Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
    let page = block_on(locks.inspect(&query)).unwrap();
    let names: Vec<_> = page.items.iter().map(|view| view.name.to_string()).collect();
    assert_eq!(names, ["ours/a", "theirs"]);
    assert!(block_on(locks.show("free")).unwrap().holder.is_none());
}

#[test]
fn acl_token_for_the_prefix_suffices_and_is_never_printed() {
    let agent = ConsulAgent::builder().acl().start();
    let rules = "key_prefix \"app/\" { policy = \"write\" } session_prefix \"\" { policy = \"write\" }";
    let token = agent.token("app", rules);
    let url = format!("consul://:{token}@127.0.0.1:{}/app", agent.port());
    let locks = connect(&url);
    let guard = lock(&locks.mutex("a"));
    assert!(agent.session_of("app/a/.lock").is_some(), "the key starts with the prefix");
    let text = format!("{locks:?} {guard:?} {} {:?}", locks.location(), block_on(locks.diagnose()));
    assert!(!text.contains(&token), "{text}");
    unlock(guard);
    let outside =
        block_on(connect(&format!("consul://:{token}@127.0.0.1:{}", agent.port())).mutex("a").lock());
    let error = outside.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    let text = format!("{error} {error:?}");
    assert!(text.contains("key") && !text.contains(&token), "{text}");
}

#[test]
fn doctor_reports_leader_version_and_permissions() {
    let agent = ConsulAgent::builder().acl().start();
    let good = format!("consul://:{MASTER_TOKEN}@127.0.0.1:{}/app", agent.port());
    let findings = block_on(leasehold::admin::diagnose(&good));
    let text = format!("{findings:?}");
    assert!(findings.iter().all(|finding| finding.severity < Severity::Failure), "{text}");
    assert!(text.contains("1.8.7") && text.contains("leader"), "{text}");
    let weak = agent.token("reader", "key_prefix \"\" { policy = \"read\" }");
    let findings =
        block_on(leasehold::admin::diagnose(&format!("consul://:{weak}@127.0.0.1:{}/app", agent.port())));
    let text = format!("{findings:?}");
    assert!(findings.iter().any(|finding| finding.severity == Severity::Failure), "{text}");
    assert!(text.contains("session") && !text.contains(&weak), "{text}");
    // Consul silently filters unreadable keys from its replies, so they look like missing keys.
    let rules = "session_prefix \"\" { policy = \"write\" } key_prefix \"\" { policy = \"deny\" }";
    let blind = agent.token("blind", rules);
    let findings =
        block_on(leasehold::admin::diagnose(&format!("consul://:{blind}@127.0.0.1:{}/app", agent.port())));
    let severity = |about: &str| findings.iter().find(|one| one.check == about).map(|one| one.severity);
    assert_eq!(severity("session write"), Some(Severity::Good), "{findings:?}");
    assert_eq!(severity("key read"), Some(Severity::Failure), "{findings:?}");
}

#[test]
fn tls_works_and_misconfiguration_is_reported() {
    let agent = ConsulAgent::builder().client_certificates().start();
    let shown = |path: std::path::PathBuf| path.to_string_lossy().into_owned();
    let (ca, cert, key) =
        (shown(agent.ca_certificate()), shown(agent.certificate()), shown(agent.certificate_key()));
    let url = format!("consuls://127.0.0.1:{}", agent.tls_port());
    let locks = connect(&format!("{url}?ca={ca}&cert={cert}&key={key}"));
    let guard = lock(&locks.mutex("a"));
    unlock(guard);
    let dir = tempfile::tempdir().unwrap();
    let no_ca = shown(dir.path().join("no-ca.pem"));
    fs::write(&no_ca, "nothing").unwrap();
    for (wrong, hint) in [
        (url.clone(), "consuls"),
        (format!("{url}?ca={ca}"), ""),
        (format!("consul://127.0.0.1:{}", agent.tls_port()), "write consuls://"),
        (format!("consuls://127.0.0.1:{}?ca={ca}", agent.port()), "HTTP"),
    ] {
        let error = block_on(leasehold::connect(&wrong)).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Rejected), "{wrong}: {error}");
        assert!(error.to_string().contains(hint), "{wrong}: {error}");
    }
    for wrong in [
        format!("{url}?ca={no_ca}&cert={cert}&key={key}"),
        format!("{url}?ca={ca}&cert={cert}"),
        format!("{url}?ca=/no/such/file&cert={cert}&key={key}"),
        format!("consuls://127.0.0.1:{}?ca={ca}&cert={cert}&key={key}", agent.port()),
    ] {
        // A store may defer connecting until its first request.
        let outcome = block_on(async { leasehold::connect(&wrong).await?.mutex("b").lock().await.map(drop) });
        let error = outcome.expect_err(&wrong);
        println!("{wrong}\n  {:?}: {error}", error.kind());
        assert_ne!(error.kind(), ErrorKind::Unknown, "{wrong}: {error}");
    }
}

#[test]
fn bad_urls_fail_without_revealing_the_token() {
    for (url, kind) in [
        ("consul://", ErrorKind::Invalid),
        ("consul://:8500", ErrorKind::Invalid),
        ("consul://127.0.0.1:66000", ErrorKind::Invalid),
        ("consul://127.0.0.1?no-such-option=1", ErrorKind::Invalid),
        ("consul://127.0.0.1?lock_delay=soon", ErrorKind::Invalid),
        (
            &format!("consul://:hunter2@127.0.0.1:{}", leasehold_chaos::servers::free_port()),
            ErrorKind::Unavailable,
        ),
    ] {
        let outcome = block_on(async { leasehold::connect(url).await?.mutex("b").lock().await.map(drop) });
        let error = outcome.expect_err(url);
        assert_eq!(error.kind(), kind, "{url}: {error}");
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
    }
}

#[test]
fn waiting_for_many_names_leaves_connections_for_renewals() {
    const NAMES: usize = 300;
    // Consul's default: 200 connections from one address.
    let agent = ConsulAgent::start();
    let others = Proxy::start_http(agent.port());
    let ledger = Ledger::default();
    let locks = connect(&format!("consul://127.0.0.1:{}?lock_delay=0s&timeout=30s", others.port()));
    let holders: Vec<_> = (0..NAMES).map(|n| ledger.lock(&locks.mutex(format!("lock-{n}")))).collect();
    let mine = ledger.lock(&locks.mutex("mine").ttl(TTL));
    let waiters: Vec<_> = (0..NAMES).map(|n| Waiter::start(&locks.mutex(format!("lock-{n}")))).collect();
    let before = mine.valid_until();
    within(LONG, "the lock is renewed", || mine.valid_until() > before);
    assert_eq!(mine.status(), leasehold::Status::Held);
    println!("{} connections", others.open_connections());
    for holder in holders {
        ledger.unlock(holder);
    }
    for waiter in waiters {
        ledger.unlock(waiter.guard(&ledger));
    }
}

/// Starts a fake agent and returns its port. Every transaction gets `reply`: a status line and a body.
fn fake_agent(reply: &'static str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            std::thread::spawn(move || {
                let mut buffer = vec![0; 65_536];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    let request = String::from_utf8_lossy(&buffer[..length]).into_owned();
                    let (status, body) = match () {
                        () if request.contains("/v1/status/leader") => ("200 OK", "\"127.0.0.1:8300\""),
                        () if request.contains("/v1/session/create") => ("200 OK", "{\"ID\":\"one\"}"),
                        () if request.contains("/v1/txn") => reply.split_once('\n').unwrap(),
                        () => ("200 OK", "{}"),
                    };
                    let reply = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                    if stream.write_all(reply.as_bytes()).is_err() {
                        return;
                    }
                }
            });
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread")]
async fn session_is_not_reused_after_a_malformed_acquire_reply() {
    let mut bad = Vec::new();
    for reply in [
        "200 OK\nsomething else",
        "200 OK\n{\"Results\":[],\"Errors\":null}",
        "409 Conflict\nsomething else",
        "409 Conflict\n{}",
        "404 Not Found\n{}",
        "413 Payload Too Large\n",
        "301 Moved Permanently\n",
    ] {
        let store =
            open_store(&format!("consul://127.0.0.1:{}?lock_delay=0s", fake_agent(reply))).await.unwrap();
        let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), TTL);
        let error = store.acquire(&claim).await.unwrap_err();
        // The claim keeps its session, so the pool of idle sessions stays empty.
        if error.kind() != ErrorKind::Unknown || store.remembered() != (1, 0, 0) {
            bad.push(format!("{reply}: {error}, {:?}", store.remembered()));
        }
    }
    assert!(bad.is_empty(), "{bad:#?}");
}

fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL)
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_do_not_queue_behind_acquires() {
    const CLAIMS: usize = 1_000;
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = store_at(proxy.port()).await;
    let held = hold(&store, &claim("mine")).await;
    proxy.delay_replies(ms(300));
    proxy.forget();
    let is_over = Arc::new(AtomicBool::new(false));
    let tasks: Vec<_> = (0..CLAIMS)
        .map(|number| {
            let (store, is_over) = (store.clone(), is_over.clone());
            tokio::spawn(async move {
                while !is_over.load(Ordering::Relaxed) {
                    let claim = claim(&format!("lock-{number}"));
                    let held = match store.acquire(&claim).await {
                        Ok(Acquired::Granted(grant)) => Held::new(&claim, &grant),
                        _ => Held::unanswered(&claim),
                    };
                    let _ = store.release(&held).await;
                }
            })
        })
        .collect();
    proxy.wait_for(200, |_| true);
    for turn in 0..6 {
        let reply = store.renew(std::slice::from_ref(&held)).await.remove(0);
        assert!(matches!(reply, Ok(Renewal::Renewed(_))), "at turn {turn}: {reply:?}");
        clock::sleep(ms(500)).await;
    }
    is_over.store(true, Ordering::Relaxed);
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread")]
async fn reconnecting_waiters_open_a_bounded_number_of_connections() {
    const NAMES: usize = 400;
    let limits = "\"limits\": {\"http_max_conns_per_client\": 2000}";
    let agent = ConsulAgent::builder().setting(limits).start();
    let holder = store_for_load(agent.port()).await;
    let proxy = Proxy::start_http(agent.port());
    let store = store_for_load(proxy.port()).await;
    let mut waiting = Vec::new();
    for number in 0..NAMES {
        let name = format!("lock-{number}");
        // Nothing renews these locks, and they must outlast a slow set-up.
        let mut lasting = claim(&name);
        lasting.ttl = Duration::from_secs(600);
        let _ = hold(&holder, &lasting).await;
        let Acquired::Queued(ticket) = store.acquire(&claim(&name).with_queue(true)).await.unwrap() else {
            panic!("the lock should be held");
        };
        let store = store.clone();
        waiting.push(tokio::spawn(async move { store.wait_for_grant(&ticket).await }));
    }
    proxy.wait_for(32, |command| command.contains("index="));
    proxy.delay_replies(ms(200));
    proxy.forget();
    // The proxy counts a cut connection until its thread has finished delaying a reply.
    let cut = proxy.accepted();
    proxy.cut_all();
    // Wait until every waiter has read its key again.
    let deadline = clock::now().plus(LONG);
    let (mut max, mut reads) = (0, 0);
    while reads < NAMES {
        assert!(clock::now() < deadline, "only {reads} reads");
        max = max.max(proxy.open_connections_after(cut));
        reads = proxy.count(|command| command.contains("GET") && command.contains("/v1/kv/"));
        clock::sleep(ms(10)).await;
    }
    println!("{max} connections at most");
    assert!(max <= 80, "{max} connections");
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
}

#[test]
fn waiting_works_for_names_with_unprintable_or_unknown_characters() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let holders = connect_to(&agent);
    let printed = ["a b", "é", "e\u{301}", "\u{1f469}\u{fe0f}"];
    let not_printed =
        ["a\u{a0}b", "東\u{3000}京", "x\u{ad}y", "\u{1f469}\u{200d}\u{1f4bb}", "\u{e000}", "\u{2028}"];
    for (names, is_pushed) in [(&printed[..], true), (&not_printed[..], true), (&["\u{1fae0}"][..], false)] {
        let guards: Vec<_> = names.iter().map(|name| ledger.lock(&holders.mutex(name))).collect();
        let (proxy, locks) = proxied(&agent, "lock_delay=0s");
        let waiters: Vec<_> = names.iter().map(|name| Waiter::start(&locks.mutex(name))).collect();
        proxy.wait_for(names.len(), |command| command.contains("index="));
        block_on(clock::sleep(ms(3_000)));
        let (queries, tried) = (
            proxy.count(|command| command.contains("/v1/kv/")),
            proxy.count(|command| command.contains("\"lock\"")),
        );
        assert_eq!(tried, names.len(), "a lock that is held is tried once: {:?}", proxy.commands());
        if is_pushed {
            assert_eq!(queries, names.len(), "one query each: {:?}", proxy.commands());
        }
        for guard in guards {
            ledger.unlock(guard);
        }
        for waiter in waiters {
            ledger.unlock(waiter.guard(&ledger));
        }
    }
    let prefix = format!("consul://127.0.0.1:{}/a%C2%A0b", agent.port());
    let error = block_on(leasehold::connect(&prefix)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn session_of_a_cancelled_acquire_is_reused() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = store_at(proxy.port()).await;
    // With this TTL a session stays fresh for 10 s, which covers the 3 s delay.
    let claim = || Claim::new(Name::new("a").unwrap(), clock::claim_id(), TTL * 6);
    proxy.delay_replies(ms(3_000));
    for _ in 0..3 {
        let abandoned = clock::timeout_at(clock::now().plus(ms(300)), store.acquire(&claim())).await;
        assert!(abandoned.is_none(), "the session is still being created");
    }
    proxy.delay_replies(Duration::ZERO);
    within(LONG, "the sessions are pooled", || store.remembered().2 == 3);
    assert_eq!(agent.sessions(), 3);
    proxy.forget();
    let held = hold(&store, &claim()).await;
    assert_eq!(proxy.count(creates_session), 0, "{:?}", proxy.commands());
    // A release by another process also destroys the session.
    let other = store_at(agent.port()).await;
    let before = agent.sessions();
    release(&other, &held).await;
    within(LONG, "the session is destroyed", || agent.sessions() < before);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_created_after_the_timeout_is_reused() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let url = format!("consul://127.0.0.1:{}?lock_delay=0s&timeout=2s", proxy.port());
    let store = open_store(&url).await.unwrap();
    let late = proxy.inject(Fault::HoldRequest, creates_session);
    let error = store.acquire(&claim("a")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    clock::sleep(ms(1_500)).await;
    late.release();
    within(LONG, "the session is pooled", || store.remembered().2 == 1);
    assert_eq!(agent.sessions(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn ttl_rejected_by_the_server_is_not_a_transient_error() {
    let agent = ConsulAgent::builder().acl().session_ttl_min(Duration::from_secs(60)).start();
    let rules = "key_prefix \"\" { policy = \"write\" } session_prefix \"\" { policy = \"write\" }";
    let token = agent.token("app", rules);
    // The token cannot read the agent's settings, so only the server's reply reveals the minimum.
    let locks = connect(&format!("consul://:{token}@127.0.0.1:{}", agent.port()));
    let error = block_on(locks.mutex("a").ttl(TTL).lock_for(ms(20_000))).none_if_busy().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("TTL"), "{error}");
}

#[test]
fn unanswered_blocking_query_is_retried() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    // No lease ends during the test, so only another query can find the release.
    let holder = ledger.lock(&connect_to(&agent).mutex("a").ttl(HOUR));
    let (proxy, locks) = proxied(&agent, "lock_delay=0s");
    let lost = proxy.inject(Fault::HoldRequest, watches("a"));
    let waiter = Waiter::start(&locks.mutex("a").ttl(HOUR));
    lost.wait();
    // The query times out soon after the wait that it asks for.
    let path = proxy.commands().into_iter().find(watches("a")).unwrap().args.remove(1);
    let path = String::from_utf8(path).unwrap();
    let (wait, _) = path.split_once("wait=").unwrap().1.split_once("ms").unwrap();
    assert!(wait.parse::<u64>().unwrap() <= 12_000, "{path}");
    ledger.unlock(holder);
    eventually("the waiter gets the lock", || waiter.has_ended());
    ledger.unlock(waiter.guard(&ledger));
}
