//! The default grace period after a flush of Redis. The checks also fail a second holder, a lock that is back after
//! its end, and a period without a flush.

use std::rc::Rc;
use std::time::Duration;

use leasehold::admin::{Broken, Record};
use leasehold::clock::{claim_id, sleep};
use leasehold::store::{Acquired, Claim, Held};
use leasehold::{FencingToken, Guard, Mode, NoneIfBusy};
use leasehold_sim::backend::{Backend, add};
use leasehold_sim::checks::{Belief, Believed, breaking};
use leasehold_sim::machine::elapsed;
use leasehold_sim::plan::{Feature, Plan};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::redis::{Redis, Sentinel, Snapshot};
use leasehold_sim::{network, plan_of, scripted, scripted_by, simulate};

use crate::default_grace::{PERIOD, active, finish, grace_left, is_removed, name, on_redis, restart_empty};
use crate::setup::holders;

/// By then a lock has had its first renewal. The next is over a second away.
const FIRST_RENEWAL: Duration = ms(1700);
const PERMIT: Mode = Mode::Permit { count: 1, of: 2 };

/// A process with the lock `a`.
struct Holder {
    process: Rc<Process>,
    guard: Guard,
    believed: Believed,
}

impl Holder {
    async fn beside(other: &Process, mode: Mode) -> Self {
        let process = Process::start(other.layout.clone()).await;
        let taking = process.run(async move |process| {
            let guard = process.locks.mutex("a").mode(mode).lock().await.unwrap();
            Self { believed: Belief::of(&guard, &process.layout).grant(), guard, process }
        });
        taking.await
    }

    async fn renewed(other: &Process, mode: Mode) -> Self {
        let holder = Self::beside(other, mode).await;
        sleep(FIRST_RENEWAL).await;
        holder
    }

    async fn extend(self) -> Self {
        let extending = self.process.clone().run(async |_| {
            self.guard.extend(secs(30)).await.unwrap();
            self
        });
        extending.await
    }

    async fn finish(self) {
        drop(self.believed);
        finish(&self.process, self.guard).await;
    }

    async fn proves_removed(self) -> bool {
        is_removed(&self.process, self.guard).await
    }
}

async fn gets_lock(rival: &Rc<Process>) -> bool {
    let trying = rival.run(async |rival| {
        let guard = rival.locks.mutex("a").try_lock().await.none_if_busy().unwrap();
        guard.map(|guard| drop(Belief::of(&guard, &rival.layout).grant())).is_some()
    });
    trying.await
}

#[test]
#[ignore = "needs cpu-time"]
fn seeds_keep_locks_through_a_flush() {
    for store in STORES.iter().filter(|it| ["redis", "sentinel"].contains(&it.name)) {
        let mut likely = (0..3000).filter(|seed| {
            let plan = plan_of(store, *seed);
            plan.has(Feature::Periods) && plan.fault == 0.0 && !plan.has(Feature::Idle)
        });
        assert!(likely.any(|seed| {
            let report = simulate(store, seed);
            assert_eq!(report.failure, None, "scripts/simulate --store {} --from {seed} --trace", store.name);
            report.flushes_survived > 0
        }));
    }
}

#[test]
fn rival_does_not_get_a_renewed_lock() {
    for mode in [Mode::Exclusive, Mode::Shared, PERMIT] {
        on_redis(async move |redis, rival| {
            let holder = Holder::renewed(&rival, mode).await;
            holder.process.machine.pause(ms(400));
            redis.flush();
            assert!(!gets_lock(&rival).await);
            holder.finish().await;
            assert!(gets_lock(&rival).await);
        });
    }
}

#[test]
fn holder_without_a_rival_keeps_its_lock() {
    on_redis(async |redis, other| {
        let holder = Holder::renewed(&other, Mode::Exclusive).await;
        redis.flush();
        sleep(secs(4)).await;
        assert_eq!(holders(&*redis, &name()), [holder.guard.claim_id()]);
    });
}

#[test]
fn lock_outlasts_a_flush_of_a_promoted_master() {
    scripted(async {
        let group = Sentinel::start();
        let rival = active(add(group.clone())).await;
        let _holder = Holder::renewed(&rival, Mode::Exclusive).await;
        group.promote(1);
        group.demote();
        group.announce();
        sleep(secs(10)).await;
        group.flush();
        assert!(!gets_lock(&rival).await);
    });
}

