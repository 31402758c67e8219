//! The guarantees of a quorum, derived from those of its nodes.

use std::time::Duration;

use crate::store::drift;
use crate::types::{Claim, Error, Fencing, Guarantees, Persistence, Result};

/// The TTL whose drift allowance is included in the reported slack.
const TYPICAL_TTL: Duration = Duration::from_secs(30);
/// A shorter lease could expire before a majority has replied.
const MIN_TTL: Duration = Duration::from_millis(200);

/// Combines the guarantees of the nodes.
pub(crate) fn weakest(nodes: &[Guarantees]) -> Guarantees {
    let all = nodes.iter().cloned().reduce(|all, node| all.weaker(&node)).unwrap_or_else(|| Guarantees {
        fencing: Fencing::Process,
        persistence: Persistence::Unknown,
        ..Guarantees::strict("")
    });
    Guarantees {
        fifo: false,
        has_unordered_queue: all.has_queue(),
        is_quorum: true,
        all_modes: false,
        slack: all.slack + drift(TYPICAL_TTL),
        least_ttl: all.least_ttl.max(MIN_TTL),
        takes_ballots: true,
        knows_waiters: true,
        server: describe(nodes).into(),
        ..all
    }
}

/// Rejects readers and permits.
pub(crate) fn require_exclusive(claim: &Claim) -> Result<()> {
    if claim.mode.is_exclusive() { Ok(()) } else { Err(Error::only_exclusive()) }
}

fn describe(nodes: &[Guarantees]) -> String {
    let mut kinds: Vec<(&str, usize)> = Vec::new();
    for node in nodes {
        match kinds.binary_search_by_key(&&*node.server, |(server, _)| server) {
            Ok(known) => kinds[known].1 += 1,
            Err(at) => kinds.insert(at, (&node.server, 1)),
        }
    }
    let kinds: Vec<String> = kinds.iter().map(|(server, count)| format!("{count} of {server}")).collect();
    format!("quorum over {}", kinds.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_has_the_guarantees_of_its_weakest_node() {
        let strong = Guarantees::strict("a");
        let mut weak = Guarantees::strict("b");
        weak.fencing = Fencing::TimeFloor;
        weak.persistence = Persistence::None;
        (weak.fifo, weak.may_evict, weak.lost_at_failover) = (true, true, true);
        weak.slack = Duration::from_secs(1);
        (weak.least_ttl, weak.most_ttl) = (Duration::from_secs(2), Duration::from_secs(60));
        let all = weakest(&[strong.clone(), weak, strong.clone()]);
        assert_eq!((all.fencing, all.persistence), (Fencing::TimeFloor, Persistence::None));
        assert!(!all.fifo && all.may_evict && all.lost_at_failover && !all.frees_at_process_death);
        assert!(all.slack > Duration::from_secs(1));
        assert_eq!((all.least_ttl, all.most_ttl), (Duration::from_secs(2), Duration::from_secs(60)));
        assert_eq!(&*all.server, "quorum over 2 of a, 1 of b");
        assert_eq!(weakest(&[strong]).fencing, Fencing::Strict);
    }
}
