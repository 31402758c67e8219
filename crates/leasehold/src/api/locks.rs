//! The face of one store: where mutexes come from.

use std::any::Any;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use crate::acquire::local_queue::Lines;
use crate::api::mutex::Mutex;
use crate::api::set::MutexSet;
use crate::api::striped::Striped;
use crate::clock::Clock;
use crate::clock::task::shielded;
use crate::keeper::{DEFAULT_CLOSE_TIMEOUT, Keeper, PendingKeeper};
use crate::store::breaking::{self, Asked, Broken};
use crate::store::note;
use crate::store::{Store, check_ttl};
use crate::types::{
    Error, ErrorKind, Fencing, FencingToken, Finding, Guarantees, Handle, Held, LockView, Name, Note, Page,
    Query, Record, Released, Renewal, Result,
};

/// The locks of one store, with the one connection and the one keeper thread that serve them all.
///
/// Clones share both. Make one for each store and process. When the last handle (`Locks`, [`Mutex`] or
/// [`Guard`](crate::Guard)) is dropped, the drop waits for releases still under way, 500 ms at most unless set. In a `static` they are never
/// dropped: see [`close`](Self::close).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// let locks = leasehold::connect("memory:").await?; // one for each store and process
/// let again = locks.clone(); // the same connection
/// let _guard = locks.mutex("bill").lock().await?;
/// assert!(again.mutex("bill").try_lock().await?.is_none());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Locks {
    keeper: Arc<Keeper>,
    lines: Arc<Lines>,
}

impl Locks {
    /// The locks of any store: one of your own, or the memory store in tests.
    ///
    /// ```
    /// use std::sync::Arc;
    /// use leasehold::{Locks, stores::memory::MemoryStore};
    /// let locks = Locks::over(Arc::new(MemoryStore::new()))?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    ///
    /// # Errors
    /// `Unavailable` if the operating system gives no thread for the keeper or the clock, or no timer.
    pub fn over(store: Arc<dyn Store>) -> Result<Self> {
        Self::kept(PendingKeeper::start()?, store, DEFAULT_CLOSE_TIMEOUT)
    }

    pub(crate) fn kept(bench: PendingKeeper, store: Arc<dyn Store>, close_timeout: Duration) -> Result<Self> {
        Ok(Self { keeper: bench.keep(store, close_timeout)?, lines: Arc::default() })
    }

    /// The clock that they go by.
    pub(crate) fn clock(&self) -> &Clock {
        self.keeper.clock()
    }

    /// What they share.
    pub(crate) fn keeper(&self) -> &Arc<Keeper> {
        &self.keeper
    }

    /// A handle on the lock `name`: any bytes, 1 to 512 of them, not beginning with `leasehold:`. No I/O; a bad name is
    /// told by the first use.
    pub fn mutex(&self, name: impl AsRef<[u8]>) -> Mutex {
        Mutex::new(self.keeper.clone(), self.lines.clone(), Name::new(name))
    }

