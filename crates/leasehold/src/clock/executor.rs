//! Starts the application's work in a task that outlives its caller.

use std::future::poll_fn;
use std::io;
use std::sync::mpsc;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;

use super::simulated::IS_KEEPER_THREAD;
use super::task::{HAS_BORROWED_RUNTIME, spawn_boxed};
use super::{Clock, poller};

/// A place for one task.
pub(crate) enum Executor {
    Tokio(Handle),
    /// A new thread, which waits for the task.
    Thread(mpsc::Sender<BoxFuture<'static, ()>>),
}

impl Executor {
    /// Returns the current tokio runtime, or else starts a thread. It is never a keeper's runtime, where work that
    /// blocks would stop all renewals.
    pub(crate) fn find() -> io::Result<Self> {
        if let Ok(runtime) = Handle::try_current()
            && !IS_KEEPER_THREAD.get()
            && !HAS_BORROWED_RUNTIME.get()
        {
            return Ok(Self::Tokio(runtime));
        }
        let (sender, receiver) = mpsc::channel::<BoxFuture<'static, ()>>();
        std::thread::Builder::new().name("leasehold-work".into()).spawn(move || {
            if let Ok(mut task) = receiver.recv() {
                poller::block_on(std::pin::Pin::new(&mut task));
            }
        })?;
        Ok(Self::Thread(sender))
    }

    /// Starts `task`. A simulated `clock` stands still until the task has taken its first step.
    pub(crate) fn start(self, clock: &Clock, mut task: BoxFuture<'static, ()>) {
        let mut first_poll = clock.as_simulated().map(|clock| clock.expect_poll());
        let task = poll_fn(move |cx| {
            let _first_poll = first_poll.take();
            task.as_mut().poll(cx)
        });
        match self {
            Self::Tokio(runtime) => drop(spawn_boxed(&runtime, task)),
            Self::Thread(sender) => drop(sender.send(Box::pin(task))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::mark_keeper_thread;
    use crate::clock::task::on_own_thread;

    fn gets_a_thread() -> bool {
        matches!(Executor::find().unwrap(), Executor::Thread(_))
    }

    #[tokio::test]
    async fn work_avoids_the_runtime_of_a_keeper() {
        assert!(!gets_a_thread());
        let in_a_callback = on_own_thread("callback", &Handle::current(), async { gets_a_thread() });
        assert!(in_a_callback.unwrap().await.unwrap());
        mark_keeper_thread();
        assert!(gets_a_thread());
    }
}
