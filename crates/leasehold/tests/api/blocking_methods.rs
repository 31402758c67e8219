//! Calls every method of the blocking API. Each wraps an async one, so this checks only that it wraps the right one.

use std::time::Duration;

use leasehold::admin::{Asked, Broken, Query, Record, Severity};
use leasehold::blocking::{self, Guard, Locks};
use leasehold::once::{DAY, JobState, Outcome, Schedule, State};
use leasehold::store::{Name, Renewal};
use leasehold::testing::World;
use leasehold::{
    ErrorKind, Fairness, LockOptions, Loss, Mode, NoneIfBusy, Owner, Released, Retry, RunOutcome, Status,
};

use crate::common::{ms, secs};

/// Several times the default, so that a lease shows which of the two it has.
const TTL: Duration = secs(600);
const BRIEFLY: Duration = ms(10);

fn connect() -> Locks {
    blocking::connect("memory:").unwrap().detect_self_waits(false)
}

/// Sets each option that all kinds of lock have, and checks that the guard from `$lock` has them.
macro_rules! assert_takes_options {
    ($locks:expr, $handle:expr, $lock:ident) => {{
        let handle = $handle.options(LockOptions::new().label("set")).ttl(TTL).metadata("key", "value");
        let handle = handle.beyond_grace(true).renew(true).max_hold(TTL * 2).owner(&Owner::new("test"));
        let handle =
            handle.retry(Retry::constant(BRIEFLY)).max_wait(secs(20)).max_queue(1).wait_for_store(true);
        let handle = handle.on_wait(|_| {}).on_outage(|_| {}).deadlock_after(TTL).tell_after(TTL);
        let held = handle.clone().label("own").$lock().unwrap();
        let holder = $locks.show("a").unwrap().holder.unwrap();
        let record = holder.record.unwrap();
        assert_eq!((record.label.as_deref(), &*record.metadata["key"]), (Some("own"), "value"));
        assert!(holder.remaining.unwrap() > TTL / 2);
        let _ = held.unlock();
        for replicated in [handle.clone().replicas(1, TTL), handle.require_replicas(1, TTL)] {
            assert_eq!(replicated.replicas_on_disk(true).$lock().unwrap_err().kind(), ErrorKind::Unsupported);
        }
    }};
}

#[test]
fn every_kind_of_lock_takes_the_options() {
    let locks = connect();
    assert_takes_options!(locks, locks.mutex("a").fairness(Fairness::Fifo), lock);
    assert_takes_options!(locks, locks.semaphore("a", 2), acquire);
    assert_takes_options!(locks, locks.rw_lock("a"), write);
    assert_takes_options!(locks, locks.all(["a", "b"]), lock);
    assert_takes_options!(locks, locks.election("a"), campaign);
    let locks = connect().default_options(LockOptions::new().ttl(TTL)).metric_labels(1, |_| None);
    assert!(locks.mutex("a").lock().unwrap().remaining() > TTL / 2);
}

#[test]
fn mutex_and_guard() {
    let locks = connect();
    let mutex = locks.mutex("a");
    assert_eq!(mutex.clone().mode(Mode::Shared).run(Guard::mode).unwrap(), Mode::Shared);
    assert_eq!(mutex.try_run(Guard::status).unwrap(), Some(Status::Held));
    let guard = mutex.lock().unwrap();
    assert!(
        mutex.try_lock().none_if_busy().unwrap().is_none()
            && mutex.lock_for(BRIEFLY).none_if_busy().unwrap().is_none()
    );
    let holder = locks.show(guard.name().as_bytes()).unwrap().holder.unwrap();
    assert_eq!((holder.id, holder.token), (Some(guard.claim_id()), Some(guard.fencing_token())));
    assert_eq!((guard.tick(), guard.replicas()), (None, None));
    assert!(guard.check().is_ok() && guard.renewal_error().is_none());
    let before = guard.valid_until();
    assert!(guard.extend(TTL).unwrap() > TTL / 2 && guard.valid_until() > before);
    assert!(guard.ttl().unwrap() > TTL / 2 && guard.remaining() > TTL / 2);
    assert!(guard.asked(BRIEFLY).is_none());
    assert!(matches!(guard.run(|_| 7), RunOutcome::Finished(7)));
    let token = mutex.lock().unwrap().leak().unwrap();
    assert_eq!(locks.show("a").unwrap().holder.unwrap().token, Some(token));
}

