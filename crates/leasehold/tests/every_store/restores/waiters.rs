//! The processes in which the waiters run.

use std::time::Duration;

use leasehold::store::Ticket;
use leasehold::{Guard, Locks, Mode, clock};
use tokio::sync::watch;

use super::journal::{Journal, PERMITS};
use crate::support::faults::client_process::{ClientProcess, child_url};
use crate::support::own_process::test_path;
use crate::support::redis::multi_thread;

const JOURNAL: &str = "LEASEHOLD_TEST_JOURNAL";
/// The order after which holders release their locks. Any other is `LOCK NUMBER`, and starts a waiter.
pub(super) const PROCEED: &str = "proceed";
/// Long enough for holders that are admitted by the same event to meet.
const WORK: Duration = Duration::from_millis(100);

pub(super) fn start(url: &str, journal: &Journal) -> ClientProcess {
    ClientProcess::start(test_path!("serve"), url, |command| {
        command.env(JOURNAL, &journal.0);
    })
}

/// The entry point of a process. Does nothing when run as a test.
#[test]
fn serve() {
    let Some(url) = child_url() else { return };
    let journal = Journal(std::env::var_os(JOURNAL).unwrap().into());
    let runtime = multi_thread(1);
    let locks = runtime.block_on(leasehold::connect(&url)).unwrap();
    let may_release = watch::Sender::new(false);
    for order in std::io::stdin().lines().map(Result::unwrap) {
        if order == PROCEED {
            may_release.send_replace(true);
            continue;
        }
        let (lock, number) = order.split_once(' ').unwrap();
        let waiter = Waiter { lock: lock.into(), number: number.parse().unwrap(), journal: journal.clone() };
        runtime.spawn(waiter.run(locks.clone(), may_release.subscribe()));
    }
}

struct Waiter {
    /// Begins with the kind of the lock.
    lock: String,
    number: usize,
    journal: Journal,
}

impl Waiter {
    async fn run(self, locks: Locks, mut may_release: watch::Receiver<bool>) {
        let Self { lock, journal, .. } = &self;
        let guard = match self.acquire(&locks).await {
            Ok(guard) => guard,
            Err(error) => return journal.failed(lock, &error.to_string()),
        };
        journal.entered(lock, guard.mode());
        let work = async {
            may_release.wait_for(|may| *may).await.unwrap();
            clock::sleep(WORK).await;
        };
        // A holder that stayed after a loss would make its successor look like a second holder.
        tokio::select! {
            biased;
            loss = guard.lost() => journal.failed(lock, &format!("a waiter got the lock and lost it: {loss}")),
            () = work => {}
        }
        journal.left(lock, guard.mode());
    }

    async fn acquire(&self, locks: &Locks) -> leasehold::Result<Guard> {
        let (lock, journal, first) = (self.lock.clone(), self.journal.clone(), std::sync::Once::new());
        let on_wait = move |_: &Ticket| first.call_once(|| journal.queued(&lock));
        let mode = match self.lock.split_once('-').unwrap().0 {
            "election" => return locks.election(&self.lock).on_wait(on_wait).campaign().await,
            "semaphore" => Mode::Permit { count: 1, of: PERMITS },
            "rw" if !self.number.is_multiple_of(3) => Mode::Shared,
            _ => Mode::Exclusive,
        };
        locks.mutex(&self.lock).mode(mode).wait_for_store(true).on_wait(on_wait).lock().await
    }
}
