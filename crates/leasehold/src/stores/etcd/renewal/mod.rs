//! Keeps leases alive, and moves keys between them.

pub(super) mod extend;
mod keep_alive;
mod moves;
mod renew;
