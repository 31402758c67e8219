//! A quorum with failing nodes, lost or late messages, and partitions. Holders must never overlap, tokens
//! must grow, and nothing may be left behind.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::Duration;

use leasehold::admin::{Handle, Record};
use leasehold::store::{Acquired, Claim, Held, Name, Renewal, Store};
use leasehold::stores::quorum::NODE_TIMEOUT;
use leasehold::{ErrorKind, Guard, Locks, Loss, NoneIfBusy, Released, Retry, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use super::helpers::{Nodes, is_acquire, is_release};
use crate::support::contest::{Contest, url_of};
use crate::support::faults::{connect, in_time, lock, ms};

const TTL: Duration = Duration::from_secs(3);

/// Three clients contend for a lock before, during and after a fault. All servers must end up empty.
fn contend_during_fault(inject: impl FnOnce(&mut Nodes), recover: impl FnOnce(&mut Nodes)) {
    let mut nodes = Nodes::start(5);
    let contest = Contest::start(&vec![nodes.url(); 3], "a", TTL);
    contest.wait_for_grants(20);
    inject(&mut nodes);
    contest.wait_for_grants(60);
    recover(&mut nodes);
    contest.wait_for_grants(20);
    contest.stop_and_check();
    // `no_orphan`: anything left on a failed node expires within one TTL of its recovery.
    nodes.wait_for_holders("a", 0);
}

#[track_caller]
fn loss_of(guard: &Guard) -> Loss {
    in_time("the loss is reported", guard.lost())
}

#[test]
fn two_nodes_killed_and_restarted_empty() {
    contend_during_fault(
        |nodes| nodes.servers[1..3].iter_mut().for_each(RedisServer::kill9),
        |nodes| nodes.servers[1..3].iter_mut().for_each(RedisServer::restart),
    );
}

#[test]
fn one_node_restarted_empty_twice() {
    contend_during_fault(|nodes| nodes.servers[4].restart(), |nodes| nodes.servers[4].restart());
}

#[test]
fn one_node_replies_with_garbage() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || {
                let (mut client, mut buffer) = (client, [0; 4096]);
                while client.read(&mut buffer).is_ok_and(|read| read > 0) {
                    if client.write_all(b"\x00\xffHTTP/1.1 400 Bad Request\r\n\r\n:17\r\n*-7\r\n").is_err() {
                        return;
                    }
                }
            });
        }
    });
    let nodes = Nodes::start(5);
    // One client gets garbage from the start, and the other from halfway through.
    let mut urls: Vec<_> = nodes.proxies.iter().map(Proxy::url).collect();
    urls[0] = format!("redis://127.0.0.1:{port}");
    let contest = Contest::start(&[nodes.url(), url_of(&urls)], "a", TTL);
    contest.wait_for_grants(20);
    nodes.proxies[0].set_upstream(port);
    nodes.proxies[0].cut_all();
    contest.wait_for_grants(40);
    contest.stop_and_check();
    eventually("nothing is left", || nodes.holders("a").iter().all(|(node, _)| *node == 0));
}

#[test]
fn locking_fails_without_a_majority_and_resumes_with_one() {
    let (mut nodes, locks) = Nodes::connected(5);
    nodes.servers[..3].iter_mut().for_each(RedisServer::kill9);
    for _ in 0..3 {
        let error = block_on(locks.mutex("a").ttl(TTL).try_lock()).none_if_busy().unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Unknown | ErrorKind::Unavailable), "{error}");
    }
    nodes.servers[0].restart();
    let mutex = locks.mutex("a").ttl(TTL);
    eventually("locking works again", || {
        block_on(mutex.try_lock())
            .none_if_busy()
            .is_ok_and(|guard| guard.is_some_and(|guard| guard.status() == Status::Held))
    });
}

