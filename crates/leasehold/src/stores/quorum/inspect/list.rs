//! Inspecting and listing: merges the nodes' views by majority.

use std::time::Duration;

use crate::clock;
use crate::stores::quorum::client::outcomes::grouped;
use crate::stores::quorum::client::race::Call;
use crate::stores::quorum::state::tally::{most_common, nth_largest};
use crate::stores::quorum::state::{NODE_TIMEOUT, Quorum};
use crate::types::{
    ClaimId, Error, FencingToken, Holder, LockView, NOTE_PREFIX, Name, Page, Query, Result, Waiter,
};

/// A node has to answer with a page of notes within its short timeout.
const MAX_NOTES: usize = 2_500;

/// The largest token that a majority may have reached. A single node can be ahead, for example after granting
/// a claim that failed elsewhere. Nodes that report no token may have reached any.
fn last_token(views: &[LockView], nodes: usize, majority: usize) -> Option<FencingToken> {
    let tokens: Vec<FencingToken> = views.iter().filter_map(|view| view.last_token).collect();
    let silent = nodes.saturating_sub(tokens.len());
    nth_largest(&tokens, majority.saturating_sub(silent + 1))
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
    // The holder queues on the nodes that it lacks.
    if let Some(id) = merged.holder.as_ref().and_then(|holder| holder.id) {
        merged.queue.retain(|waiter| waiter.id != id);
        let places = views.iter().flat_map(|view| &view.queue).map(|waiter| u64::from(waiter.id == id));
        merged.waiters = merged.waiters.saturating_sub(places.sum());
    }
    let free = views.iter().filter(|view| view.holder.is_none() && view.grace_left.is_none()).count();
    let is_unsure = merged.holder.is_none() && free < majority;
    merged.grace_left = views.iter().filter_map(|view| view.grace_left).min().filter(|_| is_unsure);
    let mut ids: Vec<ClaimId> = holders.iter().filter_map(|holder| holder.id).collect();
    ids.sort_unstable();
    let possible = ids.chunk_by(ClaimId::eq).filter(|same| same.len() + nodes >= majority + views.len());
    merged.possible_holders = possible.map(|same| same[0]).collect();
    merged
}

/// Notes are never topped up, so this takes the newest version that a majority may have: it is in `enough` views.
/// A replacement that is under way, or has failed, can leave no such version. Then all versions count together.
fn merge_note(name: Name, views: &mut [LockView], nodes: usize, enough: usize) -> LockView {
    views.sort_by_key(|view| std::cmp::Reverse(view.holder.as_ref().and_then(|holder| holder.token)));
    let mut merged = merge(name, views, nodes, enough);
    let versions = || views.iter().filter_map(|view| view.holder.as_ref());
    if merged.holder.is_none() && versions().count() >= enough {
        merged.holder = versions().next().cloned();
    }
    merged
}

/// Merges a majority's views of one holder: the most common token, and the time for which a majority lasts.
fn by_majority(same: &[&&Holder], majority: usize) -> Holder {
    let mut holder = (**same[0]).clone();
    holder.token = most_common(same.iter().filter_map(|holder| holder.token));
    let left: Vec<Duration> = same.iter().map(|holder| holder.remaining.unwrap_or(Duration::MAX)).collect();
    holder.remaining = nth_largest(&left, majority - 1).filter(|left| *left < Duration::MAX);
    holder
}

fn holder_id(view: &LockView) -> Option<ClaimId> {
    view.holder.as_ref()?.id
}

