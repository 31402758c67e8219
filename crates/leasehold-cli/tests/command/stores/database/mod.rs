//! Locks inside an application's PostgreSQL database, among its dumps, pools, replicas and roles.

mod dumps;
mod helpers;
mod pools;
mod replicas;
mod roles;
mod shedlock;
mod upgrade;
