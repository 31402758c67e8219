//! Tells an event loop which calls to poll, without the GIL.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use leasehold::internal::process;
use pyo3::prelude::*;

pub(crate) use self::socket::Socket;
use crate::process::locked;
use crate::sockets::Sockets;

/// How long `wait` blocks at most, so that its thread notices a closed loop.
const MAX_WAIT: Duration = Duration::from_millis(500);

#[cfg(unix)]
mod socket {
    use std::io::{self, Read as _, Write as _};
    use std::os::unix::net::UnixStream;

    /// Readable from `set` until `clear`, which alternate.
    #[derive(Debug)]
    pub(crate) struct Socket(UnixStream, UnixStream);

    impl Socket {
        pub(super) fn new() -> io::Result<Self> {
            let (reader, writer) = UnixStream::pair()?;
            reader.set_nonblocking(true)?;
            Ok(Self(reader, writer))
        }

        #[cfg(target_os = "linux")]
        pub(crate) fn reader(&self) -> &UnixStream {
            &self.0
        }

        #[cfg(not(target_os = "linux"))]
        pub(crate) fn descriptor(&self) -> i32 {
            std::os::fd::AsRawFd::as_raw_fd(&self.0)
        }

        pub(super) fn set(&self) {
            // Both ends are open, and the buffer is empty.
            let _ = (&self.1).write_all(&[0]);
        }

        pub(super) fn clear(&self) {
            let _ = (&self.0).read(&mut [0]);
        }
    }
}

#[cfg(not(unix))]
mod socket {
    /// Without a descriptor, the loop has a thread that calls `wait`.
    #[derive(Debug)]
    pub(crate) enum Socket {}

    impl Socket {
        pub(super) fn new() -> std::io::Result<Self> {
            Err(std::io::ErrorKind::Unsupported.into())
        }

        pub(crate) fn descriptor(&self) -> i32 {
            match *self {}
        }

        pub(super) fn set(&self) {
            match *self {}
        }

        pub(super) fn clear(&self) {
            match *self {}
        }
    }
}

#[derive(Debug, Default)]
struct Woken {
    numbers: Vec<u64>,
    /// Whether the loop is about to take the numbers, and so needs no further notice.
    is_noticed: bool,
}

#[derive(Debug)]
struct Shared {
    woken: Mutex<Woken>,
    changed: Condvar,
    socket: Option<Socket>,
}

struct Ringer(Arc<Shared>, u64);

impl Wake for Ringer {
    fn wake(self: Arc<Self>) {
        let Self(shared, call) = &*self;
        let mut woken = locked(&shared.woken);
        woken.numbers.push(*call);
        if !std::mem::replace(&mut woken.is_noticed, true) {
            match &shared.socket {
                Some(socket) => socket.set(),
                None => shared.changed.notify_one(),
            }
        }
    }
}

/// Collects the numbers of the calls that were woken.
#[pyclass(frozen, module = "pyleasehold._native")]
#[derive(Debug)]
pub(crate) struct Bell {
    shared: Arc<Shared>,
    sockets: Option<Sockets>,
    process: u32,
}

impl Bell {
    pub(crate) fn waker(&self, call: u64) -> Waker {
        Arc::new(Ringer(self.shared.clone(), call)).into()
    }

    /// Polls a call that has a waker from this bell.
    pub(crate) fn poll<F: Future + ?Sized>(&self, call: Pin<&mut F>, waker: &Waker) -> Poll<F::Output> {
        let cx = &mut Context::from_waker(waker);
        match &self.sockets {
            Some(sockets) => sockets.poll(call, cx),
            None => call.poll(cx),
        }
    }

    pub(crate) fn downgrade(&self) -> WeakBell {
        WeakBell(Arc::downgrade(&self.shared))
    }
}

/// Does not keep the socket open.
pub(crate) struct WeakBell(Weak<Shared>);

impl WeakBell {
    /// Reports the number 0. Returns false if the bell is gone.
    pub(crate) fn ring(&self) -> bool {
        self.0.upgrade().map(|shared| Arc::new(Ringer(shared, 0)).wake()).is_some()
    }
}

#[pymethods]
impl Bell {
    #[new]
    fn new(with_socket: bool) -> io::Result<Self> {
        let socket = with_socket.then(Socket::new).transpose()?;
        let sockets = socket.as_ref().map(Sockets::new).transpose()?;
        let shared = Arc::new(Shared { woken: Mutex::default(), changed: Condvar::new(), socket });
        Ok(Self { shared, sockets, process: process() })
    }

    /// The descriptor that is readable while there are numbers to take, or -1.
    fn fileno(&self) -> i32 {
        self.sockets.as_ref().map_or(-1, Sockets::descriptor)
    }

    /// Takes the numbers. A forked child leaves them, and the sockets, to its parent.
    fn take(&self) -> Vec<u64> {
        if self.process != process() {
            return Vec::new();
        }
        let was_rung = std::mem::replace(&mut locked(&self.shared.woken).is_noticed, true);
        if let Some(sockets) = &self.sockets {
            sockets.wake_readers();
        }
        if let Some(socket) = self.shared.socket.as_ref().filter(|_| was_rung) {
            socket.clear();
        }
        std::mem::take(&mut *locked(&self.shared.woken)).numbers
    }

    /// For a bell without a socket: waits briefly for numbers, and takes them.
    fn wait(&self, py: Python<'_>) -> Vec<u64> {
        let Shared { woken, changed, .. } = &*self.shared;
        py.detach(|| {
            let waited = changed.wait_timeout_while(locked(woken), MAX_WAIT, |it| !it.is_noticed);
            std::mem::take(&mut *waited.unwrap_or_else(PoisonError::into_inner).0).numbers
        })
    }
}
