//! The quorum on real servers: round trips, waiting, configuration errors and inspection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use leasehold::admin::{Query, Severity};
use leasehold::store::{Fencing, Store};
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::{ErrorKind, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::{RedisServer, free_port};
use pollster::block_on;

use super::helpers::{Nodes, is_release};
use crate::support::contest::{Contest, url_of};
use crate::support::faults::{connect, lock, ms};
use crate::support::redis_server::{claim, runtime};
use crate::support::store_calls::hold;

#[test]
fn lock_and_unlock_on_five_nodes_take_one_round_trip_each() {
    let (nodes, store, locks) = Nodes::with_store(5);
    let rounds = store.second_rounds();
    let mut last = 0;
    // Renewals would add to the count.
    let mutex = locks.mutex("a").ttl(ms(10_000)).renew(false);
    for _ in 0..10 {
        let guard = lock(&mutex);
        nodes.wait_for_holders("a", 5);
        let token = guard.fencing_token().get();
        assert!(token > last);
        last = token;
        // `token_on_majority`: here, every node stores the token.
        assert_eq!(nodes.tokens("a"), [token; 5]);
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
        nodes.wait_for_holders("a", 0);
    }
    assert_eq!(store.second_rounds(), rounds, "every ballot was accepted");
    assert_eq!(nodes.acquire_counts("a"), [10; 5]);
    for proxy in &nodes.proxies {
        assert_eq!(proxy.count(|command| is_release(command, "a")), 10);
        assert_eq!(proxy.commands().len(), 20, "nothing else was sent");
    }
}

#[test]
fn last_token_ahead_of_the_clock_costs_a_second_round() {
    let (nodes, store, locks) = Nodes::with_store(5);
    let ahead = u64::try_from(clock::wall().as_micros()).unwrap() + 600_000_000;
    // Each node has a different last token, all above the client's ballot.
    for (server, more) in nodes.servers.iter().zip(0_u64..) {
        assert_eq!(server.cli(&["SET", "leasehold:{a}:fence:a", &(ahead + more).to_string()]), "OK");
    }
    let rounds = store.second_rounds();
    let guard = lock(&locks.mutex("a"));
    let token = guard.fencing_token().get();
    assert!(token > ahead + 2, "larger than that of a majority: {token}");
    assert_eq!(store.second_rounds(), rounds + 1);
    nodes.wait_for_majority("a", token);
    assert!(nodes.acquire_counts("a").iter().filter(|count| **count == 2).count() >= 3);
    block_on(guard.unlock()).unwrap();
    // The client remembers the tokens it saw, so one round is enough again.
    let next = lock(&locks.mutex("a"));
    assert!(next.fencing_token().get() > token);
    assert_eq!(store.second_rounds(), rounds + 1);
}

#[test]
fn tokens_grow_across_majorities_that_share_only_one_node() {
    let mut nodes = Nodes::start(3);
    let mut last = 0;
    // The last tokens are minutes apart, so the nodes never agree by chance.
    for (server, minutes) in nodes.servers.iter().zip([1, 2, 3]) {
        let ahead = u64::try_from(clock::wall().as_micros()).unwrap() + minutes * 60_000_000;
        assert_eq!(server.cli(&["SET", "leasehold:{a}:fence:a", &ahead.to_string()]), "OK");
    }
    // Each round pauses a different node and uses a new client.
    for round in 0..6 {
        let away = round % 3;
        nodes.servers[away].pause();
        let guard = lock(&nodes.connect().mutex("a").ttl(ms(5_000)));
        assert!(guard.fencing_token().get() > last, "token_order");
        last = guard.fencing_token().get();
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
        nodes.servers[away].resume();
    }
    nodes.servers.iter_mut().for_each(RedisServer::kill9);
}

#[test]
fn waiter_queues_at_one_node_and_does_not_poll() {
    let nodes = Nodes::start(5);
    let (holder, waiter) = (nodes.connect(), nodes.connect());
    nodes.warm_up(&holder);
    nodes.warm_up(&waiter);
    let guard = lock(&holder.mutex("a"));
    nodes.wait_for_holders("a", 5);
    let mutex = waiter.mutex("a");
    let waiting = std::thread::spawn(move || lock(&mutex));
    let queue_lengths = || -> Vec<String> {
        nodes.servers.iter().map(|server| server.cli(&["LLEN", "leasehold:{a}:queue:a"])).collect()
    };
    eventually("the waiter is queued", || queue_lengths().iter().any(|length| length == "1"));
    nodes.proxies.iter().for_each(leasehold_chaos::proxy::Proxy::forget);
    // A polling waiter would resubmit its claim every 4 to 256 ms.
    block_on(clock::sleep(ms(2_000)));
    assert_eq!(nodes.acquire_counts("a"), [0; 5], "the waiter polled");
    assert_eq!(queue_lengths().iter().filter(|length| **length == "1").count(), 1, "{:?}", queue_lengths());
    let before = guard.fencing_token();
    block_on(guard.unlock()).unwrap();
    let next = waiting.join().unwrap();
    assert!(next.fencing_token() > before);
    assert_eq!(next.status(), Status::Held);
    eventually("all queues are empty", || queue_lengths().iter().all(|length| length == "0"));
    nodes.wait_for_holders("a", 5);
    block_on(next.unlock()).unwrap();
    nodes.wait_for_holders("a", 0);
}

#[test]
fn cancelled_and_timed_out_waiters_leave_nothing() {
    let (nodes, store, locks) = Nodes::with_store(5);
    let guard = lock(&locks.mutex("a"));
    for wait in [1, 5, 20, 60] {
        for _ in 0..5 {
            // One wait times out and one is dropped.
            let waited = block_on(locks.mutex("a").lock_for(ms(wait))).none_if_busy();
            assert!(
                waited.as_ref().map_or_else(|error| error.kind() == ErrorKind::Unknown, Option::is_none),
                "{waited:?}"
            );
            let dropped = clock::now().plus(ms(wait));
            assert!(block_on(clock::timeout_at(dropped, locks.mutex("a").lock())).is_none());
            assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
        }
    }
    block_on(guard.unlock()).unwrap();
    nodes.wait_for_holders("a", 0);
    for server in &nodes.servers {
        assert_eq!(server.cli(&["EXISTS", "leasehold:{a}:queue:a"]), "0", "a waiter is still queued");
    }
    drop(lock(&locks.mutex("a")));
    nodes.wait_for_holders("a", 0);
    // Claims with a tombstone are tracked for a minute, so that their id is not reused.
    eventually("claims are forgotten", || store.remembered() <= 60);
}

#[test]
fn released_claims_leave_no_state() {
    let nodes = Nodes::start(3);
    let (store, locks) = nodes.store();
    for round in 0..300 {
        let guard = lock(&locks.mutex(format!("a{}", round % 7)));
        assert!(store.remembered() >= 1);
        block_on(guard.unlock()).unwrap();
    }
    eventually("every claim is forgotten", || store.remembered() == 0);
}

#[test]
fn sixteen_clients_make_progress_without_overlap() {
    let nodes = Nodes::start(5);
    let contest = Contest::start(&vec![nodes.url(); 16], "a", ms(10_000));
    contest.wait_for_grants(100);
    assert!(contest.stop_and_check() >= 100);
    nodes.wait_for_holders("a", 0);
}

#[test]
fn tie_among_an_even_number_of_nodes_is_resolved() {
    let nodes = Nodes::start(4);
    let contest = Contest::start(&vec![nodes.url(); 4], "a", ms(10_000));
    contest.wait_for_grants(100);
    contest.stop_and_check();
    nodes.wait_for_holders("a", 0);
    // Two claims hold half of the nodes each, so the lock is busy but has no holder.
    let locks = nodes.connect();
    let id = |digit: &str| digit.repeat(32);
    for (server, digit) in nodes.servers.iter().zip(["a", "a", "b", "b"]) {
        server.cli(&["SET", "split", &format!("lh1:{}:1:{{}}", id(digit)), "PX", "4000"]);
    }
    assert!(block_on(locks.mutex("split").try_lock()).none_if_busy().unwrap().is_none());
    assert_eq!(block_on(locks.show("split")).unwrap().holder, None, "half is not a majority");
    let guard = lock(&locks.mutex("split"));
    assert_eq!(guard.status(), Status::Held);
}

#[test]
fn invalid_or_unreachable_quorum_is_rejected() {
    let kind = |url: &str| block_on(leasehold::connect(url)).map(|_| ()).unwrap_err().kind();
    let ports = [(); 3].map(|()| free_port());
    let server = |number: usize| format!("redis://127.0.0.1:{}", ports[number - 1]);
    assert_eq!(kind("quorum:"), ErrorKind::Invalid);
    assert_eq!(kind(&url_of(&[server(1), server(2)])), ErrorKind::Invalid);
    assert_eq!(kind(&url_of(&[server(1), server(2), server(1)])), ErrorKind::Invalid);
    assert_eq!(kind(&url_of(&["memory:".into(), "memory:".into(), "memory:".into()])), ErrorKind::Invalid);
    let mixed_case =
        [server(1), server(2).replace("127.0.0.1", "LOCALHOST"), server(2).replace("127.0.0.1", "localhost")];
    assert_eq!(kind(&url_of(&mixed_case)), ErrorKind::Invalid, "host names are case-insensitive");
    // Excessive nesting, a bad nested URL, and a password in place of the scheme.
    assert_eq!(kind(&"quorum:?node=".repeat(50_000)), ErrorKind::Invalid);
    let quorum_of_rings = url_of(&["ring:?node=nonsense:".into()]);
    let error = block_on(leasehold::connect(&quorum_of_rings)).unwrap_err().to_string();
    assert!(error.contains("no store has the scheme nonsense:"), "{error}");
    let error =
        block_on(leasehold::connect(&url_of(&[server(1).replace("redis://", "hunter2@")]))).unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && !error.to_string().contains("hunter2"), "{error}");
    let unreachable = block_on(leasehold::connect(&url_of(&[server(1), server(2), server(3)]))).unwrap_err();
    assert_eq!(unreachable.kind(), ErrorKind::Unavailable);
    let message = unreachable.to_string();
    let expected =
        format!("0 of 3 answered, 2 are needed; {}: could not connect", [1, 2, 3].map(server).join(", "));
    assert!(message.contains(&expected), "{message}");
    assert_eq!(message.matches(unreachable.advice().unwrap()).count(), 1, "{message}");
}

