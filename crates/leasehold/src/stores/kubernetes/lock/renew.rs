//! Renews locks, with one write for each Lease.

use std::collections::BTreeMap;
use std::time::Duration;

use super::transaction::Purpose;
use crate::clock::task::join_all;
use crate::store::lease::capped_timeout;
use crate::stores::kubernetes::KubernetesStore;
use crate::types::{Error, Held, Name, Renewal, Result};

/// A shorter TTL does not shorten the timeout of a renewal any further.
const MIN_CAPPING_TTL: Duration = Duration::from_secs(3);

impl KubernetesStore {
    pub(crate) async fn renew_all(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let mut groups = BTreeMap::<&Name, Vec<usize>>::new();
        for (at, held) in held.iter().enumerate() {
            groups.entry(&held.name).or_default().push(at);
        }
        let renew =
            |group: &Vec<usize>| self.renew_together(group.iter().map(|at| held[*at].clone()).collect());
        let outcomes = join_all(groups.values().map(renew).collect()).await;
        let mut replies = BTreeMap::new();
        for (group, outcome) in groups.values().zip(outcomes) {
            let reply = |nth: usize| outcome.as_ref().map(|replies| replies[nth]).map_err(Error::clone);
            replies.extend(group.iter().enumerate().map(|(nth, at)| (*at, reply(nth))));
        }
        replies.into_values().collect()
    }

    /// Renews holders of one lock with one write.
    async fn renew_together(&self, held: Vec<Held>) -> Result<Vec<Renewal>> {
        let (name, purpose) = (held[0].name.clone(), Purpose::Renewal(held[0].id));
        let shortest = held.iter().filter_map(|held| held.extend).min().unwrap_or(Duration::MAX);
        let timeout = capped_timeout(self.client.timeout, shortest.max(MIN_CAPPING_TTL));
        self.change(&name, (purpose, timeout), move |edit| held.iter().map(|held| edit.renew(held)).collect())
            .await
    }
}
