use std::cell::Cell;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, MaybeDone, maybe_done};
use tokio::runtime::Handle;
use tokio::task::yield_now;

use super::{Lease, LeaseKind, LeasePool, Seat, Tenancy};
use crate::clock::{self, Now};
use crate::types::{Binding, Error, ErrorKind, Name, Result};

const TTL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct Numbered;

impl LeaseKind for Numbered {
    type Id = u32;
    const FRESH_DIVISOR: u32 = 2;
    const DUE_DIVISOR: u32 = 4;
    const IDLE_TIMEOUT: Duration = TTL;
}

fn ago(age: Duration) -> Now {
    let now = clock::read();
    Now { boot: now.boot.minus(age), ..now }
}

fn aged(id: u32, ttl: Duration, age: Duration) -> Arc<Lease<Numbered>> {
    Lease::new(id, ttl, true, ago(age))
}

#[test]
fn late_renewal_reply_never_shortens_a_lease() {
    let lease = aged(1, TTL, Duration::ZERO);
    lease.record_renewal(ago(TTL), TTL);
    assert!(lease.remaining(clock::now()) > TTL / 2);
}

#[test]
fn old_lease_allows_for_drift_over_the_whole_ttl() {
    let lease = aged(1, TTL, Duration::ZERO);
    let renewed = lease.term().sent.boot;
    let now = renewed.plus(TTL / 3);
    assert!(crate::store::lease::valid_until(now, lease.remaining(now)) <= renewed.plus(TTL * 99 / 100));
}

#[test]
fn foreign_lease_promises_nothing_until_it_is_renewed_regardless_of_uptime() {
    let ttl = Duration::from_secs(10 * 365 * 24 * 3600);
    let (lease, now) = (Lease::<Numbered>::foreign(1, ttl, false), clock::read());
    assert_eq!(lease.remaining(now.boot), Duration::ZERO);
    assert!(lease.age(now.boot) >= ttl);
    lease.record_renewal(now, ttl);
    assert_eq!(lease.remaining(now.boot), ttl);
}

#[test]
fn lock_moves_for_a_longer_ttl_or_to_expire_on_its_own() {
    let (shared, foreign) = (aged(1, TTL, Duration::ZERO), Lease::<Numbered>::foreign(2, TTL, true));
    let dedicated = Lease::<Numbered>::new(3, TTL, false, clock::read());
    assert_eq!(shared.must_move(TTL, Binding::Process), None);
    assert_eq!(shared.must_move(TTL / 2, Binding::Expiry), Some(TTL));
    assert_eq!(foreign.must_move(TTL, Binding::Process), Some(TTL));
    assert_eq!(dedicated.must_move(TTL, Binding::Expiry), None);
    assert_eq!(dedicated.must_move(TTL * 2, Binding::Process), Some(TTL * 2));
}

#[test]
fn target_of_a_move_must_have_more_time_left_whatever_its_ttl() {
    let (old, foreign) = (aged(1, TTL, TTL / 2), Lease::foreign(2, TTL, false));
    let (spent, used, now) = (aged(3, TTL * 2, TTL * 7 / 4), aged(4, TTL, TTL / 4), clock::now());
    assert!(!spent.outlasts(&old, now, now) && used.outlasts(&old, now, now));
    assert!(!used.outlasts(&foreign, now, now), "its creator may just have renewed it");
    used.record_renewal(clock::read(), TTL);
    assert!(used.outlasts(&foreign, now, clock::now()));
}

#[test]
fn unanswered_moves_limit_the_lease_until_one_of_them_arrives() {
    let [old, short, long] =
        [(1, TTL * 2), (2, TTL), (3, TTL * 3)].map(|(id, ttl)| aged(id, ttl, Duration::ZERO));
    let (mut tenancy, now) = (Tenancy::new(Seat::new(old.clone())), old.term().sent.boot);
    tenancy.begin_move(Seat::new(short.clone()));
    tenancy.begin_move(Seat::new(long.clone()));
    assert_eq!(tenancy.limit(TTL * 2, now), TTL);
    let (left, void) = tenancy.moved_to(&3, || unreachable!("it is a target"));
    assert_eq!((left.id, void.len(), tenancy.limit(TTL * 2, now)), (1, 1, TTL * 2));
    drop((left, void));
    assert_eq!([old, short, long].map(|lease| lease.is_empty()), [true, true, false]);
}

/// A pool whose leases are numbered from 1. Requests complete when the test awaits.
#[derive(Default)]
struct Fixture {
    pool: LeasePool<Numbered>,
    requests: Cell<u32>,
    fail_next: Cell<bool>,
}