#[test]
fn waiter_gets_the_lock_when_the_restored_holder_has_finished() {
    on_redis(async |redis, waiter| {
        let holder = Holder::renewed(&waiter, Mode::Exclusive).await;
        let waiting = waiter.run(async |it| drop(it.locks.mutex("a").lock().await.unwrap()));
        sleep(ms(100)).await;
        redis.flush();
        sleep(secs(5)).await;
        assert_eq!(redis.waiters(&name()).len(), 1);
        holder.finish().await;
        let released = elapsed();
        waiting.await;
        assert!(elapsed() < released + ms(50));
    });
}

/// A contended lock is listed 100 ms after its hand-off.
#[test]
fn listing_after_a_flush_does_not_pass_it_off_as_a_deletion() {
    on_redis(async |redis, process| {
        let first = Holder::beside(&process, Mode::Exclusive).await;
        let waiting = process.run(async |it| it.locks.mutex("a").lock().await.unwrap());
        sleep(ms(50)).await;
        first.finish().await;
        let guard = waiting.await;
        guard.extend(secs(30)).await.unwrap();
        sleep(ms(20)).await;
        redis.flush();
        sleep(secs(4)).await;
        assert_eq!(holders(&*redis, &name()), [guard.claim_id()]);
    });
}

#[test]
fn holder_answers_each_of_many_flushes_in_time() {
    on_redis(async |redis, rival| {
        let _holder = Holder::renewed(&rival, Mode::Exclusive).await;
        for _ in 0..12 {
            redis.flush();
            assert!(!gets_lock(&rival).await);
        }
    });
}

#[test]
fn revocation_waits_for_the_reclaims() {
    on_redis(async |redis, operator| {
        let claim = || Claim::new(name(), claim_id(), secs(30)).with_mode(Mode::Shared);
        let (victim, _listener) = (claim(), Holder::renewed(&operator, Mode::Shared).await);
        let Ok(Acquired::Granted(grant)) = operator.store.acquire(&victim).await else {
            panic!("it is shared")
        };
        redis.flush();
        let error = operator.store.revoke(&Held::new(&victim, &grant), &claim()).await.unwrap_err();
        assert!(error.grace_left().is_some(), "{error}");
    });
}

#[test]
fn note_is_written_after_the_period() {
    on_redis(async |redis, rival| {
        let holder = Holder::renewed(&rival, Mode::Exclusive).await;
        holder.process.machine.pause(ms(400));
        redis.flush();
        let began = elapsed();
        rival.locks.write_note("a", "kind", &Record::default(), secs(60)).await.unwrap();
        assert!(elapsed() >= began + ms(500));
        assert!(!gets_lock(&rival).await);
    });
}

#[test]
fn deleted_lock_stays_lost_even_without_the_clock_key() {
    for mode in [Mode::Exclusive, Mode::Shared] {
        on_redis(async move |redis, other| {
            let holder = Holder::renewed(&other, mode).await;
            redis.delete(&name());
            redis.delete_clock_key();
            sleep(secs(4)).await;
            assert!(holder.proves_removed().await);
        });
    }
}

#[test]
fn lock_that_is_deleted_after_its_reclaim_stays_lost() {
    on_redis(async |redis, other| {
        let holder = Holder::renewed(&other, Mode::Exclusive).await;
        redis.flush();
        grace_left(&other).await;
        sleep(ms(50)).await;
        // This lists the lock again, while the period goes on.
        let holder = holder.extend().await;
        redis.delete(&name());
        let extending = holder.process.clone().run(async move |_| holder.guard.extend(secs(30)).await);
        extending.await.unwrap_err();
    });
}

#[test]
fn broken_lock_stays_lost_after_a_flush() {
    on_redis(async |redis, operator| {
        let holder = Holder::renewed(&operator, Mode::Exclusive).await;
        breaking(&name(), holder.guard.claim_id());
        let broken = operator.locks.break_lock("a", holder.guard.fencing_token(), "hangs", ms(0)).await;
        assert!(matches!(broken, Ok(Broken::Broken(_))), "{broken:?}");
        sleep(ms(200)).await;
        redis.flush();
        assert!(gets_lock(&operator).await);
        assert!(holder.proves_removed().await);
    });
}

#[test]
fn late_member_joins_a_group_that_is_listed_again() {
    for mode in [Mode::Shared, PERMIT] {
        on_redis(async move |redis, rival| {
            let (prompt, late) = (Holder::beside(&rival, mode).await, Holder::renewed(&rival, mode).await);
            late.process.machine.pause(ms(300));
            redis.flush();
            let _prompt = prompt.extend().await.extend().await;
            sleep(secs(1)).await;
            assert_eq!(redis.holds(&name()).len(), 2);
        });
    }
}

