//! Revocation at one server, and its bad days: renewals at the same moment, a line of waiters, lost replies, a full memory, keys that hold
//! something else, slots that move.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leasehold::store::{Store, Woken};
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{ClusterConfig, ClusterStore, RedisConfig, RedisStore};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{
    Acquired, Binding, Claim, ErrorKind, FencingToken, Grant, Held, Holder, Name, Query, Record, Released,
    Renewal, Revoked, clock,
};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::proxy::{Command, Fault, Proxy};
use leasehold_chaos::servers::RedisServer;

const TTL: Duration = Duration::from_secs(30);
/// Of the revokers' claims: shorter, so that a renewal which lengthened one would be seen.
const SHORT: Duration = Duration::from_secs(10);
/// For an answer, on a machine that has no time.
const PATIENCE: Duration = Duration::from_secs(10);
const HOUR: u64 = 3_600_000_000;

async fn store(url: &str) -> Arc<RedisStore> {
    let config = RedisConfig::from_url(url).unwrap().with_timeout(PATIENCE).unwrap();
    RedisStore::connect(config, tokio::runtime::Handle::current()).await.unwrap()
}

fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL)
}

fn lasting(ttl: Duration, mut claim: Claim) -> Claim {
    claim.ttl = ttl;
    claim
}

/// A revoker's claim.
fn by(name: &str) -> Claim {
    lasting(SHORT, claim(name).with_binding(Binding::Expiry))
}

async fn granted(store: &dyn Store, claim: &Claim) -> (Held, Grant) {
    match store.acquire(claim).await {
        Ok(Acquired::Granted(grant)) => (Held::new(claim, &grant), grant),
        other => panic!("{other:?}"),
    }
}

async fn revoked(store: &dyn Store, held: &Held, by: &Claim) -> Duration {
    match store.revoke(held, by).await {
        Ok(Revoked::Revoked(left)) => left,
        other => panic!("{other:?}"),
    }
}

async fn renewed(store: &dyn Store, held: &Held) -> Renewal {
    store.renew(std::slice::from_ref(held)).await.remove(0).unwrap()
}

async fn holder(store: &dyn Store, name: &str) -> Option<Holder> {
    let page = store.inspect(&Query::One(Name::new(name).unwrap())).await.unwrap();
    page.items.into_iter().next().and_then(|view| view.holder)
}

