//! The code that several stores share.

#[cfg_attr(not(feature = "sqlite"), expect(dead_code, reason = "only SQLite binds holds to processes"))]
pub(super) mod engine;
#[cfg(any(feature = "etcd-plain", feature = "postgres-plain", feature = "redis-plain"))]
#[cfg_attr(not(feature = "redis-plain"), allow(dead_code, reason = "only Sentinel uses all of it"))]
pub(super) mod every_address;
#[cfg(any(feature = "kubernetes-plain", feature = "postgres-plain"))]
pub(super) mod hedge;
#[cfg(any(feature = "consul-plain", feature = "kubernetes-plain"))]
#[cfg_attr(
    not(all(feature = "consul-plain", feature = "kubernetes-plain")),
    allow(dead_code, unused_imports, reason = "each store uses only part of it")
)]
pub(super) mod http;
#[cfg_attr(not(feature = "etcd-plain"), allow(dead_code, reason = "each store uses only part of it"))]
pub(super) mod limiter;
#[cfg(any(
    feature = "consul-plain",
    feature = "etcd-plain",
    feature = "kubernetes-plain",
    feature = "postgres-plain",
    feature = "redis-plain"
))]
pub(super) mod round_trip;
#[cfg(any(feature = "consul-plain", feature = "etcd-plain"))]
#[cfg_attr(
    not(all(feature = "consul-plain", feature = "etcd-plain")),
    allow(dead_code, unused_imports, reason = "each store uses only part of it")
)]
pub(super) mod shared_lease;
#[cfg(any(feature = "postgres-plain", feature = "redis-plain", feature = "sqlite"))]
#[cfg_attr(
    not(all(feature = "postgres-plain", feature = "redis-plain")),
    allow(dead_code, unused_imports, reason = "each store uses only part of it")
)]
pub(super) mod waiters;
