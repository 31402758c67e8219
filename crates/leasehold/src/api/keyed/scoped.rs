//! Holds a key for as long as some work runs.

use std::fmt::Display;
use std::sync::Arc;
use std::thread;

use futures_util::FutureExt as _;
use tokio::runtime::Handle as Runtime;
use tokio::task::unconstrained;

use super::key::Key;
use super::mutex::{KeyedFuture, KeyedMutex};
use super::renewals::Renewals;
use crate::api::run::shows_loss;
use crate::clock::task::{catch_panic, spawn_boxed};
use crate::observe::{check_keyed_result, dropped_keyed_work};
use crate::types::{Error, ErrorKind, FencingToken, Released, Result};

/// Acquires `key`, runs `work` with its fencing token, and releases the key, even after an early return, a panic or a
/// cancellation. It releases [by token](KeyedMutex::release_only), so it never frees another task's lock.
///
/// [`KeyedLocks`](super::KeyedLocks) renews the key meanwhile, even through a wrapper, unless that acquires in another
/// task. So work that hangs keeps its key; [`renew_for`](super::KeyedLocks::renew_for) sets a limit. **`work` is not
/// cancelled if its lock is lost**, because a [`KeyedMutex`] does not report that. [`Mutex::run`](crate::Mutex::run) does.
///
/// # Errors
/// As [`KeyedMutex::acquire`], in which case `work` has not run. As with [`Mutex::run`](crate::Mutex::run),
/// [`ErrorKind::Lost`] replaces the work's result if the release finds that the lock had ended. A release that fails is no
/// error: [`KeyedLocks`](super::KeyedLocks) logs and retries it.
///
/// # Cancel safety
/// Dropping the future drops `work`, logs a warning, and starts the release. What `work` has started elsewhere goes on
/// without the lock. So in a web handler, pass this future to `tokio::spawn`; it does not borrow `keys`. Await that task
/// before the exit, because [`Locks::close`](crate::Locks::close) does not, and a runtime that shuts down drops it. If you
/// do not need a [`KeyedMutex`], prefer [`Guard::spawn`](crate::Guard::spawn), which `close` waits for.
///
/// A task on the caller's tokio runtime completes that release, or a thread if there is no runtime. A current-thread
/// runtime runs the task only within `block_on`. If the runtime shuts down first, the release is cancelled, and
/// [`KeyedLocks`](super::KeyedLocks) continues it in the background.
///
/// # Round trips
/// Two if the key is free, on [most stores](crate#round-trips).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> anyhow::Result<()> {
/// use leasehold::keyed::{KeyedLocks, with_key};
/// let keys = std::sync::Arc::new(KeyedLocks::in_memory()?);
/// let seats = with_key(&keys, "lock:tenant:17", async |_token| anyhow::Ok("4".parse::<u32>()? + 1)).await??;
/// assert_eq!(seats, 5);
/// # Ok(()) }
/// ```
pub fn with_key<K, D, W, T>(
    keys: &Arc<K>,
    key: D,
    work: W,
) -> impl Future<Output = Result<T>> + use<K, D, W, T>
where
    K: KeyedMutex + ?Sized + 'static,
    D: Display,
    W: AsyncFnOnce(FencingToken) -> T,
{
    let acquiring = HeldKey::acquire(keys.clone(), key.to_string());
    let work = Box::new(work);
    async move {
        let held = acquiring.await?;
        check_keyed_result(&held.key.shown, std::any::type_name::<T>());
        let output = Box::pin((*work)(held.token)).await;
        held.release().await.map(|()| output)
    }
}

/// An acquired key, which is released when this is dropped.
struct HeldKey {
    key: Key,
    token: FencingToken,
    has_work_finished: bool,
    /// Does nothing until it is polled. `None` once it has completed.
    release: Option<KeyedFuture<'static, Released>>,
    /// The runtime that acquired the key. A user's `KeyedMutex` may need it, and `drop` can run outside it.
    runtime: Option<Runtime>,
}

impl HeldKey {
    /// The future is boxed to erase `K`. With a `dyn` type in it, the compiler could not prove that it is `Send`.
    fn acquire<K: KeyedMutex + ?Sized + 'static>(keys: Arc<K>, text: String) -> KeyedFuture<'static, Self> {
        Box::pin(async move {
            let key = Key::new(format_args!("{text}"));
            let acquiring = K::acquire(&keys, format_args!("{text}"));
            let renewals = Arc::new(Renewals::default());
            let token = renewals.request(acquiring).await?;
            // Unconstrained, so that one poll starts the release even if the task has spent its budget.
            let release = Box::pin(unconstrained(async move {
                let _until_released = renewals;
                let releasing = K::release_only(&keys, format_args!("{text}"), token);
                releasing.await
            }));
            let runtime = Runtime::try_current().ok();
            Ok(Self { key, token, has_work_finished: false, release: Some(release), runtime })
        })
    }

    async fn release(mut self) -> Result<()> {
        self.has_work_finished = true;
        let reply = self.release.as_mut().expect("only this function completes the release").await;
        self.release = None;
        if !shows_loss(&reply) {
            return Ok(());
        }
        let error =
            Error::new(ErrorKind::Lost, "the work finished, but its lock had ended before the release");
        Err(self.key.name.iter().fold(error, Error::for_name))
    }
}

impl Drop for HeldKey {
    fn drop(&mut self) {
        let Some(mut release) = self.release.take() else { return };
        // A user's `KeyedMutex` may panic, which would abort a thread that is already unwinding.
        catch_panic(|| {
            let _context = self.runtime.as_ref().map(Runtime::enter);
            // Start here, because a runtime that is shutting down would not start a task.
            if release.as_mut().now_or_never().is_some() {
                return;
            }
            let rest = release.map(drop);
            match &self.runtime {
                Some(runtime) => drop(spawn_boxed(runtime, rest)),
                None => drop(
                    thread::Builder::new().name("leasehold-keyed".into()).spawn(|| pollster::block_on(rest)),
                ),
            }
        });
        if !self.has_work_finished && !thread::panicking() {
            dropped_keyed_work(&self.key.shown, self.token);
        }
    }
}
