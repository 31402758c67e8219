//! The public API on a healthy etcd server: request counts and stored keys.

use std::thread;

use leasehold::admin::Query;
use leasehold::store::Fencing;
use leasehold::{Connector, ErrorKind, Guard, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::etcd::{EtcdServer, Version};
use leasehold_chaos::eventually;
use leasehold_chaos::grpc::{GrpcProxy, Message};
use pollster::block_on;

use crate::common::{ProxiedServer, Tokens, keys, scan, url_via, wait_until_free, warm_up};
use crate::support::faults::{Waiter, connect, lock, lock_soon, ms, unlock};
use crate::support::requests::etcd::{keeps_alive, only_counts_keep_alives};

/// The methods called, except for the periodic keep-alives.
fn calls(proxy: &GrpcProxy) -> Vec<String> {
    let is_periodic = |message: &Message| keeps_alive(message) || only_counts_keep_alives(message);
    proxy
        .messages()
        .into_iter()
        .filter(|message| !is_periodic(message))
        .map(|message| message.method)
        .collect()
}

#[test]
fn lock_and_unlock_cost_one_round_trip_each_on_a_warm_lease() {
    for version in [Version::V3_4, Version::V3_5] {
        let ProxiedServer { server: _server, proxy, locks } =
            ProxiedServer::to(EtcdServer::builder().version(version).start());
        let mutex = locks.mutex("a");
        for method in ["lock", "try_lock"] {
            proxy.forget();
            let guard = match method {
                "lock" => lock(&mutex),
                _ => block_on(mutex.try_lock()).expect("the lock is free"),
            };
            assert_eq!(calls(&proxy), ["Txn"], "{method}");
            unlock(guard);
            assert_eq!(calls(&proxy), ["Txn", "Txn"], "unlock after {method}");
        }
    }
}

#[test]
fn try_lock_of_a_busy_lock_writes_nothing() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let others = connect(&server.url());
    let guard = lock(&others.mutex("a").ttl(ms(60_000)));
    warm_up(&locks);
    let before = scan(&server, "");
    proxy.forget();
    for _ in 0..3 {
        assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    }
    assert_eq!(scan(&server, ""), before, "the keys and the revision must not change");
    assert_eq!(calls(&proxy), ["Txn", "Txn", "Txn"]);
    unlock(guard);
}

#[test]
fn tokens_are_the_create_revisions_of_the_keys() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    let mut tokens = Tokens::default();
    for round in 0..5 {
        server.etcdctl(&["put", "other", &round.to_string()]);
        let guard = lock(&locks.mutex("a"));
        let entries = keys(&server, "a");
        assert_eq!(entries.len(), 1, "{entries:?}");
        assert_eq!(guard.fencing_token().get(), entries[0].created);
        assert_eq!(entries[0].key, format!("a/{}", entries[0].lease), "the key that etcdctl would write");
        tokens.record(&guard);
        unlock(guard);
        assert_eq!(keys(&server, "a"), []);
    }
    // A waiter's key, and therefore its token, is created when it joins the queue.
    let guard = lock(&locks.mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a"));
    let entries = keys(&server, "a");
    let last = entries.iter().map(|entry| entry.created).max().unwrap();
    assert_eq!(entries.len(), 2);
    tokens.record(&guard);
    block_on(guard.unlock()).unwrap();
    let next = waiter.guard();
    tokens.record(&next);
    assert_eq!(next.fencing_token().get(), last);
}

#[test]
fn thousand_held_locks_need_one_keep_alive_per_lease_and_interval() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::for_load();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let began = clock::now();
    // Renewed every second.
    let tasks: Vec<_> = (0..1_000)
        .map(|number| {
            let mutex = locks.mutex(format!("lock-{number}")).ttl(ms(10_000)).wait_for_store(true);
            runtime.spawn(async move { mutex.lock().await.unwrap() })
        })
        .collect();
    let guards: Vec<Guard> = tasks.into_iter().map(|task| runtime.block_on(task).unwrap()).collect();
    let used: std::collections::BTreeSet<_> =
        scan(&server, "lock-").0.into_iter().map(|entry| entry.lease).collect();
    let leases = used.len();
    // A keep-alive counts only after a write, which waits behind the burst. Until then, a lease takes new locks for 3 s.
    assert!(
        leases as u64 <= 2 + clock::now().since(began).as_secs() / 3,
        "{leases} leases for a thousand locks of one TTL"
    );
    proxy.wait_for(1, keeps_alive);
    let started = clock::now();
    proxy.forget();
    block_on(clock::sleep(ms(6_000)));
    // On a busy machine, a round of renewals can take several intervals.
    proxy.wait_for(leases * 3, keeps_alive);
    let (kept, reads) = (proxy.count(keeps_alive), calls(&proxy).len());
    let intervals = usize::try_from(clock::now().since(started).as_millis() / 1_000).unwrap() + 1;
    println!("{leases} leases, {kept} messages and {reads} reads in {intervals} intervals");
    // The warm-up lease has another TTL and may also be refreshed, every three seconds.
    assert!(kept <= leases * intervals + intervals / 3 + 1, "{kept} messages in {intervals} intervals");
    assert!(reads <= 10 * intervals, "{reads} reads in {intervals} intervals");
    eventually("all are held", || guards.iter().all(|guard| guard.status() == Status::Held));
}

