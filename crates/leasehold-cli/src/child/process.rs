//! Waits for a process to exit.

use std::io;

use tokio::sync::watch;

/// A process that need not be our child.
#[derive(Debug)]
pub(crate) struct Process(watch::Receiver<bool>);

impl Process {
    /// `wait` runs on a thread of its own, and returns when the process has exited.
    pub(super) fn new(wait: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let (sender, receiver) = watch::channel(false);
        std::thread::Builder::new().name("parent".into()).spawn(move || {
            wait();
            sender.send_replace(true);
        })?;
        Ok(Self(receiver))
    }

    pub(crate) fn has_exited(&self) -> bool {
        *self.0.borrow()
    }

    pub(crate) async fn exited(&self) {
        let _ = self.0.clone().wait_for(|has_exited| *has_exited).await;
    }
}
