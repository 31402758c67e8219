//! Locks by key, without guards: for programs that are shaped around `acquire(key)` ... `release(key)`. And [`Striped`]: a few locks for very many keys.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> leasehold::Result<()> {
//! use std::sync::Arc;
//! use leasehold::{KeyedLocks, KeyedMutex};
//!
//! # let (tenant, resource) = (123, "settings");
//! let locks: Arc<dyn KeyedMutex> = Arc::new(KeyedLocks::in_memory()?); // KeyedLocks::new(&locks) for a real store
//! let acquired = locks.acquire(format_args!("tenant:{tenant}:resource:{resource}"));
//! acquired.await?;
//! // one at a time
//! let released = locks.release(format_args!("tenant:{tenant}:resource:{resource}"));
//! released.await?;
//! # Ok(()) }
//! ```

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex as StdMutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use pollster::block_on;
use tokio::sync::Notify;

use crate::acquire::retry::Retry;
use crate::api::guard::Guard;
use crate::api::locks::Locks;
use crate::api::mutex::Mutex;
pub use crate::api::striped::{MAX_STRIPES, Striped};
use crate::clock::task::catch_panic;
use crate::clock::{Clock, Instant};
use crate::store::lease::Status;
use crate::stores::memory::MemoryStore;
use crate::types::{Error, ErrorKind, Escaped, FencingToken, MAX_NAME_BYTES, Name, Owner, Released, Result};

/// Users filter their logs by this.
const LOG_TARGET: &str = "leasehold::keyed";

/// How long a key stays locked unless it is released or extended.
pub const DEFAULT_KEYED_TTL: Duration = Duration::from_secs(60);
/// How often a key is tried for.
pub const DEFAULT_KEYED_TRIES: u32 = 20;
/// How long after one try the next is made.
pub const DEFAULT_KEYED_DELAY: Duration = Duration::from_millis(250);

/// How soon one that was renewed is looked at again.
const LEAST_BETWEEN_LOOKS: Duration = Duration::from_millis(20);

