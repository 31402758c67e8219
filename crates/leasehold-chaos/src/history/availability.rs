//! A holder must keep its lock if a plain client on its host can write again within half the TTL.

use std::ops::Range;

use super::event::{Event, Kind};

/// The longest part of `period` in which the plain client beside `client` wrote nothing.
pub fn longest_outage(events: &[Event], client: usize, period: Range<u64>) -> u64 {
    let writes = events.iter().filter(|event| event.kind == Kind::Wrote(client)).map(|event| event.at);
    let mut times: Vec<_> =
        writes.filter(|at| period.contains(at)).chain([period.start, period.end]).collect();
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)
}

/// Whether the event at `index` is a loss that neither an outage during the last lease nor an exception explains.
pub(super) fn is_needless_loss(events: &[Event], index: usize) -> bool {
    let Event { at, kind: Kind::Lost(holder, ttl) } = events[index] else { return false };
    let is_grant = |event: &&Event| matches!(event.kind, Kind::Granted { caller, .. } if caller == holder);
    let granted = events[..index].iter().rfind(is_grant).expect("a loss follows a grant").at;
    let admits = |event: &Event| event.kind == Kind::MayLose(holder) && (granted..=at).contains(&event.at);
    let last_lease = at.saturating_sub(ttl).max(granted)..at;
    !events.iter().any(admits) && longest_outage(events, holder.client, last_lease) <= ttl / 2
}
