//! What a store needs to reach its server: URLs, credentials, host names, TLS and attempts to connect.

#[cfg_attr(not(feature = "etcd-plain"), allow(dead_code, reason = "only etcd's URLs use all of it"))]
pub(crate) mod address;
#[cfg(any(
    feature = "consul-plain",
    feature = "etcd-plain",
    feature = "kubernetes-plain",
    feature = "postgres-plain",
    feature = "redis-plain"
))]
#[cfg_attr(
    not(all(feature = "postgres-plain", feature = "redis-plain")),
    allow(dead_code, reason = "each store uses only part of it")
)]
pub(crate) mod dial;
#[cfg_attr(not(feature = "etcd-plain"), allow(dead_code, reason = "only etcd uses all of it"))]
pub(crate) mod flight;
#[cfg_attr(
    not(all(feature = "consul-plain", feature = "redis-plain")),
    allow(dead_code, reason = "each store uses only part of it")
)]
pub(crate) mod health;
#[cfg_attr(
    not(all(feature = "etcd-plain", feature = "redis-plain")),
    allow(dead_code, reason = "each store uses only part of it")
)]
pub(crate) mod login;
#[cfg(any(
    feature = "consul-plain",
    feature = "etcd-plain",
    feature = "kubernetes-plain",
    feature = "postgres-plain",
    feature = "redis-plain"
))]
#[cfg_attr(not(feature = "redis-plain"), allow(dead_code, reason = "each store uses only part of it"))]
pub(crate) mod resolver;
pub(crate) mod schemes;
pub(crate) mod setup;
pub(crate) mod small_file;
#[cfg(any(
    feature = "consul-plain",
    feature = "etcd-plain",
    feature = "kubernetes-plain",
    feature = "postgres-plain",
    feature = "redis-plain"
))]
pub(crate) mod tls;
#[cfg_attr(
    not(all(feature = "postgres-plain", feature = "redis-plain")),
    allow(dead_code, reason = "each store uses only part of it")
)]
pub(crate) mod vocabulary;
