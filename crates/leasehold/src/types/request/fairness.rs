//! The order in which waiters get a lock.

/// The order in which waiters get a lock; see [`Mutex::fairness`](crate::Mutex::fairness).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::Fairness;
/// let counter = locks.mutex("counter").fairness(Fairness::LocalFirst { max: 100 });
/// let guard = counter.lock().await?;
/// let token = guard.fencing_token();
/// let next = tokio::spawn(async move { counter.lock().await });
/// tokio::task::yield_now().await; // let it queue
/// guard.unlock().await?; // a local hand-off, without a round trip
/// assert_eq!(next.await.unwrap()?.fencing_token().get(), token.get() + 1);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Fairness {
    /// Order of arrival across all processes, if the store has a queue
    /// ([`Guarantees::fifo`](crate::store::Guarantees)).
    ///
    /// The exception is overload. While many of a process's waits for a lock time out, or the store is slow to answer
    /// them, its further callers with such a timeout are *held back*, and share a few places in the queue. They keep
    /// their own order, but other callers can overtake them, and listings do not count them. A caller with
    /// [`max_queue`](crate::Mutex::max_queue) always joins the store's queue itself. Timeouts do not count if one holder
    /// keeps the lock for more than an eighth of the timeout, unless the store has recently answered late.
    #[default]
    Fifo,
    /// Hands the lock to waiters in the same process, without contacting the store, up to `max` times in a
    /// row. The lock is then released to the store, and the next local waiter queues behind any other
    /// processes. Suits a lock that many tasks of one process hold briefly and often.
    ///
    /// - One claim serves all local waiters and reserves a block of fencing tokens. Each holder gets its own
    ///   guard and a token that is larger than the previous one and smaller than those of any later claim.
    ///   The block starts at 17 tokens (at most `max + 1`) and adapts to how many were used.
    /// - The lease is renewed as usual. A local hand-off requires a local waiter, the status
    ///   [`Held`](crate::Status::Held), and more than a third of the TTL left; otherwise the lock is released
    ///   to the store. A loss affects only the current guard.
    /// - Hand-offs happen between mutexes of one `Locks` (and its clones) with equal name, TTL, maximum hold,
    ///   label, metadata and `max`. Other mutexes exclude each other through the store, and
    ///   [`try_lock`](crate::Mutex::try_lock) always goes to the store.
    /// - The store sees one holder, with the block's first token, and only the first local waiter. The others
    ///   do not count towards [`max_queue`](crate::Mutex::max_queue), and [`on_wait`](crate::Mutex::on_wait)
    ///   is not called for them until they join the store's queue.
    /// - A waiter that is neither polled nor dropped blocks the local waiters behind it. Other processes get
    ///   the lock after one TTL.
    ///
    /// Behaves like [`Fifo`](Self::Fifo) if `max` is 0, the store has no queue, or the mutex is not
    /// [renewed](crate::Mutex::renew) or has an [owner](crate::Mutex::owner). (Deadlock detection needs every
    /// wait in the store's queue.)
    LocalFirst {
        /// The maximum number of consecutive local hand-offs. Capped at 999,999.
        max: u32,
    },
}