#[test]
fn stalled_node_causes_no_delay() {
    let (nodes, store, locks) = Nodes::with_store(5);
    nodes.servers[2].pause();
    // Even before the node is set aside, a majority is enough.
    let lasts_a_timeout = |_: &u32| {
        let started = clock::now();
        block_on(lock(&locks.mutex("a")).unlock()).unwrap();
        clock::now().since(started) >= NODE_TIMEOUT
    };
    // A stall of the machine delays one round, and waiting for the node would delay them all.
    let slow = (0..40).filter(lasts_a_timeout).count();
    assert!(slow < 20, "{slow} of 40 rounds waited for the node");
    eventually("the node is set aside", || store.set_aside().len() == 1);
    nodes.proxies[2].forget();
    block_on(lock(&locks.mutex("b")).unlock()).unwrap();
    assert_eq!(nodes.acquire_counts("b")[2], 0, "nothing is sent to a node that is set aside");
    nodes.servers[2].resume();
    eventually("the node is back in service", || store.set_aside().is_empty());
    // Claims that the node grants on resuming are released.
    nodes.wait_for_holders("a", 0);
}

#[test]
fn grant_that_arrives_after_the_claim_failed_is_released() {
    let (nodes, locks) = Nodes::connected(5);
    // With three of five nodes busy, the claim fails as soon as they reply.
    nodes.occupy("a", 0..3);
    let held = nodes.proxies[3].inject(Fault::HoldReply, |command| is_acquire(command, "a"));
    assert!(block_on(locks.mutex("a").ttl(TTL).try_lock()).none_if_busy().unwrap().is_none());
    held.wait();
    assert!(!nodes.servers[3].cli(&["GET", "a"]).is_empty(), "the node granted the claim");
    held.release();
    // The release is sent in the background, well before the TTL expires.
    nodes.proxies[3].wait_for(1, |command| is_release(command, "a"));
    eventually("the late grant is released", || nodes.servers[3].cli(&["GET", "a"]).is_empty());
    eventually("the other grant is released", || nodes.servers[4].cli(&["GET", "a"]).is_empty());
}

#[test]
fn request_that_arrives_after_the_claim_failed_has_no_effect() {
    let (nodes, locks) = Nodes::connected(5);
    nodes.occupy("a", 0..3);
    let held = nodes.proxies[3].inject(Fault::HoldRequest, |command| is_acquire(command, "a"));
    assert!(block_on(locks.mutex("a").ttl(ms(60_000)).try_lock()).none_if_busy().unwrap().is_none());
    held.wait();
    // The connection breaks, but its request is still delivered later.
    held.cut_client();
    eventually("the node has a tombstone", || {
        !nodes.servers[3].cli(&["KEYS", "leasehold:{a}:gone:*"]).is_empty()
    });
    held.release();
    eventually("the request is delivered", || held.happened());
    block_on(clock::sleep(ms(50)));
    assert_eq!(nodes.servers[3].cli(&["GET", "a"]), "", "`no_orphan`");
}

#[test]
fn lost_release_of_a_failed_claim_is_retried() {
    let (nodes, locks) = Nodes::connected(5);
    nodes.occupy("a", 0..3);
    let lost = nodes.proxies[4].inject(Fault::CutBeforeRequest, |command| is_release(command, "a"));
    assert!(block_on(locks.mutex("a").ttl(ms(60_000)).try_lock()).none_if_busy().unwrap().is_none());
    lost.wait();
    // With a TTL of a minute, only a retry frees the node in time.
    eventually("the grant is released", || nodes.servers[4].cli(&["GET", "a"]).is_empty());
}

#[test]
fn missed_release_of_an_extended_lease_is_sent_when_the_node_returns() {
    let (nodes, store, locks) = Nodes::with_store(3);
    let guard = lock(&locks.mutex("a").ttl(TTL));
    nodes.wait_for_holders("a", 3);
    let left = || nodes.servers[2].cli(&["PTTL", "a"]).parse::<u64>().unwrap();
    eventually("the last node extends the lease", || {
        // A slow node may be set aside briefly and miss this renewal.
        block_on(guard.extend(TTL * 200)).unwrap();
        left() > 100_000
    });
    nodes.proxies[2].refuse(true);
    nodes.proxies[2].cut_all();
    eventually("the node is set aside", || !store.set_aside().is_empty());
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    // Outlast the original TTL.
    block_on(clock::sleep(TTL + ms(3_000)));
    assert!(left() > 100_000);
    nodes.proxies[2].refuse(false);
    nodes.wait_for_holders("a", 0);
}