impl Quorum {
    pub(crate) async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let mut race = self.race(self.inspect_calls(query));
        let deadline = clock::now().plus(NODE_TIMEOUT * 4);
        let mut replies = Vec::new();
        while let Some(reply) = race.next_before(deadline).await {
            replies.push(reply);
        }
        let pages = self.require_majority(replies)?;
        let mut queues = Vec::new();
        for (node, page) in &pages {
            let unnamed = page.items.iter().filter(|view| view.waiters > 0 && view.queue.is_empty());
            queues.extend(unnamed.map(|view| (*node, view.name.clone(), holder_id(view))));
        }
        let mut merged = self.merge_pages(query, pages.into_iter().map(|(_, page)| page).collect());
        self.discount_holders(&mut merged.items, &queues).await;
        Ok(merged)
    }

    /// A listing counts waiters without naming them, so [`merge`] cannot leave out a holder that queues on a node
    /// that it lacks. `queues` has the node, the lock and that node's holder for each such count.
    async fn discount_holders(&self, views: &mut [LockView], queues: &[(usize, Name, Option<ClaimId>)]) {
        let calls = queues.iter().filter_map(|(node, name, on_node)| {
            let view = views.iter().find(|view| view.name == *name)?;
            let holder = holder_id(view).filter(|holder| Some(*holder) != *on_node)?;
            Some(self.find_in_queue(*node, name, holder))
        });
        let mut race = self.race(calls.collect());
        let deadline = clock::now().plus(NODE_TIMEOUT * 4);
        while let Some((_, found)) = race.next_before(deadline).await {
            if let Some(view) = views.iter_mut().find(|view| Some(&view.name) == found.as_ref()) {
                view.waiters = view.waiters.saturating_sub(1);
            }
        }
    }

    /// Returns `name` if a node reports that claim among the lock's waiters.
    pub(crate) fn find_in_queue(&self, node: usize, name: &Name, id: ClaimId) -> Call<Option<Name>> {
        let query = Query::One(name.clone());
        let call = Call::with(&self.nodes[node], |node| async move {
            let view = node.inspect(&query).await.ok()?.items.pop()?;
            view.queue.iter().any(|waiter| waiter.id == id).then_some(view.name)
        });
        // A listing can start many of these at once.
        call.untimed()
    }

    pub(crate) fn inspect_calls(&self, query: &Query) -> Vec<Call<Result<Page<LockView>>>> {
        let call = |index: usize| {
            let mut query = query.clone();
            if let Query::Prefix { prefix, limit, .. } = &mut query
                && prefix == NOTE_PREFIX
            {
                *limit = MAX_NOTES.min(*limit);
            }
            Call::with(&self.nodes[index], |node| async move { node.inspect(&query).await })
        };
        self.targets().into_iter().map(call).collect()
    }

    /// Returns the successful replies to an inspection, or an error if they are not a majority.
    pub(crate) fn require_majority<T>(&self, replies: Vec<(usize, Result<T>)>) -> Result<Vec<(usize, T)>> {
        let missing = self.nodes.iter().filter(|node| replies.iter().all(|(index, _)| *index != node.index));
        let mut failures: Vec<_> = missing.map(|node| (node.location(), node.reason().brief())).collect();
        let mut pages = Vec::new();
        for (index, reply) in replies {
            match reply {
                Ok(page) => pages.push((index, page)),
                Err(error) => failures.push((self.nodes[index].location(), error.brief())),
            }
        }
        if pages.len() < self.majority {
            let message = format!(
                "{} of {} nodes replied, {} are needed to determine the holder; {}",
                pages.len(),
                self.nodes.len(),
                self.majority,
                grouped(failures)
            );
            return Err(Error::unavailable(message));
        }
        Ok(pages)
    }

    fn merge_pages(&self, query: &Query, pages: Vec<Page<LockView>>) -> Page<LockView> {
        // A page says nothing about names beyond its end.
        let end = pages.iter().filter_map(|page| page.next.clone()).min();
        let silent = self.nodes.len() - pages.len();
        let mut views: Vec<_> = pages.into_iter().flat_map(|page| page.items).collect();
        LockView::sort_by_name(&mut views);
        let (nodes, majority) = (self.nodes.len(), self.majority);
        let views = views.chunk_by_mut(|one, other| one.name == other.name).map(|views| {
            let name = views[0].name.clone();
            if name.is_note() {
                merge_note(name, views, nodes, majority - silent)
            } else {
                merge(name, views, nodes, majority)
            }
        });
        let limit = match query {
            Query::Prefix { limit, .. } => (*limit).max(1),
            _ => return Page { items: views.collect(), next: None },
        };
        let items = views
            .filter(|view| view.holder.is_some() && end.as_ref().is_none_or(|end| view.name <= *end))
            .collect();
        Page::first(items, limit, end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
