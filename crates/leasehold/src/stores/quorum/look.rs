//! Inspecting and listing: merges the nodes' views by majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::race::{Call, Race};
use super::{MIN_NODES, Quorum};
use crate::clock;
use crate::store::drift;
use crate::types::{
    Error, ErrorKind, Fencing, FencingToken, Finding, Guarantees, Holder, LockView, Name, Page, Persistence,
    Query, Result, Severity, Waiter,
};

const DIAGNOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The TTL whose drift allowance is included in the reported slack.
const TYPICAL_TTL: Duration = Duration::from_secs(30);
/// A shorter lease could expire before a majority has replied.
const MIN_TTL: Duration = Duration::from_millis(200);

/// Combines the guarantees of the nodes.
pub(super) fn weakest(nodes: &[Guarantees]) -> Guarantees {
    let mut all = Guarantees::strict(describe(nodes));
    all.fencing = nodes.iter().map(|node| node.fencing).min().unwrap_or(Fencing::Process);
    all.persistence = nodes
        .iter()
        .map(|node| node.persistence)
        .min_by_key(|kept| rank(*kept))
        .unwrap_or(Persistence::Unknown);
    all.fifo = false;
    all.frees_at_process_death = !nodes.is_empty() && nodes.iter().all(|node| node.frees_at_process_death);
    all.slack = nodes.iter().map(|node| node.slack).max().unwrap_or_default() + drift(TYPICAL_TTL);
    all.least_ttl = nodes.iter().map(|node| node.least_ttl).max().unwrap_or_default().max(MIN_TTL);
    all.most_ttl = nodes.iter().map(|node| node.most_ttl).min().unwrap_or(all.most_ttl);
    all.may_evict = nodes.iter().any(|node| node.may_evict);
    all.lost_at_failover = nodes.iter().any(|node| node.lost_at_failover);
    all.lists_at_once = nodes.iter().all(|node| node.lists_at_once);
    all.slack_ttls = nodes.iter().map(|node| node.slack_ttls).max().unwrap_or_default();
    all
}

const fn rank(persistence: Persistence) -> u8 {
    match persistence {
        Persistence::Unknown => 0,
        Persistence::None => 1,
        Persistence::Snapshot => 2,
        Persistence::Log => 3,
        Persistence::Durable => 4,
    }
}

fn describe(nodes: &[Guarantees]) -> String {
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes {
        *kinds.entry(&*node.server).or_default() += 1;
    }
    let kinds: Vec<String> = kinds.iter().map(|(server, count)| format!("{count} of {server}")).collect();
    format!("quorum over {}", kinds.join(", "))
}

/// The largest token that a majority may have reached. A single node can be ahead, for example after granting
/// a claim that failed elsewhere. Nodes that report no token may have reached any.
fn last_token(views: &[LockView], nodes: usize, majority: usize) -> Option<FencingToken> {
    let mut tokens: Vec<FencingToken> = views.iter().filter_map(|view| view.last_token).collect();
    tokens.sort_unstable_by(|a, b| b.cmp(a));
    let silent = nodes.saturating_sub(tokens.len());
    tokens.get(majority.saturating_sub(silent + 1)).copied()
}

/// Merges the views of one lock. `nodes` includes those that did not reply.
fn merge(name: Name, views: &[LockView], nodes: usize, majority: usize) -> LockView {
    let mut merged = LockView::free(name);
    merged.last_token = last_token(views, nodes, majority);
    merged.now_unix_micros = views.iter().find_map(|view| view.now_unix_micros);
    for view in views {
        let new = |waiter: &&Waiter| !merged.queue.iter().any(|other| other.id == waiter.id);
        let more: Vec<Waiter> = view.queue.iter().filter(new).cloned().collect();
        merged.queue.extend(more);
    }
    // A waiter is queued at several nodes only briefly, if ever.
    merged.waiters = views.iter().map(|view| view.waiters).sum();
    let holders: Vec<&Holder> = views.iter().filter_map(|view| view.holder.as_ref()).collect();
    merged.holder = holders.iter().find_map(|holder| {
        let same: Vec<&&Holder> =
            holders.iter().filter(|other| other.id == holder.id && other.foreign == holder.foreign).collect();
        (same.len() >= majority).then(|| by_majority(&same, majority))
    });
    merged
}