/// What a method of [`KeyedMutex`] gives.
pub type KeyedFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// Locks by key, to be injected as `Arc<dyn KeyedMutex>`: [`KeyedLocks`] is the real one, over any store, and the one for tests, in
/// memory.
///
/// Any `Display` is a key: `format_args!("tenant:{id}")`, or `format_args!("{key}")`. Keys are the names of locks: 1 to 512 bytes.
///
/// Call and await in two statements, as below. In one, `format_args!` lives until the end of the await, and as it is not `Send`, neither is
/// the future around it: `tokio::spawn` refuses that. [`KeyedLocks`] itself takes the key as it is: `keys.acquire(&key).await`.
///
/// All that is known of a hold is its key. Whoever has the object can release what another task acquired, and one who comes too late
/// releases what the next holder of this process has: where that matters use [`release_only`](Self::release_only), or a
/// [`Guard`], which no other task can release.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::sync::Arc;
/// use leasehold::{KeyedLocks, KeyedMutex};
/// let locks: Arc<dyn KeyedMutex> = Arc::new(KeyedLocks::in_memory()?);
/// let tenant = 17;
/// let work = tokio::spawn(async move {
///     let acquired = locks.acquire(format_args!("tenant:{tenant}"));
///     acquired.await?;
///     // one at a time
///     let released = locks.release(format_args!("tenant:{tenant}"));
///     released.await
/// });
/// work.await.expect("it does not panic")?;
/// # Ok(()) }
/// ```
pub trait KeyedMutex: fmt::Debug + Send + Sync {
    /// Locks a key, waiting for it if somebody else has it, and tells its fencing token. Nothing renews it (unless
    /// [`KeyedLocks::renew_for`] says so): it is free again when its time is over, and [`extend`](Self::extend) gives it more.
    ///
    /// # Errors
    /// `Busy` if all tries were in vain: it says how many they were. `Invalid` for a bad key, `Deadlock` with an
    /// [`owner`](KeyedLocks::owner), `Lost` if the hold ended before it could be told and another task has the key by now; else the
    /// store's. It is also logged, as an error.
    ///
    /// # Cancel safety
    /// Safe: dropped, the key is not locked by this call.
    ///
    /// # Round trips
    /// One if it is free.
    fn acquire(&self, key: fmt::Arguments<'_>) -> KeyedFuture<'_, FencingToken>;

    /// Unlocks a key that was acquired here. What is not held is an answer, [`Released::NotHeld`], and logged as a warning.
    ///
    /// # Errors
    /// The store's; also logged. The release goes on in the background then.
    ///
    /// # Cancel safety
    /// Safe: dropped, the release goes on in the background.
    ///
    /// # Round trips
    /// One; none if it is not held here.
    fn release(&self, key: fmt::Arguments<'_>) -> KeyedFuture<'_, Released>;

    /// Unlocks a key if it is still the hold that has this token; else it is [`Released::NotHeld`], and the hold of another
    /// task stays.
    ///
    /// # Errors
    /// As [`release`](Self::release).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use leasehold::{FencingToken, KeyedLocks, KeyedMutex, Released};
    /// # let locks = KeyedLocks::in_memory()?;
    /// let token = locks.acquire(format_args!("tenant:{}", 17)).await?;
    /// let other = FencingToken::new(7);
    /// assert_eq!(locks.release_only(format_args!("tenant:{}", 17), other).await?, Released::NotHeld);
    /// assert_eq!(locks.release_only(format_args!("tenant:{}", 17), token).await?, Released::Released);
    /// # Ok(()) }
    /// ```
    fn release_only(&self, key: fmt::Arguments<'_>, token: FencingToken) -> KeyedFuture<'_, Released>;

    /// Makes a key that was acquired here stay locked for at least `ttl` from now, and tells for how long that can be trusted.
    ///
    /// # Errors
    /// `Lost` if it is not held here, or any more; else the store's. It is also logged, as an error.
    ///
    /// # Cancel safety
    /// Safe: dropped, it was extended or not.
    ///
    /// # Round trips
    /// One.
    fn extend(&self, key: fmt::Arguments<'_>, ttl: Duration) -> KeyedFuture<'_, Duration>;
}

/// Locks by key over any store; see [`KeyedMutex`].
///
/// Safe for any number of tasks at once, with the same key too: they wait for each other as processes do. What has ended leaves the table
/// of keys by itself, so that memory follows what is held. Clones share the table.
///
/// # Default
/// A key is locked for 60 s, and tried for 20 times, 250 ms apart (about 5 s). On a store that keeps a line nobody tries: who waits
/// is handed the lock, and gives up after as long.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::KeyedLocks;
/// let keys = KeyedLocks::new(&locks);
/// keys.acquire("tenant:17").await?;
/// assert_eq!(keys.len(), 1);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct KeyedLocks {
    template: Mutex,
    tries: u32,
    delay: Duration,
    table: Arc<Table>,
}

impl KeyedLocks {
    /// Over the store of `locks`.
    pub fn new(locks: &Locks) -> Self {
        let template = locks.mutex("").ttl(DEFAULT_KEYED_TTL).renew(false);
        let table = Arc::new(Table::by(locks.clock().clone()));
        Self { template, tries: 0, delay: Duration::ZERO, table }
            .tries(DEFAULT_KEYED_TRIES, DEFAULT_KEYED_DELAY)
    }

    /// Over a [`MemoryStore`] of its own, for tests: nothing outside of this object is excluded.
    ///
    /// # Errors
    /// `Unavailable` if the operating system gives no thread.
    pub fn in_memory() -> Result<Self> {
        Ok(Self::new(&Locks::over(Arc::new(MemoryStore::new()))?))
    }

    fn with(mut self, change: impl FnOnce(Mutex) -> Mutex) -> Self {
        self.template = change(self.template);
        self
    }

    /// Sets how long a key stays locked.
    ///
    /// # Default
    /// 60 s.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        self.with(|mutex| mutex.ttl(ttl))
    }

    /// Sets how often a key is tried for (once at least), and how long after one try the next is made.
    ///
    /// # Default
    /// 20 times, 250 ms apart.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// # use std::time::Duration;
    /// use leasehold::{ErrorKind, KeyedLocks, KeyedMutex};
    /// let keys = KeyedLocks::new(&locks).tries(3, Duration::from_millis(1));
    /// keys.acquire(format_args!("a")).await?;
    /// let error = keys.acquire(format_args!("a")).await.unwrap_err();
    /// assert_eq!(error.kind(), ErrorKind::Busy);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn tries(mut self, tries: u32, delay: Duration) -> Self {
        (self.tries, self.delay) = (tries.max(1), delay);
        let waits = usize::try_from(self.tries - 1).unwrap_or(usize::MAX);
        self.with(|mutex| mutex.retry(Retry::constant(delay).at_most(waits)))
    }

    /// As [`Mutex::wait_for_store`](crate::Mutex::wait_for_store): a store that cannot be reached is tried for as often as a key that is locked.
    ///
    /// # Default
    /// False: acquiring fails at once.
    #[must_use]
    pub fn wait_for_store(self, wait: bool) -> Self {
        self.with(|mutex| mutex.wait_for_store(wait))
    }

    /// Has what is held renewed in the background, for `limit` in all: a key that is never released stays locked so long.
    ///
    /// # Default
    /// Nothing is renewed: a key that is never released stays locked for the TTL.
    #[must_use]
    pub fn renew_for(self, limit: Duration) -> Self {
        self.with(|mutex| mutex.renew(true).max_hold(limit))
    }

    /// The same locks, with the same table, taken for this unit of work: deadlocks among owners are found and
    /// reported ([`Mutex::owner`](crate::Mutex::owner)).
    ///
    /// # Default
    /// None.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// # use leasehold::{KeyedLocks, KeyedMutex};
    /// let keys = KeyedLocks::new(&locks);
    /// let work = leasehold::Owner::new("transfer 17");
    /// keys.owner(&work).acquire(format_args!("a")).await?;
    /// keys.release(format_args!("a")).await?; // the same keys
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn owner(&self, owner: &Owner) -> Self {
        self.clone().with(|mutex| mutex.owner(owner))
    }

    /// How many keys are held now, as far as is known: what has ended is not counted. No I/O.
    pub fn len(&self) -> usize {
        let mut keys = self.table.keys();
        // The sweeper has a thread of its own, which may come to it only later.
        let ended = keys.sweep(self.table.clock.now());
        let held = keys.held.len();
        drop(keys);
        tell_ended(ended);
        held
    }

    /// Whether none is.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// As [`KeyedMutex::acquire`], with any key that can be shown: `keys.acquire("settings")`.
    pub fn acquire(&self, key: impl fmt::Display) -> KeyedFuture<'_, FencingToken> {
        KeyedMutex::acquire(self, format_args!("{key}"))
    }