#[test]
fn hand_off_wakes_one_waiter() {
    let server = EtcdServer::start();
    let holder = connect(&server.url());
    let mut tokens = Tokens::default();
    let mut guard = lock(&holder.mutex("a"));
    let mut waiting: Vec<_> = (0..8)
        .map(|_| {
            let proxy = GrpcProxy::start(server.port());
            let locks = connect(&url_via(std::slice::from_ref(&proxy), ""));
            let waiter = Waiter::start(&locks.mutex("a"));
            (proxy, waiter, locks)
        })
        .collect();
    // Keeps the proxies of former waiters alive while they hold the lock.
    let mut served = Vec::new();
    let count_reads = |proxy: &GrpcProxy| {
        proxy.count(|message| {
            ["Txn", "Range"].contains(&message.method.as_str()) && !only_counts_keep_alives(message)
        })
    };
    for _ in 0..3 {
        eventually("all waiters are watching", || {
            server.metric("etcd_debugging_mvcc_watcher_total", &[])
                >= f64::from(u32::try_from(waiting.len()).unwrap())
        });
        for (proxy, ..) in &waiting {
            proxy.forget();
        }
        let events = server.metric("etcd_debugging_mvcc_events_total", &[]);
        tokens.record(&guard);
        unlock(guard);
        let (proxy, waiter, locks) = waiting.remove(0);
        guard = waiter.guard();
        let reads = count_reads(&proxy);
        served.push((proxy, locks));
        assert!(reads <= 2, "the next waiter made {reads} reads");
        // A thundering herd would involve all waiters. One or two reads may be fallback polls.
        let others: usize = waiting.iter().map(|(proxy, ..)| count_reads(proxy)).sum();
        assert!(others <= 2, "the other waiters made {others} reads");
        let sent = server.metric("etcd_debugging_mvcc_events_total", &[]) - events;
        assert!(sent <= 1.0, "{sent} events were sent");
    }
    for (proxy, waiter, locks) in waiting {
        tokens.record(&guard);
        block_on(guard.unlock()).unwrap();
        guard = waiter.guard();
        served.push((proxy, locks));
    }
    tokens.record(&guard);
}

#[test]
fn many_waiters_of_a_process_share_one_watch_stream() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    let mut guard = lock(&locks.mutex("a"));
    let waiters: Vec<_> = (0..10).map(|_| Waiter::start(&locks.mutex("a"))).collect();
    let other = lock(&locks.mutex("b"));
    let more = Waiter::start(&locks.mutex("b"));
    assert_eq!(keys(&server, "a").len(), 11);
    assert!(server.calls("Watch") <= 1, "{} watch streams", server.calls("Watch"));
    for waiter in waiters {
        unlock(guard);
        guard = waiter.guard();
    }
    block_on(other.unlock()).unwrap();
    block_on(more.guard().unlock()).unwrap();
    unlock(guard);
    assert_eq!((keys(&server, "a"), keys(&server, "b")), (vec![], vec![]));
}

#[test]
fn nested_names_are_distinct_locks() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    // The child's key is older, so it sorts first under the parent's prefix.
    let child = lock(&locks.mutex("a/b"));
    let parent = block_on(locks.mutex("a").try_lock()).expect("the lock is free");
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    assert!(block_on(locks.mutex("a/b").try_lock()).none_if_busy().unwrap().is_none());
    let waiter = Waiter::start(&locks.mutex("a"));
    let others = Waiter::start(&locks.mutex("a/b"));
    unlock(parent);
    let parent = waiter.guard();
    assert!(!others.has_ended(), "woken by the release of another lock");
    unlock(child);
    let child = others.guard();
    unlock(parent);
    unlock(child);
    assert_eq!(keys(&server, "a"), []);
}

