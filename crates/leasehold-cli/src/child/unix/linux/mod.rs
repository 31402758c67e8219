//! The back end for Linux, where no descendant can escape.

mod descriptors;
mod dispositions;
mod front;
mod identity;
mod packets;
mod process;
mod procfs;
mod tree;
mod wakeups;

pub(crate) use self::{
    descriptors::{inherited_descriptors, note_inherited_descriptors, open_descriptor},
    dispositions::{die_with_parent, forbid_core_dump, ignored_among, is_pending},
    front::{become_runner, run_front},
    identity::{
        enclosing_runners, identity, is_ancestor, name_runner, own_identity, parent_program, relation_to,
        waiting_runners,
    },
    packets::{RECEIVE_FLAGS, SEND_FLAGS, close_on_exec, receive_packet, send_packet, socket_pair},
    process::watch_process,
    tree::ProcessTree,
    wakeups::{Wakeups, check_system_calls},
};
