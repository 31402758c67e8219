//! Lets an event loop wait for the store's sockets, which spares each request two detours through the library's thread.

pub(crate) use self::system::Sockets;

#[cfg(target_os = "linux")]
mod system {
    use std::collections::BTreeMap;
    use std::io;
    use std::mem::MaybeUninit;
    use std::os::fd::{AsRawFd as _, OwnedFd};
    use std::pin::Pin;
    use std::sync::Mutex;
    use std::task::{Context, Poll, Waker};

    use rustix::event::Timespec;
    use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

    use crate::bell::Socket;
    use crate::process::locked;

    const BELL: u64 = u64::MAX;
    /// Further events keep the descriptor readable.
    const MAX_EVENTS: usize = 8;

    /// One descriptor that is readable while the bell's socket is, or a socket that a call waits for.
    #[derive(Debug)]
    pub(crate) struct Sockets {
        epoll: OwnedFd,
        /// By descriptor. The system forgets a socket that is closed, and its entry stays until the number is reused.
        wakers: Mutex<BTreeMap<u64, Waker>>,
    }

    impl Sockets {
        pub(crate) fn new(bell: &Socket) -> io::Result<Self> {
            let epoll = epoll::create(CreateFlags::CLOEXEC)?;
            epoll::add(&epoll, bell.reader(), EventData::new_u64(BELL), EventFlags::IN)?;
            Ok(Self { epoll, wakers: Mutex::default() })
        }

        pub(crate) fn descriptor(&self) -> i32 {
            self.epoll.as_raw_fd()
        }

        /// Polls `work`, and watches the sockets that it waits for.
        pub(crate) fn poll<F: Future + ?Sized>(
            &self,
            work: Pin<&mut F>,
            cx: &mut Context<'_>,
        ) -> Poll<F::Output> {
            let (polled, watches) = leasehold::internal::poll_with_sockets(work, cx);
            for (socket, waker) in watches {
                let key = socket.as_raw_fd().unsigned_abs().into();
                // Dropped without the mutex, because that may drop a future.
                let _replaced = locked(&self.wakers).insert(key, waker);
                let (data, once) = (EventData::new_u64(key), EventFlags::IN | EventFlags::ONESHOT);
                // If both fail, the call's timer finds the reply.
                let _ = epoll::modify(&self.epoll, &socket, data, once)
                    .or_else(|_| epoll::add(&self.epoll, &socket, data, once));
            }
            polled
        }

        /// Calls the wakers of the readable sockets.
        pub(crate) fn wake_readers(&self) {
            let mut events = [MaybeUninit::uninit(); MAX_EVENTS];
            let Ok((ready, _)) = epoll::wait(&self.epoll, &mut events, Some(&Timespec::default())) else {
                return;
            };
            for key in ready.iter().map(|event| { event.data }.u64()) {
                let waker = locked(&self.wakers).remove(&key);
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use crate::bell::Socket;

    /// Here the loop watches only the bell's socket, and the library's thread reads all replies.
    #[derive(Debug)]
    pub(crate) struct Sockets(i32);

    #[expect(clippy::unnecessary_wraps, clippy::unused_self, reason = "the signatures that Linux needs")]
    impl Sockets {
        pub(crate) fn new(bell: &Socket) -> std::io::Result<Self> {
            Ok(Self(bell.descriptor()))
        }

        pub(crate) fn descriptor(&self) -> i32 {
            self.0
        }

        pub(crate) fn poll<F: Future + ?Sized>(
            &self,
            work: Pin<&mut F>,
            cx: &mut Context<'_>,
        ) -> Poll<F::Output> {
            work.poll(cx)
        }

        pub(crate) fn wake_readers(&self) {}
    }
}