#[test]
fn handles() {
    let locks = connect();
    let handle = locks.mutex("a").lock().unwrap().hand_over().unwrap();
    assert!(matches!(locks.renew(&handle, TTL), Ok(Renewal::Renewed(left)) if left > TTL / 2));
    assert!(matches!(locks.renew_beyond_grace(&handle, TTL * 2), Ok(Renewal::Renewed(left)) if left > TTL));
    let next = locks.mutex("a").take_over(&handle).unwrap().hand_over().unwrap();
    assert_eq!(locks.release(&handle).unwrap(), Released::HeldByOther);
    assert_eq!(locks.release(&next).unwrap(), Released::Released);
}

#[test]
fn semaphore() {
    let permits = connect().semaphore("a", 3);
    let [one, two] = [1, 2].map(|count| Mode::Permit { count, of: 3 });
    assert_eq!(permits.run(Guard::mode).unwrap(), one);
    assert_eq!(permits.try_run(Guard::mode).unwrap(), Some(one));
    assert_eq!(permits.run_many(2, Guard::mode).unwrap(), two);
    let held = permits.acquire_many(2).unwrap();
    assert!(permits.try_acquire_many(2).none_if_busy().unwrap().is_none());
    assert!(permits.acquire_many_for(2, BRIEFLY).none_if_busy().unwrap().is_none());
    let last = permits.acquire_for(TTL).unwrap();
    assert!(permits.try_acquire().none_if_busy().unwrap().is_none());
    assert_eq!((held.mode(), last.mode()), (two, one));
}

#[test]
fn read_write_lock() {
    let lock = connect().rw_lock("a");
    assert_eq!(lock.run_read(Guard::mode).unwrap(), Mode::Shared);
    assert_eq!(lock.run_write(Guard::mode).unwrap(), Mode::Exclusive);
    let readers = [lock.read().unwrap(), lock.try_read().unwrap(), lock.read_for(TTL).unwrap()];
    assert!(readers.iter().all(|reader| reader.mode() == Mode::Shared));
    assert!(
        lock.try_write().none_if_busy().unwrap().is_none()
            && lock.write_for(BRIEFLY).none_if_busy().unwrap().is_none()
    );
}

#[test]
fn set_of_locks() {
    let locks = connect();
    let set = locks.all(["a", "b"]);
    assert_eq!(set.run(|held| held.fencing_tokens().len()).unwrap(), 2);
    assert_eq!(set.try_run(blocking::GuardSet::status).unwrap(), Some(Status::Held));
    assert!(matches!(set.lock().unwrap().run(|held| held.check().is_ok()), RunOutcome::Finished(true)));
    let held = set.lock().unwrap();
    assert!(
        set.try_lock().none_if_busy().unwrap().is_none()
            && set.lock_for(BRIEFLY).none_if_busy().unwrap().is_none()
    );
    let before = held.valid_until();
    assert!(held.extend(TTL).unwrap() > TTL / 2 && held.remaining() > TTL / 2 && held.valid_until() > before);
    assert!(matches!(held.unlock()[..], [(_, Ok(Released::Released)), (_, Ok(Released::Released))]));
    let readers = set.mode(Mode::Shared).lock().unwrap().into_guards();
    assert_eq!(readers.iter().map(Guard::mode).collect::<Vec<_>>(), [Mode::Shared; 2]);
}

#[test]
fn stripes() {
    let striped = connect().striped("a", 4).options(|each| each.ttl(TTL));
    assert_eq!(striped.stripes(), 4);
    let guard = striped.stripe_for("key").lock().unwrap();
    assert!(guard.name().to_string().ends_with(&striped.stripe_of("key").to_string()), "{}", guard.name());
    assert!(guard.remaining() > TTL / 2);
    assert!(striped.all_for(["key", "other"]).try_lock().none_if_busy().unwrap().is_none());
}

