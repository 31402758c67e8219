//! The modules `clock`, `conformance`, `fence`, `observe`, `store` and `testing` of release 1.

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::pin::Pin;
use std::time::Duration;

use leasehold::clock::{Instant, Now, Sleep, Timeout};
use leasehold::conformance::{Check, Clause};
use leasehold::fence::{Fence, Refused, SqlFence, StaleToken};
use leasehold::observe::{Kind, Metric};
use leasehold::store::{HAND_OFF_TTL, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::testing::World;
use leasehold::{ClaimId, FencingToken, Guarantees, Locks, Result, conformance, observe};

use crate::checks::{PanicSafe, SendFuture, ThreadSafe, fields, functions, traits, variants};

const _: Instant = Instant::FAR;
const _: &[Clause] = conformance::CLAUSES;
const _: &str = observe::ACQUIRE_SPAN;
const _: &str = observe::ACQUISITIONS;
const _: &str = observe::HAND_OFFS;
const _: &str = observe::HELD;
const _: &str = observe::HOLD;
const _: &str = observe::HOLD_SPAN;
const _: &str = observe::LOCK_LABEL;
const _: &str = observe::LOST;
const _: &[Metric] = observe::METRICS;
const _: &str = observe::OTHER_LOCKS;
const _: &str = observe::RELEASES;
const _: &str = observe::RENEWALS;
const _: &str = observe::RENEWAL_MARGIN;
const _: &str = observe::STORE_LABEL;
const _: &str = observe::TARGET;
const _: &str = observe::WAIT;
const _: &str = observe::WAITERS;
const _: Duration = HAND_OFF_TTL;

functions! { leasehold::clock:
    fn claim_id() -> ClaimId;
    fn jitter(limit: Duration) -> Duration;
    fn look() -> Now;
    fn now() -> Instant;
    fn sleep(span: Duration) -> Sleep;
    fn sleep_until(deadline: Instant) -> Sleep;
    fn timeout_at[F: Future](deadline: Instant, work: F) -> Timeout<F>;
    fn wall() -> Duration;
}

functions! { leasehold::conformance:
    fn a_cancelled_acquire_leaves_nothing(store: &dyn Store) -> impl SendFuture<()>;
    fn a_dead_waiter_delays_nobody_for_long(store: &dyn Store) -> impl SendFuture<()>;
    fn a_hold_is_known_by_its_claim(store: &dyn Store) -> impl SendFuture<()>;
    fn a_late_request_creates_nothing(store: &dyn Store) -> impl SendFuture<()>;
    fn a_lock_is_revoked_from_one_grant_only(store: &dyn Store) -> impl SendFuture<()>;
    fn an_unrenewed_claim_becomes_free(store: &dyn Store) -> impl SendFuture<()>;
    fn leases_are_bounded_and_counted_from_before(store: &dyn Store) -> impl SendFuture<()>;
    fn names_never_collide(store: &dyn Store) -> impl SendFuture<()>;
    fn notes_are_no_locks(store: &dyn Store) -> impl SendFuture<()>;
    fn one_holder(store: &dyn Store) -> impl SendFuture<()>;
    fn release_by_a_stranger_changes_nothing(store: &dyn Store) -> impl SendFuture<()>;
    fn releasing_again_is_an_answer(store: &dyn Store) -> impl SendFuture<()>;
    fn renewing_after_a_loss_says_lost(store: &dyn Store) -> impl SendFuture<()>;
    fn same_claim_same_grant(store: &dyn Store) -> impl SendFuture<()>;
    fn the_line_is_served_in_order(store: &dyn Store) -> impl SendFuture<()>;
    fn tokens_grow(store: &dyn Store) -> impl SendFuture<()>;
}

functions! { leasehold::observe:
    fn lock_label(text: &str) -> String;
}

functions! { leasehold::store:
    fn alive_for(ttl: Duration) -> Duration;
    fn check_ttl(guarantees: &Guarantees, ttl: Duration) -> Result<()>;
    fn heard_every(ttl: Duration) -> Duration;
}

traits! { Instant: PanicSafe, ThreadSafe, Copy, Debug, Ord, Hash }
functions! { Instant:
    const fn since_boot(elapsed: Duration) -> Instant;
    const fn after_boot(this: Instant) -> Duration;
    const fn since(this: Instant, earlier: Instant) -> Duration;
    const fn plus(this: Instant, span: Duration) -> Instant;
    const fn minus(this: Instant, span: Duration) -> Instant;
}

traits! { Now: PanicSafe, ThreadSafe, Copy, Debug }
fields! { Now: boot: Instant, wall: Duration }

traits! { Sleep: PanicSafe, ThreadSafe, Debug, Future<Output = ()> }

traits! { Timeout<std::future::Ready<u8>>: PanicSafe, ThreadSafe, Debug, Future<Output = Option<u8>> }

const _: fn(Check<'static>) -> Pin<Box<dyn Future<Output = ()> + Send + 'static>> = |same| same;

traits! { Clause: PanicSafe, ThreadSafe, Copy, Debug }
fields! { Clause: number: u8, name: &'static str, check: for<'a> fn(&'a dyn Store) -> Check<'a> }

traits! { Fence: PanicSafe, ThreadSafe, Debug, Default }
functions! { Fence:
    const fn new() -> Fence;
    const fn that_has_seen(newest: FencingToken) -> Fence;
    fn admit(this: &Fence, token: FencingToken) -> Result<(), StaleToken>;
    fn newest(this: &Fence) -> FencingToken;
}

traits! { Refused: PanicSafe, ThreadSafe, Copy, Debug, Eq, std::error::Error, Display, From<StaleToken> }
variants! { Refused: Stale { 0: StaleToken }, Unmatched }

traits! { SqlFence: PanicSafe, ThreadSafe, Clone, Debug, Eq }
functions! { SqlFence:
    fn new(table: &str, token_column: &str) -> Result<SqlFence>;
    fn with_token_parameter(this: SqlFence, parameter: &str) -> Result<SqlFence>;
    fn update(this: &SqlFence, assignments: &str, condition: &str) -> Result<String>;
    fn select(this: &SqlFence, condition: &str) -> Result<String>;
    fn admitted(rows_changed: u64, token: FencingToken, newest: Option<FencingToken>) -> Result<(), Refused>;
}

traits! { StaleToken: PanicSafe, ThreadSafe, Copy, Debug, Eq, std::error::Error, Display }
fields! { StaleToken: presented: FencingToken, newest: FencingToken }

traits! { Kind: PanicSafe, ThreadSafe, Copy, Debug, Eq }
variants! { Kind: Counter, Gauge, Histogram; _ }

traits! { Metric: PanicSafe, ThreadSafe, Copy, Debug }
fields! { Metric:
    name: &'static str, kind: Kind, label: Option<(&'static str, &'static [&'static str])>,
    help: &'static str; ..
}

traits! { World: PanicSafe, ThreadSafe, Clone, Debug, Default }
functions! { World:
    fn new() -> World;
    fn locks(this: &World) -> Locks;
    fn store(this: &World) -> &MemoryStore;
    fn now(this: &World) -> Instant;
    fn advance(this: &World, span: Duration) -> impl SendFuture<()>;
    fn blocking_advance(this: &World, span: Duration);
    fn until[T](this: &World, work: impl Future<Output = T>) -> impl Future<Output = T>;
    fn settle(this: &World) -> impl SendFuture<()>;
    fn pause(this: &World, locks: &Locks);
    fn resume(this: &World, locks: &Locks);
    fn cut_off(this: &World, locks: &Locks, is_cut_off: bool);
    fn unavailable(this: &World, is_down: bool);
    fn lose(this: &World, name: impl AsRef<[u8]>) -> bool;
    fn forget_everything(this: &World);
}
