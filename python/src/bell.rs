//! Tells an event loop which calls to poll, without the GIL.

use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

use pyo3::prelude::*;

use self::socket::Socket;
use crate::process::locked;

/// How long `wait` blocks at most, so that its thread notices a closed loop.
const MAX_WAIT: Duration = Duration::from_millis(500);

#[cfg(unix)]
mod socket {
    use std::io::{self, Read as _, Write as _};
    use std::os::fd::AsRawFd as _;
    use std::os::unix::net::UnixStream;

    /// Readable from `set` until `clear`, which alternate.
    #[derive(Debug)]
    pub(super) struct Socket(UnixStream, UnixStream);

    impl Socket {
        pub(super) fn new() -> io::Result<Self> {
            let (reader, writer) = UnixStream::pair()?;
            reader.set_nonblocking(true)?;
            Ok(Self(reader, writer))
        }

        pub(super) fn descriptor(&self) -> i32 {
            self.0.as_raw_fd()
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
    pub(super) enum Socket {}

    impl Socket {
        pub(super) fn new() -> std::io::Result<Self> {
            Err(std::io::ErrorKind::Unsupported.into())
        }

        pub(super) fn descriptor(&self) -> i32 {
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

#[derive(Debug)]
struct Shared {
    woken: Mutex<Vec<u64>>,
    changed: Condvar,
    /// Readable while `woken` is not empty.
    socket: Option<Socket>,
}

struct Ringer(Arc<Shared>, u64);

impl Wake for Ringer {
    fn wake(self: Arc<Self>) {
        let Self(shared, call) = &*self;
        let mut woken = locked(&shared.woken);
        woken.push(*call);
        if woken.len() == 1 {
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
pub(crate) struct Bell(Arc<Shared>, u32);

impl Bell {
    pub(crate) fn waker(&self, call: u64) -> Waker {
        Arc::new(Ringer(self.0.clone(), call)).into()
    }

    pub(crate) fn downgrade(&self) -> WeakBell {
        WeakBell(Arc::downgrade(&self.0))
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
        let shared = Shared { woken: Mutex::default(), changed: Condvar::new(), socket };
        Ok(Self(Arc::new(shared), std::process::id()))
    }

    /// The descriptor that is readable while there are numbers to take, or -1.
    fn fileno(&self) -> i32 {
        self.0.socket.as_ref().map_or(-1, Socket::descriptor)
    }

    /// Takes the numbers. A forked child leaves them, and the socket, to its parent.
    fn take(&self) -> Vec<u64> {
        if self.1 != std::process::id() {
            return Vec::new();
        }
        let mut woken = locked(&self.0.woken);
        if let Some(socket) = &self.0.socket {
            socket.clear();
        }
        std::mem::take(&mut woken)
    }

    /// For a bell without a socket: waits briefly for numbers, and takes them.
    fn wait(&self, py: Python<'_>) -> Vec<u64> {
        py.detach(|| {
            let waited =
                self.0.changed.wait_timeout_while(locked(&self.0.woken), MAX_WAIT, |it| it.is_empty());
            std::mem::take(&mut *waited.unwrap_or_else(PoisonError::into_inner).0)
        })
    }
}
