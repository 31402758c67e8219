//! Revocation on Redis, and on clusters, rings and quorums of it: concurrent renewals, queues, lost replies,
//! full memory, foreign keys and migrating slots.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leasehold::admin::{Holder, Query, Record};
use leasehold::store::{Acquired, Binding, Claim, Grant, Held, Name, Renewal, Revoked, Store, Woken};
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{ClusterConfig, ClusterStore, RedisConfig, RedisStore};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{ErrorKind, FencingToken, Released, clock};
use leasehold_chaos::WAIT_TIMEOUT;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::proxy::{Command, Fault, Proxy};
use leasehold_chaos::servers::RedisServer;

const TTL: Duration = Duration::from_secs(30);
/// The revoker's TTL. Shorter than `TTL`, so that a stray renewal would show.
const REVOKER_TTL: Duration = Duration::from_secs(10);
/// A request timeout that is long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(10);
const HOUR: u64 = 3_600_000_000;

async fn store(url: &str) -> Arc<RedisStore> {
    let config = RedisConfig::from_url(url).unwrap().with_timeout(TIMEOUT).unwrap();
    RedisStore::connect(config, tokio::runtime::Handle::current()).await.unwrap()
}

fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL)
}

fn with_ttl(ttl: Duration, mut claim: Claim) -> Claim {
    claim.ttl = ttl;
    claim
}

/// A revoker's claim.
fn revoker(name: &str) -> Claim {
    with_ttl(REVOKER_TTL, claim(name).with_binding(Binding::Expiry))
}

async fn acquire(store: &dyn Store, claim: &Claim) -> (Held, Grant) {
    match store.acquire(claim).await {
        Ok(Acquired::Granted(grant)) => (Held::new(claim, &grant), grant),
        other => panic!("{other:?}"),
    }
}

async fn revoke(store: &dyn Store, held: &Held, by: &Claim) -> Duration {
    match store.revoke(held, by).await {
        Ok(Revoked::Revoked(left)) => left,
        other => panic!("{other:?}"),
    }
}

async fn renew(store: &dyn Store, held: &Held) -> Renewal {
    store.renew(std::slice::from_ref(held)).await.remove(0).unwrap()
}

pub(crate) async fn holder(store: &dyn Store, name: &str) -> Option<Holder> {
    let page = store.inspect(&Query::One(Name::new(name).unwrap())).await.unwrap();
    page.items.into_iter().next().and_then(|view| view.holder)
}

/// A claim identified by its id alone, whose release leaves no tombstone.
pub(crate) fn by_id(by: &Claim) -> Held {
    let mut held = Held::unanswered(by);
    held.suspect = false;
    held
}

