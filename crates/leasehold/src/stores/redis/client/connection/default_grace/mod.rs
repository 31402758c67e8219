//! The default grace period: a new server process, or a promoted replica, grants nothing for a few seconds, while
//! live holders reclaim their locks.
//!
//! The option `grace` checks the server in each script. This checks it once for each connection, which carries no
//! claim until the period is over. Its direct sockets lead to the same process. `lua/default_grace.lua` decides when a
//! period is due.
//!
//! | file | job |
//! |---|---|
//! | `question` | asks until the period is over, and then lets claims pass |
//! | `permission` | refuses the claims of a new client whose user lacks a permission for the period |
//! | `watch` | keeps asking on behalf of holders that seldom renew |
//! | `inspect` | reads the state of the period without starting one |
//! | `marker` | remembers a period in the server's script cache |
//! | `record` | calls the script, and interprets its replies and errors |
//!
//! A `slot` in these files is that of any lock on the cluster node. It matters only if the map gives the node none, or
//! that one is migrating.

mod inspect;
mod marker;
mod permission;
mod question;
mod record;
mod watch;
