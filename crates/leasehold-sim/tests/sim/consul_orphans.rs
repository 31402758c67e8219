//! Sessions that Consul ends early, and the keys that ended sessions leave behind.

use std::rc::Rc;

use leasehold::Mode::{self, Exclusive, Shared};
use leasehold::clock::sleep;
use leasehold::store::{Acquired, Binding, Claim, Held, Renewal, Revoked, Store};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::network::Fate::{Delivered, Refused};
use leasehold_sim::network::script;
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;
use leasehold_sim::stores::consul::Consul;

use crate::claims::{claim, take};
use crate::setup::{enqueue, holders, on_one};

const ALL_PERMITS: Mode = Mode::Permit { count: 2, of: 2 };
const MODES: [Mode; 3] = [Exclusive, Shared, ALL_PERMITS];

fn start() -> Rc<Consul> {
    Consul::with_query("")
}

fn renewed(mode: Mode) -> Claim {
    claim("a", secs(60)).with_mode(mode).with_renewals(true)
}

async fn is_busy(store: &dyn Store, claim: &Claim) -> bool {
    matches!(store.acquire(claim).await.unwrap(), Acquired::Busy(_))
}

#[derive(Clone, Copy, Debug)]
enum Way {
    Renewed,
    Fixed,
    HandedOver,
    TakenOver,
}

async fn hold(store: &dyn Store, mode: Mode, way: Way) {
    let mut held = take(store, &renewed(mode).with_renewals(!matches!(way, Way::Fixed))).await;
    match way {
        Way::Renewed | Way::Fixed => {}
        Way::HandedOver => {
            held.binding = Binding::Expiry;
            assert!(matches!(store.renew(&[held]).await[..], [Ok(Renewal::Renewed(_))]));
        }
        Way::TakenOver => {
            assert!(matches!(store.revoke(&held, &renewed(mode)).await, Ok(Revoked::Revoked(_))))
        }
    }
}

#[test]
fn claim_that_races_the_end_of_a_session_waits_for_the_lock_delay() {
    let modes = MODES.into_iter().flat_map(|holder| MODES.map(|rival| (holder, rival)));
    let sole_permit = Mode::Permit { count: 1, of: 1 };
    for (holder, rival) in modes.filter(|it| *it != (Shared, Shared)).chain([(sole_permit, sole_permit)]) {
        for way in [Way::Renewed, Way::Fixed, Way::HandedOver, Way::TakenOver] {
            on_one(start, async move |consul, process| {
                let other = Process::start(process.layout.clone()).await;
                hold(&*other.store, holder, way).await;
                consul.end_holder_during_next_claim();
                // The second permit's session may expire meanwhile, and has a lock-delay of its own.
                for pause in [58, 125] {
                    assert!(is_busy(&*process.store, &renewed(rival)).await, "{holder}, {way:?}, {rival}");
                    sleep(secs(pause)).await;
                }
                process.store.release(&take(&*process.store, &renewed(rival)).await).await.unwrap();
                assert_eq!(consul.keys().into_iter().find(|key| key.contains(".lock")), None);
            });
        }
    }
}

#[test]
fn waiter_that_gives_up_leaves_the_key_of_a_lost_holder() {
    on_one(start, async |consul, process| {
        let (store, reader) = (&*process.store, renewed(Shared).with_queue(true));
        consul.destroy_holder(&take(store, &claim("a", secs(60))).await.name);
        enqueue(store, &reader).await;
        store.release(&Held::queued(&reader, 0)).await.unwrap();
        assert_eq!(consul.keys(), ["locks/a/.lock"]);
    });
}

#[test]
fn queue_that_forms_during_a_lock_delay_is_not_passed() {
    on_one(start, async |consul, process| {
        let (store, reader) = (&*process.store, renewed(Shared).with_queue(true));
        consul.destroy_holder(&take(store, &claim("a", secs(2))).await.name);
        enqueue(store, &reader).await;
        sleep(secs(3)).await;
        assert!(is_busy(store, &renewed(Exclusive)).await);
        take(store, &reader).await;
    });
}

#[test]
fn lost_holder_does_not_release_its_successor_on_the_same_session() {
    on_one(start, async |consul, process| {
        let (store, [first, second]) = (&*process.store, [(); 2].map(|()| renewed(Exclusive)));
        let lost = take(store, &first).await;
        consul.destroy_holder(&lost.name);
        sleep(secs(50)).await;
        assert!(is_busy(store, &first).await);
        sleep(secs(11)).await;
        // It reads the free key and gets a new session, but its next request fails.
        let fates = [Delivered, Delivered, Delivered, Delivered, Refused];
        script(consul.servers()[0], fates);
        store.acquire(&first).await.unwrap_err();
        take(store, &second).await;
        store.release(&lost).await.unwrap();
        assert_eq!(holders(&*consul, &lost.name), [second.id]);
    });
}

#[test]
fn sweep_leaves_a_lock_during_its_lock_delay() {
    for mode in MODES {
        on_one(start, async move |consul, process| {
            for number in 0..12 {
                let lost = claim(&format!("n{number}"), secs(60)).with_mode(mode);
                consul.destroy_holder(&take(&*process.store, &lost).await.name);
                sleep(secs(59)).await;
                assert!(consul.keys().contains(&format!("locks/n{number}/.lock")), "{mode}");
            }
            assert!(!consul.keys().contains(&"locks/n0/.lock".into()), "nothing was swept");
        });
    }
}

#[test]
fn keys_of_ever_new_names_stay_bounded() {
    on_one(start, async |consul, process| {
        for (number, mode) in (0..120).zip(MODES.into_iter().cycle()) {
            take(&*process.store, &claim(&format!("n{number}"), secs(10)).with_mode(mode)).await;
            let mut cancelled = take(&*process.store, &claim("a", secs(10))).await;
            cancelled.suspect = true;
            process.store.release(&cancelled).await.unwrap();
            sleep(secs(10)).await;
            // Three rounds write 11 keys, and those stay for less than five minutes.
            assert!(consul.keys().len() <= 110, "{:?}", consul.keys());
        }
    });
}

#[test]
fn only_a_durable_session_outlasts_its_agent_and_a_restart() {
    let durable: fn() -> Rc<Consul> = || Consul::with_query("?durable_sessions=yes");
    for (start, is_safe) in [(durable, true), (start, false)] {
        for mode in MODES {
            on_one(start, async move |consul, process| {
                take(&*process.store, &renewed(mode)).await;
                consul.end_all_sessions();
                consul.forget_lock_delays();
                assert_eq!(is_busy(&*process.store, &claim("a", secs(60))).await, is_safe, "{mode}");
            });
        }
    }
}