fn fence(name: &str) -> String {
    format!("leasehold:{{{name}}}:fence:{name}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_renewal_succeeds_after_the_revocation_that_it_races() {
    let server = RedisServer::start();
    let (holders, operator) = (store(&server.url()).await, store(&server.url()).await);
    let mut renewed_before = 0;
    for round in 0..200 {
        let name = format!("raced-{round}");
        let (held, grant) = acquire(&*holders, &claim(&name)).await;
        let answered = Arc::new(AtomicUsize::new(0));
        let renewals: Vec<_> = (0..4)
            .map(|_| {
                let (holders, held, answered) = (holders.clone(), held.clone(), answered.clone());
                tokio::spawn(async move {
                    let mut replies = Vec::new();
                    while replies.last() != Some(&Renewal::Lost) {
                        replies.push(renew(&*holders, &held).await);
                        answered.fetch_add(1, Ordering::SeqCst);
                    }
                    replies
                })
            })
            .collect();
        // Revoke during the renewals in even rounds, and before the first in odd ones.
        while round % 2 == 0 && answered.load(Ordering::SeqCst) < 4 {
            tokio::task::yield_now().await;
        }
        let by = revoker(&name);
        assert!(revoke(&*operator, &held, &by).await <= REVOKER_TTL);
        // These renewals start after the revocation has completed.
        for store in [&*holders, &*operator] {
            assert_eq!(renew(store, &held).await, Renewal::Lost);
        }
        for renewals in renewals {
            let replies = renewals.await.unwrap();
            renewed_before += replies.len() - 1;
        }
        // No renewal has extended the revoker's lease.
        let now = holder(&*operator, &name).await.expect("held by the revoker");
        assert_eq!(now.id, Some(by.id));
        assert!(now.remaining.unwrap() <= REVOKER_TTL && now.token.unwrap() > grant.token, "{now}");
    }
    assert!(renewed_before > 200, "too few renewals for a race: {renewed_before}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_survives_a_revocation_and_is_served_after_the_revoker_releases() {
    let server = RedisServer::start();
    let (holders, others, operator) =
        (store(&server.url()).await, store(&server.url()).await, store(&server.url()).await);
    let (held, grant) = acquire(&*holders, &claim("a")).await;
    let mut waiting = Vec::new();
    for _ in 0..3 {
        let waiter = claim("a").with_queue(true);
        let Ok(Acquired::Queued(ticket)) = others.acquire(&waiter).await else {
            panic!("the lock should be held")
        };
        waiting.push((waiter, ticket));
    }
    let by = revoker("a");
    revoke(&*operator, &held, &by).await;
    let value = server.cli(&["GET", "a"]);
    assert!(value.starts_with(&format!("lh1:{}!", by.id)), "the queue marker is missing: {value}");
    assert!(server.cli(&["GET", &fence("a")]).ends_with('!'));
    let mut last = grant.token;
    let mut holding = by_id(&by);
    for (waiter, ticket) in &waiting {
        assert_eq!(operator.release(&holding).await.unwrap(), Released::Released);
        let next = loop {
            match others.wait_for_grant(ticket).await {
                Woken::Granted { grant, .. } => break grant,
                Woken::Waiting(_) => {}
                other => panic!("expected a hand-off message: {other:?}"),
            }
        };
        assert!(next.token > last, "not in order of arrival");
        last = next.token;
        holding = Held::new(waiter, &next);
    }
    assert_eq!(others.release(&holding).await.unwrap(), Released::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_gets_the_lock_if_the_revoker_disappears() {
    let server = RedisServer::start();
    let (holders, others) = (store(&server.url()).await, store(&server.url()).await);
    for revokers_ttl in [Duration::from_millis(10), Duration::from_secs(4)] {
        let name = format!("left-{}", revokers_ttl.as_millis());
        let mine = with_ttl(Duration::from_secs(3), claim(&name));
        let (held, _) = acquire(&*holders, &mine).await;
        let waiter = with_ttl(Duration::from_secs(3_600), claim(&name)).with_queue(true);
        let Ok(Acquired::Queued(ticket)) = others.acquire(&waiter).await else {
            panic!("the lock should be held")
        };
        // The revoker's lease expires before, or after, the expiry that the waiter knows.
        let by = with_ttl(revokers_ttl, revoker(&name));
        revoke(&*holders, &held, &by).await;
        let granted = async {
            while !matches!(others.wait_for_grant(&ticket).await, Woken::Granted { .. }) {
                if let Ok(Acquired::Granted(_)) = others.acquire(&waiter).await {
                    break;
                }
            }
        };
        clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), granted).await.expect("the waiter gets the lock");
    }
}

#[tokio::test]
async fn revocation_is_idempotent_after_a_lost_reply() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let (holders, operator) = (store(&server.url()).await, store(&proxy.url()).await);
    let warm_up = claim("warm-up");
    let (held, _) = acquire(&*holders, &warm_up).await;
    revoke(&*operator, &held, &revoker("warm-up")).await;
    let (held, _) = acquire(&*holders, &claim("a")).await;
    let by = revoker("a");
    proxy.forget();
    let cut = proxy.inject(Fault::CutBeforeReply, Command::is_script);
    assert_eq!(operator.revoke(&held, &by).await.unwrap_err().kind(), ErrorKind::Unknown);
    cut.wait();
    let (before, last) = (server.cli(&["GET", "a"]), server.cli(&["GET", &fence("a")]));
    assert!(revoke(&*operator, &held, &by).await <= REVOKER_TTL);
    assert_eq!(proxy.count(|it| it.is_script() && it.mentions("a")), 2, "one command each");
    assert_eq!((server.cli(&["GET", "a"]), server.cli(&["GET", &fence("a")])), (before, last));
    assert_eq!(operator.release(&by_id(&by)).await.unwrap(), Released::Released);
    assert_eq!(operator.revoke(&held, &by).await.unwrap(), Revoked::NotHeld);
}

#[tokio::test]
async fn late_revocation_by_a_withdrawn_claim_has_no_effect() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (held, _) = acquire(&*store, &claim("a")).await;
    let by = revoker("a");
    assert_eq!(store.release(&Held::unanswered(&by)).await.unwrap(), Released::HeldByOther);
    assert_eq!(store.revoke(&held, &by).await.unwrap_err().kind(), ErrorKind::Rejected);
    assert!(matches!(renew(&*store, &held).await, Renewal::Renewed(_)));
    // The same holds if the fence key, with its marker, is gone.
    server.cli(&["DEL", &fence("a")]);
    assert_eq!(store.revoke(&held, &by).await.unwrap_err().kind(), ErrorKind::Rejected);
    assert!(matches!(renew(&*store, &held).await, Renewal::Renewed(_)));
}

