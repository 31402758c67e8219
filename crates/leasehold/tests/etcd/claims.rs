//! The `Store` methods against real etcd servers: shared leases, claims taken over by another process,
//! listings and diagnostics.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

use leasehold::admin::{Finding, Query, Severity};
use leasehold::store::{Acquired, Binding, Claim, Fencing, Held, Name, Renewal, Store, Woken};
use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold::{Connector, ErrorKind, Released, clock};
use leasehold_chaos::etcd::{APP, APP_PASSWORD, EtcdCluster, EtcdServer};
use leasehold_chaos::grpc::{Fault, GrpcProxy, Message};
use leasehold_chaos::{WAIT_TIMEOUT, eventually};

use crate::support::faults::HOUR;
use crate::support::store_calls::{busy, granted, hold, queued, release, renew};

const TTL: Duration = Duration::from_secs(30);

async fn store_for(server: &EtcdServer) -> Arc<EtcdStore> {
    open_store(&server.url()).await
}

pub(crate) async fn open_store(url: &str) -> Arc<EtcdStore> {
    let config = EtcdConfig::from_url(url).unwrap();
    EtcdStore::connect(config, tokio::runtime::Handle::current()).await.unwrap()
}

fn claim(name: &str, ttl: Duration) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), ttl)
}

/// Renews for `duration`, tolerating errors but not a loss.
async fn keep_renewing(store: &EtcdStore, held: &Held, duration: Duration) {
    let started = clock::now();
    while clock::now().since(started) < duration {
        let reply = store.renew(std::slice::from_ref(held)).await.remove(0);
        let since = clock::now().since(started);
        assert!(!matches!(reply, Ok(Renewal::Lost)), "lost after {since:?} despite renewals");
        clock::sleep(Duration::from_millis(300)).await;
    }
}

