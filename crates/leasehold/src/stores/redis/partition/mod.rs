//! Stops using a master that a partition has cut off, before its successor can grant the same locks.
//!
//! With Sentinel, [`checks`] gathers the evidence that `state::standing` judges, and [`unvouched`] holds grants back
//! until it has. A cluster's master stops granting by itself, so there only [`renewals`] applies.

mod checks;
mod cluster;
mod renewals;
mod replicas;
mod unvouched;

use std::time::Duration;

use crate::clock;
use crate::stores::redis::client::Client;
use crate::stores::redis::state::standing::Verdict;
use crate::types::{Claim, Error, ErrorKind, Result};

pub(super) use checks::spawn_checks;
pub(super) use renewals::limit_renewals;
pub(super) use unvouched::{Unvouched, vouch};

/// The pause between checks while a replica is missing, and the sentinels have not excused it.
const RECHECK: Duration = Duration::from_millis(250);
const CUT_OFF: &str =
    "the master lacks a replica and most sentinels are out of reach, so it may have been replaced";
const REMEDY: &str = "`leasehold doctor` names the missing servers or permission: restore them, or if they are gone \
                      for good, run `SENTINEL RESET *` on each sentinel; grace=off, in place of any other grace in the \
                      URL, trusts this master, at the risk of two holders";

fn cut_off(kind: ErrorKind) -> Error {
    Error::new(kind, CUT_OFF).advise(REMEDY)
}

fn verdict(client: &Client, lease: Duration) -> Verdict {
    client.context.sentinels().map_or(Verdict::Confirmed, |_| client.context.partition.verdict_for_use(lease))
}

/// Whether a grant that has just arrived counts without a new check.
fn is_confirmed(client: &Client) -> bool {
    verdict(client, Duration::ZERO) == Verdict::Confirmed
}

/// Fails a claim before it is sent.
pub(super) fn refuse_if_cut_off(client: &Client, claim: &Claim) -> Result<()> {
    // Nobody holds a note, which can last for months.
    match verdict(client, if claim.name.is_note() { Duration::ZERO } else { claim.ttl }) {
        Verdict::CutOff => client.annotate(&claim.name, Err(cut_off(ErrorKind::Unavailable))),
        Verdict::Confirmed | Verdict::Unconfirmed => Ok(()),
    }
}

async fn confirm(client: &Client) -> Result<()> {
    let (partition, asked, connection) = (&client.context.partition, clock::now(), client.connector.in_use());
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
    match (connection.is_some_and(|connection| client.connector.uses(&connection)), is_confirmed(client)) {
        (true, true) => Ok(()),
        (true, false) if partition.standing().lacks_a_replica() => Err(cut_off(ErrorKind::Unknown)),
        _ => Err(Error::unknown("the master has answered, but may have been replaced since")),
    }
}
