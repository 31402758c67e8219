//! The stores. Each imports only `types`, `error`, `address`, `tls`, `store` and `clock`; the ring is made of others, and knows them as `Store` only; so does `lazy`.

#[cfg(feature = "consul")]
pub mod consul;
#[cfg_attr(not(feature = "sqlite"), expect(dead_code, reason = "only SQLite binds holds to processes"))]
mod engine;
#[cfg(feature = "etcd-plain")]
pub mod etcd;
pub(crate) mod lazy;
pub mod memory;
pub mod quorum;
#[cfg(feature = "redis-plain")]
pub mod redis;
pub mod ring;
#[cfg(feature = "sqlite")]
pub mod sqlite;