fn mine(by: &Claim) -> Held {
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
        let (held, grant) = granted(&*holders, &claim(&name)).await;
        let answered = Arc::new(AtomicUsize::new(0));
        let renewals: Vec<_> = (0..4)
            .map(|_| {
                let (holders, held, answered) = (holders.clone(), held.clone(), answered.clone());
                tokio::spawn(async move {
                    let mut answers = Vec::new();
                    while answers.last() != Some(&Renewal::Lost) {
                        answers.push(renewed(&*holders, &held).await);
                        answered.fetch_add(1, Ordering::SeqCst);
                    }
                    answers
                })
            })
            .collect();
        // In the midst of them, or before the first.
        while round % 2 == 0 && answered.load(Ordering::SeqCst) < 4 {
            tokio::task::yield_now().await;
        }
        let by = by(&name);
        assert!(revoked(&*operator, &held, &by).await <= SHORT);
        // Begun after the answer.
        for store in [&*holders, &*operator] {
            assert_eq!(renewed(store, &held).await, Renewal::Lost);
        }
        for renewals in renewals {
            let answers = renewals.await.unwrap();
            renewed_before += answers.len() - 1;
        }
        // And none of them touched what the revoker's claim has.
        let now = holder(&*operator, &name).await.expect("the revoker has it");
        assert_eq!(now.id, Some(by.id));
        assert!(now.remaining.unwrap() <= SHORT && now.token.unwrap() > grant.token, "{now}");
    }
    assert!(renewed_before > 200, "they did race: {renewed_before}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_line_stays_as_it_is_and_goes_on_when_the_revoker_lets_go() {
    let server = RedisServer::start();
    let (holders, others, operator) =
        (store(&server.url()).await, store(&server.url()).await, store(&server.url()).await);
    let (held, grant) = granted(&*holders, &claim("a")).await;
    let mut waiting = Vec::new();
    for _ in 0..3 {
        let waiter = claim("a").with_queue(true);
        let Ok(Acquired::Queued(ticket)) = others.acquire(&waiter).await else { panic!("it is held") };
        waiting.push((waiter, ticket));
    }
    let by = by("a");
    revoked(&*operator, &held, &by).await;
    let value = server.cli(&["GET", "a"]);
    assert!(value.starts_with(&format!("lh1:{}!", by.id)), "still marked as one that has a line: {value}");
    assert!(server.cli(&["GET", &fence("a")]).ends_with('!'));
    let mut last = grant.token;
    let mut holding = mine(&by);
    for (waiter, ticket) in &waiting {
        assert_eq!(operator.release(&holding).await.unwrap(), Released::Released);
        let next = loop {
            match others.wait_for_grant(ticket).await {
                Woken::Granted { grant, .. } => break grant,
                Woken::Waiting(_) => {}
                other => panic!("it is called, and need not look: {other:?}"),
            }
        };
        assert!(next.token > last, "in the order of their arrival");
        last = next.token;
        holding = Held::new(waiter, &next);
    }
    assert_eq!(others.release(&holding).await.unwrap(), Released::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_gets_the_lock_though_the_revoker_is_never_heard_of_again() {
    let server = RedisServer::start();
    let (holders, others) = (store(&server.url()).await, store(&server.url()).await);
    for revokers_ttl in [Duration::from_millis(10), Duration::from_secs(4)] {
        let name = format!("left-{}", revokers_ttl.as_millis());
        let mine = lasting(Duration::from_secs(3), claim(&name));
        let began = clock::now();
        let (held, _) = granted(&*holders, &mine).await;
        let waiter = claim(&name).with_queue(true);
        let Ok(Acquired::Queued(ticket)) = others.acquire(&waiter).await else { panic!("it is held") };
        // Before the end that the waiter knows of, or after it.
        let by = lasting(revokers_ttl, by(&name));
        revoked(&*holders, &held, &by).await;
        let mut answer = others.wait_for_grant(&ticket).await;
        while !matches!(answer, Woken::Granted { .. }) {
            assert!(clock::now().since(began) < Duration::from_secs(20), "{answer:?}");
            if let Ok(Acquired::Granted(grant)) = others.acquire(&waiter).await {
                answer = Woken::Granted { grant, sent: clock::look() };
            } else {
                answer = others.wait_for_grant(&ticket).await;
            }
        }
    }
}

#[tokio::test]
async fn a_revocation_whose_reply_is_lost_is_asked_again_and_is_one() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let (holders, operator) = (store(&server.url()).await, store(&proxy.url()).await);
    let warm_up = claim("warm-up");
    let (held, _) = granted(&*holders, &warm_up).await;
    revoked(&*operator, &held, &by("warm-up")).await;
    let (held, _) = granted(&*holders, &claim("a")).await;
    let by = by("a");
    proxy.forget();
    let cut = proxy.inject(Fault::CutBeforeReply, Command::is_script);
    assert_eq!(operator.revoke(&held, &by).await.unwrap_err().kind(), ErrorKind::Unknown);
    cut.wait();
    let (before, last) = (server.cli(&["GET", "a"]), server.cli(&["GET", &fence("a")]));
    assert!(revoked(&*operator, &held, &by).await <= SHORT);
    assert_eq!(proxy.count(Command::is_script), 2, "one command each");
    assert_eq!((server.cli(&["GET", "a"]), server.cli(&["GET", &fence("a")])), (before, last));
    assert_eq!(operator.release(&mine(&by)).await.unwrap(), Released::Released);
    assert_eq!(operator.revoke(&held, &by).await.unwrap(), Revoked::NotHeld);
}

#[tokio::test]
async fn a_revocation_that_comes_after_the_revoker_gave_up_does_nothing() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (held, _) = granted(&*store, &claim("a")).await;
    let by = by("a");
    assert_eq!(store.release(&Held::unanswered(&by)).await.unwrap(), Released::HeldByOther);
    assert_eq!(store.revoke(&held, &by).await.unwrap_err().kind(), ErrorKind::Rejected);
    assert!(matches!(renewed(&*store, &held).await, Renewal::Renewed(_)));
    // So also where the fence is gone, with its mark.
    server.cli(&["DEL", &fence("a")]);
    assert_eq!(store.revoke(&held, &by).await.unwrap_err().kind(), ErrorKind::Rejected);
    assert!(matches!(renewed(&*store, &held).await, Renewal::Renewed(_)));
}