#[tokio::test]
async fn full_memory_rejects_a_revocation_and_repeats_no_token() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (held, grant) = acquire(&*store, &claim("a")).await;
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    let by = revoker("a");
    let error = store.revoke(&held, &by).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("maxmemory"), "{error}");
    assert!(matches!(renew(&*store, &held).await, Renewal::Renewed(_)), "the holder keeps the lock");
    server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
    revoke(&*store, &held, &by).await;
    let revokers = holder(&*store, "a").await.unwrap().token.unwrap();
    assert_eq!(store.release(&by_id(&by)).await.unwrap(), Released::Released);
    let (_, next) = acquire(&*store, &claim("a")).await;
    assert!(grant.token < revokers && revokers < next.token, "{grant:?}, {revokers}, {next:?}");
}

#[tokio::test]
async fn the_fence_is_written_before_the_lock() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (held, grant) = acquire(&*store, &claim("a")).await;
    // In this order, a crash between the two writes only skips a token.
    let mut monitor = std::process::Command::new("redis-cli")
        .args(["-p", &server.port().to_string(), "MONITOR"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("redis-cli is missing: run scripts/install-test-tools");
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(monitor.stdout.take().unwrap()));
    assert_eq!(lines.next().unwrap().unwrap(), "OK");
    let by = revoker("a");
    revoke(&*store, &held, &by).await;
    let mut set =
        lines.map_while(Result::ok).filter(|line| line.contains("lua] \"SET\"") && !line.contains(":clock"));
    let (first, second) = (set.next().unwrap(), set.next().unwrap());
    assert!(first.contains(&fence("a")), "{first}");
    assert!(second.contains(&by.id.to_string()), "{second}");
    monitor.kill().unwrap();
    monitor.wait().unwrap();
    assert!(holder(&*store, "a").await.unwrap().token.unwrap() > grant.token);
}

