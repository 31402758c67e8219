//! The holder of a migrating lock, of which each node knows only a part.

use crate::store::Store;
use crate::types::{Holder, LockView, Name, Query};

/// Who has the lock, given who has its old node. That claim may only be waiting at the `new` one.
pub(crate) async fn true_holder(new: &dyn Store, name: &Name, at_old: Holder) -> Holder {
    holder_given(read(new, name, &at_old).await, at_old)
}

/// The same, given what [`read`] has found on the new node.
pub(super) fn holder_given(view: Option<LockView>, mut at_old: Holder) -> Holder {
    let Some(view) = view else { return at_old };
    let is_waiting = view.queue.iter().any(|waiter| Some(waiter.id) == at_old.id);
    if is_waiting && let Some(at_new) = view.holders().next() {
        return at_new.clone();
    }
    raise_token(&mut at_old, &view);
    at_old
}

/// Raises an exclusive holder's token to its largest on any of `nodes`, which may not have agreed yet.
pub(crate) async fn correct_token(nodes: &[&dyn Store], name: &Name, holder: &mut Holder) {
    for node in nodes {
        if let Some(view) = read(*node, name, holder).await {
            raise_token(holder, &view);
        }
    }
}

pub(super) async fn read(node: &dyn Store, name: &Name, holder: &Holder) -> Option<LockView> {
    if !holder.mode.is_exclusive() {
        // Reading a whole group would make each `Busy` cost time in proportion to its size.
        return None;
    }
    node.inspect(&Query::One(name.clone())).await.ok()?.items.into_iter().next()
}

fn raise_token(holder: &mut Holder, view: &LockView) {
    if let Some(other) = view.holder.as_ref().filter(|other| other.id.is_some() && other.id == holder.id) {
        holder.token = holder.token.max(other.token);
    }
}
