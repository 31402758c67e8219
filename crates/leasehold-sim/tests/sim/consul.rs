//! Orders of events that the sessions of the Consul client must survive.

use std::rc::Rc;

use futures_util::future::join;
use leasehold::admin::Record;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Acquired, Held, Renewal, Revoked};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::network::Fate::{Delivered, Late, Slow, SlowReply};
use leasehold_sim::network::script;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::consul::Consul;

use crate::claims::{claim, take};
use crate::setup::{holders, on_one};

fn start() -> Rc<Consul> {
    Consul::with_query("?durable_sessions=no")
}

#[test]
fn claim_that_arrives_during_its_release_starts_no_lock_delay() {
    // It arrives before each step of the release in turn.
    for delay in [50, 150, 250, 350] {
        on_one(start, async move |consul, process| {
            let mine = claim("a", secs(60));
            script(consul.servers()[0], [Delivered, Late(ms(delay))]);
            process.store.acquire(&mine).await.unwrap_err();
            script(consul.servers()[0], [Slow(ms(100)); 4]);
            process.store.release(&Held::unanswered(&mine)).await.unwrap();
            take(&*process.store, &claim("a", secs(60))).await;
        });
    }
}

#[test]
fn late_release_leaves_the_next_holder_alone() {
    on_one(start, async |consul, process| {
        let first = take(&*process.store, &claim("a", secs(60))).await;
        script(consul.servers()[0], [Late(secs(1))]);
        process.store.release(&first).await.unwrap_err();
        process.store.release(&first).await.unwrap();
        let next = take(&*process.store, &claim("a", secs(60))).await;
        sleep(secs(2)).await;
        assert_eq!(holders(&*consul, &next.name), [next.id]);
    });
}

#[test]
fn lock_that_is_broken_during_its_move_is_lost() {
    on_one(start, async |consul, process| {
        let other = Process::start(process.layout.clone()).await;
        let held = take(&*process.store, &claim("a", secs(60))).await;
        let mut longer = [held.clone()];
        longer[0].extend = Some(secs(120));
        // The key is read at once, and the new session takes a while.
        script(consul.servers()[0], [Delivered, Slow(ms(500))]);
        let breaking = async {
            sleep(ms(100)).await;
            let revoked = other.store.revoke(&held, &claim("a", secs(60))).await;
            assert!(matches!(revoked, Ok(Revoked::Revoked(_))), "{revoked:?}");
        };
        let (replies, ()) = join(process.store.renew(&longer), breaking).await;
        assert!(matches!(replies[..], [Ok(Renewal::Lost)]), "{replies:?}");
    });
}

#[test]
fn move_to_an_idle_session_with_a_longer_ttl_does_not_shorten_the_hold() {
    on_one(start, async |consul, process| {
        let store = &*process.store;
        store.release(&take(store, &claim("b", secs(61))).await).await.unwrap();
        sleep(secs(6)).await;
        let mut held = take(store, &claim("a", secs(60))).await;
        let before = consul.holds(&held.name)[0].until;
        held.extend = Some(secs(61));
        assert!(matches!(store.renew(std::slice::from_ref(&held)).await[..], [Ok(Renewal::Renewed(_))]));
        assert!(consul.holds(&held.name)[0].until >= before);
    });
}

#[test]
fn session_that_a_release_is_about_to_destroy_gets_no_new_claim() {
    on_one(start, async |consul, process| {
        let (store, refused) = (&*process.store, claim("a", secs(60)));
        take(store, &claim("a", secs(60))).await;
        // A session, the claim, and its tombstone. The claim gives up its session while the release still has it.
        script(consul.servers()[0], [Delivered, SlowReply(ms(50)), Slow(ms(500))]);
        let claims = async {
            store.acquire(&refused).await.unwrap_err();
            take(store, &claim("b", secs(60))).await
        };
        let release = async {
            sleep(ms(20)).await;
            store.release(&Held::unanswered(&refused)).await.unwrap();
        };
        let next = join(claims, release).await.0;
        assert_eq!(holders(&*consul, &next.name), [next.id]);
    });
}

#[test]
fn grant_on_an_old_session_allows_for_the_drift_since_its_start() {
    on_one(start, async |_, process| {
        let mine = claim("a", secs(60));
        take(&*process.store, &mine).await;
        sleep(secs(25)).await;
        let Ok(Acquired::Granted(grant)) = process.store.acquire(&mine).await else { panic!("not granted") };
        assert!((secs(34)..=ms(34_750)).contains(&grant.ttl), "{:?}", grant.ttl);
    });
}

#[test]
fn claim_on_a_shared_session_expires_although_its_call_is_not_polled() {
    on_one(start, async |consul, process| {
        let _keeps_the_session_alive = process.locks.mutex("b").ttl(secs(10)).lock().await.unwrap();
        let mine = claim("a", secs(10)).with_renewals(true);
        script(consul.servers()[0], [SlowReply(ms(100))]);
        let mut call = process.store.acquire(&mine);
        assert!(timeout_at(now().plus(ms(50)), &mut call).await.is_none());
        assert_eq!(holders(&*consul, &mine.name), [mine.id]);
        sleep(secs(15)).await;
        assert_eq!(holders(&*consul, &mine.name), []);
        assert!(call.await.unwrap_err().needs_new_claim());
    });
}

#[test]
fn expired_note_can_be_written_again_at_once() {
    on_one(start, async |_, process| {
        let (locks, record) = (&process.locks, Record::default());
        locks.write_note("a", "test", &record, secs(20)).await.unwrap();
        while locks.note("a", "test").await.unwrap().is_some() {
            sleep(secs(1)).await;
        }
        locks.write_note("a", "test", &record, secs(20)).await.unwrap();
    });
}