#[tokio::test]
async fn token_ahead_of_the_clock_is_exceeded_even_without_its_fence() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let ahead = u64::try_from(clock::wall().as_micros()).unwrap() + HOUR / 2;
    let (held, grant) = acquire(&*store, &claim("a").with_ballot(FencingToken::new(ahead))).await;
    assert_eq!(grant.token.get(), ahead);
    server.cli(&["DEL", &fence("a")]);
    let by = revoker("a");
    revoke(&*store, &held, &by).await;
    assert!(holder(&*store, "a").await.unwrap().token.unwrap() > grant.token);
    let kept: u64 = server.cli(&["PTTL", &fence("a")]).parse().unwrap();
    assert!(kept > 25 * HOUR / 1000, "until the clock has caught up: {kept} ms");
    assert_eq!(store.release(&by_id(&by)).await.unwrap(), Released::Released);
    let (_, next) = acquire(&*store, &claim("a")).await;
    assert!(next.token.get() > ahead + 1, "{next:?}");
}

#[tokio::test]
async fn foreign_lock_is_not_revoked() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (mut held, _) = acquire(&*store, &claim("a")).await;
    for words in [&["SET", "a", "a uuid"][..], &["SET", "a", "lh2:x"], &["HSET", "a", "field", "1"]] {
        server.cli(&["DEL", "a"]);
        server.cli(words);
        for token in [held.token, None] {
            held.token = token;
            assert_eq!(store.revoke(&held, &revoker("a")).await.unwrap(), Revoked::HeldByOther, "{words:?}");
        }
        assert_eq!(server.cli(&["EXISTS", "a"]), "1");
        assert_eq!(server.cli(&["TTL", "a"]), "-1", "left as it is");
    }
    // With a corrupt fence key nothing changes, and the error names the problem.
    let (held, _) = acquire(&*store, &claim("b")).await;
    server.cli(&["SET", &fence("b"), "not a number"]);
    let error = store.revoke(&held, &revoker("b")).await.unwrap_err();
    assert!(error.to_string().contains("last token"), "{error}");
    assert!(matches!(renew(&*store, &held).await, Renewal::Renewed(_)));
}