    /// A handle on several locks, to be taken together, all or nothing: see [`MutexSet`]. A name that is given twice counts
    /// once. No I/O; a bad name, none at all, or more than 65,536 are told by the first use.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// let locks = leasehold::connect("memory:").await?;
    /// let guards = locks.all(["account:17", "account:3"]).lock().await?; // in any order: no deadlock
    /// let [from, to] = guards.fencing_tokens()[..] else { unreachable!("one for each name, in the order asked") };
    /// # let _ = (from, to);
    /// for (name, released) in guards.unlock().await {
    ///     println!("{name}: {:?}", released?);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn all<N: AsRef<[u8]>>(&self, names: impl IntoIterator<Item = N>) -> MutexSet {
        MutexSet::new(self.template(), names)
    }

    /// So many locks for any number of keys: see [`Striped`]. No I/O; 0 or more than 65,536 stripes, or a bad name, are told
    /// by the first use.
    pub fn striped(&self, name: impl AsRef<[u8]>, stripes: u32) -> Striped {
        Striped::new(self.template(), name.as_ref(), stripes)
    }

    /// What gets its name later.
    fn template(&self) -> Mutex {
        Mutex::new(self.keeper.clone(), self.lines.clone(), Name::new(""))
    }

    /// Gives metrics the label `lock` ([`observe::LOCK_LABEL`](crate::observe::LOCK_LABEL)): `choose` makes it of a lock's name, `None` for no
    /// such label. At most `most` different labels are given, first come, and the rest are `other`, for each costs memory here
    /// and with whoever collects them: let it be a kind of lock (`tenant:*:report`) where names have ids in them. Labels are made safe to
    /// print, and cut to 128 bytes ([`observe::lock_label`](crate::observe::lock_label)). The first call counts, for all clones. `choose` is called once for each acquisition, where it is
    /// asked for; if it panics, the lock is counted as `other`, and a `warn` event says so once.
    ///
    /// # Default
    /// No lock has such a label.
    ///
    /// ```
    /// # use leasehold::{Locks, stores::memory::MemoryStore};
    /// # let locks = Locks::over(std::sync::Arc::new(MemoryStore::new()))?;
    /// // tenant:17:report and tenant:18:report are both counted as tenant:report.
    /// let locks = locks.metric_labels(20, |name| {
    ///     let name = name.to_string();
    ///     let mut parts = name.split(':');
    ///     Some(format!("{}:{}", parts.next()?, parts.nth(1)?))
    /// });
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    #[must_use]
    pub fn metric_labels(
        self,
        most: usize,
        choose: impl Fn(&Name) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        self.keeper.observer().label(most, choose);
        self
    }

    /// Looks at one lock: who holds it, since when, with what token.
    ///
    /// # Errors
    /// `Invalid` for a bad name, else the store's.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    ///
    /// # Round trips
    /// One.
    pub async fn show(&self, name: impl AsRef<[u8]>) -> Result<LockView> {
        let name = Name::new(name)?;
        let page = self.inspect(&Query::One(name.clone())).await?;
        Ok(page.items.into_iter().next().unwrap_or_else(|| LockView::free(name)))
    }

    /// Looks at locks, a page at a time.
    ///
    /// # Errors
    /// The store's.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// use leasehold::Query;
    /// let _guard = locks.mutex("tenant:17:bill").lock().await?;
    /// let query = Query::Prefix { prefix: b"tenant:17:".to_vec(), after: None, limit: 100 };
    /// for view in locks.inspect(&query).await?.items {
    ///     println!("{} is held", view.name);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        shielded(self.keeper.store().inspect(query)).await
    }

    /// Takes the lock `name` from whoever holds it with the token `expected`: for an operator, when the holder is stuck. Its next
    /// renewal tells the holder that the lock is lost, 1.1 times a tenth of its TTL later at most: renewals come at every tenth of it,
    /// for all locks of one TTL together, and one that would come within a tenth of that tenth is left to the next time. Nobody
    /// else gets the lock before `delay` is over, whatever was left of its lease. So let the delay be that, the time of a renewal, and
    /// what the holder then needs to stop. A holder that stands still or does not reach its store hears nothing, and stops when its lease
    /// ends: a delay as long as its TTL is enough for every holder that heeds its lease. What was done is written down
    /// beside the lock, with `reason`, for thirty days or as long as the store keeps anything ([`Locks::note`], of the kind `break`).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// use leasehold::Broken;
    /// let locks = leasehold::connect("memory:").await?;
    /// let stuck = locks.mutex("deploy").lock().await?;
    /// let broken = locks.break_lock("deploy", stuck.fencing_token(), "hangs since noon", Duration::ZERO).await?;
    /// let Broken::Broken(broken) = broken else { unreachable!("it was held with that token") };
    /// broken.pass_on().await?; // after the delay
    /// assert!(locks.mutex("deploy").try_lock().await?.is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Invalid` for a bad name or a reason that is too long, else the store's. A holder who changed is an answer. After
    /// [`Unknown`](crate::ErrorKind::Unknown) the lock was taken or not, of a quorum perhaps at a few nodes only: what was taken
    /// passes on by itself two seconds after the delay, and is not given back before, for the holder may still believe in it.
    ///
    /// # Cancel safety
    /// Dropped, the lock was taken away or not, and passes on by itself if it was ([`Break`](crate::Break) says when).
    ///
    /// # Round trips
    /// Three; on etcd and Consul, which need a lease for it, up to twice as many.
    pub async fn break_lock(
        &self,
        name: impl AsRef<[u8]>,
        expected: FencingToken,
        reason: &str,
        delay: Duration,
    ) -> Result<Broken> {
        let store = self.keeper.store().clone();
        let breaking = breaking::break_lock(store, self.clock(), Name::new(name)?, expected, reason, delay);
        shielded(breaking).await
    }

    /// Asks whoever holds the lock `name` to give it up. It hears of it at its next look, a tenth of its TTL later at most, if it
    /// listens ([`Guard::asked`](crate::Guard::asked)), and does as it likes.
    ///
    /// # Errors
    /// `Invalid` for a bad name or a text that is too long, `Unsupported` if another library holds it, else the store's.
    ///
    /// # Cancel safety
    /// Dropped, the holder is asked or not.
    ///
    /// # Round trips
    /// Two; four if it is being asked already.
    pub async fn ask(&self, name: impl AsRef<[u8]>, why: &str) -> Result<Asked> {
        shielded(breaking::ask(&**self.keeper.store(), &Name::new(name)?, why)).await
    }

    /// What is written down beside the lock `name` under `kind`, if anything is.
    ///
    /// # Errors
    /// `Invalid` for a bad name or kind, else the store's.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    ///
    /// # Round trips
    /// One.
    pub async fn note(&self, name: impl AsRef<[u8]>, kind: &str) -> Result<Option<Note>> {
        shielded(note::read(&**self.keeper.store(), kind, &Name::new(name)?)).await
    }

    /// Lists the notes of all locks, each with its lock and kind, in no particular order. Meant for operators: on Redis it scans
    /// the whole database, and needs the right to `SCAN`.
    ///
    /// # Errors
    /// The store's.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    pub async fn notes(&self) -> Result<Vec<(Name, String, Note)>> {
        shielded(note::list(&**self.keeper.store())).await
    }

    /// Writes something down beside the lock `name` under `kind` (1 to 128 bytes), in place of what was there, for as long as `keep`
    /// says, or as the TTLs of the store allow ([`Guarantees::most_ttl`]). The last writer wins: hold the lock to be the only one.
    ///
    /// # Errors
    /// `Invalid` for a bad name or kind or too long a record, `Busy` if others write it again and again, else the store's.
    ///
    /// # Cancel safety
    /// Dropped, it is written or not, and what was there before may be gone.
    ///
    /// # Round trips
    /// One; three if something was there.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// # use std::time::Duration;
    /// use leasehold::Record;
    /// let record = Record { label: Some("May".into()), ..Record::of_this_process() };
    /// locks.write_note("bill", "done", &record, Duration::from_secs(3600)).await?;
    /// assert_eq!(locks.note("bill", "done").await?.unwrap().record.label.as_deref(), Some("May"));
    /// # Ok(()) }
    /// ```
    pub async fn write_note(
        &self,
        name: impl AsRef<[u8]>,
        kind: &str,
        record: &Record,
        keep: Duration,
    ) -> Result<()> {
        shielded(note::write(&**self.keeper.store(), kind, &Name::new(name)?, record, keep)).await
    }

    /// Takes away what is written beside the lock `name` under `kind`.
    ///
    /// # Errors
    /// `Invalid` for a bad name or kind, else the store's.
    ///
    /// # Cancel safety
    /// Dropped, it is gone or not.
    ///
    /// # Round trips
    /// Two; one if nothing was there.
    pub async fn erase_note(&self, name: impl AsRef<[u8]>, kind: &str) -> Result<()> {
        shielded(note::erase(&**self.keeper.store(), kind, &Name::new(name)?)).await
    }

    /// Makes a hold that another process handed over ([`Guard::hand_over`](crate::Guard::hand_over)) last at least `ttl` from
    /// now. Nothing renews it in the background.
    ///
    /// # Errors
    /// `Invalid` for a TTL that the store does not take, else the store's.
    ///
    /// # Cancel safety
    /// Dropped, it was extended or not.
    ///
    /// # Round trips
    /// One; three at a quorum of which a node lacks the hold, which is then presented there.
    pub async fn renew(&self, handle: &Handle, ttl: Duration) -> Result<Renewal> {
        let store = self.keeper.store();
        let tell = |error: Error| error.on_store(&store.location()).for_name(handle.name());
        check_ttl(&store.guarantees(), ttl).map_err(tell)?;
        let held = Held { extend: Some(ttl), ..handle.held() };
        let answer = shielded(store.renew(std::slice::from_ref(&held))).await.pop();
        answer.unwrap_or_else(|| Err(tell(Error::new(ErrorKind::Unknown, "the store gave no answer"))))
    }

    /// Ends a hold that another process handed over.
    ///
    /// # Errors
    /// The store's. Not holding it any more is an answer.
    ///
    /// # Cancel safety
    /// Dropped, it was released or not.
    ///
    /// # Round trips
    /// One.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// # let guard = locks.mutex("bill").lock().await?;
    /// use leasehold::Released;
    /// let handle = guard.hand_over().await?;
    /// assert_eq!(locks.release(&handle).await?, Released::Released);
    /// assert_eq!(locks.release(&handle).await?, Released::NotHeld);
    /// # Ok(()) }
    /// ```
    pub async fn release(&self, handle: &Handle) -> Result<Released> {
        shielded(self.keeper.store().release(&handle.held())).await
    }

    /// What this very server promises, as found when it was connected.
    pub fn guarantees(&self) -> Guarantees {
        self.keeper.store().guarantees()
    }

    /// Refuses a store whose tokens cannot be trusted as far as `least`.
    ///
    /// # Errors
    /// `Unsupported`, saying what the store promises instead. `Unavailable` before locks of
    /// [`Connector::connect_lazy`](crate::Connector::connect_lazy) are connected: [`Connector::require`](crate::Connector::require) works
    /// for them.
    pub fn require(&self, least: Fencing) -> Result<()> {
        require_of(&**self.keeper.store(), least)
    }

    /// The store itself, if it is an `S`: for what only that kind of store can do, such as `RedisStore::fence`, over the same connection. `None` also before
    /// locks of [`Connector::connect_lazy`](crate::Connector::connect_lazy) are connected.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// use leasehold::stores::memory::{MemoryStore, Verb};
    /// let locks = leasehold::connect("memory:").await?;
    /// let store = locks.store::<MemoryStore>().expect("it is one");
    /// assert_eq!(store.calls(Verb::Acquire), 0);
    /// # Ok(()) }
    /// ```
    pub fn store<S: Store>(&self) -> Option<Arc<S>> {
        let store = self.keeper.store();
        let store: Arc<dyn Any + Send + Sync> = store.opened().unwrap_or_else(|| store.clone());
        store.downcast().ok()
    }

    /// Where the store is, without secrets.
    pub fn location(&self) -> Arc<str> {
        self.keeper.store().location()
    }

    /// Looks the store over for an operator; see [`diagnose`](crate::diagnose) for one that cannot even be connected.
    pub async fn diagnose(&self) -> Vec<Finding> {
        shielded(self.keeper.store().diagnose()).await
    }

    /// The file whose kernel lock says that this process lives, where the store has one (SQLite): a child that inherits
    /// the descriptor keeps this process's locks from passing on before it is dead too.
    pub fn liveness_file(&self) -> Option<Arc<File>> {
        self.keeper.store().liveness_file()
    }

    /// The former name of `liveness_file`.
    #[doc(hidden)]
    pub fn lifeline(&self) -> Option<Arc<File>> {
        self.liveness_file()
    }

    /// Waits until every release still under way has ended, however long that takes (a TTL at most). Other clones go on working. Await it at the end of a
    /// program that keeps its locks in a `static` or ends by `std::process::exit`: dropped guards are released in the background, which ends with
    /// the process. A lock whose guard still lives is not released.
    ///
    /// # Cancel safety
    /// Safe: dropped, the releases go on.
    ///
    /// ```
    /// use std::sync::OnceLock;
    /// static LOCKS: OnceLock<leasehold::Locks> = OnceLock::new();
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// let connected = leasehold::connect("memory:").await?;
    /// let locks = LOCKS.get_or_init(|| connected);
    /// drop(locks.mutex("bill").lock().await?);
    /// locks.clone().close().await;
    /// std::process::exit(0);
    /// # }
    /// ```
    pub async fn close(self) {
        shielded(self.keeper.settled()).await;
    }
}

/// See [`Locks::require`].
///
/// # Errors
/// `Unsupported`, or `Unavailable` if that is not known yet.
pub(crate) fn require_of(store: &dyn Store, least: Fencing) -> Result<()> {
    let has = store.guarantees().fencing;
    if has >= least {
        return Ok(());
    }
    if !store.is_connected() {
        let what = format!(
            "fencing {least:?} is required, and what the store gives is known when it has been connected"
        );
        return Err(Error::new(ErrorKind::Unavailable, what).on_store(&store.location()).advise(
            "use Connector::require, which is checked when it connects, or ask again after the first lock",
        ));
    }
    let what = format!("fencing {least:?} is required and this store gives {has:?}");
    Err(Error::new(ErrorKind::Unsupported, what)
        .on_store(&store.location())
        .advise("etcd and Consul give Strict; see docs/guarantees.md"))
}