#[tokio::test]
async fn a_full_memory_refuses_the_revocation_and_repeats_no_token() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (held, grant) = granted(&*store, &claim("a")).await;
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    let by = by("a");
    let error = store.revoke(&held, &by).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("maxmemory"), "{error}");
    assert!(matches!(renewed(&*store, &held).await, Renewal::Renewed(_)), "it was left to its holder");
    server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
    revoked(&*store, &held, &by).await;
    let revokers = holder(&*store, "a").await.unwrap().token.unwrap();
    assert_eq!(store.release(&mine(&by)).await.unwrap(), Released::Released);
    let (_, next) = granted(&*store, &claim("a")).await;
    assert!(grant.token < revokers && revokers < next.token, "{grant:?}, {revokers}, {next:?}");
}

#[tokio::test]
async fn the_fence_is_written_before_the_lock() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (held, grant) = granted(&*store, &claim("a")).await;
    // The commands that the script calls, as a monitor hears them: a crash between the two costs a number.
    let mut monitor = std::process::Command::new("redis-cli")
        .args(["-p", &server.port().to_string(), "MONITOR"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("redis-cli is needed: run scripts/install-test-tools");
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(monitor.stdout.take().unwrap()));
    assert_eq!(lines.next().unwrap().unwrap(), "OK");
    let by = by("a");
    revoked(&*store, &held, &by).await;
    let mut set = lines.map_while(Result::ok).filter(|line| line.contains("lua] \"SET\""));
    let (first, second) = (set.next().unwrap(), set.next().unwrap());
    assert!(first.contains(&fence("a")), "{first}");
    assert!(second.contains(&by.id.to_string()), "{second}");
    monitor.kill().unwrap();
    monitor.wait().unwrap();
    assert!(holder(&*store, "a").await.unwrap().token.unwrap() > grant.token);
}

#[tokio::test]
async fn a_token_ahead_of_the_clock_whose_fence_is_gone_is_exceeded_all_the_same() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let ahead = u64::try_from(clock::wall().as_micros()).unwrap() + HOUR / 2;
    let (held, grant) = granted(&*store, &claim("a").with_ballot(FencingToken::new(ahead))).await;
    assert_eq!(grant.token.get(), ahead);
    server.cli(&["DEL", &fence("a")]);
    let by = by("a");
    revoked(&*store, &held, &by).await;
    assert!(holder(&*store, "a").await.unwrap().token.unwrap() > grant.token);
    let kept: u64 = server.cli(&["PTTL", &fence("a")]).parse().unwrap();
    assert!(kept > 25 * HOUR / 1000, "until the clock has caught up: {kept} ms");
    assert_eq!(store.release(&mine(&by)).await.unwrap(), Released::Released);
    let (_, next) = granted(&*store, &claim("a")).await;
    assert!(next.token.get() > ahead + 1, "{next:?}");
}

#[tokio::test]
async fn what_another_library_has_is_not_revoked() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (mut held, _) = granted(&*store, &claim("a")).await;
    for words in [&["SET", "a", "a uuid"][..], &["SET", "a", "lh2:x"], &["HSET", "a", "field", "1"]] {
        server.cli(&["DEL", "a"]);
        server.cli(words);
        for token in [held.token, None] {
            held.token = token;
            assert_eq!(store.revoke(&held, &by("a")).await.unwrap(), Revoked::HeldByOther, "{words:?}");
        }
        assert_eq!(server.cli(&["EXISTS", "a"]), "1");
        assert_eq!(server.cli(&["TTL", "a"]), "-1", "left as it is");
    }
    // A fence that is none: nothing is touched, and the error says what to look at.
    let (held, _) = granted(&*store, &claim("b")).await;
    server.cli(&["SET", &fence("b"), "not a number"]);
    let error = store.revoke(&held, &by("b")).await.unwrap_err();
    assert!(error.to_string().contains("last token"), "{error}");
    assert!(matches!(renewed(&*store, &held).await, Renewal::Renewed(_)));
}

