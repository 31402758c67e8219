//! What a caller asks of a store.

pub(super) mod claim;
pub(super) mod fairness;
pub(super) mod mode;
pub(super) mod name;
pub(super) mod note;
pub(super) mod owner;
pub(super) mod program;
pub(super) mod record;
pub(super) mod replication;
