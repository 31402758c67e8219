//! Calls that overlap with an earlier one: a cancelled acquire, or a release that is still in flight.

use std::sync::Arc;

use leasehold::store::{Acquired, Claim, Held, Store};
use leasehold::stores::memory::{Fault, Verb};
use leasehold::stores::quorum::{NODE_TIMEOUT, QuorumStore};
use leasehold::{ErrorKind, clock};
use leasehold_chaos::eventually;
use pollster::block_on;

use super::helpers::quorum_over;
use crate::gated::{Gated, arrives, claim};
use crate::support::faults::ms;
use crate::support::hooked::Hooked;
use crate::support::store_calls::{busy, hold, queued, release, view};

type Nodes = [Arc<Hooked<Gated>>; 3];

/// A quorum in which another claim holds these nodes.
async fn occupied(indexes: &[usize]) -> (Nodes, Arc<QuorumStore>) {
    let (nodes, holder) = (Nodes::default(), claim());
    for index in indexes {
        assert!(matches!(nodes[*index].memory.acquire(&holder).await, Ok(Acquired::Granted(_))));
    }
    let quorum = quorum_over(&nodes).await;
    (nodes, quorum)
}

/// A quorum whose first node still has a lock that was released. That node's count of acquires starts at 0.
async fn with_leftover() -> (Nodes, Arc<QuorumStore>, Held) {
    let nodes = Nodes::default();
    let quorum = quorum_over(&nodes).await;
    let first = hold(&quorum, &claim()).await;
    nodes[0].delays_releases.send_replace(true);
    release(&quorum, &first).await;
    assert_eq!(view(&nodes[0], &first.name).await.holder.and_then(|holder| holder.id), Some(first.id));
    nodes[0].acquires.send_replace(0);
    (nodes, quorum, first)
}

