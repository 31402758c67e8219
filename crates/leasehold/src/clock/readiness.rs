//! Wakes a caller when a socket is readable, if possible through the caller's own runtime or thread.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Handle, Id, RuntimeFlavor};

use super::host::Socket;
use super::net::TcpStream;
use super::poller;
use super::simulated::IS_KEEPER_THREAD;
use super::task::catch_panic;

/// Set once a runtime without I/O has been found. Tokio reveals that only by a panic, which is not repeated.
static FOUND_RUNTIME_WITHOUT_IO: AtomicBool = AtomicBool::new(false);
const WITHOUT_IO_ADVICE: &str = "this tokio runtime has no I/O, so tokio panicked once; locks are not affected. \
    To avoid the panic, build the runtime with enable_io(), or add direct=no to the Redis URL";

/// What can wake the current caller.
#[derive(Debug)]
pub(crate) enum Reactor {
    /// Its thread, which is blocked or runs an event loop. See [`poller::poll_with_sockets`].
    Thread,
    /// The `watcher` reports to a task of the `caller`, which is often the same runtime.
    Runtime { watcher: Handle, caller: Id },
}

impl Reactor {
    /// Unless `has_io` vouches for it, the caller's runtime counts only if it is multi-threaded, which nearly
    /// always implies I/O, and if the process would survive the panic. Otherwise the `store`'s runtime watches
    /// for it. A caller on that runtime needs none, because it has the store's connections at hand.
    pub(crate) fn current(has_io: bool, store: &Handle) -> Option<Self> {
        if poller::is_polling() {
            return Some(Self::Thread);
        }
        let runtime = Handle::try_current().ok().filter(|runtime| runtime.id() != store.id())?;
        if IS_KEEPER_THREAD.get() || FOUND_RUNTIME_WITHOUT_IO.load(Ordering::Relaxed) {
            return None;
        }
        let is_likely = cfg!(panic = "unwind") && runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
        Some(Self::Runtime {
            caller: runtime.id(),
            watcher: if has_io || is_likely { runtime } else { store.clone() },
        })
    }

    /// The caller's runtime.
    pub(crate) fn runtime(&self) -> Option<Id> {
        match self {
            Self::Thread => None,
            Self::Runtime { caller, .. } => Some(*caller),
        }
    }
}

/// The readiness of one socket. It is only a hint: a runtime that is blocked or has shut down reports nothing.
#[derive(Debug)]
pub(crate) enum Readiness {
    System(Descriptor),
    Simulated(Arc<dyn Socket>),
}

impl Readiness {
    pub(crate) fn new(socket: OwnedFd) -> Self {
        Self::System(Descriptor {
            socket: Arc::new(socket),
            registration: None,
            has_new_request: false,
            process: super::process(),
        })
    }

    pub(crate) fn of(stream: &TcpStream) -> io::Result<Self> {
        Ok(match stream {
            TcpStream::System(stream) => Self::new(stream.as_fd().try_clone_to_owned()?),
            TcpStream::Simulated(socket) => Self::Simulated(socket.clone()),
        })
    }

    /// Opens a non-blocking Unix socket that belongs to no runtime.
    pub(crate) async fn connect_unix(path: &Path) -> io::Result<(UnixStream, Self)> {
        let stream = super::net::connect_unix(path).await?.into_std()?;
        Ok((stream.try_clone()?, Self::new(stream.into())))
    }

    /// Moves the socket to `reactor`. Returns false if that cannot serve it.
    pub(crate) fn attach(&mut self, reactor: &Reactor) -> bool {
        match self {
            Self::System(descriptor) => descriptor.attach(reactor),
            Self::Simulated(_) => true,
        }
    }

    /// Notes that a request has been written, so that the socket will become readable.
    pub(crate) fn expect_reply(&mut self) {
        if let Self::System(descriptor) = self {
            descriptor.has_new_request = true;
        }
    }

    /// Calls `read` until it has a result, and also returns whether the reactor reported that one.
    /// `fallback` takes over if the future has left the blocked thread on which it began.
    pub(crate) fn poll_read<T>(
        &mut self,
        cx: &mut Context<'_>,
        fallback: &Handle,
        mut read: impl FnMut() -> Option<T>,
    ) -> Poll<(T, bool)> {
        match self {
            Self::System(descriptor) => descriptor.poll_read(cx, fallback, read),
            Self::Simulated(socket) => {
                socket.wake_when_readable(cx.waker());
                read().map_or(Poll::Pending, |result| Poll::Ready((result, true)))
            }
        }
    }
}

/// A socket of the operating system, and the runtime that watches it.
#[derive(Debug)]
pub(crate) struct Descriptor {
    socket: Arc<OwnedFd>,
    registration: Option<(Id, AsyncFd<Arc<OwnedFd>>)>,
    /// Whether a request has been written since the last poll.
    has_new_request: bool,
    process: u32,
}

