//! Every way to limit a wait accepts a hand-off whose news comes just after the limit.

use std::time::Duration;

use futures_util::future::join;
use leasehold::admin::DEFAULT_TTL;
use leasehold::clock::{now, sleep};
use leasehold::once::{DAY, Schedule};
use leasehold::store::{Held, Renewal, Withdrawal};
use leasehold::{Error, ErrorKind, Locks, Mode, NoneIfBusy, Retry};
use leasehold_sim::network::Direction::Down;
use leasehold_sim::network::connections;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted;
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::redis::Redis;

use crate::claims::{claim, on, take};
use crate::setup::{enqueue, on_one};

const LIMIT: Duration = Duration::from_secs(1);

/// `call` waits for the lock `a` until [`LIMIT`], and returns whether it has ended as expected.
fn with_late_hand_off(call: impl AsyncFnOnce(&Locks) -> bool + 'static) {
    on_one(Redis::start, async |_, process| {
        let other = Process::start(process.layout.clone()).await;
        let theirs = take(&*other.store, &claim("a", secs(30))).await;
        let arrival = now().plus(LIMIT + ms(30));
        let hand_off = async {
            sleep(ms(900)).await;
            let gates = connections(process.machine);
            for gate in &gates {
                gate.hold(Down);
            }
            other.store.release(&theirs).await.unwrap();
            sleep(arrival.since(now())).await;
            for gate in &gates {
                gate.open(Down);
            }
        };
        assert!(join(Box::pin(call(&process.locks)), hand_off).await.0);
    });
}

#[test]
fn single_lock_is_accepted() {
    with_late_hand_off(async |locks| locks.mutex("a").max_wait(LIMIT).lock().await.is_ok());
    with_late_hand_off(async |locks| {
        locks.mutex("a").lock_for(LIMIT).await.none_if_busy().unwrap().is_some()
    });
    with_late_hand_off(async |locks| {
        locks.mutex("a").retry(Retry::constant(LIMIT).at_most(1)).lock().await.is_ok()
    });
    with_late_hand_off(async |locks| {
        locks.semaphore("a", 2).acquire_for(LIMIT).await.none_if_busy().unwrap().is_some()
    });
    with_late_hand_off(async |locks| {
        locks.rw_lock("a").read_for(LIMIT).await.none_if_busy().unwrap().is_some()
    });
    with_late_hand_off(async |locks| {
        locks.election("a").campaign_for(LIMIT).await.none_if_busy().unwrap().is_some()
    });
    with_late_hand_off(async |locks| {
        locks.all(["a"]).lock_for(LIMIT).await.none_if_busy().unwrap().is_some()
    });
    with_late_hand_off(async |locks| {
        let daily = Schedule::every(DAY).unwrap();
        locks.mutex("a").max_wait(LIMIT).run_once(&daily, async |_| Ok::<_, Error>(())).await.is_ok()
    });
}

#[test]
fn set_has_time_for_its_remaining_locks() {
    with_late_hand_off(async |locks| {
        locks.all(["a", "b"]).lock_for(LIMIT).await.none_if_busy().unwrap().is_some()
    });
    with_late_hand_off(async |locks| locks.all(["a", "b"]).max_wait(LIMIT).lock().await.is_ok());
}

#[test]
fn set_does_not_queue_after_its_limit() {
    with_late_hand_off(async |locks| {
        let latest = now().plus(LIMIT + ms(100));
        let _busy = locks.mutex("b").lock().await.unwrap();
        let set = locks.all(["a", "b"]).on_wait(|ticket| assert_eq!(ticket.name.to_string(), "a"));
        let error = set.max_wait(LIMIT).lock().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Busy);
        assert_eq!(error.name().unwrap().to_string(), "b");
        now() < latest
    });
}

#[test]
fn repeated_withdrawal_keeps_the_hold_on_every_store() {
    // Kubernetes hands nothing over.
    for store in STORES.iter().filter(|store| store.name != "kubernetes") {
        scripted(async {
            on((store.start)(), async |process| {
                let mode =
                    if store.name == "consul" { Mode::Permit { count: 2, of: 2 } } else { Mode::Exclusive };
                let guard = process.locks.mutex("a").mode(mode).lock().await.unwrap();
                let claim = claim("a", DEFAULT_TTL).with_mode(mode).with_queue(true).with_renewals(true);
                let waiter = Held::queued(&claim, enqueue(&*process.store, &claim).await.session);
                guard.unlock().await.unwrap();
                sleep(ms(100)).await;
                let Ok(Withdrawal::Granted(grant)) = process.store.withdraw(&waiter).await else {
                    panic!("{}", store.name)
                };
                let _ = process.store.withdraw(&waiter).await;
                sleep(ms(100)).await;
                let renewal = process.store.renew(&[Held::new(&claim, &grant)]).await;
                assert!(matches!(renewal[0], Ok(Renewal::Renewed(_))), "{}: {renewal:?}", store.name);
            })
            .await;
        });
    }
}