#[test]
fn lock_is_lost_only_when_a_majority_loses_it() {
    let (nodes, locks) = Nodes::connected(5);
    let guard = lock(&locks.mutex("a").ttl(TTL));
    nodes.wait_for_holders("a", 5);
    for node in [0, 1] {
        nodes.servers[node].cli(&["DEL", "a"]);
    }
    // Three of five nodes renew. The other two are topped up, with new tokens because the old one is used.
    block_on(guard.extend(TTL)).unwrap();
    nodes.wait_for_holders("a", 5);
    let token = guard.fencing_token().get();
    assert!(nodes.tokens("a").iter().all(|other| *other >= token));
    assert_eq!(nodes.tokens("a")[2..], [token; 3]);
    // Overwrite rather than delete, or a concurrent renewal could top the nodes up again.
    nodes.occupy("a", [0, 2, 4]);
    let lost = loss_of(&guard);
    assert_eq!(lost, Loss::Removed);
    assert_eq!(guard.status(), Status::Lost);
}

#[test]
fn dropping_a_lost_guard_releases_the_remaining_nodes() {
    const LONG: Duration = Duration::from_secs(600);
    let (nodes, locks) = Nodes::connected(5);
    let guard = lock(&locks.mutex("a").ttl(LONG));
    nodes.wait_for_holders("a", 5);
    nodes.occupy("a", [0, 2, 4]);
    // Detect the loss now instead of at the next renewal, in a minute.
    block_on(guard.extend(LONG)).unwrap_err();
    assert_eq!(loss_of(&guard), Loss::Removed);
    drop(guard);
    // Well before the leases expire.
    nodes.wait_for_holders("a", 3);
}

#[test]
fn renewal_counts_all_nodes_not_only_those_that_granted() {
    let (nodes, locks) = Nodes::connected(5);
    // Only three nodes grant. Two of those are a majority of the grants, but not of the nodes.
    nodes.occupy("a", 3..5);
    let guard = lock(&locks.mutex("a").ttl(TTL));
    nodes.proxies[2].black_hole(true);
    let lost = loss_of(&guard);
    assert_eq!(lost, Loss::Expired, "only two of five nodes renewed");
    nodes.proxies[2].black_hole(false);
}

#[test]
fn short_renewal_does_not_time_out_the_rest_of_its_batch() {
    let (nodes, store, _locks) = Nodes::with_store(3);
    let take = |name: &str| {
        let claim = Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL);
        let Ok(Acquired::Granted(grant)) = block_on(store.acquire(&claim)) else { panic!("not granted") };
        Held::new(&claim, &grant)
    };
    let (persistent, mut ending) = (take("a"), take("b"));
    // The keeper requests this little shortly before the maximum hold time.
    ending.extend = Some(ms(60));
    nodes.proxies.iter().for_each(|proxy| proxy.delay_replies(ms(50)));
    let replies = block_on(store.renew(&[persistent, ending]));
    assert!(matches!(replies[0], Ok(Renewal::Renewed(_))), "{replies:?}");
}

#[test]
fn nodes_that_missed_the_grant_are_topped_up() {
    let (mut nodes, store, locks) = Nodes::with_store(5);
    nodes.servers[..2].iter_mut().for_each(RedisServer::kill9);
    let guard = lock(&locks.mutex("a").ttl(TTL));
    nodes.servers[..2].iter_mut().for_each(RedisServer::restart);
    eventually("the nodes are back in service", || store.set_aside().is_empty());
    nodes.wait_for_holders("a", 5);
    eventually("all nodes have the same token", || nodes.tokens("a") == [guard.fencing_token().get(); 5]);
    // The lock now survives the failure of two other nodes.
    nodes.proxies[3].black_hole(true);
    nodes.proxies[4].black_hole(true);
    block_on(clock::sleep(TTL));
    eventually("the lock is held", || guard.status() == Status::Held);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}

