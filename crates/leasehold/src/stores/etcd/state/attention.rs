//! Notices a waiter that has been woken but is no longer polled.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Wake, Waker};

use futures_util::task::AtomicWaker;

/// What a waiting task has done about its latest wake-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    /// It has been polled since.
    Polled,
    /// Nothing yet.
    Woken,
    /// Nothing, and an earlier [`check`](Attention::check) found the same.
    Overdue,
}

/// A waker that stands in for that of a waiting task. It reads no clock and takes no lock.
#[derive(Debug, Default)]
pub(crate) struct Attention {
    task: AtomicWaker,
    response: AtomicU8,
}

impl Attention {
    /// Records that the task is being polled. Returns whether it was overdue.
    pub(crate) fn polled(&self, task: &Waker) -> bool {
        self.task.register(task);
        self.response.swap(Response::Polled as u8, Ordering::AcqRel) == Response::Overdue as u8
    }

    pub(crate) fn check(&self) -> Response {
        match self.advance(Response::Woken, Response::Overdue) {
            Ok(_) => Response::Woken,
            Err(response) if response == Response::Overdue as u8 => Response::Overdue,
            Err(_) => Response::Polled,
        }
    }

    fn advance(&self, from: Response, to: Response) -> Result<u8, u8> {
        self.response.compare_exchange(from as u8, to as u8, Ordering::AcqRel, Ordering::Acquire)
    }
}

impl Wake for Attention {
    fn wake(self: Arc<Self>) {
        let _ = self.advance(Response::Polled, Response::Woken);
        self.task.wake();
    }
}
