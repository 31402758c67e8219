//! The async and blocking lock APIs of release 1.

use std::fmt::Debug;
use std::fs::File;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use leasehold::clock::Instant;
use leasehold::store::Store;
use leasehold::{
    Ask, Asked, Break, Broken, ClaimId, Connector, DEFAULT_KEYED_DELAY, DEFAULT_KEYED_TRIES,
    DEFAULT_KEYED_TTL, Error, Fairness, Fencing, FencingToken, Finding, Guarantees, Guard, GuardSet, Handle,
    Holder, InvalidName, KeyedFuture, KeyedLocks, KeyedMutex, LockView, Locks, Loss, MAX_STRIPES, Mutex,
    MutexSet, Name, Note, Owner, Page, Query, Record, Released, Renewal, Result, Retry, Status, Striped,
    Ticket, Waits, blocking,
};

use crate::checks::{PanicSafe, SendFuture, ThreadSafe, fields, functions, traits, variants};

const _: Duration = DEFAULT_KEYED_DELAY;
const _: u32 = DEFAULT_KEYED_TRIES;
const _: Duration = DEFAULT_KEYED_TTL;
const _: u32 = MAX_STRIPES;

functions! { leasehold::blocking:
    fn connect(url: &str) -> Result<blocking::Locks>;
}

functions! { leasehold:
    fn connect(url: &str) -> impl SendFuture<Result<Locks>>;
    fn diagnose(url: &str) -> impl SendFuture<Vec<Finding>>;
}

traits! { Ask: PanicSafe, ThreadSafe, Clone, Debug, Eq }
fields! { Ask: by: Record; .. }
functions! { Ask:
    fn why(this: &Ask) -> &str;
}

traits! { Asked: PanicSafe, ThreadSafe, Debug }
variants! { Asked: Asked { 0: Holder }, NotHeld }

traits! { Break: ThreadSafe, Debug }
fields! { Break: holder: Holder, unwritten: Option<Error>; .. }
functions! { Break:
    fn free_in(this: &Break) -> Duration;
    fn pass_on(this: Break) -> impl SendFuture<Result<Released>>;
}

traits! { Broken: ThreadSafe, Debug }
variants! { Broken: Broken { 0: Break }, NotHeld, HolderChanged { 0: Holder } }

traits! { Connector: PanicSafe, ThreadSafe, Clone, Debug }
functions! { Connector:
    fn new(url: impl Into<String>) -> Connector;
    fn close_timeout(this: Connector, timeout: Duration) -> Connector;
    fn require(this: Connector, least: Fencing) -> Connector;
    fn absolute(this: Connector) -> Connector;
    fn location(this: &Connector) -> Result<Arc<str>>;
    fn connect(this: Connector) -> impl SendFuture<Result<Locks>>;
}

traits! { Guard: ThreadSafe, Debug }
functions! { Guard:
    fn name(this: &Guard) -> &Name;
    fn claim_id(this: &Guard) -> ClaimId;
    fn fencing_token(this: &Guard) -> FencingToken;
    fn replicas(this: &Guard) -> Option<u32>;
    fn status(this: &Guard) -> Status;
    fn remaining(this: &Guard) -> Duration;
    fn valid_until(this: &Guard) -> Instant;
    fn lost(this: &Guard) -> impl Future<Output = Loss> + Send + 'static + use<>;
    fn asked(this: &Guard) -> impl Future<Output = Ask> + Send + 'static + use<>;
    fn changed(this: &Guard) -> impl Future<Output = ()> + Send + 'static + use<>;
    fn extend(this: &Guard, ttl: Duration) -> impl SendFuture<Result<Duration>>;
    fn ttl(this: &Guard) -> impl SendFuture<Result<Duration>>;
    fn unlock(this: Guard) -> impl SendFuture<Result<Released>>;
    fn leak(this: Guard) -> impl SendFuture<Result<FencingToken>>;
    fn hand_over(this: Guard) -> impl SendFuture<Result<Handle>>;
}

traits! { GuardSet: ThreadSafe, Debug }
functions! { GuardSet:
    fn guards(this: &GuardSet) -> &[Guard];
    fn into_guards(this: GuardSet) -> Vec<Guard>;
    fn fencing_tokens(this: &GuardSet) -> Vec<FencingToken>;
    fn status(this: &GuardSet) -> Status;
    fn remaining(this: &GuardSet) -> Duration;
    fn valid_until(this: &GuardSet) -> Instant;
    fn lost(this: &GuardSet) -> impl Future<Output = (Name, Loss)> + Send + 'static + use<>;
    fn changed(this: &GuardSet) -> impl Future<Output = ()> + Send + 'static + use<>;
    fn extend(this: &GuardSet, ttl: Duration) -> impl SendFuture<Result<Duration>>;
    fn unlock(this: GuardSet) -> impl SendFuture<Vec<(Name, Result<Released>)>>;
}

