//! Sessions that Consul ends early, and the keys that ended sessions leave behind.

use std::rc::Rc;

use leasehold::Mode::{self, Exclusive, Shared};
use leasehold::clock::{now, sleep};
use leasehold::store::{Acquired, Binding, Claim, Held, Reachability, Renewal, Revoked, Store};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::network::Fate::{Delivered, Refused};
use leasehold_sim::network::script;
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;
use leasehold_sim::stores::consul::{Consul, record};

use crate::claims::{claim, take};
use crate::setup::{enqueue, holders, on_one};

const ALL_PERMITS: Mode = Mode::Permit { count: 2, of: 2 };
const MODES: [Mode; 3] = [Exclusive, Shared, ALL_PERMITS];

fn start() -> Rc<Consul> {
    Consul::with_query("?durable_sessions=no")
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
            assert!(matches!(store.revoke(&held, &renewed(mode)).await, Ok(Revoked::Revoked(_))));
        }
    }
}

#[test]
#[ignore = "needs cpu-time"]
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
        // The mark is removed in the background.
        sleep(secs(1)).await;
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
fn lost_holder_does_not_release_a_successor_whose_value_was_overwritten() {
    on_one(start, async |consul, process| {
        let (store, first) = (&*process.store, renewed(Exclusive));
        let lost = take(store, &first).await;
        consul.destroy_holder(&lost.name);
        sleep(secs(50)).await;
        assert!(is_busy(store, &first).await);
        sleep(secs(11)).await;
        // It reads the free key and gets a new session, but its next request fails.
        script(consul.servers()[0], [Delivered, Delivered, Delivered, Delivered, Refused]);
        store.acquire(&first).await.unwrap_err();
        take(store, &renewed(Exclusive)).await;
        consul.clear_value(&lost.name);
        store.release(&lost).await.unwrap();
        assert!(consul.keys().contains(&"locks/a/.lock".to_owned()));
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
fn waiter_that_gives_up_leaves_the_key_of_a_lost_consul_lock() {
    on_one(start, async |consul, process| {
        let (store, reader) = (&*process.store, renewed(Shared).with_queue(true));
        consul.destroy_holder(&take(store, &claim("a", secs(60))).await.name);
        consul.clear_value(&reader.name);
        enqueue(store, &reader).await;
        store.release(&Held::queued(&reader, 0)).await.unwrap();
        assert_eq!(consul.keys(), ["locks/a/.lock"]);
    });
}

#[test]
fn claim_does_not_wait_for_the_deletion_of_many_orphans() {
    on_one(start, async |consul, process| {
        let other = Process::start(process.layout.clone()).await;
        for _ in 0..400 {
            take(&*other.store, &claim("a", secs(10)).with_mode(Shared).with_renewals(true)).await;
        }
        consul.end_all_sessions();
        take(&*process.store, &renewed(Shared)).await;
        assert!(consul.keys().len() > 3);
        sleep(secs(5)).await;
        assert_eq!(consul.keys().len(), 3);
    });
}

#[test]
fn reader_replaces_its_own_orphan_if_the_cleanup_fails() {
    on_one(start, async |consul, process| {
        let (other, reader) =
            (Process::start(process.layout.clone()).await, claim("a", secs(10)).with_mode(Shared));
        consul.destroy_holder(&take(&*other.store, &reader).await.name);
        sleep(secs(11)).await;
        // A session, a guess and two reads come first.
        script(consul.servers()[0], [Delivered, Delivered, Delivered, Delivered, Refused]);
        take(&*process.store, &reader).await;
        assert_eq!(consul.keys().len(), 4, "the old session's key stays");
    });
}

#[test]
fn keys_stay_bounded_if_the_prefix_cannot_be_listed() {
    // The second one times out.
    for delay in [0, 20] {
        on_one(start, async move |consul, process| {
            consul.refuse_listings(secs(delay));
            for number in 0..60 {
                let held = take(&*process.store, &claim(&format!("a/{number}/b"), secs(10))).await;
                for _ in 0..10 {
                    sleep(secs(1)).await;
                    assert!(matches!(process.store.reachability(&held.name), Reachability::Connected));
                }
                assert!(consul.keys().len() <= 32, "{:?}", consul.keys());
            }
        });
    }
}

#[test]
fn listing_that_times_out_is_no_outage() {
    on_one(start, async |consul, process| {
        consul.refuse_listings(secs(20));
        let held = take(&*process.store, &claim("a", secs(10))).await;
        for _ in 0..300 {
            sleep(secs(1)).await;
            assert!(matches!(process.store.reachability(&held.name), Reachability::Connected));
        }
    });
}

#[test]
fn short_commands_sweep_if_the_prefix_cannot_be_listed() {
    on_one(start, async |consul, process| {
        consul.refuse_listings(secs(0));
        consul.destroy_holder(&take(&*process.store, &claim("a/lost", secs(2))).await.name);
        sleep(secs(3)).await;
        let deadline = now().plus(secs(60));
        while consul.keys().contains(&"locks/a/lost/.lock".into()) {
            assert!(now() < deadline);
            let command = Process::start(process.layout.clone()).await;
            command.store.release(&take(&*command.store, &claim("a/b", secs(60))).await).await.unwrap();
            sleep(secs(1) / 5).await;
        }
    });
}

#[test]
fn client_on_one_session_sweeps_until_it_is_idle() {
    let sweeps = |busy_minutes: u64| {
        let requests = record(|| {
            on_one(start, async move |_, process| {
                for _ in 0..busy_minutes {
                    process.store.release(&take(&*process.store, &renewed(Exclusive)).await).await.unwrap();
                    sleep(secs(60)).await;
                }
                sleep(secs(900)).await;
            });
        });
        requests.iter().filter(|request| request.path == "kv/locks/").count()
    };
    let at_connect = sweeps(0);
    assert!(at_connect <= 1);
    assert_eq!(sweeps(1), at_connect + 1);
    assert!(sweeps(15) >= at_connect + 3);
}

#[test]
fn only_a_durable_session_outlasts_its_agent_and_a_restart() {
    let durable: fn() -> Rc<Consul> = || Consul::with_query("");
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
