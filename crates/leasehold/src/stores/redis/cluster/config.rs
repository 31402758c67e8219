//! Parses cluster URLs.

use std::sync::Arc;
use std::time::Duration;

use crate::store::connect::address::UrlSyntax;
use crate::stores::redis::client::error::grace_on_cluster;
use crate::stores::redis::config::RedisConfig;
use crate::stores::redis::config::address::{Address, Endpoint};
use crate::stores::redis::format::keys::Keyspace;
use crate::types::Result;

const FORM: UrlSyntax = UrlSyntax {
    example: "redis+cluster://[user[:password]@]host[:port][,host[:port]...][?prefix=..&timeout=2s&password_file=FILE], and for TLS rediss+cluster:// with ca=FILE or fingerprint=SHA256",
    secret: "password",
};

/// The validated URL of a Redis or Valkey cluster. The password never appears in `Debug` output or errors.
///
/// ```
/// use leasehold::stores::redis::ClusterConfig;
/// let config = ClusterConfig::from_url("redis+cluster://user:hunter2@a,b")?;
/// assert!(!format!("{config:?}").contains("hunter2"));
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// Settings for all nodes, with the address of the first seed.
    pub(crate) node: RedisConfig,
    pub(super) seeds: Vec<Endpoint>,
}

impl ClusterConfig {
    /// Parses a URL without I/O. Files named in it are read when the store connects.
    ///
    /// Schemes: `redis+cluster`, `valkey+cluster` (TCP), `rediss+cluster`, `valkeys+cluster` (TLS). One node
    /// is enough to discover the others; list more in case it is down. The parameters of
    /// [`RedisConfig::from_url`] apply to all nodes. A cluster has only database 0.
    ///
    /// # Errors
    /// `Invalid`, naming the part that is wrong.
    pub fn from_url(text: &str) -> Result<Self> {
        FORM.read(text, || Self::parse(text))
    }

    fn parse(text: &str) -> Result<Self> {
        let bad = |what: &'static str| FORM.bad(what);
        let (scheme, rest) = text.split_once("://").ok_or_else(|| bad("the host is missing"))?;
        let single = match scheme.to_ascii_lowercase().as_str() {
            "redis+cluster" | "valkey+cluster" => "redis",
            "rediss+cluster" | "valkeys+cluster" => "rediss",
            _ => return Err(bad("not a cluster scheme")),
        };
        let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (authority, tail) = rest.split_at(end);
        let (login, hosts) = authority.rfind('@').map_or(("", authority), |at| authority.split_at(at + 1));
        let mut nodes = Vec::new();
        for host in hosts.split(',') {
            if host.is_empty() {
                return Err(bad("a host is missing"));
            }
            let node = RedisConfig::from_url(&format!("{single}://{login}{host}{tail}"))?;
            if node.database != 0 {
                return Err(bad("a cluster has database 0 only"));
            }
            if node.replicas > 0 {
                return Err(bad("the option replicas is not available on a cluster"));
            }
            nodes.push(node);
        }
        let seeds: Vec<_> = nodes.iter().filter_map(|node| Endpoint::of(&node.address)).collect();
        let mut node = nodes.into_iter().next().ok_or_else(|| bad("the host is missing"))?;
        if node.address.is_tls() {
            node.tls.seed_hosts = seeds.iter().map(|seed| seed.host.clone()).collect();
        }
        Self { node, seeds }.check()
    }

    fn check(self) -> Result<Self> {
        if self.node.grace.has_length() && Keyspace::new(&self.node.prefix, true).only_slot().is_none() {
            return Err(grace_on_cluster());
        }
        Ok(self)
    }

    /// Like [`RedisConfig::with_grace`]. It must follow a prefix with a hash tag, such as `{locks}`, which puts
    /// all locks in one slot.
    ///
    /// # Errors
    /// `Unsupported` without such a prefix, `Invalid` if it is under a second or over an hour.
    pub fn with_grace(mut self, length: Duration) -> Result<Self> {
        self.node = self.node.with_grace(length)?;
        self.check()
    }

    /// Sets the key prefix of all locks. It is used byte for byte; whitespace or a control character at
    /// either end, such as a trailing newline, is logged as a warning.
    ///
    /// # Errors
    /// `Invalid` if it begins with `leasehold:` or has more than 512 bytes. With a grace period, `Unsupported`
    /// if it has no hash tag.
    pub fn with_prefix(mut self, prefix: impl AsRef<[u8]>) -> Result<Self> {
        self.node = self.node.with_prefix(prefix)?;
        self.check()
    }

    /// Sets the command timeout. The default is 2 s.
    ///
    /// # Errors
    /// `Invalid` if it is under a millisecond or over ten minutes.
    pub fn with_timeout(mut self, timeout: Duration) -> Result<Self> {
        self.node = self.node.with_timeout(timeout)?;
        Ok(self)
    }

    /// Returns the cluster's URL without credentials.
    pub fn location(&self) -> Arc<str> {
        let scheme = if self.node.address.is_tls() { "rediss+cluster" } else { "redis+cluster" };
        let seeds: Vec<_> = self.seeds.iter().map(ToString::to_string).collect();
        format!("{scheme}://{}", seeds.join(",")).into()
    }

    /// The configuration for one node.
    pub(super) fn node(&self, endpoint: &Endpoint) -> RedisConfig {
        let Endpoint { host, port } = endpoint.clone();
        RedisConfig {
            address: Address::Tcp { host, port, tls: self.node.address.is_tls() },
            ..self.node.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_lists_seeds_and_shared_settings() {
        let url = "redis+cluster://al:p%2Cw@one:7000,two,[::1]:7002/?prefix=app:&timeout=250ms";
        let config = ClusterConfig::from_url(url).unwrap();
        assert_eq!(&*config.location(), "redis+cluster://one:7000,two:6379,[::1]:7002");
        let node = config.node(&config.seeds[2]);
        assert_eq!((&*node.location(), &*node.prefix), ("redis://[::1]:7002", &b"app:"[..]));
        assert_eq!(node.login.given(), [Some("al"), Some("p,w")]);
        assert_eq!(config.node.timeout, Duration::from_millis(250));
        let tls = ClusterConfig::from_url("valkeys+cluster://h?ca=/x").unwrap();
        assert_eq!(&*tls.node(&tls.seeds[0]).location(), "rediss://h:6379");
        assert!(!format!("{config:?}").contains("p,w"));
    }

    #[test]
    fn invalid_url_is_rejected_without_leaking_the_password() {
        for (url, part) in [
            ("redis+cluster:h", "host"),
            ("redis+cluster://", "host"),
            ("redis+cluster://u:hunter2@h,,i", "host"),
            ("redis+cluster://u:hunter2@h,i:x", "port"),
            ("redis+cluster://u:hunter2@h/1", "database"),
            ("redis+cluster://u:hunter2@h?db=1", "database 0 only"),
            ("redis+cluster://u:123/hunter2@h", "%2F"),
            ("redis+ring://u:hunter2@h", "scheme"),
        ] {
            let text = format!("{:?}", ClusterConfig::from_url(url).expect_err(url));
            assert!(text.contains(part) && !text.contains("hunter2"), "{url}: {text}");
        }
    }
}