#[test]
fn waiter_with_tombstones_on_the_other_nodes_still_gets_the_lock() {
    let nodes = Nodes::start(3);
    let holder = nodes.connect();
    let (store, locks) = nodes.store();
    nodes.warm_up(&locks);
    let guard = lock(&holder.mutex("a").ttl(ms(60_000)));
    nodes.wait_for_holders("a", 3);
    let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), ms(60_000)).with_queue(true);
    let claim = claim.with_record(Record::of_this_process().encode().into());
    let waits = |reply: &leasehold::Result<Acquired>| matches!(reply, Ok(Acquired::Queued(_)));
    assert!(waits(&block_on(store.acquire(&claim))));
    let is_queued = |server: &RedisServer| server.cli(&["LLEN", "leasehold:{a}:queue:a"]) == "1";
    for _ in 0..2 {
        let mut queue_node = 0;
        eventually("the claim is queued at exactly one node", || {
            let there: Vec<usize> = (0..3).filter(|node| is_queued(&nodes.servers[*node])).collect();
            queue_node = there.first().copied().unwrap_or_default();
            there.len() == 1
        });
        let tombstones = |node: usize| nodes.servers[node].cli(&["KEYS", "leasehold:{a}:gone:*"]);
        // Prefer a node without a tombstone.
        let node =
            (0..3).filter(|node| *node != queue_node).min_by_key(|node| tombstones(*node).len()).unwrap();
        let before = tombstones(node);
        let cut = nodes.proxies[node].inject(Fault::HoldRequest, |command| is_acquire(command, "a"));
        let resubmit = std::thread::spawn({
            let (store, claim) = (store.clone(), claim.clone());
            move || block_on(store.acquire(&claim))
        });
        cut.wait();
        // Break the connection just after the other nodes have replied busy.
        block_on(clock::sleep(ms(30)));
        cut.cut_client();
        let reply = resubmit.join().unwrap();
        assert!(waits(&reply), "{reply:?}");
        eventually("the node has a tombstone", || tombstones(node) != before);
        cut.release();
        eventually("the node is back", || store.set_aside().is_empty());
    }
    // A majority decides the release and the grant, so the last node may still have the old holder.
    let other = (0..3).find(|node| !is_queued(&nodes.servers[*node])).unwrap();
    let late = nodes.proxies[other].inject(Fault::HoldRequest, |command| is_release(command, "a"));
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let is_granted = || match block_on(store.acquire(&claim)) {
        Ok(reply) => matches!(reply, Acquired::Granted(_)),
        Err(error) => {
            assert!(error.is_transient(), "{error}");
            false
        }
    };
    eventually("the claim is granted", is_granted);
    late.wait();
    late.release();
    // No keeper renews this claim, so only another request brings it to that node.
    eventually("every node has the claim", || {
        let holders = nodes.holders("a");
        is_granted()
            && holders.len() == 3
            && holders.iter().all(|(_, value)| value[..36] == holders[0].1[..36])
    });
}

/// Takes the lock `a` while the third node is down, converts it to a handle, and restarts the node.
fn handle_on_two_of_three() -> (Nodes, Locks, Handle) {
    let mut nodes = Nodes::start(3);
    nodes.servers[2].kill9();
    let locks = nodes.connect();
    let handle = block_on(lock(&locks.mutex("a").label("nightly").ttl(ms(60_000))).hand_over()).unwrap();
    nodes.servers[2].restart();
    nodes.servers[2].end_default_grace();
    nodes.wait_for_holders("a", 2);
    (nodes, locks, handle)
}