type Join<'a> = MaybeDone<LocalBoxFuture<'a, Result<Seat<Numbered>>>>;

impl Fixture {
    /// Starts a join by polling it once. An empty name reserves nothing.
    fn join(&self, name: &str, ttl: Duration) -> Join<'_> {
        let (name, runtime) = (Name::new(name).ok(), Handle::current());
        let request = move |_: &[_]| {
            self.requests.set(self.requests.get() + 1);
            let seat = Seat::new(aged(self.requests.get(), ttl, Duration::ZERO));
            ready(if self.fail_next.take() { Err(Error::invalid("no")) } else { Ok(seat) })
        };
        let join = async move { self.pool.join(name.as_ref(), ttl, &runtime, request).await };
        let mut join = maybe_done(join.boxed_local());
        let _ = (&mut join).now_or_never();
        join
    }

    fn are_empty(&self) -> Vec<bool> {
        self.pool.with_leases(|leases| leases.iter().map(|lease| lease.is_empty()).collect())
    }
}

async fn seat(mut join: Join<'_>) -> Result<Seat<Numbered>> {
    (&mut join).await;
    std::pin::Pin::new(&mut join).take_output().unwrap()
}

#[tokio::test]
async fn claims_with_the_same_ttl_share_a_requested_or_existing_lease() {
    let fixture = Fixture::default();
    for _ in 0..2 {
        let claims = [("", TTL, 1), ("b", TTL, 1), ("", TTL, 1), ("c", TTL * 2, 2)];
        for (join, id) in claims.map(|(name, ttl, id)| (fixture.join(name, ttl), id)) {
            assert_eq!(seat(join).await.unwrap().id, id);
        }
        assert_eq!(fixture.are_empty(), [true, true]);
    }
}

#[tokio::test]
async fn claims_get_different_leases_for_as_long_as_they_reserve_the_same_name() {
    let (fixture, mut names) = (Fixture::default(), Vec::new());
    let claims = [("a", 1), ("b", 1), ("a", 2), ("b", 2)];
    for (join, id) in claims.map(|(name, id)| (fixture.join(name, TTL), id)) {
        let mut seat = seat(join).await.unwrap();
        assert_eq!(seat.id, id);
        names.extend(seat.take_name());
    }
    assert_eq!(seat(fixture.join("a", TTL)).await.unwrap().id, 3);
    names.remove(0).abandon();
    names.clear();
    assert_eq!(seat(fixture.join("a", TTL)).await.unwrap().id, 2);
    assert_eq!(fixture.are_empty(), [false, true, true]);
}

#[tokio::test]
async fn cancelled_claims_leave_the_lease_and_do_not_cancel_the_request() {
    let fixture = Fixture::default();
    drop(fixture.join("a", TTL));
    let [kept, cancelled_late] = ["a", "b"].map(|name| fixture.join(name, TTL));
    yield_now().await;
    assert_eq!(seat(kept).await.unwrap().id, 1);
    assert_eq!(fixture.are_empty(), [false], "a claim is seated before it is polled again");
    drop(cancelled_late);
    assert_eq!(fixture.are_empty(), [true]);
}

#[tokio::test]
async fn failed_request_fails_its_waiters_but_not_later_claims() {
    let fixture = Fixture::default();
    fixture.fail_next.set(true);
    for join in ["a", "b"].map(|name| fixture.join(name, TTL)) {
        assert_eq!(seat(join).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    assert_eq!(fixture.pool.count(), 0);
    assert_eq!(seat(fixture.join("a", TTL)).await.unwrap().id, 2);
}

#[tokio::test]
async fn renewed_lease_is_not_duplicated() {
    let (pool, runtime) = (LeasePool::default(), Handle::current());
    pool.with_leases(|leases| leases.push(aged(1, TTL, TTL)));
    let renew = |leases: &[Arc<Lease<Numbered>>]| ready(Ok(Seat::new(leases[0].clone())));
    let seat = pool.join(None, TTL, &runtime, renew).await.unwrap();
    assert_eq!((seat.id, pool.count()), (1, 1));
}

#[test]
fn claims_fail_instead_of_hanging_when_the_runtime_shuts_down() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let handle = runtime.handle().clone();
    let _context = handle.enter();
    let fixture = Fixture::default();
    let before = fixture.join("a", TTL);
    drop(runtime);
    for join in [before, fixture.join("b", TTL)] {
        assert_eq!(seat(join).now_or_never().unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    }
}
