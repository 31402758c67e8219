//! The back end for macOS, with POSIX calls and utilities only.

mod descriptors;
mod dispositions;
mod foreground;
mod listing;
mod packets;
mod tree;
mod wakeups;
mod witness;

pub(crate) use self::{
    descriptors::{inherited_descriptors, note_inherited_descriptors, open_descriptor},
    dispositions::{die_with_parent, forbid_core_dump, ignored_among, is_pending},
    foreground::run_front,
    listing::{check_system_calls, enclosing_runners, is_ancestor, watch_process},
    packets::{RECEIVE_FLAGS, SEND_FLAGS, close_on_exec, receive_packet, send_packet, socket_pair},
    tree::ProcessTree,
    wakeups::Wakeups,
};
pub(crate) use crate::child::lineage::{
    identity, name_runner, own_identity, parent_program, relation_to, waiting_runners,
};