    /// As [`KeyedMutex::release`], with any key that can be shown.
    pub fn release(&self, key: impl fmt::Display) -> KeyedFuture<'_, Released> {
        KeyedMutex::release(self, format_args!("{key}"))
    }

    /// As [`KeyedMutex::release_only`], with any key that can be shown.
    pub fn release_only(&self, key: impl fmt::Display, token: FencingToken) -> KeyedFuture<'_, Released> {
        KeyedMutex::release_only(self, format_args!("{key}"), token)
    }

    /// As [`KeyedMutex::extend`], with any key that can be shown.
    pub fn extend(&self, key: impl fmt::Display, ttl: Duration) -> KeyedFuture<'_, Duration> {
        KeyedMutex::extend(self, format_args!("{key}"), ttl)
    }

    async fn acquire_named(&self, name: Result<Name>) -> Result<FencingToken> {
        let name = name?;
        let guard =
            self.template.named(Ok(name.clone())).lock().await.map_err(|error| self.in_vain(error))?;
        let token = guard.fencing_token();
        if self.table.put(name.clone(), guard) {
            return Ok(token);
        }
        let error =
            Error::new(ErrorKind::Lost, "it ended before it could be told, and another task has this key");
        Err(error.on_store(&self.template.location()).for_name(&name))
    }

    /// The error of an acquisition, saying how often it was tried.
    fn in_vain(&self, error: Error) -> Error {
        if error.kind() != ErrorKind::Busy {
            return error;
        }
        let (tries, delay) = (self.tries, self.delay);
        error.advise(format!("it was tried for {tries} times, {delay:?} apart: see KeyedLocks::tries"))
    }

    async fn release_named(&self, name: &Result<Name>, token: Option<FencingToken>) -> Result<Released> {
        let name = name.as_ref().map_err(Clone::clone)?;
        match self.table.take(name, token) {
            Some(guard) => guard.unlock().await,
            None => Ok(Released::NotHeld),
        }
    }

    async fn extend_named(&self, name: Result<Name>, ttl: Duration) -> Result<Duration> {
        let name = name?;
        // Whoever releases it meanwhile need not wait for this.
        let extending = self.table.keys().held.get(&name).map(|entry| entry.guard.extending(ttl));
        let Some(extending) = extending else {
            let error = Error::new(ErrorKind::Lost, "this key is not held here");
            return Err(error.on_store(&self.template.location()).for_name(&name));
        };
        extending.await
    }
}

