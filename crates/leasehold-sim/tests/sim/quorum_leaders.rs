//! Clients that rank a quorum's nodes differently, so that several queues each lack a majority.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::sleep;
use leasehold::store::{Claim, ClaimId, HAND_OFF_TTL, Held};
use leasehold::{ErrorKind, NoneIfBusy, Retry};
use leasehold_sim::backend::Layout;
use leasehold_sim::machine::elapsed;
use leasehold_sim::network::{crash, set_distance, take_down};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};

use crate::fleet::{Fleet, WORK, name, with_fleet};
use crate::quorum_queue::{occupy, try_lock};
use crate::setup::holders;

/// Spreads `count` clients over the first `queues` nodes, and takes the other nodes down.
async fn split(fleet: &Rc<Fleet>, queues: usize, count: usize, distances: &[Duration]) -> Vec<Rc<Process>> {
    let mut clients = Vec::new();
    for (number, distance) in (0..count).zip(distances.iter().cycle()) {
        let client = fleet.client_ranking(number % queues).await;
        (0..queues).for_each(|node| set_distance(client.machine, fleet.server(node), *distance));
        clients.push(client);
    }
    (queues..fleet.nodes.len()).for_each(|node| take_down(fleet.server(node), secs(3600)));
    clients
}

/// Starts a call, which returns whether it got the lock.
fn call(
    fleet: &Rc<Fleet>,
    client: &Rc<Process>,
    ttl: Duration,
    limit: Duration,
) -> impl Future<Output = bool> + use<> {
    let fleet = fleet.clone();
    client.run(async move |it| {
        let Some(guard) = it.locks.mutex("a").ttl(ttl).lock_for(limit).await.none_if_busy().unwrap() else {
            return false;
        };
        assert!(guard.remaining() > ttl.min(HAND_OFF_TTL) / 3, "only {:?} is left", guard.remaining());
        fleet.work(guard).await;
        true
    })
}

/// Lets each client queue at its own node for a second, and then frees the lock.
async fn line_up(
    fleet: &Rc<Fleet>,
    clients: &[Rc<Process>],
    ttl: Duration,
    limit: Duration,
) -> Vec<impl Future<Output = bool> + use<>> {
    let guard = try_lock(&clients[0]).await.unwrap().unwrap();
    let calls = clients.iter().map(|client| call(fleet, client, ttl, secs(1) + limit)).collect();
    sleep(secs(1)).await;
    clients[0].run(async |_| guard.unlock().await.unwrap()).await;
    calls
}

/// All waiters must be served within twenty round trips for each.
fn all_are_served(nodes: usize, queues: usize, waiters: u32, ttl: Duration, distances: Vec<Duration>) {
    with_fleet(nodes, async move |fleet| {
        let clients = split(&fleet, queues, waiters as usize, &distances).await;
        let limit = *distances.iter().max().unwrap() * 2 * 20 * waiters;
        join_all(line_up(&fleet, &clients, ttl, limit).await).await;
        assert_eq!(fleet.grants.borrow().len(), clients.len(), "{queues} queues on {nodes} nodes");
    });
}