#[tokio::test]
async fn invalid_revoker_is_rejected_and_a_flushed_script_is_reloaded() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (held, _) = acquire(&*store, &claim("a")).await;
    for bad in [
        with_ttl(Duration::ZERO, revoker("a")),
        revoker("a").with_record("x".repeat(leasehold::admin::MAX_RECORD_BYTES + 1).into()),
    ] {
        assert_eq!(store.revoke(&held, &bad).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    assert!(matches!(renew(&*store, &held).await, Renewal::Renewed(_)));
    server.cli(&["SCRIPT", "FLUSH"]);
    revoke(&*store, &held, &revoker("a")).await;
}

#[tokio::test]
async fn documented_permissions_allow_revocation() {
    let page = include_str!("../../../../docs/reference/stores/redis.md");
    let line = page.lines().find(|line| line.starts_with("ACL SETUSER ")).unwrap().replace("PASSWORD", "pw");
    let server = RedisServer::start();
    assert_eq!(server.cli(&line.split(' ').collect::<Vec<_>>()), "OK");
    let store = store(&format!("redis://locks:pw@127.0.0.1:{}?prefix=lock:", server.port())).await;
    let (held, _) = acquire(&*store, &claim("a")).await;
    let by = revoker("a");
    // Cover a fence key with markers, and a missing one.
    assert_eq!(store.release(&Held::unanswered(&claim("a"))).await.unwrap(), Released::HeldByOther);
    revoke(&*store, &held, &by).await;
    server.cli(&["DEL", &fence("lock:a")]);
    revoke(&*store, &by_id(&by), &claim("a")).await;
}

#[tokio::test]
async fn revocation_follows_a_migrating_slot() {
    let cluster = Cluster::without_replicas(&[]);
    let config = ClusterConfig::from_url(&cluster.url()).unwrap().with_timeout(TIMEOUT).unwrap();
    let store = ClusterStore::connect(config, tokio::runtime::Handle::current()).await.unwrap();
    let names: Vec<String> = (0..3).map(|number| cluster.name_at(0, &format!("moves-{number}-"))).collect();
    let mut held = Vec::new();
    for name in &names {
        held.push(acquire(&*store, &claim(name)).await.0);
    }
    let slots: Vec<u16> = names.iter().map(|name| cluster.slot(name.as_bytes())).collect();
    // One slot has moved, one is migrating with its keys moved, and one with its keys still in place.
    cluster.migrate_slot(slots[0], 0, 1);
    cluster.begin_move(slots[1], 0, 1);
    cluster.move_keys(slots[1], 0, 1, |_| true);
    cluster.begin_move(slots[2], 0, 1);
    for (name, held) in names.iter().zip(&held) {
        let by = revoker(name);
        revoke(&*store, held, &by).await;
        assert_eq!(renew(&*store, held).await, Renewal::Lost);
        assert_eq!(holder(&*store, name).await.unwrap().id, Some(by.id));
        // In a migrating slot the release may be retried, and then finds the lock free.
        assert_ne!(store.release(&by_id(&by)).await.unwrap(), Released::HeldByOther);
        let there = cluster.nodes.iter().map(|node| node.cli(&["KEYS", name]));
        assert!(
            there.clone().all(|keys| keys.is_empty()),
            "free everywhere: {:?}",
            there.collect::<Vec<_>>()
        );
    }
    assert!(cluster.errors("MOVED") > 0 && cluster.errors("ASK") > 0);
}

/// Two servers behind proxies, and a ring that moves every name from the first to the second.
async fn moving_ring() -> (Vec<RedisServer>, Vec<Proxy>, Vec<Arc<RedisStore>>, RingStore) {
    let servers: Vec<_> = (0..2).map(|_| RedisServer::start()).collect();
    let proxies: Vec<_> = servers.iter().map(|server| Proxy::start(server.port())).collect();
    let (old, new) = (store(&proxies[0].url()).await, store(&proxies[1].url()).await);
    let ring = RingStore::new(vec![Node::new(old).removing(), Node::new(new).adding()]).unwrap();
    let nodes = vec![store(&servers[0].url()).await, store(&servers[1].url()).await];
    (servers, proxies, nodes, ring)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moving_name_is_revoked_on_the_old_node_then_the_new() {
    let (_servers, proxies, nodes, ring) = moving_ring().await;
    for round in 0..2 {
        let name = format!("moves-{round}");
        let (held, grant) = acquire(&ring, &claim(&name)).await;
        let by = revoker(&name).with_record(Record::of_this_process().encode().into());
        let has_record = |command: &Command| command.is_script() && command.contains("\"host\"");
        if round == 1 {
            // The request to the new node is lost.
            let cut = proxies[1].inject(Fault::CutBeforeRequest, has_record);
            let error = ring.revoke(&held, &by).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
            cut.wait();
            assert_eq!(holder(&*nodes[0], &name).await.unwrap().id, Some(by.id), "revoked on the old node");
            assert_eq!(holder(&*nodes[1], &name).await.unwrap().id, Some(held.id), "not yet on the new");
            assert_eq!(renew(&ring, &held).await, Renewal::Lost, "one node is not enough");
        }
        assert!(matches!(ring.revoke(&held, &by).await.unwrap(), Revoked::Revoked(_)), "round {round}");
        let mut tokens = Vec::new();
        for node in &nodes {
            let now = holder(&**node, &name).await.expect("held by the revoker");
            assert_eq!(now.id, Some(by.id));
            tokens.push(now.token.unwrap());
        }
        assert!(tokens[0] > grant.token && tokens[1] > grant.token, "{tokens:?} after {grant:?}");
        assert_eq!(ring.release(&by_id(&by)).await.unwrap(), Released::Released);
        let (_, next) = acquire(&ring, &claim(&name)).await;
        assert!(next.token > *tokens.iter().max().unwrap());
    }
}

#[tokio::test]
async fn revoker_also_takes_a_node_that_had_lost_the_lock() {
    let (servers, _proxies, nodes, ring) = moving_ring().await;
    for lost in [0, 1] {
        let name = format!("half-{lost}");
        let (held, _) = acquire(&ring, &claim(&name)).await;
        servers[lost].cli(&["DEL", &name]);
        let by = revoker(&name);
        revoke(&ring, &held, &by).await;
        for node in &nodes {
            assert_eq!(holder(&**node, &name).await.unwrap().id, Some(by.id));
            assert!(matches!(node.acquire(&claim(&name)).await.unwrap(), Acquired::Busy(_)));
        }
        assert_eq!(ring.release(&by_id(&by)).await.unwrap(), Released::Released);
    }
}

async fn quorum_of_five() -> (Vec<RedisServer>, Vec<Arc<RedisStore>>, Arc<QuorumStore>) {
    let servers: Vec<_> = (0..5).map(|_| RedisServer::start()).collect();
    let (mut nodes, mut sources) = (Vec::new(), Vec::new());
    for server in &servers {
        nodes.push(store(&server.url()).await);
        sources.push(NodeSource::over(server.url(), store(&server.url()).await));
    }
    let quorum = QuorumStore::connect(sources, tokio::runtime::Handle::current()).await.unwrap();
    (servers, nodes, quorum)
}

/// Waits until `held` holds the lock on every node.
async fn until_held_everywhere(nodes: &[Arc<RedisStore>], held: &Held) {
    for node in nodes {
        while holder(&**node, "a").await.and_then(|holder| holder.id) != Some(held.id) {
            clock::sleep(Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_revokes_on_every_node_and_no_late_request_undoes_it() {
    let (servers, nodes, quorum) = quorum_of_five().await;
    let original = claim("a");
    let (held, grant) = acquire(&*quorum, &original).await;
    until_held_everywhere(&nodes, &held).await;
    // One node has a different token, as after a late request, and one loses the lock.
    let raised = FencingToken::new(grant.token.get() + 1_000_000);
    assert_eq!(acquire(&*nodes[0], &original.clone().with_ballot(raised)).await.1.token, raised);
    let mut other = held.clone();
    other.token = Some(raised);
    assert_eq!(
        quorum.revoke(&other, &revoker("a")).await.unwrap(),
        Revoked::HeldByOther,
        "a minority's token"
    );
    servers[2].cli(&["DEL", "a"]);
    let by = revoker("a");
    revoke(&*quorum, &held, &by).await;
    assert_eq!(renew(&*quorum, &held).await, Renewal::Lost);
    for node in &nodes {
        let now = holder(&**node, "a").await.expect("held by the revoker");
        assert!(now.id == Some(by.id) && now.token.unwrap() > raised, "{now}");
    }
    assert_eq!(quorum.release(&by_id(&by)).await.unwrap(), Released::Released);
    // A delayed request of the revoked claim has no effect on any node.
    for node in &nodes {
        assert_eq!(node.acquire(&original).await.unwrap_err().kind(), ErrorKind::Rejected);
    }
    assert_eq!(renew(&*quorum, &held).await, Renewal::Lost);
    let (_, next) = acquire(&*quorum, &claim("a")).await;
    assert!(next.token > raised);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_revokes_only_with_a_majority() {
    let (mut servers, nodes, quorum) = quorum_of_five().await;
    let (held, _) = acquire(&*quorum, &claim("a")).await;
    until_held_everywhere(&nodes, &held).await;
    servers[..2].iter_mut().for_each(RedisServer::kill9);
    let first = revoker("a");
    assert!(revoke(&*quorum, &held, &first).await <= REVOKER_TTL, "three are enough");
    assert_eq!(renew(&*quorum, &held).await, Renewal::Lost);
    // A retry, as after a lost reply.
    revoke(&*quorum, &held, &first).await;
    let mut second = by_id(&first);
    second.token = holder(&*quorum, "a").await.unwrap().token;
    servers[2].kill9();
    let error = quorum.revoke(&second, &revoker("a")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    for node in &nodes[3..] {
        assert_eq!(holder(&**node, "a").await.unwrap().id, Some(first.id), "nothing was done");
    }
}