#[test]
fn renewal_by_handle_tops_up_missing_nodes() {
    let (mut nodes, _, handle) = handle_on_two_of_three();
    let renewed = |locks: &Locks| {
        let reply = block_on(locks.renew(&handle, ms(60_000)));
        assert!(matches!(reply, Ok(Renewal::Renewed(_))), "{reply:?}");
    };
    eventually("every node has the lock", || {
        // Acts as a process that exits right after renewing. A slow node is left for the next renewal.
        renewed(&nodes.connect());
        nodes.holders("a").len() == 3
    });
    let values = nodes.holders("a");
    assert!(
        values.iter().all(|(_, value)| *value == values[0].1),
        "token and record are the same: {values:?}"
    );
    // The lock now survives the failure of another node.
    nodes.servers[1].kill9();
    let last = nodes.connect();
    renewed(&last);
    assert_eq!(block_on(last.release(&handle)).unwrap(), Released::Released);
    eventually("the lock is free", || {
        [0, 2].iter().all(|node| nodes.servers[*node].cli(&["GET", "a"]).is_empty())
    });
}

#[test]
fn release_covers_nodes_topped_up_by_another_process() {
    let (nodes, locks, handle) = handle_on_two_of_three();
    eventually("another process tops up the third node", || {
        let reply = block_on(nodes.connect().renew(&handle, ms(600_000)));
        assert!(matches!(reply, Ok(Renewal::Renewed(_))), "{reply:?}");
        nodes.holders("a").len() == 3
    });
    assert_eq!(block_on(locks.release(&handle)).unwrap(), Released::Released);
    eventually("the lock is free", || nodes.holders("a").is_empty());
}

#[test]
fn renewal_by_handle_deducts_the_time_spent_topping_up() {
    let (nodes, _, handle) = handle_on_two_of_three();
    let unanswered = nodes.proxies[2].inject(Fault::HoldRequest, |command| is_acquire(command, "a"));
    let renewing = nodes.connect();
    let renewal = std::thread::spawn(move || block_on(renewing.renew(&handle, ms(60_000))));
    unanswered.wait();
    // The leases keep running while the top-up times out.
    let Ok(Renewal::Renewed(left)) = renewal.join().unwrap() else { panic!("not renewed") };
    assert!(left + NODE_TIMEOUT <= ms(60_000), "{left:?}");
    unanswered.release();
}

#[test]
fn top_up_that_arrives_after_the_release_has_no_effect() {
    let (nodes, _locks, handle) = handle_on_two_of_three();
    let other: Vec<_> = nodes.servers.iter().map(RedisServer::url).collect();
    let (renewing, releasing) = (nodes.connect(), connect(&url_of(&other)));
    let late = nodes.proxies[2].inject(Fault::HoldRequest, |command| is_acquire(command, "a"));
    let renewal = std::thread::spawn({
        let handle = handle.clone();
        move || block_on(renewing.renew(&handle, ms(60_000)))
    });
    late.wait();
    assert_eq!(block_on(releasing.release(&handle)).unwrap(), Released::Released);
    late.release();
    let renewed = renewal.join().unwrap();
    assert!(matches!(renewed, Ok(Renewal::Renewed(_))), "the renewal came first: {renewed:?}");
    assert!(nodes.holders("a").is_empty(), "`no_orphan`: {:?}", nodes.holders("a"));
}

#[test]
fn grants_slower_than_the_ttl_are_not_accepted() {
    let (nodes, locks) = Nodes::connected(5);
    nodes.proxies.iter().for_each(|proxy| proxy.delay_replies(ms(300)));
    let outcome = block_on(locks.mutex("a").ttl(ms(240)).renew(false).retry(Retry::never()).lock());
    let error = outcome.expect_err("the lease has already expired");
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    nodes.proxies.iter().for_each(|proxy| proxy.delay_replies(Duration::ZERO));
}