#[test]
fn queues_merge_even_if_that_takes_several_leases() {
    // How long a merge takes depends on the ids that are drawn.
    for (waiters, distance) in [(24, 50), (24, 60), (30, 60)] {
        all_are_served(3, 2, waiters, secs(1), vec![ms(distance)]);
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn queues_of_distant_clients_merge() {
    all_are_served(3, 2, 18, secs(30), vec![ms(150)]);
}

#[test]
#[ignore = "needs cpu-time"]
fn three_queues_and_long_ones_merge() {
    all_are_served(3, 3, 36, secs(1), vec![ms(25)]);
    all_are_served(5, 3, 18, secs(1), vec![ms(2), ms(40)]);
    all_are_served(3, 2, 100, secs(1), vec![ms(1), ms(25), ms(25)]);
}

#[test]
fn leader_does_not_wait_for_one_that_outranks_it() {
    with_fleet(3, async |fleet| {
        let clients = split(&fleet, 2, 2, &[ms(1)]).await;
        for _ in 0..10 {
            let began = elapsed();
            let calls: Vec<_> = clients.iter().map(|client| fleet.call(client, secs(5))).collect();
            assert_eq!(join_all(calls).await, [true; 2]);
            assert!(elapsed() < began + WORK * 2 + ms(200));
            sleep(secs(2)).await;
        }
    });
}

#[test]
fn leader_runs_out_of_patience_across_its_calls() {
    with_fleet(3, async |fleet| {
        let clients = split(&fleet, 2, 1, &[ms(1)]).await;
        occupy(0, ms(200)).await;
        occupy(1, secs(8)).await;
        let waiter = call(&fleet, &clients[0], secs(1), secs(20));
        sleep(secs(2)).await;
        let before = fleet.requests();
        sleep(secs(5)).await;
        assert_eq!(fleet.requests(), before, "the waiter still polls");
        assert!(waiter.await);
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn waiters_that_give_up_during_a_merge_leave_nothing_behind() {
    for limit in [ms(1500), ms(1620), ms(1740)] {
        with_fleet(3, async move |fleet| {
            let clients = split(&fleet, 2, 30, &[ms(25)]).await;
            let (calls, began) = (line_up(&fleet, &clients, secs(2), limit).await, elapsed());
            assert!(join_all(calls).await.contains(&false));
            assert!(elapsed() < began + limit + secs(1));
            sleep(ms(200)).await;
            assert!(try_lock(&clients[0]).await.unwrap().is_some());
        });
    }
}

/// Makes the next waiter lead for ten seconds: it is handed node 0, while rivals with larger ids take turns on node 1.
async fn start_long_merge() -> impl Future<Output = ()> {
    const RIVALS: u128 = 25;
    fn rival(number: u128) -> Claim {
        Claim::new(name(), ClaimId::from_bytes((u128::MAX - number).to_be_bytes()), secs(30)).with_queue(true)
    }
    occupy(0, ms(200)).await;
    let turns = Process::start(Layout::Node(1)).await.run(async |it| {
        for first in 0..RIVALS {
            for number in first..RIVALS {
                let _place = it.store.acquire(&rival(number)).await.unwrap();
            }
            sleep(ms(400)).await;
            it.store.release(&Held::unanswered(&rival(first))).await.unwrap();
        }
    });
    sleep(ms(100)).await;
    turns
}

#[test]
fn leader_keeps_its_node_across_its_calls() {
    with_fleet(3, async |fleet| {
        let clients = split(&fleet, 2, 1, &[ms(1)]).await;
        let _merge = start_long_merge().await;
        let leader = call(&fleet, &clients[0], secs(2), secs(60));
        sleep(ms(300)).await;
        let claims = holders(&*fleet.nodes[0], &name());
        assert_eq!(claims.len(), 1);
        sleep(secs(8)).await;
        assert_eq!(holders(&*fleet.nodes[0], &name()), claims);
        assert!(leader.await);
    });
}

#[test]
fn dead_leader_blocks_no_longer_than_a_hand_off() {
    with_fleet(3, async |fleet| {
        let clients = split(&fleet, 2, 2, &[ms(1)]).await;
        let _merge = start_long_merge().await;
        let _leader = call(&fleet, &clients[0], secs(3600), secs(60));
        sleep(secs(9)).await;
        crash(clients[0].machine);
        assert!(fleet.call(&clients[1], HAND_OFF_TTL + secs(5)).await);
    });
}

#[test]
fn time_as_a_leader_counts_against_a_retry_policy() {
    with_fleet(3, async |fleet| {
        let clients = split(&fleet, 2, 1, &[ms(1)]).await;
        let _merge = start_long_merge().await;
        let (began, retry) = (elapsed(), Retry::constant(ms(50)).at_most(40));
        let result =
            clients[0].run(async |it| it.locks.mutex("a").ttl(secs(6)).retry(retry).lock().await).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Busy);
        assert!(
            (secs(2)..secs(4)).contains(&elapsed().saturating_sub(began)),
            "{:?}",
            elapsed().saturating_sub(began)
        );
    });
}