#[test]
fn node_that_is_down_while_connecting_joins_later() {
    let mut nodes = Nodes::start(5);
    nodes.servers[1].kill9();
    nodes.servers[3].kill9();
    let (store, locks) = nodes.store();
    assert_eq!(store.set_aside().len(), 2);
    let guard = lock(&locks.mutex("a").ttl(ms(3_000)));
    nodes.servers[1].restart();
    nodes.servers[3].restart();
    // The next renewal tops up the nodes that missed the grant.
    nodes.wait_for_holders("a", 5);
    assert_eq!(nodes.tokens("a"), [guard.fencing_token().get(); 5]);
    assert_eq!(store.set_aside().len(), 0);
    block_on(guard.unlock()).unwrap();
    nodes.wait_for_holders("a", 0);
}

#[test]
fn error_reports_the_outcome_of_every_node() {
    let (mut nodes, locks) = Nodes::connected(3);
    nodes.servers[0].kill9();
    nodes.proxies[1].black_hole(true);
    let error = block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "one node granted and one is silent: {error}");
    let outcome = |node: usize| {
        let text = error.to_string();
        let at =
            text.find(&nodes.proxies[node].url()).unwrap_or_else(|| panic!("node {node} is missing: {text}"));
        text[at..].split("; ").next().unwrap().to_owned()
    };
    assert!(outcome(0).contains("connect"), "{error}");
    assert!(outcome(2).contains("granted") || outcome(2).contains("busy"), "{error}");
    assert!(outcome(1).contains("timed out") || outcome(1).contains("set aside"), "{error}");
    assert!(error.to_string().contains("lock a"), "{error}");
}