impl Descriptor {
    fn attach(&mut self, reactor: &Reactor) -> bool {
        let Reactor::Runtime { watcher, .. } = reactor else {
            self.registration = None;
            return true;
        };
        self.register(watcher)
    }

    fn register(&mut self, runtime: &Handle) -> bool {
        if self.registration.as_ref().is_none_or(|(id, _)| *id != runtime.id()) {
            let _entered = runtime.enter();
            #[allow(deprecated, reason = "its successor is unsafe; an `OwnedFd` meets the condition")]
            let registered = catch_panic(|| AsyncFd::with_interest(self.socket.clone(), Interest::READABLE));
            if registered.is_none() && !FOUND_RUNTIME_WITHOUT_IO.swap(true, Ordering::Relaxed) {
                catch_panic(|| tracing::warn!(target: "leasehold::stores::redis", "{WITHOUT_IO_ADVICE}"));
            }
            self.registration = registered.and_then(Result::ok).map(|socket| (runtime.id(), socket));
        }
        self.registration.is_some()
    }

    fn poll_read<T>(
        &mut self,
        cx: &mut Context<'_>,
        fallback: &Handle,
        mut read: impl FnMut() -> Option<T>,
    ) -> Poll<(T, bool)> {
        let has_new_request = std::mem::take(&mut self.has_new_request);
        if poller::is_polling() {
            // Each request suspends its caller. Otherwise a task whose server answers at once would starve its event loop.
            let Some(result) = (!has_new_request).then(read).flatten() else {
                poller::watch(&self.socket, cx.waker());
                return Poll::Pending;
            };
            return Poll::Ready((result, true));
        }
        loop {
            let has_event = self.poll_event(cx, fallback).is_ready();
            match read() {
                Some(result) => return Poll::Ready((result, has_event)),
                None if has_event => {}
                None => return Poll::Pending,
            }
        }
    }

    /// Consumes an event, or arranges a wake-up for the next one.
    fn poll_event(&mut self, cx: &mut Context<'_>, fallback: &Handle) -> Poll<()> {
        if self.registration.is_none() {
            self.register(fallback);
        }
        match self.registration.as_ref().map(|(_, socket)| socket.poll_read_ready(cx)) {
            Some(Poll::Ready(Ok(mut event))) => {
                event.clear_ready();
                Poll::Ready(())
            }
            _ => Poll::Pending,
        }
    }
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        // A forked child shares the epoll instance, so it would deregister its parent's socket.
        if std::process::id() != self.process {
            std::mem::forget(self.registration.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Write as _;
    use std::pin::pin;
    use std::time::Duration;

    use super::*;
    use crate::clock;

    /// Reads with `read`, then waits for something else. Returns how often the future was polled.
    fn polls(mut read: impl FnMut(&mut UnixStream) -> Option<()>) -> usize {
        let (client, mut server) = UnixStream::pair().unwrap();
        let (mut readiness, mut polls) = (Readiness::new(client.into()), 0);
        let mut work = pin!(async {
            let reading = poll_fn(|cx| readiness.poll_read(cx, &Handle::current(), || read(&mut server)));
            tokio::select! {
                biased;
                () = clock::sleep(Duration::from_secs(30)) => panic!("the reader was not woken"),
                _ = reading => clock::sleep(Duration::from_millis(500)).await,
            }
        });
        poller::block_on(pin!(poll_fn(|cx| {
            polls += 1;
            work.as_mut().poll(cx)
        })));
        polls
    }

    #[tokio::test]
    async fn event_loop_gets_a_turn_even_if_the_reply_is_already_there() {
        let mut readiness = Readiness::new(UnixStream::pair().unwrap().0.into());
        readiness.expect_reply();
        let mut reading = pin!(poll_fn(|cx| readiness.poll_read(cx, &Handle::current(), || Some(()))));
        let polls = [(); 2].map(|()| {
            let (polled, watches) = poller::poll_with_sockets(
                reading.as_mut(),
                &mut Context::from_waker(std::task::Waker::noop()),
            );
            (polled.is_ready(), watches.len())
        });
        assert_eq!(polls, [(false, 1), (true, 0)]);
    }

    #[tokio::test]
    async fn blocked_thread_watches_a_socket_only_until_it_has_been_read() {
        // How often a single wait is polled depends on the version of pollster.
        let (mut sleep, mut baseline) = (pin!(clock::sleep(Duration::from_millis(500))), 0);
        poller::block_on(pin!(poll_fn(|cx| {
            baseline += 1;
            sleep.as_mut().poll(cx)
        })));
        // A stale watch would cause one more poll.
        assert_eq!(polls(|_| Some(())), baseline);
        let mut result = None;
        let polls = polls(|server| {
            server.write_all(b"x").unwrap();
            result.replace(())
        });
        assert_eq!(polls, baseline + 1);
    }
}
