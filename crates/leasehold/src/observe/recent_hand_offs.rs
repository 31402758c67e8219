//! Which of each lock's latest hand-offs were abandoned.

use crate::clock::collections::HashMap;
use crate::types::Name;

/// The table starts over at this size. An overloaded lock is soon back in it.
const MAX_LOCKS: usize = 1_024;

/// One bit for each of the last 16 hand-offs, which is set if it was abandoned.
type Outcomes = u16;

/// Has an entry only for locks with a recently abandoned hand-off.
#[derive(Debug, Default)]
pub(super) struct RecentHandOffs(HashMap<Name, Outcomes>);

impl RecentHandOffs {
    pub(super) fn record_used(&mut self, name: &Name) {
        let Some(outcomes) = self.0.get_mut(name) else { return };
        *outcomes <<= 1;
        if *outcomes == 0 {
            self.0.remove(name);
        }
    }

    /// Returns whether most were abandoned. The lock's count then starts over.
    pub(super) fn record_abandoned(&mut self, name: &Name) -> bool {
        let outcomes = (self.0.remove(name).unwrap_or(0) << 1) | 1;
        if outcomes.count_ones() > Outcomes::BITS / 2 {
            return true;
        }
        if self.0.len() >= MAX_LOCKS {
            self.0.clear();
        }
        self.0.insert(name.clone(), outcomes);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_lock_is_found_among_many_in_bounded_memory() {
        let mut recent = RecentHandOffs::default();
        let hot = Name::new("hot").unwrap();
        let mut warnings = 0;
        for number in 0..9_000 {
            assert!(!recent.record_abandoned(&Name::new(format!("order:{number}")).unwrap()));
            warnings += u32::from(recent.record_abandoned(&hot));
            assert!(recent.0.len() <= MAX_LOCKS);
        }
        assert!((990..=1_000).contains(&warnings), "{warnings}");
    }
}
