//! Acquires, awaits, releases and revokes a lock on a majority of the nodes.

mod acquire;
mod admission;
mod copy;
mod decision;
mod release;
mod revoke;
mod voting;
mod waiting;