#[test]
fn partition_moves_the_lock_to_the_majority_side() {
    let nodes = Nodes::start(5);
    // A second client's route to the same servers.
    let other_proxies: Vec<Proxy> = nodes.servers.iter().map(|server| Proxy::start(server.port())).collect();
    let here = nodes.connect();
    let there = connect(&url_of(&other_proxies.iter().map(Proxy::url).collect::<Vec<_>>()));
    nodes.warm_up(&here);
    let guard = lock(&here.mutex("a").ttl(TTL));
    nodes.wait_for_holders("a", 5);
    // The holder reaches two nodes, and the second client the other three.
    nodes.proxies[2..].iter().for_each(|proxy| proxy.black_hole(true));
    other_proxies[..2].iter().for_each(|proxy| proxy.black_hole(true));
    let next = std::thread::spawn(move || {
        let guard = lock(&there.mutex("a").ttl(TTL));
        (clock::now(), guard)
    });
    assert_eq!(loss_of(&guard), Loss::Expired);
    let (granted_at, next) = next.join().unwrap();
    assert!(granted_at >= guard.valid_until(), "the leases overlap");
    assert!(next.fencing_token() > guard.fencing_token());
    let result = block_on(here.mutex("a").ttl(TTL).try_lock()).none_if_busy();
    assert!(!matches!(result, Ok(Some(_))), "a minority grants nothing: {result:?}");
    nodes.proxies[2..].iter().for_each(|proxy| proxy.black_hole(false));
    other_proxies[..2].iter().for_each(|proxy| proxy.black_hole(false));
    eventually("the lock is held", || next.status() == Status::Held);
    block_on(next.unlock()).unwrap();
}

#[test]
fn node_with_a_clock_far_ahead_does_not_affect_tokens() {
    // One of five nodes is two hours ahead, so the others would reject its tokens as ballots.
    let mut nodes = Nodes::start(4);
    let skewed = RedisServer::builder().own_clock().start();
    skewed.set_clock_offset(2 * 3600 * 1_000_000);
    nodes.proxies.push(Proxy::start(skewed.port()));
    nodes.servers.push(skewed);
    let two_hours = u64::try_from(clock::wall().as_micros()).unwrap() + 2 * 3_600_000_000;
    nodes.servers[4].cli(&["SET", "leasehold:{a}:fence:a", &two_hours.to_string()]);
    // The skewed node is always among the first three to reply.
    nodes.proxies[..2].iter().for_each(|proxy| proxy.delay_replies(ms(5)));
    let locks = nodes.connect();
    let mut last = 0;
    for _ in 0..5 {
        let guard = lock(&locks.mutex("a").ttl(TTL));
        let token = guard.fencing_token().get();
        assert!(token > last && token < two_hours);
        last = token;
        nodes.wait_for_majority("a", token);
        block_on(guard.unlock()).unwrap();
        nodes.wait_for_holders("a", 0);
    }
}

#[test]
fn skewed_node_that_replies_first_does_not_prevent_locking() {
    // The skewed node is always part of the first majority. It either rejects every ballot or prompts one
    // that the other nodes reject.
    for offset in [2 * 3600 * 1_000_000, -2 * 3600 * 1_000_000] {
        let skewed = RedisServer::builder().own_clock().start();
        skewed.set_clock_offset(offset);
        let mut nodes = Nodes::start(2);
        nodes.proxies.insert(0, Proxy::start(skewed.port()));
        nodes.servers.insert(0, skewed);
        let (store, locks) = nodes.store();
        nodes.warm_up(&locks);
        nodes.proxies[1..].iter().for_each(|proxy| proxy.delay_replies(ms(20)));
        let mut last = 0;
        for _ in 0..5 {
            let guard = lock(&locks.mutex("a"));
            let token = guard.fencing_token().get();
            assert!(token > last);
            last = token;
            nodes.wait_for_majority("a", token);
            block_on(guard.unlock()).unwrap();
            nodes.wait_for_holders("a", 0);
        }
        assert_eq!(store.set_aside().len(), 0);
    }
}
