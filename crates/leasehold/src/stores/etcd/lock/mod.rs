//! Acquires, awaits, releases and revokes locks.

mod acquire;
mod admission;
mod create;
mod join;
mod locate;
mod maintenance;
mod release;
mod revoke;
mod rush;
mod waiting;
mod withdraw;
