//! What a reclaim must not bring back.

use std::time::Duration;

use leasehold::admin::Broken;
use leasehold::store::{Acquired, Renewal};
use leasehold::{Guard, Locks, Mode, Released};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::PgBouncer;
use leasehold_chaos::proxy::Proxy;
use pollster::block_on;

use super::{Pair, advance_clock, await_hold, claim, refusal, unprotected};
use crate::faults::helpers::{TTL, client, cycle, hold, holders_token, loss, mutex};
use crate::support::faults::{lock_soon, unlock};

const ONLY_PERMIT: Mode = Mode::Permit { count: 1, of: 1 };

fn hold_as(locks: &Locks, name: &str, mode: Mode) -> Guard {
    lock_soon(&mutex(locks, name).mode(mode))
}

#[test]
fn late_reclaim_joins_only_where_there_is_room() {
    let mut pair = Pair::start();
    let locks = client(&pair.front.url());
    pair.lag();
    let holds = [
        ("shared", Mode::Shared),
        ("full", ONLY_PERMIT),
        ("written", Mode::Shared),
        ("taken", Mode::Exclusive),
    ];
    let [shared, lost @ ..] = holds.map(|(name, mode)| hold_as(&locks, name, mode));
    pair.front.refuse(true);
    pair.fail_over();
    advance_clock(&pair.standby, 1);
    let old = unprotected(&pair.standby.url());
    let [reader, permit, writer, mutex] =
        holds.map(|(name, mode)| hold_as(&old, name, if name == "written" { Mode::Exclusive } else { mode }));
    unlock(writer);
    pair.front.refuse(false);
    await_hold(&pair.standby, &shared);
    for guard in &lost {
        loss(guard);
    }
    [reader, permit, mutex].into_iter().for_each(unlock);
}

#[test]
fn holder_that_missed_one_period_does_not_overfill_in_the_next() {
    let mut pair = Pair::start();
    let locks = client(&pair.front.url());
    pair.lag();
    let (slow, alone) = (hold_as(&locks, "a", ONLY_PERMIT), hold(&locks, "alone"));
    pair.front.refuse(true);
    pair.fail_over();
    client(&pair.standby.url());
    advance_clock(&pair.standby, 20);
    let successor = hold_as(&client(&pair.standby.url()), "a", ONLY_PERMIT);
    // A manager starts the server as a standby, and promotes it.
    pair.standby.stop();
    std::fs::write(pair.standby.folder().join("data/standby.signal"), "").unwrap();
    pair.promote();
    pair.front.refuse(false);
    await_hold(&pair.standby, &alone);
    loss(&slow);
    await_hold(&pair.standby, &successor);
}

#[test]
fn reclaim_is_refused_once_the_period_is_over_even_if_the_clock_goes_back() {
    let mut pair = Pair::start();
    let locks = client(&pair.front.url());
    pair.lag();
    let guard = hold(&locks, "a");
    pair.front.refuse(true);
    pair.fail_over();
    let url = pair.standby.url();
    refusal(&client(&url), "b");
    // This does not prolong the period.
    advance_clock(&pair.standby, -100);
    assert!(refusal(&client(&url), "b") <= Duration::from_secs(6));
    advance_clock(&pair.standby, 20);
    client(&url);
    advance_clock(&pair.standby, -18);
    assert!(matches!(claim(&client(&url), "b"), Ok(Acquired::Granted(_))));
    pair.front.refuse(false);
    loss(&guard);
}

#[test]
fn reclaim_undoes_no_break() {
    let mut pair = Pair::start();
    let (locks, operator) = (client(&pair.front.url()), client(&pair.primary.url()));
    let victims = [hold(&locks, "mutex"), hold_as(&locks, "readers", Mode::Shared)];
    let other_reader = hold_as(&locks, "readers", Mode::Shared);
    // The victims hear nothing until after the promotion.
    pair.front.refuse(true);
    pair.front.cut_all();
    for victim in &victims {
        let breaking =
            operator.break_lock(victim.name().as_bytes(), victim.fencing_token(), "hangs", Duration::ZERO);
        let Ok(Broken::Broken(broken)) = block_on(breaking) else { panic!("not broken") };
        let _ = block_on(broken.pass_on()).unwrap();
    }
    advance_clock(&pair.primary, 20);
    pair.primary.sql("SELECT leasehold.clean_up(128); SELECT leasehold.clean_up(128)");
    assert_eq!(pair.primary.sql("SELECT count(*) FROM leasehold.lock WHERE name = 'mutex'"), "0");
    pair.lag();
    pair.fail_over();
    pair.front.refuse(false);
    for victim in &victims {
        loss(victim);
    }
    refusal(&locks, "mutex");
    unlock(other_reader);
}