#[tokio::test]
async fn bad_claims_are_refused_and_an_unknown_script_is_sent() {
    let server = RedisServer::start();
    let store = store(&server.url()).await;
    let (held, _) = granted(&*store, &claim("a")).await;
    for bad in [
        lasting(Duration::ZERO, by("a")),
        by("a").with_record("x".repeat(leasehold::MAX_RECORD_BYTES + 1).into()),
    ] {
        assert_eq!(store.revoke(&held, &bad).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    assert!(matches!(renewed(&*store, &held).await, Renewal::Renewed(_)));
    server.cli(&["SCRIPT", "FLUSH"]);
    revoked(&*store, &held, &by("a")).await;
}

#[tokio::test]
async fn the_rights_that_a_lock_needs_are_enough() {
    let page = include_str!("../../../../docs/stores/redis.md");
    let line = page.lines().find(|line| line.starts_with("ACL SETUSER ")).unwrap().replace("PASSWORD", "pw");
    let server = RedisServer::start();
    assert_eq!(server.cli(&line.split(' ').collect::<Vec<_>>()), "OK");
    let store = store(&format!("redis://locks:pw@127.0.0.1:{}?prefix=lock:", server.port())).await;
    let (held, _) = granted(&*store, &claim("a")).await;
    let by = by("a");
    // Also where the fence has marks, and where it is gone.
    assert_eq!(store.release(&Held::unanswered(&claim("a"))).await.unwrap(), Released::HeldByOther);
    revoked(&*store, &held, &by).await;
    server.cli(&["DEL", &fence("lock:a")]);
    revoked(&*store, &mine(&by), &claim("a")).await;
}

#[tokio::test]
async fn a_lock_whose_slot_moves_is_revoked_where_it_is() {
    let cluster = Cluster::without_replicas(&[]);
    let config = ClusterConfig::from_url(&cluster.url()).unwrap().with_timeout(PATIENCE).unwrap();
    let store = ClusterStore::connect(config, tokio::runtime::Handle::current()).await.unwrap();
    let names: Vec<String> = (0..3).map(|number| cluster.name_at(0, &format!("moves-{number}-"))).collect();
    let mut held = Vec::new();
    for name in &names {
        held.push(granted(&*store, &claim(name)).await.0);
    }
    let slots: Vec<u16> = names.iter().map(|name| cluster.slot(name.as_bytes())).collect();
    // Given away, half way there with its keys, and half way without them.
    cluster.give(slots[0], 0, 1);
    cluster.begin_move(slots[1], 0, 1);
    cluster.move_keys(slots[1], 0, 1, |_| true);
    cluster.begin_move(slots[2], 0, 1);
    for (name, held) in names.iter().zip(&held) {
        let by = by(name);
        revoked(&*store, held, &by).await;
        assert_eq!(renewed(&*store, held).await, Renewal::Lost);
        assert_eq!(holder(&*store, name).await.unwrap().id, Some(by.id));
        // In a slot on its way it may be told so only the second time that it is asked.
        assert_ne!(store.release(&mine(&by)).await.unwrap(), Released::HeldByOther);
        let there = cluster.nodes.iter().map(|node| node.cli(&["KEYS", name]));
        assert!(
            there.clone().all(|keys| keys.is_empty()),
            "free everywhere: {:?}",
            there.collect::<Vec<_>>()
        );
    }
    assert!(cluster.errors("MOVED") > 0 && cluster.errors("ASK") > 0);
}

/// Two servers, each behind a link, and a ring in which every name moves from the first to the second.
async fn moving_ring() -> (Vec<RedisServer>, Vec<Proxy>, Vec<Arc<RedisStore>>, RingStore) {
    let servers: Vec<_> = (0..2).map(|_| RedisServer::start()).collect();
    let links: Vec<_> = servers.iter().map(|server| Proxy::start(server.port())).collect();
    let (old, new) = (store(&links[0].url()).await, store(&links[1].url()).await);
    let ring = RingStore::new(vec![Node::new(old).removing(), Node::new(new).adding()]).unwrap();
    let places = vec![store(&servers[0].url()).await, store(&servers[1].url()).await];
    (servers, links, places, ring)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_moves_is_revoked_at_both_places_the_old_one_first() {
    let (_servers, links, places, ring) = moving_ring().await;
    for round in 0..2 {
        let name = format!("moves-{round}");
        let (held, grant) = granted(&ring, &claim(&name)).await;
        let by = by(&name).with_record(Record::of_this_process().encode().into());
        let brings_the_record = |command: &Command| command.is_script() && command.contains("\"host\"");
        if round == 1 {
            // The new place is not reached.
            let cut = links[1].inject(Fault::CutBeforeRequest, brings_the_record);
            let error = ring.revoke(&held, &by).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
            cut.wait();
            assert_eq!(holder(&*places[0], &name).await.unwrap().id, Some(by.id), "taken there");
            assert_eq!(holder(&*places[1], &name).await.unwrap().id, Some(held.id), "and not yet here");
            assert_eq!(renewed(&ring, &held).await, Renewal::Lost, "held at one place is not held");
        }
        assert!(matches!(ring.revoke(&held, &by).await.unwrap(), Revoked::Revoked(_)), "round {round}");
        let mut tokens = Vec::new();
        for place in &places {
            let now = holder(&**place, &name).await.expect("the revoker has it");
            assert_eq!(now.id, Some(by.id));
            tokens.push(now.token.unwrap());
        }
        assert!(tokens[0] > grant.token && tokens[1] > grant.token, "{tokens:?} after {grant:?}");
        assert_eq!(ring.release(&mine(&by)).await.unwrap(), Released::Released);
        let (_, next) = granted(&ring, &claim(&name)).await;
        assert!(next.token > *tokens.iter().max().unwrap());
    }
}

#[tokio::test]
async fn where_a_place_was_lost_already_the_revoker_keeps_others_out_of_it() {
    let (servers, _links, places, ring) = moving_ring().await;
    for lost in [0, 1] {
        let name = format!("half-{lost}");
        let (held, _) = granted(&ring, &claim(&name)).await;
        servers[lost].cli(&["DEL", &name]);
        let by = by(&name);
        revoked(&ring, &held, &by).await;
        for place in &places {
            assert_eq!(holder(&**place, &name).await.unwrap().id, Some(by.id));
            assert!(matches!(place.acquire(&claim(&name)).await.unwrap(), Acquired::Busy(_)));
        }
        assert_eq!(ring.release(&mine(&by)).await.unwrap(), Released::Released);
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

/// Waits until every one of these has it for that claim.
async fn settled(nodes: &[Arc<RedisStore>], held: &Held) {
    for node in nodes {
        while holder(&**node, "a").await.and_then(|holder| holder.id) != Some(held.id) {
            clock::sleep(Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_revokes_at_every_node_whatever_its_token_and_no_late_request_undoes_it() {
    let (servers, nodes, quorum) = quorum_of_five().await;
    let mine_at_first = claim("a");
    let (held, grant) = granted(&*quorum, &mine_at_first).await;
    settled(&nodes, &held).await;
    // A minority has another token, as after a late presentation; one has nothing, and one another library's.
    let raised = FencingToken::new(grant.token.get() + 1_000_000);
    for node in &nodes[..1] {
        let (_, there) = granted(&**node, &mine_at_first.clone().with_ballot(raised)).await;
        assert_eq!(there.token, raised);
    }
    let mut other = held.clone();
    other.token = Some(raised);
    assert_eq!(quorum.revoke(&other, &by("a")).await.unwrap(), Revoked::HeldByOther, "not what most have");
    servers[2].cli(&["DEL", "a"]);
    let by = by("a");
    revoked(&*quorum, &held, &by).await;
    assert_eq!(renewed(&*quorum, &held).await, Renewal::Lost);
    for node in &nodes {
        let now = holder(&**node, "a").await.expect("the revoker has it");
        assert!(now.id == Some(by.id) && now.token.unwrap() > raised, "{now}");
    }
    assert_eq!(quorum.release(&mine(&by)).await.unwrap(), Released::Released);
    // A presentation that was on its way all the time creates nothing, at any node.
    for node in &nodes {
        assert_eq!(node.acquire(&mine_at_first).await.unwrap_err().kind(), ErrorKind::Rejected);
    }
    assert_eq!(renewed(&*quorum, &held).await, Renewal::Lost);
    let (_, next) = granted(&*quorum, &claim("a")).await;
    assert!(next.token > raised);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_revokes_with_a_majority_and_does_nothing_without_one() {
    let (mut servers, nodes, quorum) = quorum_of_five().await;
    let (held, _) = granted(&*quorum, &claim("a")).await;
    settled(&nodes, &held).await;
    servers[..2].iter_mut().for_each(RedisServer::kill9);
    let first = by("a");
    assert!(revoked(&*quorum, &held, &first).await <= SHORT, "three are enough");
    assert_eq!(renewed(&*quorum, &held).await, Renewal::Lost);
    // As after a reply that got lost.
    revoked(&*quorum, &held, &first).await;
    let mut second = mine(&first);
    second.token = holder(&*quorum, "a").await.unwrap().token;
    servers[2].kill9();
    let error = quorum.revoke(&second, &by("a")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    for node in &nodes[3..] {
        assert_eq!(holder(&**node, "a").await.unwrap().id, Some(first.id), "nothing was done");
    }
}