/// The lease of a lock's only key, according to `etcdctl`.
fn lease_of(server: &EtcdServer, name: &str) -> u64 {
    let text = server.etcdctl(&["get", "--prefix", &format!("{name}/"), "--write-out=json"]);
    let lease = text.split("\"lease\":").nth(1).unwrap_or_else(|| panic!("no key: {text}"));
    lease.chars().take_while(char::is_ascii_digit).collect::<String>().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_claims_share_a_lease_unless_they_have_the_same_name() {
    let server = EtcdServer::start();
    let store = store_for(&server).await;
    let mut held = Vec::new();
    for name in ["a", "b", "c"] {
        let mine = claim(name, TTL).with_renewals(true);
        let grant = granted(&store, &mine).await;
        held.push((Held::new(&mine, &grant), grant.session));
    }
    assert!(held.iter().all(|(_, session)| *session == held[0].1));
    let second = claim("a", TTL).with_renewals(true).with_queue(true);
    let ticket = queued(&store, &second).await;
    assert_ne!(ticket.session, held[0].1, "the claims would share a key");
    assert_eq!(store.shared_leases(), 2);
    // An unrenewed claim needs a separate lease so that it can expire.
    let alone = granted(&store, &claim("d", TTL)).await;
    assert!(held.iter().all(|(_, session)| *session != alone.session));
    for (held, _) in &held {
        release(&store, held).await;
    }
    assert!(matches!(store.wait_for_grant(&ticket).await, Woken::Granted { .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finding_the_shared_lease_revoked_triggers_revalidation() {
    let server = EtcdServer::start();
    let store = store_for(&server).await;
    // No lease ends during the test, so only the second claim can reveal the revocation.
    let grant = granted(&store, &claim("a", HOUR).with_renewals(true)).await;
    server.etcdctl(&["lease", "revoke", &format!("{:x}", grant.session)]);
    let next = granted(&store, &claim("b", HOUR).with_renewals(true)).await;
    assert_ne!(next.session, grant.session);
    let notified = clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), store.revalidation_needed()).await;
    assert!(notified.is_some(), "no revalidation was requested");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrenewed_claim_expires_while_its_lease_stays_alive() {
    let server = EtcdServer::start();
    let store = store_for(&server).await;
    // A renewal times out after a third of the TTL.
    let ttl = Duration::from_secs(6);
    let (left, kept) = (claim("left", ttl).with_renewals(true), claim("kept", ttl).with_renewals(true));
    let (left_grant, kept_grant) = (granted(&store, &left).await, granted(&store, &kept).await);
    assert_eq!(left_grant.session, kept_grant.session, "precondition: the lease is shared");
    let held = Held::new(&kept, &kept_grant);
    let deadline = clock::now().plus(ttl).plus(store.guarantees().slack).plus(WAIT_TIMEOUT);
    loop {
        assert!(matches!(renew(&store, &held).await, Renewal::Renewed(_)), "the renewed lock stays held");
        let view = store.inspect(&Query::One(left.name.clone())).await.unwrap().items.remove(0);
        if view.holder.is_none() {
            break;
        }
        assert!(clock::now() < deadline, "the unrenewed lock never expired: {view:?}");
        clock::sleep(ttl / 10).await;
    }
    assert_eq!(renew(&store, &Held::new(&left, &left_grant)).await, Renewal::Lost);
    assert_eq!(store.remembered(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn longer_ttl_moves_the_key_to_another_lease_and_keeps_its_token() {
    let server = EtcdServer::start();
    let store = store_for(&server).await;
    let mine = claim("a", TTL).with_renewals(true);
    let grant = granted(&store, &mine).await;
    let mut held = Held::new(&mine, &grant);
    held.extend = Some(TTL * 4);
    let Renewal::Renewed(left) = renew(&store, &held).await else { panic!("the lock should be held") };
    assert!(left > TTL * 3 && left <= TTL * 4, "{left:?}");
    assert_ne!(lease_of(&server, "a"), grant.session);
    let holder = busy(&store, &claim("a", TTL)).await;
    assert_eq!(holder.token, Some(grant.token));
    release(&store, &held).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_stays_renewed_after_a_lease_move_with_a_lost_reply() {
    let server = EtcdServer::start();
    let proxy = GrpcProxy::start(server.port());
    let store = open_store(&format!("etcd://127.0.0.1:{}", proxy.port())).await;
    let ttl = Duration::from_secs(4);
    let mine = claim("a", ttl).with_renewals(true);
    let grant = granted(&store, &mine).await;
    let mut held = Held::new(&mine, &grant);
    // The first transaction reads the key and the second moves it.
    let seen = AtomicUsize::new(0);
    let lost = proxy.inject(Fault::CutBeforeReply, move |message: &Message| {
        message.method == "Txn" && message.has("a/") && seen.fetch_add(1, Ordering::SeqCst) == 1
    });
    held.extend = Some(ttl * 2);
    let reply = store.renew(std::slice::from_ref(&held)).await.remove(0);
    assert!(lost.happened() && reply.is_err(), "{reply:?}");
    assert_ne!(lease_of(&server, "a"), grant.session, "precondition: the key was moved");
    held.extend = Some(ttl);
    keep_renewing(&store, &held, ttl * 3).await;
    assert!(matches!(renew(&store, &held).await, Renewal::Renewed(_)));
    release(&store, &held).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_stays_renewed_after_another_process_moves_its_lease() {
    let server = EtcdServer::start();
    let (first, second) = (store_for(&server).await, store_for(&server).await);
    let ttl = Duration::from_secs(4);
    let mine = claim("a", ttl).with_renewals(true);
    let grant = granted(&first, &mine).await;
    let mut longer = Held::new(&mine, &grant);
    longer.extend = Some(ttl * 2);
    assert!(matches!(renew(&second, &longer).await, Renewal::Renewed(_)));
    assert_ne!(lease_of(&server, "a"), grant.session);
    let held = Held::new(&mine, &grant);
    keep_renewing(&first, &held, ttl * 3).await;
    release(&first, &held).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_lease_stays_warm_after_its_locks_move_to_a_longer_one() {
    let server = EtcdServer::start();
    let store = store_for(&server).await;
    // A lease is refreshed every fifth of its TTL and accepts new claims for a third of it. This TTL leaves a
    // margin of over a second.
    let ttl = Duration::from_secs(12);
    let mut held = Vec::new();
    // The claims are far enough apart that an unrefreshed lease could not be reused.
    for name in ["a", "b", "c"] {
        let mine = claim(name, ttl).with_renewals(true);
        let grant = granted(&store, &mine).await;
        let mut longer = Held::new(&mine, &grant);
        longer.extend = Some(ttl * 4);
        assert!(matches!(renew(&store, &longer).await, Renewal::Renewed(_)));
        assert_ne!(lease_of(&server, name), grant.session);
        held.push((longer, grant.session));
        clock::sleep(ttl / 2).await;
    }
    assert!(held.iter().all(|(_, session)| *session == held[0].1), "the lease was not reused: {held:?}");
    assert_eq!(store.shared_leases(), 2);
    for (held, _) in &held {
        assert!(matches!(renew(&store, held).await, Renewal::Renewed(_)));
        release(&store, held).await;
    }
}

/// Refreshes all leases without the stores' knowledge, as a new leader does.
fn refresh_all_leases(server: &EtcdServer) {
    for lease in server.etcdctl(&["lease", "list"]).lines().skip(1) {
        // A lease that has just expired does not matter here.
        if let Err(why) = server.try_etcdctl(&["lease", "keep-alive", "--once", lease]) {
            assert!(why.contains("lease not found"), "{why}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_claim_on_an_abandoned_lease_creates_no_second_key() {
    let server = EtcdServer::start();
    let proxy = GrpcProxy::start(server.port());
    let store = open_store(&format!("etcd://127.0.0.1:{}", proxy.port())).await;
    let ttl = Duration::from_secs(6);
    for name in ["while it is held", "after its release"] {
        // A queueing claim creates its key even if the lock is held.
        let mine = claim(name, ttl).with_queue(true);
        let late = proxy.inject(Fault::HoldRequest, move |message: &Message| {
            message.method == "Txn" && message.has(format!("{name}/"))
        });
        let started = clock::now();
        let reply = store.acquire(&mine).await;
        assert_eq!(reply.unwrap_err().kind(), ErrorKind::Unknown);
        // Wait until the store considers the lease expired while the server does not.
        while clock::now().since(started) < ttl + Duration::from_secs(2) {
            refresh_all_leases(&server);
            clock::sleep(Duration::from_millis(200)).await;
        }
        let held = hold(&store, &mine).await;
        refresh_all_leases(&server);
        let keys = || server.etcdctl(&["get", "--prefix", "--keys-only", &format!("{name}/")]);
        let count = |keys: &str| keys.lines().filter(|line| !line.is_empty()).count();
        if name == "while it is held" {
            late.release();
            assert_eq!(count(&keys()), 1, "{}", keys());
            release(&store, &held).await;
        } else {
            release(&store, &held).await;
            late.release();
        }
        assert_eq!(count(&keys()), 0, "{name}: {}", keys());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shorter_renewal_does_not_shorten_a_shared_lease() {
    let server = EtcdServer::start();
    let store = store_for(&server).await;
    let mine = claim("a", TTL).with_renewals(true);
    let mut held = hold(&store, &mine).await;
    held.extend = Some(TTL / 3);
    let Renewal::Renewed(left) = renew(&store, &held).await else { panic!("the lock should be held") };
    assert!(left > TTL / 2 && left <= TTL, "renewing shortened the lease to {left:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_by_another_process_does_not_revoke_the_shared_lease() {
    let server = EtcdServer::start();
    let (first, second) = (store_for(&server).await, store_for(&server).await);
    let (one, two) = (claim("one", TTL).with_renewals(true), claim("two", TTL).with_renewals(true));
    let (grant, other) = (granted(&first, &one).await, granted(&first, &two).await);
    assert_eq!(grant.session, other.session, "precondition: the lease is shared");
    release(&second, &Held::new(&one, &grant)).await;
    let third = claim("three", TTL);
    let held = hold(&second, &third).await;
    release(&second, &held).await;
    // Leases are revoked in the background. Once the third claim's is gone, the shared one would be too.
    let ended = format!("{:x}", held.session);
    eventually("the lease is revoked", || !server.etcdctl(&["lease", "list"]).contains(&ended));
    assert!(matches!(renew(&first, &Held::new(&two, &other)).await, Renewal::Renewed(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detached_lock_leaves_the_shared_lease() {
    let server = EtcdServer::start();
    let store = store_for(&server).await;
    let (left, kept) = (claim("left", TTL).with_renewals(true), claim("kept", TTL).with_renewals(true));
    let (grant, kept) = (granted(&store, &left).await, granted(&store, &kept).await);
    let mut held = Held::new(&left, &grant);
    held.binding = Binding::Expiry;
    assert!(matches!(renew(&store, &held).await, Renewal::Renewed(_)));
    assert_eq!(lease_of(&server, "kept"), kept.session);
    assert_ne!(lease_of(&server, "left"), kept.session, "still on the shared lease");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_process_can_renew_and_release_a_lock() {
    let server = EtcdServer::start();
    let (first, second) = (store_for(&server).await, store_for(&server).await);
    let mine = claim("a", TTL);
    let grant = granted(&first, &mine).await;
    let held = Held::new(&mine, &grant);
    assert!(matches!(renew(&second, &held).await, Renewal::Renewed(left) if left <= TTL && left > TTL / 2));
    let other_claim = Held::new(&claim("a", TTL), &grant);
    assert_eq!(renew(&second, &other_claim).await, Renewal::Lost);
    assert_eq!(second.release(&other_claim).await.unwrap(), Released::HeldByOther);
    release(&second, &held).await;
    assert_eq!(renew(&first, &held).await, Renewal::Lost);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_process_does_not_expire_a_lock_that_another_renews() {
    let server = EtcdServer::start();
    let config = EtcdConfig::from_url(&server.url()).unwrap().with_retention(Duration::from_secs(2));
    let first = EtcdStore::connect(config, tokio::runtime::Handle::current()).await.unwrap();
    let second = open_store(&format!("{}?timeout=30s", server.url())).await;
    // Each of about 50 renewals must finish within a third of the TTL.
    let mine = claim("a", Duration::from_secs(10));
    let held = hold(&first, &mine).await;
    // Keep renewing until the first store has forgotten the claim.
    let started = clock::now();
    while first.remembered() > 0 {
        assert!(matches!(renew(&second, &held).await, Renewal::Renewed(_)), "lost despite renewals");
        assert!(clock::now().since(started) < Duration::from_secs(40), "the claim is never forgotten");
        clock::sleep(Duration::from_millis(300)).await;
    }
    let forgotten = clock::now();
    while clock::now().since(forgotten) < Duration::from_secs(2) {
        assert!(matches!(renew(&second, &held).await, Renewal::Renewed(_)), "lost despite renewals");
        clock::sleep(Duration::from_millis(300)).await;
    }
    release(&second, &held).await;
}

/// Asserts that the server accepts the waiter's watch and reports the release to it. `proxy` is the waiter's.
/// Returns whether the watch was open before the first poll was due, which a stall of the machine can prevent.
async fn hand_off_by_watch(
    holder: &Arc<EtcdStore>,
    waiter: &Arc<EtcdStore>,
    proxy: &GrpcProxy,
    name: &str,
) -> bool {
    // A reply ends with `created: true` only if the watch is not cancelled.
    const CREATED: [u8; 2] = [0x18, 1];
    const FIRST_POLL: Duration = Duration::from_secs(4);
    let (sender, replies) = channel();
    // This only observes: no message is lost.
    proxy.lose(move |reply| {
        if reply.method == "Watch" {
            let _ = sender.send((reply.clone(), clock::now()));
        }
        false
    });
    let held = hold(holder, &claim(name, TTL)).await;
    let next = claim(name, TTL).with_queue(true);
    let ticket = queued(waiter, &next).await;
    let started = clock::now();
    let waiting = tokio::spawn({
        let waiter = waiter.clone();
        async move { waiter.wait_for_grant(&ticket).await }
    });
    let mut watch_replies = std::iter::from_fn(|| replies.recv_timeout(WAIT_TIMEOUT).ok());
    let created = watch_replies.find(|(reply, _)| reply.body.ends_with(&CREATED));
    let took = created.expect("the server accepts the watch").1.since(started);
    // Otherwise the read that follows the watch's creation could find the release.
    clock::sleep(Duration::from_secs(1)).await;
    release(holder, &held).await;
    assert!(watch_replies.any(|(reply, _)| reply.has(format!("/{name}/"))), "the release is not reported");
    let woken = waiting.await.unwrap();
    let Woken::Granted { grant, .. } = woken else { panic!("{woken:?}") };
    release(waiter, &Held::new(&next, &grant)).await;
    took < FIRST_POLL
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_keep_working_after_the_auth_token_expires() {
    let mut server = EtcdServer::builder().args(["--auth-token-ttl", "1"]).start();
    server.enable_auth("locks/");
    let proxy = GrpcProxy::start(server.port());
    let url = |port: u16| format!("etcd://{APP}:{APP_PASSWORD}@127.0.0.1:{port}/locks?timeout=30s");
    let (holder, waiter) = (open_store(&url(server.port())).await, open_store(&url(proxy.port())).await);
    hand_off_by_watch(&holder, &waiter, &proxy, "a").await;
    // A watch that needs a poll needs it in every round, so one round without is proof.
    for round in 0..5 {
        clock::sleep(Duration::from_secs(5)).await;
        let first = hand_off_by_watch(&holder, &waiter, &proxy, &format!("b{round}")).await;
        if hand_off_by_watch(&holder, &waiter, &proxy, &format!("c{round}")).await && first {
            return;
        }
    }
    panic!("the watch was only opened by a poll");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_store_keeps_no_state() {
    let server = EtcdServer::start();
    let store = store_for(&server).await;
    for round in 0..20 {
        let holder = claim("a", TTL).with_renewals(round % 2 == 0);
        let held = hold(&store, &holder).await;
        let waiter = claim("a", TTL).with_queue(true).with_renewals(round % 3 == 0);
        let ticket = queued(&store, &waiter).await;
        let waited =
            clock::timeout_at(clock::now().plus(Duration::from_millis(20)), store.wait_for_grant(&ticket))
                .await;
        assert!(waited.is_none(), "{waited:?}");
        assert_eq!(
            store.release(&Held::queued(&waiter, ticket.session)).await.unwrap(),
            Released::HeldByOther
        );
        assert!(matches!(store.acquire(&claim("a", TTL)).await, Ok(Acquired::Busy(_))));
        release(&store, &held).await;
    }
    assert_eq!(store.remembered(), 0);
    assert_eq!(server.etcdctl(&["get", "", "--prefix", "--keys-only"]).trim(), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paged_listing_is_sorted_by_name() {
    let server = EtcdServer::start();
    let store = open_store(&format!("{}/app", server.url())).await;
    // In key order `a!` precedes `a`, because a slash follows each name.
    let names = ["a", "a!", "a/b", "b", "c"];
    for name in names {
        let _ = granted(&store, &claim(name, TTL)).await;
    }
    server.etcdctl(&["put", "app/a/config", "another program's"]);
    server.etcdctl(&["put", "elsewhere/1f", "another program's"]);
    let (mut seen, mut after) = (Vec::new(), None);
    loop {
        let query = Query::Prefix { prefix: Vec::new(), after, limit: 2 };
        let page = store.inspect(&query).await.unwrap();
        assert!(page.items.len() <= 2);
        for view in page.items {
            let holder = view.holder.unwrap();
            assert!(holder.id.is_some() && holder.remaining.is_some_and(|left| left <= TTL));
            seen.push(view.name.to_string());
        }
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(seen, names);
    let query = Query::Prefix { prefix: b"a".to_vec(), after: None, limit: 10 };
    assert_eq!(store.inspect(&query).await.unwrap().items.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_during_a_hand_off_shows_the_new_holder() {
    let server = EtcdServer::start();
    let proxy = GrpcProxy::start(server.port());
    let (store, observer) =
        (store_for(&server).await, open_store(&format!("etcd://127.0.0.1:{}", proxy.port())).await);
    let (first, second) = (claim("a", TTL), claim("a", TTL).with_queue(true));
    let held = hold(&store, &first).await;
    let _ = queued(&store, &second).await;
    // A listing reads the keys first and the holders' values afterwards.
    let keys = proxy.inject(Fault::HoldReply, |message: &Message| message.method == "Range");
    let query = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
    let listing = tokio::spawn(async move { observer.inspect(&query).await });
    keys.wait();
    release(&store, &held).await;
    keys.release();
    let view = listing.await.unwrap().unwrap().items.remove(0);
    let holder = view.holder.unwrap();
    assert_eq!((holder.id, holder.foreign), (Some(second.id), None));
    assert_eq!(view.waiters, 0);
}

/// The doctor's warnings and failures, except those of the `ignored` checks.
async fn problems(url: &str, ignored: &[&str]) -> Vec<Finding> {
    let findings = leasehold::admin::diagnose(url).await;
    let checks: Vec<_> = findings.iter().map(|finding| finding.check.as_str()).collect();
    for check in ["reach", "version", "leader", "database", "members", "alarms", "round trip", "rights"] {
        assert!(checks.contains(&check), "{check} is missing: {findings:?}");
    }
    let is_bad = |finding: &Finding| finding.severity >= Severity::Warning;
    findings
        .into_iter()
        .filter(|finding| is_bad(finding) && !ignored.contains(&finding.check.as_str()))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_accepts_a_healthy_cluster_and_reports_problems() {
    let cluster = EtcdCluster::start();
    let found = problems(&cluster.url(), &[]).await;
    assert!(found.is_empty(), "{found:?}");
    let single = problems(&cluster.members[0].url(), &[]).await;
    assert!(matches!(&single[..], [finding] if finding.check == "members"), "{single:?}");

    let mut server = EtcdServer::start();
    server.enable_auth("app/");
    let with =
        |login: &str, prefix: &str| server.url().replace("etcd://", &format!("etcd://{login}@")) + prefix;
    for login in ["root:open", "app:hunter2"] {
        let found = problems(&with(login, "/app"), &["members"]).await;
        assert!(found.is_empty(), "{login}: {found:?}");
        let found = leasehold::admin::diagnose(&with(login, "/app")).await;
        let alarms = found.iter().find(|finding| finding.check == "alarms").unwrap();
        assert_eq!((alarms.severity, &*alarms.found), (Severity::Good, "none"), "{login} may read them");
    }
    let found = leasehold::admin::diagnose(&with("app:hunter2", "/elsewhere")).await;
    let rights = found.iter().find(|finding| finding.check == "rights").unwrap();
    assert_eq!(rights.severity, Severity::Failure);
    assert!(rights.found.contains("user app") && rights.found.contains("readwrite"), "{rights:?}");
    assert!(!format!("{found:?}").contains("hunter2"), "{found:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_rejects_etcd_nodes() {
    let server = EtcdServer::start();
    let nodes = vec![format!("node={}", server.url()); 3];
    let nodes: Vec<String> =
        nodes.iter().enumerate().map(|(number, node)| format!("{node}/{number}")).collect();
    let error = Connector::new(format!("quorum:?{}", nodes.join("&"))).connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    assert!(error.to_string().contains("quorum by itself"), "{error}");
    let strict = Connector::new(server.url()).require(Fencing::Strict).connect().await;
    assert!(strict.is_ok(), "{strict:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_on_a_full_server_is_unknown_if_it_cannot_be_verified() {
    let server = EtcdServer::builder().args(["--quota-backend-bytes", "2000000"]).start();
    let proxy = GrpcProxy::start(server.port());
    let store = open_store(&format!("etcd://127.0.0.1:{}?timeout=20s", proxy.port())).await;
    let mine = claim("a", TTL).with_renewals(true);
    let held = hold(&store, &mine).await;
    let by = claim("a", TTL);
    let id = by.id.to_string();
    let write = proxy.inject(Fault::HoldRequest, move |message| message.method == "Txn" && message.has(&id));
    let revoking = tokio::spawn(async move { store.revoke(&held, &by).await });
    write.wait();
    // Fill the server only now, because a full server grants no lease.
    let filling = "x".repeat(100_000);
    eventually("the server is full", || server.try_etcdctl(&["put", "filling", &filling]).is_err());
    proxy.mute("Range", true);
    proxy.forget();
    write.release();
    // After the rejection, the store reads the key to verify the outcome.
    proxy.wait_for(1, |message| message.method == "Range");
    proxy.refuse(true);
    proxy.cut_all();
    let error = revoking.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    assert!(error.to_string().contains("full"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claim_is_not_granted_while_its_withdrawal_may_still_arrive() {
    let server = EtcdServer::start();
    let proxy = GrpcProxy::start(server.port());
    let (store, other) =
        (open_store(&format!("etcd://127.0.0.1:{}", proxy.port())).await, store_for(&server).await);
    let holder = hold(&other, &claim("full", TTL)).await;
    // The claim joins, finds the queue full, and withdraws. Both requests carry its id.
    let mine = claim("full", TTL).with_queue(true).with_queue_limit(0);
    let (id, seen) = (mine.id.to_string(), AtomicUsize::new(0));
    let late = proxy.inject(Fault::HoldRequest, move |message: &Message| {
        message.method == "Txn" && message.has(&id) && seen.fetch_add(1, Ordering::Relaxed) == 1
    });
    assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
    release(&other, &holder).await;
    assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
    late.release();
    assert_eq!(server.etcdctl(&["get", "--prefix", "--keys-only", "full/"]).trim(), "");
}
