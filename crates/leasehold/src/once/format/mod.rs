//! Defines the notes that are stored for a job.

pub(super) mod card;
pub(super) mod history;
pub(super) mod orders;
pub(super) mod record;
pub(super) mod slot;
