//! Deletes what Consul does not expire by itself.

mod abandoned;
pub(super) mod expired_notes;
mod late_claims;
pub(super) mod orphans;
