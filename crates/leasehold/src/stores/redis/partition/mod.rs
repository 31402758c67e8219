//! Stops using a master that a partition has cut off, before its successor can grant the same locks.
//!
//! With Sentinel, [`checks`] gathers the evidence that [`standing`] judges. A cluster's master stops granting by
//! itself, so there only [`renewals`] applies.

mod checks;
mod cluster;
mod renewals;
mod replicas;
pub(super) mod standing;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::stores::redis::client::Client;
use crate::types::{Error, ErrorKind, Name, Result};
use standing::{Standing, Verdict};

pub(super) use checks::spawn_checks;
pub(super) use renewals::limit_renewals;

/// The pause between checks while a replica is missing, and the sentinels have not excused it.
const RECHECK: Duration = Duration::from_millis(250);
const CUT_OFF: &str =
    "the master lacks a replica and most sentinels are out of reach, so it may have been replaced";
const REMEDY: &str = "if they are gone for good, run `SENTINEL RESET *` on the remaining sentinels; \
                      grace=off in the URL trusts this master, at the risk of two holders";

/// What is known of a partition around one master.
#[derive(Debug, Default)]
pub(crate) struct Partition {
    standing: Mutex<Standing>,
    /// Asks for a check at once.
    wanted: Arc<Notify>,
    /// When the last finished check began.
    checked: watch::Sender<Option<Instant>>,
    reports: Mutex<cluster::Reports>,
}

impl Partition {
    pub(super) fn standing(&self) -> MutexGuard<'_, Standing> {
        locked(&self.standing)
    }

    fn verdict(&self) -> Verdict {
        self.standing().verdict(clock::now())
    }

    /// The same for a claim or a renewal, which keeps the checks going.
    fn verdict_for_use(&self) -> Verdict {
        let (mut standing, now) = (self.standing(), clock::now());
        standing.record_use(now);
        standing.verdict(now)
    }
}

fn cut_off(kind: ErrorKind) -> Error {
    Error::new(kind, CUT_OFF).advise(REMEDY)
}

fn verdict(client: &Client) -> Verdict {
    client.context.sentinels().map_or(Verdict::Confirmed, |_| client.context.partition.verdict_for_use())
}

/// Whether a grant that has just arrived counts without [`vouch`].
pub(super) fn is_confirmed(client: &Client) -> bool {
    verdict(client) == Verdict::Confirmed
}

/// Fails a claim before it is sent.
pub(super) fn refuse_if_cut_off(client: &Client, name: &Name) -> Result<()> {
    match verdict(client) {
        Verdict::CutOff => client.annotate(name, Err(cut_off(ErrorKind::Unavailable))),
        Verdict::Confirmed | Verdict::Unconfirmed => Ok(()),
    }
}

/// Returns a grant that has come from an unconfirmed master, if a new check confirms that master.
pub(super) async fn vouch<T>(client: &Client, name: &Name, grant: T) -> Result<T> {
    client.annotate(name, confirm(client).await.map(|()| grant))
}

async fn confirm(client: &Client) -> Result<()> {
    let (partition, asked, connection) =
        (&client.context.partition, clock::now(), client.connector.current());
    let mut checked = partition.checked.subscribe();
    partition.wanted.notify_one();
    let is_decided = async {
        while !is_confirmed(client) && *checked.borrow_and_update() < Some(asked) {
            if checked.changed().await.is_err() {
                break;
            }
        }
    };
    clock::timeout_at(client.deadline(None).plus(RECHECK), is_decided).await;
    match (connection.is_some_and(|connection| connection.is_open()), is_confirmed(client)) {
        (true, true) => Ok(()),
        (true, false) if partition.standing().lacks_a_replica() => Err(cut_off(ErrorKind::Unknown)),
        _ => Err(Error::unknown("the master has answered, but may have been replaced since")),
    }
}
