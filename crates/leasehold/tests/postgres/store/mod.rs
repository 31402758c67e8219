//! The store's schema, statements and waiters.

mod cleanup;
mod cost;
mod disconnected;
mod full_queue;
mod helpers;
mod requests;
mod rewrites;
mod schema;
mod shedlock;
mod shortcut;
mod standby;
mod waiting;