#[test]
fn keys_that_do_not_end_in_a_lease_id_are_ignored() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    for foreign in ["a/", "a/foreign", "a/694d8f3a/x", "a/ 694d8f3a"] {
        server.etcdctl(&["put", foreign, "1"]);
    }
    let guard = block_on(locks.mutex("a").try_lock()).expect("the lock is free");
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    let waiter = Waiter::start(&locks.mutex("a"));
    let view = block_on(locks.show("a")).unwrap();
    assert_eq!((view.holder.unwrap().id, view.waiters), (Some(guard.claim_id()), 1));
    unlock(guard);
    unlock(waiter.guard());
    assert_eq!(keys(&server, "a").len(), 4, "foreign keys must stay");
}

#[test]
fn root_listing_shows_locks_of_other_prefixes() {
    let server = EtcdServer::start();
    let _held = lock(&connect(&format!("{}/app", server.url())).mutex("tenant/42"));
    let page = block_on(connect(&server.url()).inspect(&Query::Prefix {
        prefix: Vec::new(),
        after: None,
        limit: 10,
    }));
    let names: Vec<_> = page.unwrap().items.iter().map(|view| view.name.to_string()).collect();
    assert_eq!(names, ["app/tenant/42"]);
}

#[test]
fn require_on_a_lazy_connection_fails_until_first_use() {
    let server = EtcdServer::start();
    let locks = Connector::new(server.url()).connect_lazy().unwrap();
    let error = locks.require(Fencing::Strict).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let text = error.to_string();
    assert!(text.contains("use Connector::require") && !text.contains("provides Process"), "{text}");
    unlock(lock(&locks.mutex("a")));
    locks.require(Fencing::Strict).unwrap();
}

#[test]
fn foreign_key_without_a_lease_blocks_until_it_is_deleted() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    // Written as if by a tool that forgot to attach the lease, so it never expires.
    server.etcdctl(&["put", "a/694d8f3a11223344", ""]);
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    let holder = block_on(locks.show("a")).unwrap().holder.unwrap();
    assert!(holder.foreign.is_some() && holder.id.is_none(), "{holder:?}");
    let waiter = Waiter::start(&locks.mutex("a"));
    server.etcdctl(&["del", "a/694d8f3a11223344"]);
    unlock(waiter.guard());
}

#[test]
fn prefix_and_client_certificate_are_used() {
    let server = EtcdServer::builder().client_certificates().start();
    let url = server.url().replace("?ca=", "/some/where?ca=");
    let (certificate, key) = (server.certificate(), server.key());
    let error = block_on(async { leasehold::connect(&url).await?.mutex("a").lock().await }).unwrap_err();
    assert!(error.is_transient(), "a client certificate is required: {error:?}");
    let locks = connect(&format!("{url}&cert={}&key={}", certificate.display(), key.display()));
    let guard = lock(&locks.mutex("a"));
    assert_eq!(keys(&server, "some/where/a").len(), 1);
    unlock(guard);
}

#[test]
fn unrenewed_lock_expires_without_affecting_others() {
    let ProxiedServer { server, proxy: _proxy, locks } = ProxiedServer::start();
    let mutex = locks.mutex("a").ttl(ms(5_000)).renew(false);
    let kept = lock(&locks.mutex("kept").ttl(ms(5_000)));
    let mut tokens = Tokens::default();
    let guard = lock(&mutex);
    tokens.record(&guard);
    let waiter = {
        let mutex = locks.mutex("a");
        thread::spawn(move || lock_soon(&mutex))
    };
    block_on(guard.lost());
    let next = waiter.join().unwrap();
    tokens.record(&next);
    assert_eq!(kept.status(), Status::Held);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    unlock(next);
    wait_until_free(&server, "a");
    unlock(kept);
}

#[test]
fn close_leaves_no_keys_or_leases() {
    let server = EtcdServer::start();
    let locks = connect(&server.url());
    let mutex = locks.mutex("a").ttl(ms(6_000));
    let guard = lock(&mutex);
    let waiter = Waiter::start(&mutex);
    block_on(guard.unlock()).unwrap();
    block_on(waiter.guard().unlock()).unwrap();
    drop(mutex);
    block_on(locks.close());
    assert_eq!(scan(&server, "").0, []);
    // Leases are either revoked or left to expire.
    eventually("no lease is left", || server.etcdctl(&["lease", "list"]).lines().count() <= 1);
}
