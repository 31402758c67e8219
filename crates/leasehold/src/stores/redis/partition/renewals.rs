//! Fails the renewals on a master that is cut off, and gives a lock up before its successor can grant it.

use std::time::Duration;

use super::{cluster, confirm, cut_off};
use crate::clock::host::{self, Branch};
use crate::clock::{self, Instant};
use crate::store::lease::Loss;
use crate::stores::redis::client::Client;
use crate::stores::redis::client::error::is_rejection;
use crate::stores::redis::state::standing::Verdict;
use crate::types::{Error, ErrorKind, Held, Renewal, Result, Stage, Tenure};

/// A lock is given up when this part of its TTL is left on the replicas, which leaves a command its time between
/// SIGTERM and SIGKILL.
const MARGIN_DIVISOR: u32 = 5;

/// Corrects the `results` of renewals that were `sent` then.
pub(in crate::stores::redis) async fn limit_renewals(
    client: &Client,
    held: &[Held],
    results: &mut [Result<Renewal>],
    sent: Instant,
) {
    let context = &client.context;
    if !context.can_fail_over() || context.config.grace.is_off() {
        return;
    }
    let isolation = if context.shared.is_cluster {
        on_cluster(client, held, results).await
    } else {
        on_sentinel(client, held, results).await
    };
    let now = clock::now();
    for (held, result) in held.iter().zip(results) {
        match (&*result, &isolation) {
            (Ok(Renewal::Renewed(left)), None) => {
                if let Some(tenure) = held.tenure_in(Stage::Held) {
                    tenure.record_renewal(now.after_boot(), sent.after_boot() + *left);
                }
            }
            (Ok(Renewal::Lost), _) | (_, None) => {}
            (_, Some(isolation)) => *result = isolation.judge(client, held, now),
        }
    }
}

/// A master that is cut off.
struct Isolation {
    cause: Error,
    /// When it last had all its replicas.
    copied_at: Option<Instant>,
}

impl Isolation {
    fn judge(&self, client: &Client, held: &Held, now: Instant) -> Result<Renewal> {
        // With the option, a successor's grace period outlasts the lease as it stands.
        let tenure =
            held.tenure_in(Stage::Held).filter(|_| client.keyspace.grace.is_none() || held.beyond_grace);
        let least = now.after_boot() + held.extend.unwrap_or(Duration::ZERO) / MARGIN_DIVISOR;
        let copied_end = |tenure: &Tenure| tenure.end_as_of(self.copied_at?.after_boot());
        if tenure.is_none_or(|tenure| copied_end(tenure) > Some(least)) {
            return client.annotate(&held.name, Err(self.cause.clone()));
        }
        host::reached(Branch::LockOnCutOffMaster);
        // Unlike `Renewal::Lost`, this causes no reclaim.
        Err(Loss::CutOff.into())
    }
}

fn is_renewed(result: &Result<Renewal>) -> bool {
    matches!(result, Ok(Renewal::Renewed(_)))
}

async fn on_sentinel(client: &Client, held: &[Held], results: &mut [Result<Renewal>]) -> Option<Isolation> {
    let partition = &client.context.partition;
    let locks = held.iter().filter(|held| !held.name.is_note());
    let longest = locks.filter_map(|held| held.extend).max().unwrap_or_default();
    // A process that has just started or resumed knows nothing yet.
    if partition.verdict_for_use(longest) == Verdict::Unconfirmed
        && results.iter().any(is_renewed)
        && let Err(error) = confirm(client).await
    {
        for (held, result) in held.iter().zip(results).filter(|(_, result)| is_renewed(result)) {
            *result = client.annotate(&held.name, Err(error.clone()));
        }
    }
    let copied_at = partition.standing().copied_at;
    (partition.verdict() == Verdict::CutOff)
        .then(|| Isolation { cause: cut_off(ErrorKind::Unavailable), copied_at })
}

async fn on_cluster(client: &Client, held: &[Held], results: &[Result<Renewal>]) -> Option<Isolation> {
    if results.iter().any(is_renewed) {
        cluster::follow_renewal(&client.connector);
    }
    // A master in a minority refuses every write, and a silent one is never cut off.
    results.iter().find(|result| result.as_ref().is_err_and(is_rejection))?;
    let deadline = client.deadline(held.iter().filter_map(|held| held.extend).min());
    let isolated = cluster::find_isolation(&client.connector, deadline).await?;
    let cause = Error::unavailable("the master is cut off from its cluster, so it may have been replaced");
    Some(Isolation { cause, copied_at: isolated.copied_at })
}
