//! A rush on one lock in Consul.

use futures_util::future::{join, join_all};
use leasehold::Mode;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Acquired, Claim, Held, Withdrawal};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::consul::Consul;
use leasehold_sim::{network, scripted};

use crate::claims::{claim, take};
use crate::goodput::{Clients, ONE_OF_THREE};
use crate::setup::{enqueue, on_one};

fn rush(processes: usize) {
    scripted(async move {
        let consul = Consul::with_query("?durable_sessions=no");
        let clients = Clients::start(consul.clone(), processes, ONE_OF_THREE).await;
        let capacity = clients.capacity().await;
        let goodput = clients.goodput(capacity * 10, ms(400)).await;
        assert!(goodput * 2 >= capacity, "{goodput} of {capacity}");
        sleep(secs(2)).await;
        assert_eq!(consul.keys().into_iter().find(|key| key.contains(".lock")), None);
    });
}

#[test]
fn semaphore_keeps_granting_to_one_process() {
    rush(1);
}

#[test]
#[ignore = "needs cpu-time"]
fn semaphore_keeps_granting_to_several_processes() {
    rush(4);
}

fn waiter(mode: Mode) -> Claim {
    claim("a", secs(60)).with_mode(mode).with_renewals(true).with_queue(true)
}

#[test]
fn new_claim_never_passes_the_queue() {
    on_one(Consul::start, async |_, process| {
        let other = Process::start(process.layout.clone()).await;
        let (ours, theirs) = (&*process.store, &*other.store);
        let writer = take(theirs, &waiter(Mode::Exclusive)).await;
        let queue = [ONE_OF_THREE; 5].map(waiter);
        for claim in &queue {
            enqueue(theirs, claim).await;
        }
        theirs.release(&writer).await.unwrap();
        let passes =
            async || matches!(ours.acquire(&waiter(ONE_OF_THREE)).await.unwrap(), Acquired::Granted(_));
        assert!(!passes().await, "three waiters are admitted");
        theirs.release(&Held::queued(&queue[4], 0)).await.unwrap();
        assert!(!passes().await, "that waiter was not admitted");
        theirs.release(&take(theirs, &queue[0]).await).await.unwrap();
        assert!(!passes().await, "that waiter has used its turn");
        theirs.release(&Held::queued(&queue[1], 0)).await.unwrap();
        assert!(!passes().await, "that waiter's turn goes to the next");
    });
}

#[test]
fn leaving_waiter_enters_only_if_that_delays_nobody_ahead() {
    on_one(Consul::start, async |_, process| {
        let store = &*process.store;
        let writer = take(store, &waiter(Mode::Exclusive)).await;
        let queue = [ONE_OF_THREE; 5].map(waiter);
        for claim in &queue {
            enqueue(store, claim).await;
        }
        store.release(&writer).await.unwrap();
        let withdraw = async |at: usize| store.withdraw(&Held::queued(&queue[at], 0)).await.unwrap();
        assert!(matches!(withdraw(3).await, Withdrawal::Left));
        assert!(matches!(withdraw(2).await, Withdrawal::Granted(_)));
        assert!(matches!(withdraw(4).await, Withdrawal::Left));
    });
}

#[test]
fn leaving_waiter_does_not_try_to_enter_after_a_slow_read() {
    on_one(Consul::start, async |consul, process| {
        let store = &*process.store;
        let (writer, claim) = (take(store, &waiter(Mode::Exclusive)).await, waiter(ONE_OF_THREE));
        enqueue(store, &claim).await;
        enqueue(store, &waiter(ONE_OF_THREE)).await;
        store.release(&writer).await.unwrap();
        network::set_distance(process.machine, consul.servers()[0], ms(35));
        assert_eq!(store.withdraw(&Held::queued(&claim, 0)).await.unwrap(), Withdrawal::Left);
    });
}

#[test]
fn release_at_any_moment_of_a_withdrawal_leaves_nothing() {
    on_one(Consul::start, async |consul, process| {
        let store = &*process.store;
        for step in 0..40 {
            let (writer, claim) = (take(store, &waiter(Mode::Exclusive)).await, waiter(ONE_OF_THREE));
            enqueue(store, &claim).await;
            store.release(&writer).await.unwrap();
            let held = Held::queued(&claim, 0);
            let release = async {
                sleep(ms(step) / 5).await;
                store.release(&held).await
            };
            join(store.withdraw(&held), release).await.1.unwrap();
            assert_eq!(consul.keys().into_iter().find(|key| key.contains(".lock")), None, "{step}");
        }
    });
}

#[test]
fn release_does_not_wait_behind_waiters_that_ask_again() {
    on_one(Consul::start, async |consul, process| {
        network::set_distance(process.machine, consul.servers()[0], ms(5));
        let store = &*process.store;
        let writer = take(store, &waiter(Mode::Exclusive)).await;
        let ask = async |claims: &[Claim]| join_all(claims.iter().map(|claim| enqueue(store, claim))).await;
        let queue: Vec<_> = (0..100).map(|_| waiter(ONE_OF_THREE)).collect();
        let (early, late) = queue.split_at(85);
        // The queue is large and has a watcher, so later claims join it without a read.
        let tickets = ask(early).await;
        assert!(timeout_at(now().plus(secs(1)), store.wait_for_grant(&tickets[0])).await.is_none());
        // The watcher reads this change, and then pauses.
        enqueue(store, &waiter(ONE_OF_THREE)).await;
        sleep(ms(20)).await;
        ask(late).await;
        let began = now();
        join(ask(late), store.release(&writer)).await.1.unwrap();
        let took = now().since(began);
        assert!(took < ms(60), "{took:?}");
    });
}

#[test]
fn other_lock_does_not_wait_behind_a_rush() {
    on_one(Consul::start, async |consul, process| {
        network::set_distance(process.machine, consul.servers()[0], ms(5));
        let store = &*process.store;
        take(store, &waiter(Mode::Exclusive)).await;
        let rush = join_all((0..400).map(async |_| enqueue(store, &waiter(Mode::Exclusive)).await));
        let bystander = async {
            sleep(ms(1)).await;
            let began = now();
            take(store, &claim("b", secs(60)).with_renewals(true)).await;
            now().since(began)
        };
        let (_, took) = join(rush, bystander).await;
        assert!(took < ms(40), "{took:?}");
    });
}
