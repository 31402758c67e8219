//! The database of the examples. As in a real one, a write that was sent lands even if its caller is cancelled.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use leasehold::Locks;
use leasehold::clock::Instant;
use tokio::sync::watch;

pub(crate) const READ_TIME: Duration = Duration::from_millis(100);
pub(crate) const WRITE_TIME: Duration = Duration::from_millis(300);

/// A record that must be written only once, such as a payment. Clones share it.
#[derive(Clone)]
pub(crate) struct Ledger {
    /// Supplies the clock.
    locks: Locks,
    read_time: Duration,
    write_time: Duration,
    was_read: watch::Sender<bool>,
    /// When each write lands.
    writes: Arc<Mutex<Vec<Instant>>>,
    next_read: Arc<Mutex<Option<Failure>>>,
}

#[derive(Clone, Copy)]
pub(crate) enum Failure {
    Error,
    Panic,
}

impl Ledger {
    pub(crate) fn new(locks: Locks) -> Self {
        Self::with_times(locks, READ_TIME, WRITE_TIME)
    }

    pub(crate) fn with_times(locks: Locks, read_time: Duration, write_time: Duration) -> Self {
        let was_read = watch::Sender::new(false);
        Self { locks, read_time, write_time, was_read, writes: Arc::default(), next_read: Arc::default() }
    }

    /// Reads how many writes have landed.
    pub(crate) async fn read(&self) -> anyhow::Result<usize> {
        self.was_read.send_replace(true);
        self.locks.clock().sleep(self.read_time).await;
        let failure = self.next_read.lock().unwrap().take();
        match failure {
            None => Ok(self.landed()),
            Some(Failure::Error) => anyhow::bail!("the read failed"),
            // Unlike `panic!`, this prints nothing.
            Some(Failure::Panic) => std::panic::resume_unwind(Box::new("a bad row")),
        }
    }

    pub(crate) async fn write(&self) -> anyhow::Result<()> {
        let lands = self.locks.clock().now().plus(self.write_time);
        self.writes.lock().unwrap().push(lands);
        self.locks.clock().sleep_until(lands).await;
        Ok(())
    }

    /// Reads, and writes unless a write has landed. Two of these that overlap both write.
    pub(crate) async fn write_once(self) -> anyhow::Result<()> {
        if self.read().await? == 0 {
            self.write().await?;
        }
        Ok(())
    }

    pub(crate) fn begin(&self) -> impl Future<Output = anyhow::Result<Transaction>> + use<> {
        std::future::ready(Ok(Transaction { ledger: self.clone(), has_write: false }))
    }

    /// The number of writes that were sent.
    pub(crate) fn sent(&self) -> usize {
        self.writes.lock().unwrap().len()
    }

    pub(crate) fn landed(&self) -> usize {
        let now = self.locks.clock().now();
        self.writes.lock().unwrap().iter().filter(|lands| **lands <= now).count()
    }

    /// Whether any work has begun.
    pub(crate) fn was_read(&self) -> bool {
        *self.was_read.borrow()
    }

    pub(crate) async fn until_read(&self) {
        self.was_read.subscribe().wait_for(|was_read| *was_read).await.unwrap();
    }

    pub(crate) fn fail_next_read(&self, failure: Failure) {
        *self.next_read.lock().unwrap() = Some(failure);
    }
}

/// Sends its write only with the commit.
pub(crate) struct Transaction {
    ledger: Ledger,
    has_write: bool,
}

impl Transaction {
    pub(crate) async fn write_once(&mut self) -> anyhow::Result<()> {
        self.has_write = self.ledger.read().await? == 0;
        Ok(())
    }

    pub(crate) async fn commit(self) -> anyhow::Result<()> {
        if self.has_write {
            self.ledger.write().await?;
        }
        Ok(())
    }
}
