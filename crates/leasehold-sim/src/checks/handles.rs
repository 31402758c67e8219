//! The token that each node has granted to a claim. Only the nodes with a handle's token count for that handle.

use std::cell::RefCell;
use std::collections::BTreeMap;

use leasehold::FencingToken;
use leasehold::store::ClaimId;

use super::claims::{Stem, stem};

thread_local! {
    /// By node and claim: the token of the last grant that was answered.
    static TOKENS: RefCell<BTreeMap<(usize, Stem), FencingToken>> = RefCell::default();
}

pub(super) fn reset() {
    TOKENS.take();
}

pub(super) fn granted(node: usize, id: ClaimId, token: FencingToken) {
    TOKENS.with_borrow_mut(|tokens| tokens.insert((node, stem(id)), token));
}

/// For a node that has lost the hold. If it gets it back by a grant, that tells the token.
pub(super) fn lost(node: usize, id: ClaimId) {
    TOKENS.with_borrow_mut(|tokens| tokens.remove(&(node, stem(id))));
}

pub(super) fn has_token(node: usize, id: ClaimId, token: FencingToken) -> bool {
    TOKENS.with_borrow(|tokens| tokens.get(&(node, stem(id))) == Some(&token))
}
