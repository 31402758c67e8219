//! Keeps a held lock on a majority of the nodes.

mod hand_over;
pub(super) mod renew;
mod top_up;
