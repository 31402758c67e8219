//! Whether a master may have been replaced although it still accepts writes. No I/O.
//!
//! A promotion takes a replica from its master. So while one is missing, a client dials the address as a new client
//! would. That client is the *scout*. If it reaches the promoted replica, it marks the old master, and every client of
//! that address leaves it. A missing replica alone stops nothing.

use std::time::Duration;

use super::replicas::Replicas;

/// For how long an answer counts. It is shorter than the gap between renewals, so that each of them leads to a check.
const TRUST: Duration = Duration::from_secs(2);
/// A cluster elects a successor only after a longer silence, and that then has its grace period of 6 s.
const TRUST_IN_CLUSTER: Duration = Duration::from_secs(5);
/// A master without replicas may get one.
const TRUST_ALONE: Duration = Duration::from_secs(60);
/// The longest that a claim waits for a scout, or for a cluster's master to hear from its peers.
pub(crate) const PATIENCE: Duration = Duration::from_millis(250);
/// How often a waiting claim looks whether the scout has returned.
pub(crate) const POLL: Duration = Duration::from_millis(10);
/// The mark while a scout is out.
pub(crate) const SCOUTING: &str = "";
/// The mark for the rest of the turn of a scout that has found no successor.
pub(crate) const NO_SUCCESSOR: &str = "-";
/// A cluster's master that answers within this time has not been frozen, or has only just resumed.
const PROMPT: Duration = Duration::from_millis(5);

/// What a server says in `INFO replication`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lineage {
    is_master: bool,
    pub(crate) id: String,
    /// The id of the master that it has replaced.
    former_id: String,
    /// How many replicas are up to date.
    following: usize,
    /// The backlog outlasts the last replica by an hour, and so tells a new client of it.
    has_backlog: bool,
}

impl Lineage {
    pub(crate) fn parse(info: &str) -> Option<Self> {
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        Some(Self {
            is_master: field("role")? == "master",
            id: field("master_replid")?.into(),
            former_id: field("master_replid2").unwrap_or_default().into(),
            following: Replicas::parse(info).map_or(0, |replicas| replicas.following()),
            has_backlog: field("repl_backlog_active") == Some("1"),
        })
    }

    /// Whether this is a master that was promoted from a replica of the server with that `id`.
    pub(crate) fn has_replaced(&self, id: &str) -> bool {
        self.is_master && self.former_id == id
    }

    /// How many replicas the master should have, given the most that a connection has seen before.
    pub(crate) fn expected_replicas(&self, most_seen: usize) -> usize {
        most_seen.max(self.following).max(self.has_backlog.into())
    }
}

/// What a client knows when a master has answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Check<'a> {
    pub(crate) master: &'a Lineage,
    /// [`SCOUTING`], [`NO_SUCCESSOR`], or the id of a master that has been replaced.
    pub(crate) mark: Option<&'a str>,
    pub(crate) expected_replicas: usize,
    /// The time since the connection was opened.
    pub(crate) age: Duration,
    /// The time since the previous answer stopped counting.
    pub(crate) overdue: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    GoOn,
    /// Scout beside the claims, or await the scout that is out. A client in use is in time for the successor's grace period.
    Scout,
    /// Scout before the claims, or wait for the scout that is out. That period may have ended while this client was idle.
    ScoutFirst,
    Leave,
}

impl Check<'_> {
    pub(crate) fn step(&self) -> Step {
        if self.mark == Some(&self.master.id) {
            return Step::Leave;
        }
        let lacks_replica = self.master.following < self.expected_replicas;
        // The dial of a new connection has just shown where the address leads.
        let is_new = self.age < TRUST;
        match self.mark {
            _ if !lacks_replica || is_new => Step::GoOn,
            None | Some(SCOUTING) if self.overdue > TRUST => Step::ScoutFirst,
            None | Some(SCOUTING) => Step::Scout,
            Some(_) => Step::GoOn,
        }
    }
}

/// For how long a master's answer counts.
pub(crate) fn trust(expected_replicas: usize, is_cluster: bool) -> Duration {
    match (expected_replicas, is_cluster) {
        (0, _) => TRUST_ALONE,
        (_, true) => TRUST_IN_CLUSTER,
        (_, false) => TRUST,
    }
}

/// How long claims wait after a cluster's master has `taken` this long to answer. One that has been frozen answers once
/// or twice before it learns of its successor, so it gets as much time again.
pub(crate) fn pause_in_cluster(expected_replicas: usize, taken: Duration) -> Duration {
    if expected_replicas > 0 && taken > PROMPT { taken.min(PATIENCE) } else { Duration::ZERO }
}

#[cfg(test)]
mod tests {
    use super::Step::{GoOn, Leave, Scout, ScoutFirst};
    use super::*;

    #[test]
    fn step_of_each_case() {
        #[rustfmt::skip]
        let cases = [
            // following, most seen, backlog, mark, age, overdue
            ("no replica, ever",                    0, 0, false, None,           600, 500, GoOn),
            ("all replicas follow",                 2, 2, true,  None,           600, 500, GoOn),
            ("one of two is missing",               1, 2, true,  None,           600, 0,   Scout),
            ("it left before this client came",     0, 0, true,  None,           600, 1,   Scout),
            ("the client has been idle",            0, 1, true,  None,           600, 3,   ScoutFirst),
            ("the connection is new",               0, 0, true,  None,           1,   1,   GoOn),
            ("another client is the scout",         0, 1, true,  Some(""),       600, 0,   Scout),
            ("and this one has been idle",          0, 1, true,  Some(""),       600, 3,   ScoutFirst),
            ("a scout has just found nothing",      0, 1, true,  Some("-"),      600, 3,   GoOn),
            ("a scout has found the successor",     0, 1, true,  Some("ours"),   600, 0,   Leave),
            ("a new client reaches the old master", 1, 0, true,  Some("ours"),   0,   0,   Leave),
            ("the mark was copied from another",    1, 1, true,  Some("theirs"), 600, 0,   GoOn),
        ];
        for (what, following, most_seen, has_backlog, mark, age, overdue, step) in cases {
            let master = &Lineage { id: "ours".into(), following, has_backlog, ..Lineage::default() };
            let [age, overdue] = [age, overdue].map(Duration::from_secs);
            let expected_replicas = master.expected_replicas(most_seen);
            assert_eq!(Check { master, mark, expected_replicas, age, overdue }.step(), step, "{what}");
        }
    }

    #[test]
    fn only_a_master_replaces_another() {
        let server = |role| {
            Lineage::parse(&format!("role:{role}\r\nmaster_replid:b\r\nmaster_replid2:a\r\n")).unwrap()
        };
        assert!(server("master").has_replaced("a"));
        assert!(!server("master").has_replaced("b") && !server("slave").has_replaced("a"));
    }

    #[test]
    fn only_a_slow_master_with_replicas_delays_claims_in_a_cluster() {
        for (replicas, taken, pause) in [(1, 5, 0), (1, 40, 40), (1, 1500, 250), (0, 1500, 0)] {
            let [taken, pause] = [taken, pause].map(Duration::from_millis);
            assert_eq!(pause_in_cluster(replicas, taken), pause, "{replicas} replicas, {taken:?}");
        }
    }
}