const _: fn(KeyedFuture<'static, u8>) -> Pin<Box<dyn Future<Output = Result<u8>> + Send + 'static>> =
    |same| same;

traits! { KeyedLocks: ThreadSafe, Clone, Debug, KeyedMutex }
functions! { KeyedLocks:
    fn new(locks: &Locks) -> KeyedLocks;
    fn in_memory() -> Result<KeyedLocks>;
    fn ttl(this: KeyedLocks, ttl: Duration) -> KeyedLocks;
    fn tries(this: KeyedLocks, tries: u32, delay: Duration) -> KeyedLocks;
    fn renew_for(this: KeyedLocks, limit: Duration) -> KeyedLocks;
    fn owner(this: &KeyedLocks, owner: &Owner) -> KeyedLocks;
    fn len(this: &KeyedLocks) -> usize;
    fn is_empty(this: &KeyedLocks) -> bool;
}

traits! { Locks: ThreadSafe, Clone, Debug }
functions! { Locks:
    fn over(store: Arc<dyn Store>) -> Result<Locks>;
    fn mutex(this: &Locks, name: impl AsRef<[u8]>) -> Mutex;
    fn all[N: AsRef<[u8]>](this: &Locks, names: impl IntoIterator<Item = N>) -> MutexSet;
    fn striped(this: &Locks, name: impl AsRef<[u8]>, stripes: u32) -> Striped;
    fn metric_labels(
        this: Locks, most: usize, choose: impl Fn(&Name) -> Option<String> + Send + Sync + 'static
    ) -> Locks;
    fn show(this: &Locks, name: impl AsRef<[u8]>) -> impl Future<Output = Result<LockView>>;
    fn show(this: &Locks, name: &str) -> impl SendFuture<Result<LockView>>;
    fn inspect(this: &Locks, query: &Query) -> impl SendFuture<Result<Page<LockView>>>;
    fn break_lock(
        this: &Locks, name: impl AsRef<[u8]>, expected: FencingToken, reason: &str, delay: Duration
    ) -> impl Future<Output = Result<Broken>>;
    fn break_lock(
        this: &Locks, name: &str, expected: FencingToken, reason: &str, delay: Duration
    ) -> impl SendFuture<Result<Broken>>;
    fn ask(this: &Locks, name: impl AsRef<[u8]>, why: &str) -> impl Future<Output = Result<Asked>>;
    fn ask(this: &Locks, name: &str, why: &str) -> impl SendFuture<Result<Asked>>;
    fn note(this: &Locks, name: impl AsRef<[u8]>, kind: &str) -> impl Future<Output = Result<Option<Note>>>;
    fn note(this: &Locks, name: &str, kind: &str) -> impl SendFuture<Result<Option<Note>>>;
    fn write_note(
        this: &Locks, name: impl AsRef<[u8]>, kind: &str, record: &Record, keep: Duration
    ) -> impl Future<Output = Result<()>>;
    fn write_note(
        this: &Locks, name: &str, kind: &str, record: &Record, keep: Duration
    ) -> impl SendFuture<Result<()>>;
    fn erase_note(this: &Locks, name: impl AsRef<[u8]>, kind: &str) -> impl Future<Output = Result<()>>;
    fn erase_note(this: &Locks, name: &str, kind: &str) -> impl SendFuture<Result<()>>;
    fn renew(this: &Locks, handle: &Handle, ttl: Duration) -> impl SendFuture<Result<Renewal>>;
    fn release(this: &Locks, handle: &Handle) -> impl SendFuture<Result<Released>>;
    fn guarantees(this: &Locks) -> Guarantees;
    fn require(this: &Locks, least: Fencing) -> Result<()>;
    fn location(this: &Locks) -> Arc<str>;
    fn diagnose(this: &Locks) -> impl SendFuture<Vec<Finding>>;
    fn lifeline(this: &Locks) -> Option<Arc<File>>;
    fn close(this: Locks) -> impl SendFuture<()>;
}

traits! { Mutex: ThreadSafe, Clone, Debug }
functions! { Mutex:
    fn ttl(this: Mutex, ttl: Duration) -> Mutex;
    fn renew(this: Mutex, renew: bool) -> Mutex;
    fn max_hold(this: Mutex, limit: Duration) -> Mutex;
    fn label(this: Mutex, label: impl Into<String>) -> Mutex;
    fn metadata(this: Mutex, key: impl Into<String>, value: impl Into<String>) -> Mutex;
    fn retry(this: Mutex, retry: Retry) -> Mutex;
    fn max_wait(this: Mutex, limit: Duration) -> Mutex;
    fn max_queue(this: Mutex, limit: u32) -> Mutex;
    fn on_wait(this: Mutex, tell: impl Fn(&Ticket) + Send + Sync + 'static) -> Mutex;
    fn owner(this: Mutex, owner: &Owner) -> Mutex;
    fn deadlock_after(this: Mutex, wait: Duration) -> Mutex;
    fn tell_after(this: Mutex, wait: Duration) -> Mutex;
    fn fairness(this: Mutex, fairness: Fairness) -> Mutex;
    fn replicas(this: Mutex, count: u32, timeout: Duration) -> Mutex;
    fn require_replicas(this: Mutex, count: u32, timeout: Duration) -> Mutex;
    fn replicas_on_disk(this: Mutex, on_disk: bool) -> Mutex;
    fn name(this: &Mutex) -> std::result::Result<&Name, InvalidName>;
    fn lock(this: &Mutex) -> impl SendFuture<Result<Guard>>;
    fn try_lock(this: &Mutex) -> impl SendFuture<Result<Option<Guard>>>;
    fn lock_for(this: &Mutex, patience: Duration) -> impl SendFuture<Result<Option<Guard>>>;
    fn run[T](this: &Mutex, work: impl AsyncFnOnce(&Guard) -> T) -> impl Future<Output = Result<T>>;
}

traits! { MutexSet: ThreadSafe, Clone, Debug }
functions! { MutexSet:
    fn ttl(this: MutexSet, ttl: Duration) -> MutexSet;
    fn renew(this: MutexSet, renew: bool) -> MutexSet;
    fn max_hold(this: MutexSet, limit: Duration) -> MutexSet;
    fn label(this: MutexSet, label: impl Into<String>) -> MutexSet;
    fn metadata(this: MutexSet, key: impl Into<String>, value: impl Into<String>) -> MutexSet;
    fn retry(this: MutexSet, retry: Retry) -> MutexSet;
    fn max_wait(this: MutexSet, limit: Duration) -> MutexSet;
    fn max_queue(this: MutexSet, limit: u32) -> MutexSet;
    fn on_wait(this: MutexSet, tell: impl Fn(&Ticket) + Send + Sync + 'static) -> MutexSet;
    fn owner(this: MutexSet, owner: &Owner) -> MutexSet;
    fn deadlock_after(this: MutexSet, wait: Duration) -> MutexSet;
    fn tell_after(this: MutexSet, wait: Duration) -> MutexSet;
    fn replicas(this: MutexSet, count: u32, timeout: Duration) -> MutexSet;
    fn require_replicas(this: MutexSet, count: u32, timeout: Duration) -> MutexSet;
    fn replicas_on_disk(this: MutexSet, on_disk: bool) -> MutexSet;
    fn names(this: &MutexSet) -> std::result::Result<&[Name], InvalidName>;
    fn lock(this: &MutexSet) -> impl SendFuture<Result<GuardSet>>;
    fn try_lock(this: &MutexSet) -> impl SendFuture<Result<Option<GuardSet>>>;
    fn lock_for(this: &MutexSet, patience: Duration) -> impl SendFuture<Result<Option<GuardSet>>>;
    fn run[T](this: &MutexSet, work: impl AsyncFnOnce(&GuardSet) -> T) -> impl Future<Output = Result<T>>;
}

traits! { Retry: ThreadSafe, Clone, Default, Debug }
functions! { Retry:
    fn from_fn[I](
        make: impl Fn() -> I + Send + Sync + 'static
    ) -> Retry where [I: IntoIterator<Item = Duration>, I::IntoIter: Send + 'static];
    fn constant(wait: Duration) -> Retry;
    fn linear(step: Duration, most: Duration) -> Retry;
    fn exponential(least: Duration, most: Duration) -> Retry;
    fn with_jitter(this: Retry) -> Retry;
    fn at_most(this: Retry, waits: usize) -> Retry;
    fn never() -> Retry;
    fn waits(this: &Retry) -> Waits;
}

traits! { Striped: ThreadSafe, Clone, Debug }
functions! { Striped:
    fn options(this: Striped, set: impl FnOnce(Mutex) -> Mutex) -> Striped;
    fn stripes(this: &Striped) -> u32;
    fn stripe_of(this: &Striped, key: impl AsRef<[u8]>) -> u32;
    fn stripe_for(this: &Striped, key: impl AsRef<[u8]>) -> Mutex;
    fn all_for[K: AsRef<[u8]>](this: &Striped, keys: impl IntoIterator<Item = K>) -> MutexSet;
}

const _: fn(Waits) -> Box<dyn Iterator<Item = Duration> + Send> = |same| same;

traits! { blocking::Guard: ThreadSafe, Debug }
functions! { blocking::Guard:
    fn name(this: &blocking::Guard) -> &Name;
    fn claim_id(this: &blocking::Guard) -> ClaimId;
    fn fencing_token(this: &blocking::Guard) -> FencingToken;
    fn replicas(this: &blocking::Guard) -> Option<u32>;
    fn status(this: &blocking::Guard) -> Status;
    fn remaining(this: &blocking::Guard) -> Duration;
    fn valid_until(this: &blocking::Guard) -> Instant;
    fn lost(this: &blocking::Guard) -> Loss;
    fn asked(this: &blocking::Guard, patience: Duration) -> Option<Ask>;
    fn extend(this: &blocking::Guard, ttl: Duration) -> Result<Duration>;
    fn ttl(this: &blocking::Guard) -> Result<Duration>;
    fn unlock(this: blocking::Guard) -> Result<Released>;
    fn leak(this: blocking::Guard) -> Result<FencingToken>;
    fn hand_over(this: blocking::Guard) -> Result<Handle>;
}

traits! { blocking::GuardSet: ThreadSafe, Debug }
functions! { blocking::GuardSet:
    fn into_guards(this: blocking::GuardSet) -> Vec<blocking::Guard>;
    fn fencing_tokens(this: &blocking::GuardSet) -> Vec<FencingToken>;
    fn status(this: &blocking::GuardSet) -> Status;
    fn remaining(this: &blocking::GuardSet) -> Duration;
    fn valid_until(this: &blocking::GuardSet) -> Instant;
    fn lost(this: &blocking::GuardSet) -> (Name, Loss);
    fn extend(this: &blocking::GuardSet, ttl: Duration) -> Result<Duration>;
    fn unlock(this: blocking::GuardSet) -> Vec<(Name, Result<Released>)>;
}

traits! { blocking::Locks: ThreadSafe, Clone, Debug, From<Locks> }
functions! { blocking::Locks:
    fn mutex(this: &blocking::Locks, name: impl AsRef<[u8]>) -> blocking::Mutex;
    fn all[N: AsRef<[u8]>](this: &blocking::Locks, names: impl IntoIterator<Item = N>) -> blocking::MutexSet;
    fn striped(this: &blocking::Locks, name: impl AsRef<[u8]>, stripes: u32) -> blocking::Striped;
    fn metric_labels(
        this: blocking::Locks, most: usize, choose: impl Fn(&Name) -> Option<String> + Send + Sync + 'static
    ) -> blocking::Locks;
    fn show(this: &blocking::Locks, name: impl AsRef<[u8]>) -> Result<LockView>;
    fn inspect(this: &blocking::Locks, query: &Query) -> Result<Page<LockView>>;
    fn break_lock(
        this: &blocking::Locks, name: impl AsRef<[u8]>, expected: FencingToken, reason: &str, delay: Duration
    ) -> Result<Broken>;
    fn ask(this: &blocking::Locks, name: impl AsRef<[u8]>, why: &str) -> Result<Asked>;
    fn note(this: &blocking::Locks, name: impl AsRef<[u8]>, kind: &str) -> Result<Option<Note>>;
    fn write_note(
        this: &blocking::Locks, name: impl AsRef<[u8]>, kind: &str, record: &Record, keep: Duration
    ) -> Result<()>;
    fn erase_note(this: &blocking::Locks, name: impl AsRef<[u8]>, kind: &str) -> Result<()>;
    fn renew(this: &blocking::Locks, handle: &Handle, ttl: Duration) -> Result<Renewal>;
    fn release(this: &blocking::Locks, handle: &Handle) -> Result<Released>;
    fn guarantees(this: &blocking::Locks) -> Guarantees;
    fn diagnose(this: &blocking::Locks) -> Vec<Finding>;
    fn close(this: blocking::Locks);
}

traits! { blocking::Mutex: ThreadSafe, Clone, Debug }
functions! { blocking::Mutex:
    fn ttl(this: blocking::Mutex, ttl: Duration) -> blocking::Mutex;
    fn renew(this: blocking::Mutex, renew: bool) -> blocking::Mutex;
    fn max_hold(this: blocking::Mutex, limit: Duration) -> blocking::Mutex;
    fn label(this: blocking::Mutex, label: impl Into<String>) -> blocking::Mutex;
    fn metadata(this: blocking::Mutex, key: impl Into<String>, value: impl Into<String>) -> blocking::Mutex;
    fn retry(this: blocking::Mutex, retry: Retry) -> blocking::Mutex;
    fn max_wait(this: blocking::Mutex, limit: Duration) -> blocking::Mutex;
    fn max_queue(this: blocking::Mutex, limit: u32) -> blocking::Mutex;
    fn on_wait(this: blocking::Mutex, tell: impl Fn(&Ticket) + Send + Sync + 'static) -> blocking::Mutex;
    fn owner(this: blocking::Mutex, owner: &Owner) -> blocking::Mutex;
    fn tell_after(this: blocking::Mutex, wait: Duration) -> blocking::Mutex;
    fn deadlock_after(this: blocking::Mutex, wait: Duration) -> blocking::Mutex;
    fn fairness(this: blocking::Mutex, fairness: Fairness) -> blocking::Mutex;
    fn replicas(this: blocking::Mutex, count: u32, timeout: Duration) -> blocking::Mutex;
    fn require_replicas(this: blocking::Mutex, count: u32, timeout: Duration) -> blocking::Mutex;
    fn replicas_on_disk(this: blocking::Mutex, on_disk: bool) -> blocking::Mutex;
    fn lock(this: &blocking::Mutex) -> Result<blocking::Guard>;
    fn try_lock(this: &blocking::Mutex) -> Result<Option<blocking::Guard>>;
    fn lock_for(this: &blocking::Mutex, patience: Duration) -> Result<Option<blocking::Guard>>;
    fn run[T](this: &blocking::Mutex, work: impl FnOnce(&blocking::Guard) -> T) -> Result<T>;
}

traits! { blocking::MutexSet: ThreadSafe, Clone, Debug }
functions! { blocking::MutexSet:
    fn ttl(this: blocking::MutexSet, ttl: Duration) -> blocking::MutexSet;
    fn renew(this: blocking::MutexSet, renew: bool) -> blocking::MutexSet;
    fn max_hold(this: blocking::MutexSet, limit: Duration) -> blocking::MutexSet;
    fn label(this: blocking::MutexSet, label: impl Into<String>) -> blocking::MutexSet;
    fn metadata(
        this: blocking::MutexSet, key: impl Into<String>, value: impl Into<String>
    ) -> blocking::MutexSet;
    fn retry(this: blocking::MutexSet, retry: Retry) -> blocking::MutexSet;
    fn max_wait(this: blocking::MutexSet, limit: Duration) -> blocking::MutexSet;
    fn max_queue(this: blocking::MutexSet, limit: u32) -> blocking::MutexSet;
    fn on_wait(
        this: blocking::MutexSet, tell: impl Fn(&Ticket) + Send + Sync + 'static
    ) -> blocking::MutexSet;
    fn owner(this: blocking::MutexSet, owner: &Owner) -> blocking::MutexSet;
    fn tell_after(this: blocking::MutexSet, wait: Duration) -> blocking::MutexSet;
    fn deadlock_after(this: blocking::MutexSet, wait: Duration) -> blocking::MutexSet;
    fn lock(this: &blocking::MutexSet) -> Result<blocking::GuardSet>;
    fn try_lock(this: &blocking::MutexSet) -> Result<Option<blocking::GuardSet>>;
    fn lock_for(this: &blocking::MutexSet, patience: Duration) -> Result<Option<blocking::GuardSet>>;
    fn run[T](this: &blocking::MutexSet, work: impl FnOnce(&blocking::GuardSet) -> T) -> Result<T>;
}

traits! { blocking::Striped: ThreadSafe, Clone, Debug }
functions! { blocking::Striped:
    fn options(
        this: blocking::Striped, set: impl FnOnce(blocking::Mutex) -> blocking::Mutex
    ) -> blocking::Striped;
    fn stripes(this: &blocking::Striped) -> u32;
    fn stripe_of(this: &blocking::Striped, key: impl AsRef<[u8]>) -> u32;
    fn stripe_for(this: &blocking::Striped, key: impl AsRef<[u8]>) -> blocking::Mutex;
    fn all_for[K: AsRef<[u8]>](
        this: &blocking::Striped, keys: impl IntoIterator<Item = K>
    ) -> blocking::MutexSet;
}