#[test]
fn election() {
    let locks = connect();
    let (election, rival) = (locks.election("a"), locks.election("a"));
    assert_eq!(election.run(Guard::status).unwrap(), Status::Held);
    assert!(election.leader().unwrap().is_none() && !election.is_leader());
    let term = election.campaign().unwrap();
    assert!(
        rival.try_campaign().none_if_busy().unwrap().is_none()
            && rival.campaign_for(BRIEFLY).none_if_busy().unwrap().is_none()
    );
    assert!(election.is_leader());
    let seen = [rival.leader(), rival.observe().interval(BRIEFLY).changed()];
    assert_eq!(seen.map(|leader| leader.unwrap().unwrap().token), [Some(term.fencing_token()); 2]);
}

#[test]
fn losses_and_requests() {
    let world = World::new();
    let locks = Locks::from(world.locks());
    let (guard, set) = (locks.mutex("a").lock().unwrap(), locks.all(["b", "c"]).lock().unwrap());
    assert!(matches!(locks.ask("a", "please").unwrap(), Asked::Asked(_)));
    assert_eq!(locks.note("a", "ask").unwrap().unwrap().record.label.as_deref(), Some("please"));
    assert!(matches!(locks.break_lock("a", guard.fencing_token(), "hangs", TTL).unwrap(), Broken::Broken(_)));
    assert!(world.lose("c"));
    world.blocking_advance(secs(10));
    assert_eq!((guard.status(), set.status()), (Status::Lost, Status::Lost));
    assert_eq!((guard.lost(), guard.check().unwrap_err().kind()), (Loss::Removed, ErrorKind::Lost));
    assert_eq!(set.lost(), (Name::new("c").unwrap(), Loss::Removed));
}

#[test]
fn notes_and_inspection() {
    let locks = connect();
    let record = Record { label: Some("text".into()), ..Record::default() };
    locks.write_note("a", "memo", &record, TTL).unwrap();
    assert!(
        matches!(&locks.notes().unwrap()[..], [(_, kind, note)] if kind == "memo" && note.record == record)
    );
    locks.erase_note("a", "memo").unwrap();
    assert_eq!(locks.note("a", "memo").unwrap(), None);
    assert!(locks.guarantees().fifo && !locks.probe().is_empty());
    assert!(locks.diagnose().iter().chain(&locks.probe()).all(|found| found.severity != Severity::Failure));
    let (guard, query) = (locks.mutex("a").lock().unwrap(), Query::One(Name::new("a").unwrap()));
    assert!(locks.inspect(&query).unwrap().items[0].holder.is_some());
    drop(guard);
    locks.clone().close();
    assert!(locks.inspect(&query).unwrap().items[0].holder.is_none());
}

#[test]
fn jobs() {
    let (locks, daily) = (Locks::from(World::new().locks()), Schedule::every(DAY).unwrap());
    assert!(locks.declare_job("job", &daily).unwrap());
    let outcome = locks.mutex("job").run_once(&daily, |guard| guard.tick().ok_or(())).unwrap();
    assert!(matches!(outcome, Outcome::Ran(Ok(_))));
    assert_eq!(locks.mutex("other").run_recorded(|_| Err::<(), _>(7)).unwrap(), Err(7));
    assert_eq!(locks.history("other").unwrap().runs()[0].state, State::Failed);
    assert_eq!(locks.jobs().unwrap().jobs.len(), 2);
    assert_eq!(locks.find_jobs(b"jo", true).unwrap().jobs.len(), 1);
    assert_eq!(locks.pause_job("job", TTL, "repair").unwrap().reason, "repair");
    assert_eq!(locks.job("job").unwrap().unwrap().state, JobState::Paused);
    assert!(locks.resume_job("job").unwrap() && !locks.resume_job("job").unwrap());
    assert!(locks.stop_job("job", "it has ended").unwrap().is_none());
    assert!(!locks.recorded_runs().unwrap().is_empty());
    assert!(locks.clear_runs("job", None).unwrap() > 0 && locks.recorded_runs().unwrap().is_empty());
    assert!(locks.forget_job("job").unwrap() && locks.job("job").unwrap().is_none());
}
