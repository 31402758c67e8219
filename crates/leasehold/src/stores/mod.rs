//! The lock stores.
//!
//! No store imports another. `quorum`, `ring` and `lazy` wrap other stores through the `Store` trait.

mod common;
#[cfg(feature = "consul-plain")]
pub mod consul;
#[cfg(feature = "etcd-plain")]
pub mod etcd;
#[cfg(feature = "kubernetes-plain")]
pub mod kubernetes;
pub(crate) mod lazy;
pub mod memory;
#[cfg(feature = "postgres-plain")]
pub mod postgres;
pub mod quorum;
#[cfg(feature = "redis-plain")]
pub mod redis;
pub mod ring;
#[cfg(feature = "sqlite")]
pub mod sqlite;

#[doc(hidden)]
pub use common::engine::grace;
