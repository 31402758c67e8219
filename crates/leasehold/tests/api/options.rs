//! Options have the same effect on every type that takes them.

use std::time::Duration;

use leasehold::{ErrorKind, Fairness, LockOptions, NoneIfBusy, blocking, connect};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test]
async fn options_replace_earlier_settings_and_can_be_changed_afterwards() {
    let locks = connect("memory:").await.unwrap();
    let blocking = blocking::Locks::from(locks.clone());
    let options = LockOptions::new().ttl(100 * SECOND).label("shared");
    macro_rules! lock {
        ($mutex:expr) => {
            $mutex.metadata("before", "").options(options.clone()).metadata("after", "").lock()
        };
    }
    let _guards = (
        lock!(locks.mutex("a")).await.unwrap(),
        lock!(locks.all(["b"])).await.unwrap(),
        lock!(blocking.mutex("c")).unwrap(),
        lock!(blocking.all(["d"])).unwrap(),
    );
    for name in ["a", "b", "c", "d"] {
        let holder = locks.show(name).await.unwrap().holder.unwrap();
        assert!(holder.remaining.unwrap() > 50 * SECOND, "{name}");
        let record = holder.record.unwrap();
        assert_eq!(record.label.as_deref(), Some("shared"), "{name}");
        assert_eq!(record.metadata.keys().collect::<Vec<_>>(), ["after", "leasehold.command"], "{name}");
    }
}

#[test]
fn blocking_set_asks_the_store_for_replicas() {
    let set = blocking::connect("memory:").unwrap().all(["a", "b"]);
    for set in [set.clone().replicas(1, SECOND), set.require_replicas(1, SECOND).replicas_on_disk(true)] {
        assert_eq!(set.lock().unwrap_err().kind(), ErrorKind::Unsupported);
    }
}

#[tokio::test]
async fn set_ignores_the_fairness_of_its_options() {
    let locks = connect("memory:").await.unwrap();
    let options = LockOptions::new().fairness(Fairness::LocalFirst { max: 8 });
    let guard = locks.mutex("a").options(options.clone()).lock().await.unwrap();
    let first_claim = guard.claim_id();
    let set = locks.all(["a"]).options(options);
    let (guards, _) = tokio::join!(biased; set.lock(), guard.unlock());
    assert_ne!(guards.unwrap().guards()[0].claim_id(), first_claim, "passed on within the process");
}

#[tokio::test]
async fn default_options_reach_every_kind_of_handle_but_do_not_limit_a_campaign() {
    let ttl = std::time::Duration::from_secs(10);
    let defaults = leasehold::LockOptions::new().ttl(ttl).max_wait(std::time::Duration::ZERO);
    let world = leasehold::testing::World::new();
    let locks = world.locks().default_options(defaults);
    let mut guards = locks.all(["a"]).lock().await.unwrap();
    guards.push(locks.mutex("b").label("changes no TTL").lock().await.unwrap());
    guards.push(locks.semaphore("c", 2).acquire().await.unwrap());
    guards.push(locks.rw_lock("d").read().await.unwrap());
    guards.push(locks.striped("e", 2).stripe_for("key").lock().await.unwrap());
    guards.push(locks.election("f").campaign().await.unwrap());
    assert!(guards.guards().iter().all(|guard| guard.remaining() <= ttl), "{guards:?}");
    assert!(locks.mutex("g").ttl(2 * ttl).lock().await.unwrap().remaining() > ttl);

    assert_eq!(locks.mutex("f").lock().await.unwrap_err().kind(), leasehold::ErrorKind::Busy);
    let standby = tokio::spawn(locks.election("f").campaign());
    world.advance(ttl).await;
    drop(guards);
    assert!(world.until(standby).await.unwrap().is_ok());
}

#[tokio::test]
async fn default_options_do_not_shorten_the_lease_of_a_key() {
    let (world, short) = (leasehold::testing::World::new(), std::time::Duration::from_secs(5));
    let locks = world.locks().default_options(leasehold::LockOptions::new().ttl(short).max_hold(short));
    let keys = leasehold::keyed::KeyedLocks::new(&locks);
    keys.acquire("a").await.unwrap();
    world.advance(10 * short).await;
    assert!(locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_none());
}
