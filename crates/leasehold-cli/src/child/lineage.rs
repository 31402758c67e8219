//! Identifies this process and the runs that enclose it, on systems that do not describe other processes as
//! `/proc` does. Each runner names itself in the environment of its command.

use std::collections::HashMap;
use std::process::Command;
use std::sync::LazyLock;

use super::role::Relation;

/// The identities of the enclosing runners, separated by spaces.
const RUNNERS: &str = "LEASEHOLD_RUNNERS";

static IDENTITY: LazyLock<String> =
    LazyLock::new(|| format!("{}:{}", std::process::id(), leasehold::clock::claim_id()));

/// A unique id for this process.
#[expect(clippy::unnecessary_wraps, reason = "can fail on Linux")]
pub(crate) fn own_identity() -> Option<String> {
    Some(IDENTITY.clone())
}

/// Makes this runner known to the descendants of `guardian`.
pub(crate) fn name_runner(guardian: &mut Command) {
    let outer = std::env::var(RUNNERS).unwrap_or_default();
    guardian.env(RUNNERS, format!("{outer} {}", *IDENTITY).trim_start());
}

/// The identities of the runners whose guardians would stop this process. The environment can be copied, so only
/// an ancestor counts. `parents` gives the parent of each process.
pub(super) fn enclosing_runners(parents: impl FnOnce() -> HashMap<u32, u32>) -> Vec<String> {
    let Ok(runners) = std::env::var(RUNNERS) else { return Vec::new() };
    let ancestors: Vec<String> = ancestors(&parents()).map(|pid| format!("{pid}:")).collect();
    let is_ancestor = |runner: &&str| ancestors.iter().any(|pid| runner.starts_with(pid));
    runners.split(' ').filter(is_ancestor).map(str::to_owned).collect()
}

/// The ancestors of this process, given the parent of each.
pub(super) fn ancestors(parents: &HashMap<u32, u32>) -> impl Iterator<Item = u32> {
    let line = std::iter::successors(Some(std::process::id()), |pid| parents.get(pid).copied());
    // Reused pids can form a loop.
    line.skip(1).take(parents.len())
}

/// No runner is known to do nothing but wait for this process.
pub(crate) fn waiting_runners() -> Vec<String> {
    Vec::new()
}

/// The identity of another process is not known.
pub(crate) fn identity(_: i32) -> Option<String> {
    None
}

pub(crate) fn parent_program() -> Option<String> {
    None
}

pub(crate) fn relation_to(_: &str) -> Option<Relation> {
    None
}