#[test]
fn inspection_uses_the_majority_and_doctor_checks_each_node() {
    let nodes = Nodes::start(4);
    let locks = nodes.connect();
    assert!(!locks.guarantees().fifo);
    assert_eq!(locks.guarantees().fencing, Fencing::TimeFloor);
    let guard = lock(&locks.mutex("a").label("why"));
    let view = block_on(locks.show("a")).unwrap();
    let holder = view.holder.expect("a majority has the lock");
    assert_eq!(holder.token, Some(guard.fencing_token()));
    assert_eq!(holder.record.unwrap().label.as_deref(), Some("why"));
    // Listings are merged across pages.
    let many: Vec<_> = (0..5).map(|n| lock(&locks.mutex(format!("b{n}")))).collect();
    for guard in &many {
        block_on(guard.extend(ms(30_000))).unwrap();
    }
    nodes.wait_for_holders("b4", 4);
    let mut seen = Vec::new();
    let mut after = None;
    loop {
        let query = Query::Prefix { prefix: b"b".to_vec(), after, limit: 2 };
        let page = block_on(locks.inspect(&query)).unwrap();
        seen.extend(page.items.iter().map(|view| view.name.to_string()));
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(seen, ["b0", "b1", "b2", "b3", "b4"]);
    nodes.servers[2].pause();
    let findings = block_on(locks.diagnose());
    nodes.servers[2].resume();
    let of = |check: &str| {
        findings.iter().find(|finding| finding.check == check).unwrap_or_else(|| panic!("{check}"))
    };
    assert_eq!(of("number of nodes").severity, Severity::Warning, "an even number");
    assert_eq!(of(&format!("node {}", nodes.proxies[0].url())).severity, Severity::Good);
    assert_eq!(of(&format!("node {}", nodes.proxies[2].url())).severity, Severity::Warning);
    let of_a_node = |finding: &&leasehold::admin::Finding| {
        finding.check.starts_with(&format!("{}: ", nodes.proxies[0].url()))
    };
    assert!(findings.iter().any(|finding| of_a_node(&finding)), "each node is diagnosed");
}

#[test]
fn last_token_ignores_a_single_node_that_is_ahead() {
    let nodes = Nodes::start(3);
    let ahead = u64::try_from(clock::wall().as_micros()).unwrap() + 60_000_000;
    assert_eq!(nodes.servers[2].cli(&["SET", "leasehold:{a}:fence:a", &ahead.to_string()]), "OK");
    // The other nodes agree on a token, and the paused one is topped up later.
    nodes.servers[2].pause();
    let locks = nodes.connect();
    let guard = lock(&locks.mutex("a").ttl(ms(10_000)));
    nodes.servers[2].resume();
    nodes.wait_for_holders("a", 3);
    assert!(nodes.tokens("a").iter().any(|token| *token > guard.fencing_token().get()));
    let view = block_on(locks.show("a")).unwrap();
    assert_eq!(view.last_token, Some(guard.fencing_token()));
}

#[test]
fn nodes_can_be_different_kinds_of_store() {
    let server = RedisServer::start();
    let locks = connect(&url_of(&[server.url(), "memory:".into(), "ring:?node=memory:".into()]));
    let guard = lock(&locks.mutex("a"));
    assert!(block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    let token = guard.fencing_token();
    block_on(guard.unlock()).unwrap();
    assert!(lock(&locks.mutex("a")).fencing_token() > token);

    let memories: Vec<Arc<MemoryStore>> = (0..3).map(|_| Arc::new(MemoryStore::new())).collect();
    let node = |(number, store): (usize, &Arc<MemoryStore>)| {
        NodeSource::over(format!("memory:{number}"), store.clone() as Arc<dyn Store>)
    };
    let sources = memories.iter().enumerate().map(node).collect();
    let store = block_on(QuorumStore::connect(sources, runtime())).unwrap();
    let locks = leasehold::Locks::over(store).unwrap();
    let guard = lock(&locks.mutex("a"));
    block_on(guard.unlock()).unwrap();
}

#[test]
fn store_with_a_liveness_file_cannot_be_a_node() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = |file: &str| format!("sqlite:{}", folder.path().join(file).display());
    let memory = |number: usize| {
        NodeSource::over(format!("memory:{number}"), Arc::new(MemoryStore::new()) as Arc<dyn Store>)
    };
    let file = folder.path().join("c.db");
    let open = move || -> leasehold::Result<_> {
        let store = SqliteStore::open(&file, &Options::default())?;
        Ok(Arc::new(store) as Arc<dyn Store>)
    };

    // If detected while connecting, it is an error even if the other nodes form a majority.
    // It is open already and comes first, because connecting waits only briefly once it has a majority.
    let opened = open().unwrap();
    let now = NodeSource::new("sqlite:c", move || Box::pin(std::future::ready(Ok(opened.clone()))));
    let error = block_on(QuorumStore::connect(vec![now, memory(0), memory(1)], runtime())).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    assert!(error.to_string().contains("sqlite:c"), "{error}");
    let url = url_of(&["memory:".into(), sqlite("a.db"), sqlite("b.db")]);
    let error = block_on(async { leasehold::connect(&url).await }).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");

    // If detected later, the node is set aside permanently.
    let tries = Arc::new(AtomicUsize::new(0));
    let count = tries.clone();
    let later = NodeSource::new("sqlite:c", move || {
        let first = count.fetch_add(1, Ordering::SeqCst) == 0;
        let unreachable = Err(leasehold::Error::new(ErrorKind::Unavailable, "not there yet"));
        Box::pin(std::future::ready(if first { unreachable } else { open() }))
    });
    let store = block_on(QuorumStore::connect(vec![memory(0), memory(1), later], runtime())).unwrap();
    eventually("the node is opened", || tries.load(Ordering::SeqCst) == 2);
    let locks = leasehold::Locks::over(store.clone()).unwrap();
    let guard = lock(&locks.mutex("a"));
    assert_eq!(store.set_aside(), [Arc::from("sqlite:c")]);
    let gives_reason =
        |finding: &leasehold::admin::Finding| format!("{finding:?}").contains("life of the process");
    eventually("doctor says why", || block_on(locks.diagnose()).iter().any(gives_reason));
    block_on(guard.unlock()).unwrap();
    assert_eq!(tries.load(Ordering::SeqCst), 2, "the node is not reopened");
}

#[test]
fn claim_gets_a_new_id_on_the_nodes_while_a_release_may_still_arrive() {
    let stores = [(); 3].map(|()| Arc::new(MemoryStore::new()));
    let nodes = stores.iter().zip(["a", "b", "c"]).map(|(store, name)| NodeSource::over(name, store.clone()));
    block_on(async {
        let (quorum, mine) = (QuorumStore::connect(nodes.collect(), runtime()).await.unwrap(), claim("a"));
        let first = hold(&quorum, &mine).await;
        stores[0].inject(Verb::Release, [Fault::Late]);
        quorum.release(&first).await.unwrap();
        assert_ne!(quorum.shown_id(&hold(&quorum, &mine).await), quorum.shown_id(&first));
    });
}