#[test]
fn flush_before_the_first_renewal_frees_a_lock_at_once() {
    on_redis(async |redis, rival| {
        let _holder = Holder::beside(&rival, Mode::Exclusive).await;
        sleep(ms(400)).await;
        redis.flush();
        assert_eq!(grace_left(&rival).await, Duration::ZERO);
        assert!(gets_lock(&rival).await);
    });
}

#[test]
fn flush_after_the_last_release_causes_no_period() {
    on_redis(async |redis, other| {
        let holder = Holder::renewed(&other, Mode::Exclusive).await;
        let _idle = holder.process.clone();
        holder.finish().await;
        sleep(ms(10)).await;
        redis.flush();
        assert_eq!(grace_left(&other).await, Duration::ZERO);
    });
}

#[test]
fn eviction_of_the_clock_key_causes_no_period() {
    on_redis(async |redis, other| {
        let _holder = Holder::renewed(&other, Mode::Exclusive).await;
        redis.evict_clock_key();
        assert_eq!(grace_left(&other).await, Duration::ZERO);
    });
}

#[test]
fn empty_restart_causes_no_second_period() {
    on_redis(async |redis, other| {
        let _holder = Holder::renewed(&other, Mode::Exclusive).await;
        restart_empty(&redis).await;
        sleep(PERIOD * 2).await;
        assert_eq!(redis.0.flush_channels().len(), 1);
        assert_eq!(grace_left(&other).await, Duration::ZERO);
    });
}

#[test]
fn reclaim_in_the_period_of_a_restart_does_not_hide_a_flush() {
    // A regular renewal could hide the fault.
    for step in 0..6 {
        on_redis(async move |redis, rival| {
            let (early, late) =
                (Holder::beside(&rival, Mode::Shared).await, Holder::renewed(&rival, Mode::Shared).await);
            sleep(ms(500) * step).await;
            restart_empty(&redis).await;
            // A rival that reconnected after the flush would begin another period.
            let left = grace_left(&rival).await;
            sleep(left.saturating_sub(ms(500))).await;
            // Its next renewal comes after the period.
            let _late = late.extend().await;
            redis.flush();
            early.extend().await.finish().await;
            assert!(!gets_lock(&rival).await);
        });
    }
}

#[test]
fn reclaim_that_arrives_after_the_period_of_a_restart_gets_that_of_a_flush() {
    for step in 0..6 {
        on_redis(async move |redis, other| {
            let holder = Holder::renewed(&other, Mode::Exclusive).await;
            restart_empty(&redis).await;
            sleep(PERIOD.saturating_sub(ms(200)) + ms(30) * step).await;
            network::set_distance(holder.process.machine, redis.0.machine, ms(40));
            redis.flush();
            holder.extend().await.finish().await;
        });
    }
}

#[test]
fn another_database_has_a_channel_of_its_own() {
    scripted(async {
        let redis = Redis::start();
        redis.0.database.set(3);
        let rival = active(add(redis.clone())).await;
        let _holder = Holder::renewed(&rival, Mode::Exclusive).await;
        assert_eq!(redis.0.flush_channels(), ["leasehold:held:3"]);
        redis.flush();
        assert!(!gets_lock(&rival).await);
    });
}

#[test]
fn flush_does_not_make_a_restarted_server_look_new() {
    for keeps_data in [true, false] {
        scripted_by(Plan { is_local: true, ..Plan::faultless() }, async move {
            let redis = Redis::start();
            let earlier = active(add(redis.clone())).await;
            redis.restart_from(if keeps_data { redis.snapshot() } else { Snapshot::default() }, ms(0));
            sleep(ms(5)).await;
            assert!(grace_left(&earlier).await > secs(2));
            redis.flush();
            assert!(grace_left(&Process::start(earlier.layout.clone()).await).await > secs(2));
        });
    }
}

/// The nodes of a ring keep no clock key, and their tokens can be ahead of the time.
#[test]
fn first_grant_after_one_of_a_ring_does_not_look_like_a_flush() {
    scripted(async {
        let redis = Redis::start();
        let other = Process::start(add(redis.clone())).await;
        redis.0.machine.set_skew(secs(3));
        let on_node = other.run(async |other| {
            let claim = Claim::new(name(), claim_id(), secs(60)).with_ballot(FencingToken::new(1));
            assert!(matches!(other.store.acquire(&claim).await, Ok(Acquired::Granted(_))));
            other.store.release(&Held::unanswered(&claim)).await.unwrap();
        });
        on_node.await;
        redis.0.machine.set_skew(secs(0));
        let holder = Holder::renewed(&other, Mode::Exclusive).await;
        assert_eq!(grace_left(&other).await, Duration::ZERO);
        holder.finish().await;
    });
}
