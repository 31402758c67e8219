//! The checks of `leasehold doctor` for what can make a healthy master look cut off.

use std::collections::BTreeSet;

use crate::clock::collections::HashMap;
use crate::stores::redis::config::address::Endpoint;
use crate::types::{Check, Finding};

type Entry = HashMap<String, String>;

/// What one sentinel lists.
pub(super) struct Members<'a> {
    pub(super) replicas: &'a [Entry],
    /// `None` if it refuses `SENTINEL SENTINELS`.
    pub(super) sentinels: Option<&'a [Entry]>,
}

/// Sentinels never forget a replica or another sentinel, so those that are gone still count as missing.
pub(super) fn findings(all: &[Members<'_>]) -> Vec<Finding> {
    let replicas = all.iter().flat_map(|it| it.replicas).map(|entry| ("replica", entry));
    let sentinels = all.iter().filter_map(|it| it.sentinels).flatten().map(|entry| ("sentinel", entry));
    let down: BTreeSet<_> = replicas.chain(sentinels).filter_map(name_if_down).collect();
    let mut findings = Vec::new();
    if !down.is_empty() {
        findings.push(Check("missing members").warning(
            format!("down, but still listed: {}", Vec::from_iter(down).join(", ")),
            "locks stop if a replica and most sentinels are missing together: if these are gone for good, run \
             `SENTINEL RESET *` on one sentinel at a time, 30 seconds apart",
        ));
    }
    if all.iter().any(|it| it.sentinels.is_none()) {
        findings.push(Check("rights on sentinels").warning(
            "this user may not run SENTINEL SENTINELS",
            "a client that reaches only one sentinel cannot tell a stopped replica from a partition: grant \
             +sentinel|sentinels",
        ));
    }
    findings
}

fn name_if_down((kind, entry): (&str, &Entry)) -> Option<String> {
    let host = Endpoint { host: entry.get("ip")?.clone(), port: entry.get("port")?.parse().ok()? };
    entry.get("flags")?.split(',').any(|flag| flag == "s_down").then(|| format!("{kind} {host}"))
}