fn waiters(nodes: &Nodes) -> u64 {
    nodes.iter().map(|node| block_on(view(node, &claim().name)).waiters).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquire_that_is_cancelled_while_it_runs_on_another_thread_leaves_no_waiter() {
    // The claim is preempted at the second node, which then fails. It queues at the first, which has the
    // highest rank for its name.
    let (nodes, quorum) = occupied(&[0]).await;
    let mine = claim().with_queue(true);
    nodes[1].memory.inject(Verb::Acquire, [Fault::Refuse]);
    nodes[1].preempt(true);
    tokio::select! {
        reply = quorum.acquire(&mine) => panic!("the acquire was not preempted: {reply:?}"),
        arrived = arrives(&nodes[1].acquires, 30_000) => assert!(arrived),
    }
    let unanswered = Held::unanswered(&mine);
    let (released, ()) = tokio::join!(quorum.release(&unanswered), async {
        // Give the release a chance to overtake the acquire.
        arrives(&nodes[2].releases, 100).await;
        nodes[1].preempt(false);
    });
    released.unwrap();
    eventually("the claim has tried to queue", || *nodes[0].acquires.borrow() > 1);
    eventually("every request has completed", || quorum.remembered() == 0);
    assert_eq!(waiters(&nodes), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claim_that_is_released_during_its_first_round_does_not_stay_queued() {
    let (nodes, quorum) = occupied(&[1, 2]).await;
    let mine = claim().with_queue(true);
    nodes[1].delays_acquires.send_replace(true);
    // The grant on the first node remains, so the claim would need a second attempt to queue.
    nodes[0].delays_releases.send_replace(true);
    let started = clock::now();
    let acquire = async {
        let reply = quorum.acquire(&mine).await;
        nodes[0].delays_releases.send_replace(false);
        (reply, clock::now().since(started))
    };
    let withdraw = async {
        assert!(arrives(&nodes[1].acquires, 30_000).await);
        let _ = quorum.release(&Held::unanswered(&mine)).await;
    };
    let ((reply, took), (), ()) = tokio::join!(acquire, withdraw, async {
        assert!(arrives(&nodes[0].releases, 30_000).await);
        nodes[1].delays_acquires.send_replace(false);
    });
    // After a stall, the first round may have ended before the release began.
    let is_rejected = matches!(&reply, Err(error) if error.kind() == ErrorKind::Rejected);
    assert!(is_rejected || took >= NODE_TIMEOUT, "{reply:?}");
    eventually("no node has a waiter", || waiters(&nodes) == 0);
}

#[tokio::test]
async fn claim_that_is_resubmitted_does_not_count_a_grant_that_it_is_releasing() {
    let nodes = Nodes::default();
    let (quorum, holder, mine) = (quorum_over(&nodes).await, claim(), claim().with_queue(true));
    let mut holds = Vec::new();
    for node in &nodes {
        holds.push(hold(node, &holder).await);
    }
    let _ = queued(&quorum, &mine).await;
    let queue_node = nodes.iter().position(|node| block_on(view(node, &mine.name)).waiters > 0).unwrap();
    let [slow, other] = [1, 2].map(|step| (queue_node + step) % 3);

    // The waiter wins one more node, and is cancelled while it gives that back.
    nodes[slow].memory.release(&holds[slow]).await.unwrap();
    nodes[slow].delays_releases.send_replace(true);
    tokio::select! {
        _ = quorum.acquire(&mine) => {}
        arrived = arrives(&nodes[slow].releases, 30_000) => assert!(arrived),
    }
    nodes[other].memory.release(&holds[other]).await.unwrap();
    let reply = quorum.acquire(&mine).await;
    assert!(!matches!(reply, Ok(Acquired::Granted(_))), "the pending release would undo this grant");
}

#[tokio::test]
async fn released_lock_that_a_slow_node_still_has_is_not_reported_as_the_holder() {
    let (nodes, quorum, first) = with_leftover().await;

    // Another client cannot know that the lock is not on the failed node too.
    nodes[1].memory.inject(Verb::Acquire, [Fault::Refuse; 2]);
    assert_eq!(busy(&quorum_over(&nodes).await, &claim()).await.id, Some(first.id));
    let mine = claim();
    nodes[2].delays_releases.send_replace(true);
    assert_eq!(quorum.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
    // Nor is the failed attempt, which the last node still has.
    for _ in 0..2 {
        let again = quorum.acquire(&mine).await;
        assert!(!matches!(again, Ok(Acquired::Busy(_))), "{again:?}");
    }
}

#[tokio::test]
async fn try_lock_waits_for_a_needed_node_to_process_a_release() {
    let (nodes, quorum, _) = with_leftover().await;
    nodes[1].memory.inject(Verb::Acquire, [Fault::Refuse]);
    let (mine, started) = (claim(), clock::now());
    let (reply, opened_at) = tokio::join!(quorum.acquire(&mine), async {
        arrives(&nodes[0].acquires, 1_000).await;
        nodes[0].delays_releases.send_replace(false);
        clock::now()
    });
    // After a stall, the slow node is set aside too.
    let stalled = opened_at.since(started) >= NODE_TIMEOUT;
    assert!(matches!(reply, Ok(Acquired::Granted(_))) || stalled, "{reply:?}");
}

#[tokio::test]
async fn reply_that_names_the_real_holder_is_awaited() {
    let (nodes, quorum, _) = with_leftover().await;
    let other = claim();
    hold(&nodes[1], &other).await;
    hold(&nodes[2], &other).await;
    nodes[2].memory.inject(Verb::Acquire, [Fault::Refuse]);
    let reply = quorum.acquire(&claim()).await;
    let names_other = matches!(&reply, Ok(Acquired::Busy(holder)) if holder.id == Some(other.id));
    let asked = *nodes[0].acquires.borrow();
    // After a stall, the slow node is set aside and not asked.
    assert!(names_other && asked == 1 || asked == 0, "{asked} times: {reply:?}");
}

#[tokio::test]
async fn waiter_queues_behind_a_released_lock_that_a_needed_node_still_has() {
    let (nodes, quorum, _) = with_leftover().await;
    nodes[1].memory.inject(Verb::Acquire, [Fault::Refuse]);
    let reply = quorum.acquire(&claim().with_queue(true)).await;
    // After a stall, the slow node is set aside and not asked.
    assert!(matches!(reply, Ok(Acquired::Queued(_))) || *nodes[0].acquires.borrow() == 0, "{reply:?}");
}

#[tokio::test]
async fn node_that_replies_again_gets_its_missed_releases_without_waiting_for_a_probe() {
    let nodes = Nodes::default();
    let quorum = quorum_over(&nodes).await;
    let first = hold(&quorum, &claim()).await;
    let started = clock::now();
    nodes[0].memory.inject(Verb::Release, [Fault::Refuse]);
    release(&quorum, &first).await;
    // With a second node set aside, all are asked.
    nodes[1].memory.inject(Verb::Acquire, [Fault::Refuse; 2]);
    let _ = quorum.acquire(&claim()).await;
    // This claim waits for half a second, and the first probe comes later.
    let reply = quorum.acquire(&Claim::new(first.name, clock::claim_id(), ms(2_000))).await;
    let is_granted = matches!(reply, Ok(Acquired::Granted(_)));
    let stalled = clock::now().since(started) >= NODE_TIMEOUT && *nodes[0].acquires.borrow() < 10;
    assert!(is_granted || stalled, "{reply:?}");
}
