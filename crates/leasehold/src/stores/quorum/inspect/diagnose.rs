//! The checks of `doctor` for a quorum.

use std::sync::Arc;
use std::time::Duration;

use crate::clock;
use crate::stores::quorum::client::node::{Node, OPEN_TIMEOUT};
use crate::stores::quorum::client::race::{Call, Race};
use crate::stores::quorum::state::{MIN_NODES, Quorum};
use crate::types::{Check, Finding, Result, Severity};

/// How long to wait for a node that is set aside. One in service may just be distant, and gets as long as to open.
const DIAGNOSE_TIMEOUT: Duration = Duration::from_secs(5);

impl Quorum {
    /// Diagnoses the quorum and each of its nodes.
    pub(crate) async fn diagnose(self: &Arc<Self>) -> Vec<Finding> {
        let calls = self
            .nodes
            .iter()
            .map(|node| Call::with(node, |node| async move { Ok(node.store().await?.diagnose().await) }));
        let started = clock::now();
        let mut race = Race::new(calls.collect(), &self.runtime, started.plus(OPEN_TIMEOUT));
        let mut by_node: Vec<Option<Result<Vec<Finding>>>> = vec![None; self.nodes.len()];
        loop {
            let is_awaited = |node: &Arc<Node>| node.is_in_service() && by_node[node.index].is_none();
            let patience = if self.nodes.iter().any(is_awaited) { OPEN_TIMEOUT } else { DIAGNOSE_TIMEOUT };
            let Some((index, findings)) = race.next_before(started.plus(patience)).await else { break };
            by_node[index] = Some(findings);
        }
        let mut findings = self.quorum_findings();
        findings.extend(self.shared_servers(&mut by_node));
        for node in &self.nodes {
            let location = node.location();
            let (severity, found) = match &by_node[node.index] {
                _ if !node.is_in_service() => (Severity::Warning, format!("set aside: {}", node.reason())),
                Some(Ok(_)) => (Severity::Good, "in service".to_owned()),
                Some(Err(error)) => (Severity::Warning, error.to_string()),
                None => (Severity::Warning, "timed out".to_owned()),
            };
            let meaning = if severity == Severity::Good {
                "the node counts towards a majority"
            } else {
                "requests skip the node; it is probed about once a second and rejoins automatically"
            };
            findings.push(Check(&format!("node {location}")).rated(severity, found, meaning));
            for mut finding in by_node[node.index].take().and_then(Result::ok).unwrap_or_default() {
                finding.check = format!("{location}: {}", finding.check);
                findings.push(finding);
            }
        }
        findings
    }

    /// Takes the ids of the servers out of the nodes' findings, warns of each node that repeats one,
    /// and notes those that have given none.
    fn shared_servers(&self, by_node: &mut [Option<Result<Vec<Finding>>>]) -> Vec<Finding> {
        let (mut warnings, mut seen) = (Vec::new(), Vec::<(String, &Arc<str>)>::new());
        let mut unidentified = Vec::new();
        for (node, findings) in self.nodes.iter().zip(by_node) {
            let mut ids = Vec::new();
            if let Some(Ok(findings)) = findings {
                ids.extend(findings.extract_if(.., |it| it.is(Finding::SERVER_ID)).map(|it| it.found));
            }
            if ids.is_empty() {
                unidentified.push(&**node.location());
            }
            if let Some((_, first)) = seen.iter().find(|(id, _)| ids.contains(id)) {
                warnings.push(Check("independent nodes").warning(
                    format!("{first} and {} are the same server", node.location()),
                    "it has two votes, so its failure counts twice, and a lock can have two holders if it loses its \
                     data: give each node a server of its own",
                ));
            }
            seen.extend(ids.into_iter().map(|id| (id, node.location())));
        }
        if !unidentified.is_empty() {
            warnings.push(Check(Finding::COMPARISON).note(
                format!("no server id from {}", unidentified.join(", ")),
                "doctor could not check that each node has a server of its own: only Redis and PostgreSQL give an \
                 id, and only if they are up and the user may call INFO or pg_postmaster_start_time()",
            ));
        }
        warnings
    }

    fn quorum_findings(&self) -> Vec<Finding> {
        let (count, majority) = (self.nodes.len(), self.majority);
        let healthy = self.nodes.iter().filter(|node| node.is_in_service()).count();
        let (check, found) =
            (Check("majority"), format!("{healthy} of {count} nodes in service, {majority} are needed"));
        let mut findings = vec![match healthy.checked_sub(majority) {
            None => check.failure(found, "no locks can be acquired"),
            Some(spare) if healthy < count => check.warning(found, format!("{spare} more may fail")),
            Some(spare) => check.good(found, format!("{spare} more may fail")),
        }];
        if count % 2 == 0 {
            let (fewer, tolerated) = ((count - 1).max(MIN_NODES), count - majority);
            findings.push(Check("number of nodes").warning(
                format!("{count}, which is even"),
                format!(
                    "{tolerated} may fail, as with {fewer} nodes, and votes can tie: use {fewer} or {}",
                    count + 1
                ),
            ));
        }
        let (check, guarantees) = (Check("restart"), self.guarantees());
        if guarantees.default_grace {
            findings.push(check.note(
                "a node that lost its data grants nothing for a few seconds, while running holders reclaim their locks",
                "a frozen or cut-off holder's lock can still be granted again: follow each node's advice on grace, \
                 delay the node's start by the longest TTL, or persist every write",
            ));
        } else if guarantees.grace.is_none() {
            findings.push(check.note(
                "a node that lost its data must stay offline for the longest TTL in use",
                "otherwise a held lock can be granted again; follow each node's advice on grace, delay the node's start, or persist every write",
            ));
        }
        findings
    }
}