impl KeyedMutex for KeyedLocks {
    fn acquire(&self, key: fmt::Arguments<'_>) -> KeyedFuture<'_, FencingToken> {
        let key = Key::of(key);
        Box::pin(async move {
            let answer = self.acquire_named(key.name).await;
            // The key is held: whoever listens must not keep its token from the caller.
            catch_panic(|| match &answer {
                Ok(token) => tracing::debug!(target: LOG_TARGET, key = key.shown, %token, "acquired"),
                Err(error) => {
                    tracing::error!(target: LOG_TARGET, key = key.shown, %error, "could not acquire");
                }
            });
            answer
        })
    }

    fn release(&self, key: fmt::Arguments<'_>) -> KeyedFuture<'_, Released> {
        let key = Key::of(key);
        Box::pin(async move { key.tell_release(self.release_named(&key.name, None).await) })
    }

    fn release_only(&self, key: fmt::Arguments<'_>, token: FencingToken) -> KeyedFuture<'_, Released> {
        let key = Key::of(key);
        Box::pin(async move { key.tell_release(self.release_named(&key.name, Some(token)).await) })
    }

    fn extend(&self, key: fmt::Arguments<'_>, ttl: Duration) -> KeyedFuture<'_, Duration> {
        let key = Key::of(key);
        Box::pin(async move {
            let answer = self.extend_named(key.name, ttl).await;
            catch_panic(|| match &answer {
                Ok(left) => tracing::debug!(target: LOG_TARGET, key = key.shown, ?left, "extended"),
                Err(error) => {
                    tracing::error!(target: LOG_TARGET, key = key.shown, %error, "could not extend");
                }
            });
            answer
        })
    }
}

/// A key as it was given: read before the call returns, since what it is made of is borrowed.
struct Key {
    name: Result<Name>,
    /// Safe to print, and not longer than the longest name.
    shown: String,
}

impl Key {
    fn of(key: fmt::Arguments<'_>) -> Self {
        let text = key.to_string();
        let shown = &text.as_bytes()[..text.len().min(MAX_NAME_BYTES)];
        Self { shown: Escaped(shown).to_string(), name: Name::new(&text).map_err(Error::from) }
    }

    fn tell_release(&self, answer: Result<Released>) -> Result<Released> {
        let key = &self.shown;
        catch_panic(|| match &answer {
            Ok(Released::Released) => tracing::debug!(target: LOG_TARGET, key, "released"),
            Ok(Released::NotHeld) => {
                tracing::warn!(target: LOG_TARGET, key, "released although it was not held");
            }
            Ok(Released::HeldByOther) => {
                tracing::warn!(target: LOG_TARGET, key, "released although somebody else holds it");
            }
            Err(error) => tracing::error!(target: LOG_TARGET, key, %error, "could not release"),
        });
        answer
    }
}

/// What is held, by key.
#[derive(Debug)]
struct Table {
    clock: Clock,
    keys: StdMutex<Keys>,
    /// Tells the sweeper that there is something to look at.
    news: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Keys {
    held: HashMap<Name, Entry>,
    /// When each is to be looked at: when its lease ends, as far as was known.
    ends: BTreeMap<End, Name>,
    count: u64,
    is_swept: bool,
}

/// A moment, and a number that makes it unique.
type End = (Instant, u64);

#[derive(Debug)]
struct Entry {
    guard: Guard,
    end: End,
}

impl Keys {
    fn end_at(&mut self, at: Instant, name: &Name) -> End {
        self.count += 1;
        let end = (at, self.count);
        self.ends.insert(end, name.clone());
        end
    }

    fn remove(&mut self, name: &Name) -> Option<Entry> {
        let entry = self.held.remove(name)?;
        self.ends.remove(&entry.end);
        self.follow_what_is_held();
        Some(entry)
    }

    /// Gives memory back once three quarters of the table are empty: what was held at the busiest moment is no measure.
    fn follow_what_is_held(&mut self) {
        if self.held.len() < self.held.capacity() / 4 {
            self.held.shrink_to(self.held.len() * 2);
        }
    }

    /// Takes out what has ended by `now`, and puts off what has not.
    fn sweep(&mut self, now: Instant) -> Vec<Entry> {
        let mut ended = Vec::new();
        while let Some(first) = self.ends.first_entry().filter(|first| first.key().0 <= now) {
            let name = first.remove();
            let Some(entry) = self.held.get(&name) else { continue };
            if entry.guard.status() == Status::Lost {
                ended.extend(self.held.remove(&name));
                continue;
            }
            let end = self.end_at(entry.guard.valid_until().max(now.plus(LEAST_BETWEEN_LOOKS)), &name);
            if let Some(entry) = self.held.get_mut(&name) {
                entry.end = end;
            }
        }
        self.follow_what_is_held();
        ended
    }
}

impl Table {
    fn by(clock: Clock) -> Self {
        Self { clock, keys: StdMutex::default(), news: Arc::default() }
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// False: a later hold of this key is there already, and this one is dropped.
    #[must_use]
    fn put(self: &Arc<Self>, name: Name, guard: Guard) -> bool {
        let (token, until) = (guard.fencing_token(), guard.valid_until());
        let mut keys = self.keys();
        if keys.held.get(&name).is_some_and(|entry| entry.guard.fencing_token() > token) {
            // This hold has ended before it came here, and another task has the key: that one stays.
            return false;
        }
        // What is there of this key has ended, or this one had not been granted. It is dropped after the lock.
        let before = keys.remove(&name);
        let is_first = keys.ends.first_key_value().is_none_or(|(end, _)| until < end.0);
        let end = keys.end_at(until, &name);
        keys.held.insert(name, Entry { guard, end });
        if !keys.is_swept {
            // Without a thread, what has ended stays until the next one is put there.
            keys.is_swept = sweep_in_background(self).is_ok();
        } else if is_first {
            self.news.notify_one();
        }
        drop(keys);
        drop(before);
        true
    }

    /// Takes a hold out of the table, if it is there (and has this token).
    fn take(&self, name: &Name, token: Option<FencingToken>) -> Option<Guard> {
        let mut keys = self.keys();
        let is_it = |entry: &&Entry| token.is_none_or(|token| token == entry.guard.fencing_token());
        keys.held.get(name).filter(is_it)?;
        keys.remove(name).map(|entry| entry.guard)
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.news.notify_one();
    }
}

/// Keeps the table free of what has ended, on a thread that ends when nothing is held.
fn sweep_in_background(table: &Arc<Table>) -> std::io::Result<()> {
    let (clock, news) = (table.clock.clone(), table.news.clone());
    let table = Arc::downgrade(table);
    let sweep = move || {
        while let Some(next) = sweep_once(&table) {
            // On the heap, because `news` points into this future, and a forked process reuses this stack.
            let _ = block_on(clock.timeout_at(next, Box::pin(news.notified())));
        }
    };
    thread::Builder::new().name("leasehold-keyed".into()).spawn(sweep).map(drop)
}

/// When to sweep again; `None` if nothing is held any more.
fn sweep_once(table: &Weak<Table>) -> Option<Instant> {
    let table = table.upgrade()?;
    let mut keys = table.keys();
    let ended = keys.sweep(table.clock.now());
    let next = keys.ends.first_key_value().map(|(end, _)| end.0);
    keys.is_swept = next.is_some();
    drop(keys);
    tell_ended(ended);
    next
}

/// Drops what has ended. Not to be called under the lock of the table: whoever listens may look at it.
fn tell_ended(ended: Vec<Entry>) {
    for entry in ended {
        let token = entry.guard.fencing_token();
        catch_panic(|| tracing::debug!(target: LOG_TARGET, %token, "a key that was not released has ended"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    #[test]
    fn what_has_ended_is_not_counted_whatever_the_sweeper_is_at() {
        block_on(async {
            let world = World::new();
            let keys = KeyedLocks::new(&world.locks());
            // As if its thread had not come up yet.
            keys.table.keys().is_swept = true;
            keys.acquire(format_args!("tenant:17")).await.unwrap();
            world.advance(DEFAULT_KEYED_TTL / 2).await;
            assert_eq!((keys.len(), keys.is_empty()), (1, false));
            keys.acquire(format_args!("tenant:18")).await.unwrap();
            world.advance(DEFAULT_KEYED_TTL / 2 + Duration::from_secs(1)).await;
            assert_eq!((keys.len(), keys.is_empty()), (1, false), "the later one");
            world.advance(DEFAULT_KEYED_TTL).await;
            assert_eq!((keys.len(), keys.is_empty()), (0, true));
        });
    }
}