#[test]
fn promotion_revives_no_lease_and_prolongs_none() {
    let mut pair = Pair::start();
    let locks = client(&pair.front.url());
    let handle = |name, seconds| {
        block_on(lock_soon(&mutex(&locks, name).ttl(Duration::from_secs(seconds))).hand_over()).unwrap()
    };
    let (ended, released) = (handle("ended", 100), handle("released", 300));
    advance_clock(&pair.primary, 200);
    pair.lag();
    cycle(&locks, "ended");
    let _ = block_on(locks.release(&released)).unwrap();
    pair.fail_over();
    refusal(&locks, "ended");
    assert!(matches!(block_on(locks.renew(&ended, TTL)), Ok(Renewal::Lost)));
    assert_eq!(holders_token(&locks, "ended"), None);
    assert!(holders_token(&locks, "released").is_some());
    advance_clock(&pair.standby, 100);
    eventually("the lost release blocks no longer than its lease", || {
        matches!(claim(&client(&pair.standby.url()), "released"), Ok(Acquired::Granted(_)))
    });
}

#[test]
fn cleanup_during_the_period_neither_refuses_a_reclaim_nor_hides_a_successor() {
    let mut pair = Pair::start();
    let (slow, quick) = (client(&pair.front.url()), client(&pair.primary.url()));
    let overtaken = hold(&slow, "overtaken");
    pair.front.refuse(true);
    pair.front.cut_all();
    pair.primary.sql("DELETE FROM leasehold.holder");
    cycle(&quick, "overtaken");
    advance_clock(&pair.primary, 20);
    pair.lag();
    let other_front = Proxy::start_postgres(pair.primary.port());
    let live = hold(&client(&other_front.url()), "live");
    other_front.refuse(true);
    pair.fail_over();
    advance_clock(&pair.standby, 20);
    refusal(&client(&pair.standby.url()), "a");
    // A later grant has been reclaimed and released.
    let later = live.fencing_token().get() + 1;
    pair.standby.sql(&format!("INSERT INTO leasehold.lock VALUES ('finished', {later})"));
    pair.standby.sql("SELECT leasehold.clean_up(128); SELECT leasehold.clean_up(128)");
    assert_eq!(pair.standby.sql("SELECT count(*) FROM leasehold.lock"), "0");
    other_front.set_upstream(pair.standby.port());
    other_front.refuse(false);
    pair.front.refuse(false);
    await_hold(&pair.standby, &live);
    loss(&overtaken);
}

#[test]
fn unlock_of_a_broken_reader_fails_during_the_period() {
    let mut pair = Pair::start();
    // The pooler hides the promotion. A guard with this TTL and no renewal never asks by itself.
    let pooler = PgBouncer::through(&pair.primary, pair.front.port());
    let (locks, operator) = (client(&pooler.url()), client(&pair.primary.url()));
    let read = |locks: &Locks| {
        lock_soon(&mutex(locks, "a").mode(Mode::Shared).ttl(Duration::from_secs(10)).renew(false))
    };
    let (victim, _other) = (read(&locks), hold_as(&operator, "a", Mode::Shared));
    let breaking = operator.break_lock("a", victim.fencing_token(), "hangs", Duration::ZERO);
    let Ok(Broken::Broken(broken)) = block_on(breaking) else { panic!("not broken") };
    let _ = block_on(broken.pass_on()).unwrap();
    pair.standby.catch_up_with(&pair.primary);
    pair.standby.promote();
    pair.front.set_upstream(pair.standby.port());
    pair.primary.kill9();
    eventually("the pooler has moved", || pair.front.open_connections() == 0);
    refusal(&locks, "b");
    assert!(!matches!(block_on(victim.unlock()), Ok(Released::Released)));
}
