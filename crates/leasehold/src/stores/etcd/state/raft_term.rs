//! The Raft term, which shows whether a lease has had more than one leader.

use std::sync::Mutex;

use crate::clock::task::locked;
use crate::stores::etcd::format::messages::Header;

/// A term of one cluster. It has at most one leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RaftTerm {
    cluster: u64,
    number: u64,
}

/// The latest term that the reply to a write has shown. The replies to reads and keep-alives can show an older one.
#[derive(Debug, Default)]
pub(crate) struct LatestTerm(Mutex<RaftTerm>);

impl LatestTerm {
    pub(crate) fn get(&self) -> RaftTerm {
        *locked(&self.0)
    }

    /// Records the reply to a write that was sent after the term `before` had been seen. Returns `before` if
    /// the reply shows the same term, because the write was then committed in that term.
    pub(crate) fn record(&self, before: RaftTerm, header: Option<&Header>) -> Option<RaftTerm> {
        let after = header.map(|it| RaftTerm { cluster: it.cluster_id, number: it.raft_term })?;
        let mut latest = locked(&self.0);
        // Unless another reply has overtaken this one, a lower term means that the cluster was rebuilt.
        if *latest == before || after.number > latest.number {
            *latest = after;
        }
        (after == before).then_some(before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rebuilt_cluster_lowers_the_term() {
        let term = |cluster, number| RaftTerm { cluster, number };
        let latest = LatestTerm::default();
        for (before, reply, is_unchanged, expected) in [
            (term(0, 0), term(1, 5), false, term(1, 5)),
            (term(1, 5), term(1, 5), true, term(1, 5)),
            (term(1, 5), term(1, 6), false, term(1, 6)),
            // The next two replies were overtaken by another reply.
            (term(1, 5), term(1, 5), true, term(1, 6)),
            (term(1, 5), term(1, 7), false, term(1, 7)),
            // The cluster is rebuilt, first with the same ID and then with another.
            (term(1, 7), term(1, 2), false, term(1, 2)),
            (term(1, 2), term(9, 2), false, term(9, 2)),
        ] {
            let header = Header { cluster_id: reply.cluster, raft_term: reply.number, ..Header::default() };
            assert_eq!(latest.record(before, Some(&header)).is_some(), is_unchanged, "{reply:?}");
            assert_eq!(latest.get(), expected);
        }
    }
}
