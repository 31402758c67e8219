//! The simulated network: TCP connections, and single exchanges for clients without a socket seam.

mod exchange;
mod names;
mod routes;
mod tcp;

pub(crate) use exchange::takes_a_silent_connection;
pub use exchange::{exchange, script};
pub(crate) use names::resolve;
pub use names::{Lookup, set_name};
pub use routes::{Fate, cut, cut_for, is_down, set_distance};
pub(crate) use routes::{added_delay, cut_since, down_since, is_partitioned, up_since};
pub use tcp::{Connection, Direction, Gate, connections, dial, fail_dials, listen, swap_addresses};

use std::time::Duration;

use crate::machine::Machine;
use crate::trace;

/// Resets a server's connections, discards what is on its way there, and refuses new requests for `span`.
pub fn take_down(server: Machine, span: Duration) {
    routes::mark_down(server, span);
    tcp::reset_all(server);
}

/// Makes the present connections between two machines carry nothing ever again. Neither end is told, as when a
/// firewall forgets them, and new connections work.
pub fn silence(client: Machine, server: Machine) {
    trace!("the connections from {client:?} to {server:?} go silent");
    routes::lost_in_silence(client);
    tcp::silence_all(client, server);
    exchange::silence_all(client, server);
}

/// Kills a client process. What it has sent still arrives.
pub fn crash(client: Machine) {
    client.pause(Duration::MAX);
    tcp::close_all(client);
}

pub(crate) fn reset() {
    tcp::reset();
    routes::reset();
    names::reset();
    exchange::reset();
}
