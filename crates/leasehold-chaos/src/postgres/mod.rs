//! Real PostgreSQL servers, standbys and connection poolers.

mod installation;
mod pgbouncer;
mod server;
mod session;

pub use installation::Version;
pub use pgbouncer::PgBouncer;
pub use server::{Builder, PostgresServer};
pub use session::Session;