/// Merges a majority's views of one holder: the most common token, and the time for which a majority lasts.
fn by_majority(same: &[&&Holder], majority: usize) -> Holder {
    let mut holder = (**same[0]).clone();
    let tokens: Vec<FencingToken> = same.iter().filter_map(|holder| holder.token).collect();
    let count = |token: &FencingToken| tokens.iter().filter(|other| *other == token).count();
    holder.token = tokens.iter().max_by_key(|token| (count(token), token.get())).copied();
    let mut left: Vec<Duration> =
        same.iter().map(|holder| holder.remaining.unwrap_or(Duration::MAX)).collect();
    left.sort_unstable_by(|a, b| b.cmp(a));
    holder.remaining = left.get(majority - 1).copied().filter(|left| *left < Duration::MAX);
    holder
}

impl Quorum {
    pub(super) async fn inspect(self: &Arc<Self>, query: &Query) -> Result<Page<LockView>> {
        let calls = self.targets().into_iter().map(|index| {
            let (node, query) = (self.nodes[index].clone(), query.clone());
            Call::new(&self.nodes[index], async move { node.inspect(&query).await })
        });
        let mut race = Race::new(calls.collect(), &self.runtime, self.slow_at());
        let deadline = clock::now().plus(self.timeout * 4);
        let (mut pages, mut failures) = (Vec::new(), Vec::new());
        while let Some((index, page)) = race.next_before(deadline).await {
            match page {
                Ok(page) => pages.push(page),
                Err(error) => failures.push(format!("{}: {error}", self.nodes[index].location())),
            }
        }
        if pages.len() < self.majority {
            let message = format!(
                "{} of {} nodes replied, {} are needed to determine the holder; {}",
                pages.len(),
                self.nodes.len(),
                self.majority,
                failures.join("; ")
            );
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(self.merge_pages(query, pages))
    }

    fn merge_pages(&self, query: &Query, pages: Vec<Page<LockView>>) -> Page<LockView> {
        // A page says nothing about names beyond its end.
        let end = pages.iter().filter_map(|page| page.next.clone()).min();
        let silent = self.nodes.len() - pages.len();
        let mut by_name: BTreeMap<Name, Vec<LockView>> = BTreeMap::new();
        for view in pages.into_iter().flat_map(|page| page.items) {
            by_name.entry(view.name.clone()).or_default().push(view);
        }
        let (nodes, majority) = (self.nodes.len(), self.majority);
        let views = by_name.into_iter().map(|(name, mut views)| {
            if !name.is_of_note() {
                return merge(name, &views, nodes, majority);
            }
            // Notes are never topped up, so use the newest one that a majority may have.
            views.sort_by_key(|view| std::cmp::Reverse(view.holder.as_ref().and_then(|holder| holder.token)));
            merge(name, &views, nodes, majority - silent)
        });
        let limit = match query {
            Query::Prefix { limit, .. } => (*limit).max(1),
            _ => return Page { items: views.collect(), next: None },
        };
        let mut items: Vec<LockView> = views
            .filter(|view| view.holder.is_some() && end.as_ref().is_none_or(|end| view.name <= *end))
            .collect();
        let more = items.len() > limit;
        items.truncate(limit);
        let next = if more { items.last().map(|view| view.name.clone()) } else { end };
        Page { items, next }
    }

    /// Diagnoses the quorum and each of its nodes.
    pub(super) async fn diagnose(self: &Arc<Self>) -> Vec<Finding> {
        let calls = self.nodes.iter().map(|node| {
            let there = node.clone();
            Call::new(node, async move {
                match there.store().await {
                    Ok(store) => Ok(store.diagnose().await),
                    Err(error) => Err(error),
                }
            })
        });
        let mut race = Race::new(calls.collect(), &self.runtime, clock::now().plus(DIAGNOSE_TIMEOUT));
        let deadline = clock::now().plus(DIAGNOSE_TIMEOUT);
        let mut by_node: BTreeMap<usize, Result<Vec<Finding>>> = BTreeMap::new();
        while let Some((index, findings)) = race.next_before(deadline).await {
            by_node.insert(index, findings);
        }
        let mut findings = self.quorum_findings();
        for node in &self.nodes {
            let location = node.location();
            let (severity, found) = match by_node.get(&node.index) {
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
            findings.push(Finding::new(format!("node {location}"), severity, found, meaning));
            for mut finding in by_node.remove(&node.index).and_then(Result::ok).unwrap_or_default() {
                finding.check = format!("{location}: {}", finding.check);
                findings.push(finding);
            }
        }
        findings
    }

    fn quorum_findings(&self) -> Vec<Finding> {
        let (count, majority) = (self.nodes.len(), self.majority);
        let healthy = self.nodes.iter().filter(|node| node.is_in_service()).count();
        let mut findings = vec![Finding::new(
            "majority",
            match healthy {
                healthy if healthy < majority => Severity::Failure,
                healthy if healthy < count => Severity::Warning,
                _ => Severity::Good,
            },
            format!("{healthy} of {count} nodes in service, {majority} are needed"),
            match healthy.checked_sub(majority) {
                None => "no locks can be acquired".to_owned(),
                Some(spare) => format!("{spare} more may fail"),
            },
        )];
        if count % 2 == 0 {
            let (fewer, tolerated) = ((count - 1).max(MIN_NODES), count - majority);
            findings.push(Finding::new(
                "number of nodes",
                Severity::Warning,
                format!("{count}, which is even"),
                format!(
                    "{tolerated} may fail, as with {fewer} nodes, and votes can tie: use {fewer} or {}",
                    count + 1
                ),
            ));
        }
        findings.push(Finding::new(
            "restart",
            Severity::Note,
            "a node that lost its data must stay offline for the longest TTL in use",
            "otherwise a held lock can be granted again; delay the node's start, or persist every write",
        ));
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ClaimId;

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

    #[test]
    fn holder_needs_a_majority() {
        let name = Name::new("a").unwrap();
        let view = |id: u8, token: u64, left: u64| {
            let mut view = LockView::free(name.clone());
            view.holder = Some(Holder {
                id: Some(ClaimId::from_bytes([id; 16])),
                token: Some(FencingToken::new(token)),
                remaining: Some(Duration::from_secs(left)),
                ..Holder::default()
            });
            view
        };
        let split =
            [view(1, 5, 9), view(1, 5, 9), view(2, 6, 9), view(2, 6, 9), LockView::free(name.clone())];
        assert_eq!(merge(name.clone(), &split, 5, 3).holder, None);
        let won = [view(1, 7, 9), view(1, 7, 5), view(1, 7, 3), view(1, 8, 1), view(2, 6, 9)];
        let holder = merge(name.clone(), &won, 5, 3).holder.unwrap();
        assert_eq!((holder.token.unwrap().get(), holder.remaining), (7, Some(Duration::from_secs(3))));
    }

    #[test]
    fn last_token_ignores_a_minority_that_is_ahead() {
        let name = Name::new("a").unwrap();
        let last = |tokens: &[u64]| {
            let view = |token: &u64| {
                let mut view = LockView::free(name.clone());
                view.last_token = Some(FencingToken::new(*token));
                view
            };
            let views: Vec<LockView> = tokens.iter().map(view).collect();
            merge(name.clone(), &views, 3, 2).last_token.map(FencingToken::get)
        };
        assert_eq!((last(&[7, 9, 7]), last(&[7, 3, 7])), (Some(7), Some(7)));
        // The silent node may have the larger token too.
        assert_eq!((last(&[3, 7]), last(&[7]), last(&[])), (Some(7), Some(7), None));
    }
}
