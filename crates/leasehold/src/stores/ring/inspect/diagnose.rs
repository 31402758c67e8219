//! The checks of `leasehold doctor`: those of every node, and whether the ring is changing.

use crate::clock::task::join_all;
use crate::store::probe::probe;
use crate::stores::ring::RingStore;
use crate::types::{Check, Finding};

impl RingStore {
    pub(crate) async fn findings(&self) -> Vec<Finding> {
        let mut all = Vec::new();
        if self.is_changing() {
            all.push(Check("ring").note(
                format!("nodes are being added or removed: {}", self.location),
                "migrating locks are taken on two nodes, which takes twice as long: switch to the final \
                 configuration once every process uses this one",
            ));
        }
        let found = join_all(self.nodes.iter().map(|node| node.store.diagnose()).collect()).await;
        for (node, findings) in self.nodes.iter().zip(found) {
            all.extend(findings.into_iter().map(|mut finding| {
                finding.check = format!("{} at {}", finding.check, node.identity);
                finding
            }));
        }
        all
    }

    /// Takes a probe lock on each node, because one name reaches only one of them.
    pub(crate) async fn probe_nodes(&self) -> Vec<Finding> {
        let probes = self.nodes.iter().map(|node| async move {
            let finding = probe(&*node.store).await;
            Finding { check: format!("{} at {}", finding.check, node.identity), ..finding }
        });
        join_all(probes.collect()).await
    }
}
