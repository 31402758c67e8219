//! The lock stores.
//!
//! No store imports another. `quorum`, `ring` and `lazy` wrap other stores through the `Store` trait.

#[cfg(feature = "consul")]
pub mod consul;
#[cfg_attr(not(feature = "sqlite"), expect(dead_code, reason = "only SQLite binds holds to processes"))]
mod engine;
#[cfg(feature = "etcd-plain")]
pub mod etcd;
#[cfg(any(feature = "kubernetes", feature = "postgres-plain"))]
mod hedge;
#[cfg(any(feature = "consul", feature = "kubernetes"))]
#[cfg_attr(not(feature = "kubernetes"), allow(dead_code, reason = "only Kubernetes uses all of it"))]
mod http;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
pub(crate) mod lazy;
#[cfg_attr(not(feature = "etcd-plain"), allow(dead_code, reason = "each store uses only part of it"))]
mod limiter;
pub mod memory;
#[cfg(feature = "postgres-plain")]
pub mod postgres;
pub mod quorum;
#[cfg(feature = "redis-plain")]
pub mod redis;
pub mod ring;
#[cfg(any(
    feature = "consul",
    feature = "etcd-plain",
    feature = "kubernetes",
    feature = "postgres-plain",
    feature = "redis-plain"
))]
mod round_trip;
#[cfg(any(feature = "consul", feature = "etcd-plain"))]
#[cfg_attr(
    not(all(feature = "consul", feature = "etcd-plain")),
    allow(dead_code, unused_imports, reason = "each store uses only part of it")
)]
mod shared_lease;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(any(feature = "postgres-plain", feature = "redis-plain", feature = "sqlite"))]
#[cfg_attr(
    not(all(feature = "postgres-plain", feature = "redis-plain")),
    allow(dead_code, unused_imports, reason = "each store uses only part of it")
)]
mod waiters;

#[doc(hidden)]
pub use engine::grace;
