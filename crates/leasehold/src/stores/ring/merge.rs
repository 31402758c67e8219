//! Merges the guarantees, listings and views of several nodes.

use crate::clock::collections::HashMap;
use crate::types::{Guarantees, Holder, LockView, Page};

/// The guarantees that hold on every node. `nodes` must not be empty.
pub(super) fn weakest(server: std::sync::Arc<str>, nodes: impl Iterator<Item = Guarantees>) -> Guarantees {
    let weakest = nodes.reduce(|weakest, node| weakest.weaker(&node));
    Guarantees { server, ..weakest.unwrap_or_else(|| Guarantees::strict("")) }
}

/// Merges the nodes' sorted pages for one query into at most `limit` items. A page says nothing about names
/// beyond its end, so the result stops at the earliest end.
pub(super) fn pages(pages: Vec<Page<LockView>>, limit: usize) -> Page<LockView> {
    let end = pages.iter().filter_map(|page| page.next.clone()).min();
    let mut items: Vec<LockView> = pages.into_iter().flat_map(|page| page.items).collect();
    items.retain(|view| end.as_ref().is_none_or(|end| view.name <= *end));
    LockView::sort_by_name(&mut items);
    Page::first(dedup(items), limit, end)
}

/// Merges adjacent views of the same name.
pub(super) fn dedup(items: Vec<LockView>) -> Vec<LockView> {
    let mut merged: Vec<LockView> = Vec::with_capacity(items.len());
    for view in items {
        match merged.last_mut().filter(|last| last.name == view.name) {
            Some(last) => add(last, view),
            None => merged.push(view),
        }
    }
    merged
}

/// Adds the view from a migrating lock's other node.
pub(super) fn add(view: &mut LockView, mut other: LockView) {
    view.last_token = view.last_token.max(other.last_token);
    let is_free = view.holder.is_none() && other.holder.is_none();
    view.grace_left = view.grace_left.max(other.grace_left).filter(|_| is_free);
    view.waiters += other.waiters;
    view.queue.append(&mut other.queue);
    if view.holders().chain(other.holders()).any(|holder| !holder.mode.is_exclusive()) {
        let merged = LockView::free(view.name.clone()).with_holders(members(view, &other));
        (view.holder, view.other_holders) = (merged.holder, merged.other_holders);
        return;
    }
    match (&mut view.holder, other.holder) {
        (None, theirs) => view.holder = theirs,
        (Some(ours), Some(theirs)) if ours.id == theirs.id => combine(ours, &theirs),
        _ => {}
    }
}

/// Each holder of either node once, except claims that hold one node and are in the queue of `view`.
fn members(view: &LockView, other: &LockView) -> Vec<Holder> {
    let mut by_id = HashMap::default();
    for holder in view.holders().chain(other.holders()) {
        by_id.entry(holder.id).and_modify(|ours| combine(ours, holder)).or_insert_with(|| holder.clone());
    }
    for waiter in &view.queue {
        by_id.remove(&Some(waiter.id));
    }
    by_id.into_values().collect()
}

/// Combines two views of one holder.
fn combine(ours: &mut Holder, theirs: &Holder) {
    ours.token = ours.token.max(theirs.token);
    ours.remaining = ours.remaining.min(theirs.remaining);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::Persistence;
    use crate::types::{Fencing, Name};

    fn page(names: &[&str], next: Option<&str>) -> Page<LockView> {
        let name = |name: &str| Name::new(name).unwrap();
        Page { items: names.iter().map(|text| LockView::free(name(text))).collect(), next: next.map(name) }
    }

    fn shown(page: &Page<LockView>) -> (String, Option<String>) {
        let names: Vec<_> = page.items.iter().map(|view| view.name.to_string()).collect();
        (names.join(" "), page.next.as_ref().map(Name::to_string))
    }

    #[test]
    fn ring_has_the_guarantees_of_its_weakest_node() {
        let mut good = Guarantees::strict("good");
        (good.fifo, good.frees_at_process_death) = (true, true);
        let mut bad = Guarantees::strict("bad");
        (bad.fencing, bad.persistence) = (Fencing::TimeFloor, Persistence::Snapshot);
        (bad.slack, bad.least_ttl, bad.most_ttl) =
            (Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(3));
        (bad.may_evict, bad.lost_at_failover) = (true, true);
        for nodes in [[good.clone(), bad.clone()], [bad.clone(), good]] {
            let ring = weakest("ring".into(), nodes.into_iter());
            assert_eq!(ring, Guarantees { server: "ring".into(), ..bad.clone() });
        }
    }

    #[test]
    fn listings_are_merged_in_order_and_no_name_is_skipped() {
        let merged = |parts: Vec<Page<LockView>>, limit| shown(&pages(parts, limit));
        let two = || vec![page(&["a", "d"], None), page(&["b", "c"], None)];
        assert_eq!(merged(two(), 9), ("a b c d".into(), None));
        assert_eq!(merged(two(), 4), ("a b c d".into(), None));
        assert_eq!(merged(two(), 3), ("a b c".into(), Some("c".into())));
        // The first node's page ends at b, and it may have more names before c.
        assert_eq!(
            merged(vec![page(&["a", "b"], Some("b")), page(&["c"], None)], 9),
            ("a b".into(), Some("b".into()))
        );
        // An empty page can have a successor.
        assert_eq!(
            merged(vec![page(&[], Some("k")), page(&["z"], None)], 9),
            (String::new(), Some("k".into()))
        );
        assert_eq!(merged(vec![page(&["a"], None), page(&["a", "b"], None)], 9), ("a b".into(), None));
    }
}
