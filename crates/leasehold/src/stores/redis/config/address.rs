//! Server addresses, and the Sentinel part of a URL.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use url::Url;

use crate::store::connect::address::{Secret, UrlSyntax, authority, non_empty};
use crate::store::connect::login::{Login, Names};
use crate::types::Result;

/// The environment variable read if the URL has no user for the sentinels.
pub const SENTINEL_USERNAME_VARIABLE: &str = "LEASEHOLD_SENTINEL_USERNAME";
/// The environment variable read if the URL has no password for the sentinels.
pub const SENTINEL_PASSWORD_VARIABLE: &str = "LEASEHOLD_SENTINEL_PASSWORD";

const SENTINEL_LOGIN: [Names; 2] = [
    Names { word: "sentinel_user", variables: &[SENTINEL_USERNAME_VARIABLE] },
    Names { word: "sentinel_password", variables: &[SENTINEL_PASSWORD_VARIABLE] },
];

pub(crate) const FORM: UrlSyntax = UrlSyntax {
    example: "redis://[user[:password]@]host[:port][/database][?prefix=..&timeout=2s&password_file=FILE&line=no], and for TLS rediss:// with ca=FILE or fingerprint=SHA256",
    secret: "password",
};

/// The syntax of a Sentinel URL, for error messages.
pub(crate) const SENTINEL_FORM: &str = "redis+sentinel://[user[:password]@]host[:port][,host[:port]..]/master[/database][?sentinel_user=..&sentinel_password_file=FILE&prefix=..&timeout=2s&password_file=FILE], and for TLS rediss+sentinel:// with ca=FILE or fingerprint=SHA256";

const DEFAULT_PORT: u16 = 26379;

/// Where the server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Tcp {
        host: String,
        port: u16,
        tls: bool,
    },
    Unix(PathBuf),
    /// The master that these sentinels report.
    Sentinel(Box<Sentinels>),
}

impl Address {
    pub(crate) fn is_tls(&self) -> bool {
        match self {
            Self::Tcp { tls, .. } => *tls,
            Self::Unix(_) => false,
            Self::Sentinel(sentinels) => sentinels.tls,
        }
    }
}

/// The addresses of a host that may be used.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Family {
    Any,
    V4,
    V6,
}

impl Family {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        match text {
            "0" => Ok(Self::Any),
            "4" => Ok(Self::V4),
            "6" => Ok(Self::V6),
            _ => Err(FORM.bad("family must be 0, 4 or 6")),
        }
    }

    pub(crate) fn includes(self, address: &SocketAddr) -> bool {
        match self {
            Self::Any => true,
            Self::V4 => address.is_ipv4(),
            Self::V6 => address.is_ipv6(),
        }
    }
}

/// A host and a port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Endpoint {
    pub(crate) fn of(address: &Address) -> Option<Self> {
        match address {
            Address::Tcp { host, port, .. } => Some(Self { host: host.clone(), port: *port }),
            Address::Unix(_) | Address::Sentinel(_) => None,
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&authority(&self.host, self.port))
    }
}

/// The sentinels to query, and the name of the master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sentinels {
    pub(crate) hosts: Vec<Endpoint>,
    pub(crate) master: String,
    /// Applies to both sentinels and servers.
    pub(crate) tls: bool,
    pub(crate) login: Login,
}

impl Sentinels {
    /// Splits a Sentinel URL into its sentinels and a single-server URL, because the `url` crate cannot parse
    /// multiple hosts. Returns `None` for other schemes.
    pub(crate) fn split(text: &str) -> Result<Option<(Self, String)>> {
        let Some((scheme, rest)) = text.split_once("://") else { return Ok(None) };
        let scheme = scheme.to_ascii_lowercase();
        let Some(plain) = scheme.strip_suffix("+sentinel") else { return Ok(None) };
        let tls = match plain {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => return Err(FORM.bad(format!("unknown scheme {}", FORM.shown(&scheme)))),
        };
        let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (authority, tail) = rest.split_at(end);
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let hosts = parse_hosts(hosts)?;
        let end = tail.find(['?', '#']).unwrap_or(tail.len());
        let (path, parameters) = tail.split_at(end);
        let path = path.strip_prefix('/').unwrap_or(path);
        let (master, database) = path.split_once('/').unwrap_or((path, ""));
        let master = parse_master(master)?;
        let at = if login.is_empty() { "" } else { "@" };
        let scheme = if tls { "rediss" } else { "redis" };
        let first = &hosts[0];
        let server = format!("{scheme}://{login}{at}{first}/{database}{parameters}");
        let sentinels = Self { hosts, master, tls, login: Login::new(&SENTINEL_LOGIN, None, None) };
        Ok(Some((sentinels, server)))
    }

    /// Applies a `sentinel_*` parameter. Returns false for any other.
    pub(crate) fn take_parameter(&mut self, key: &str, value: &str) -> Result<bool> {
        let part = match key {
            "sentinel_user" => &mut self.login.user,
            "sentinel_password" => &mut self.login.password,
            _ => return self.login.take_parameter(FORM, key, value),
        };
        part.given = non_empty(FORM.decoded(value, key)?).map(Secret::new);
        Ok(true)
    }

    pub(crate) fn address_of(&self, endpoint: &Endpoint) -> Address {
        Address::Tcp { host: endpoint.host.clone(), port: endpoint.port, tls: self.tls }
    }

    /// The sentinels and the master as a URL, without its database.
    pub(crate) fn location(&self) -> String {
        let scheme = if self.tls { "rediss+sentinel" } else { "redis+sentinel" };
        let hosts: Vec<_> = self.hosts.iter().map(Endpoint::to_string).collect();
        format!("{scheme}://{}/{}", hosts.join(","), self.master)
    }
}

fn parse_hosts(text: &str) -> Result<Vec<Endpoint>> {
    if text.is_empty() {
        return Err(FORM.bad("the host of a sentinel is missing"));
    }
    let mut hosts = Vec::new();
    for part in text.split(',') {
        if part.is_empty() {
            return Err(FORM.bad("a sentinel's host is missing before or after a comma"));
        }
        let url = Url::parse(&format!("redis://{part}"))
            .map_err(|error| FORM.bad(format!("the host of a sentinel: {error}")))?;
        let (name, port) = FORM.host_of(&url, DEFAULT_PORT)?;
        let host = Endpoint { host: name, port };
        if hosts.contains(&host) {
            return Err(FORM.bad(format!("the sentinel {host} is listed twice")));
        }
        hosts.push(host);
    }
    Ok(hosts)
}

fn parse_master(text: &str) -> Result<String> {
    let master = FORM.decoded(text, "master's name")?;
    if master.is_empty() {
        return Err(FORM.bad("the name of the master is missing"));
    }
    // Not shown: an unescaped / in a password makes what follows look like a name.
    if master.chars().any(|c| !(c.is_ascii_alphanumeric() || "._-:".contains(c))) {
        return Err(FORM.bad("the master's name may contain only letters, digits and . - _ :"));
    }
    Ok(master)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::connect::address::assert_invalid;
    use crate::stores::redis::RedisConfig;

    fn read(url: &str) -> (Sentinels, RedisConfig) {
        let config = RedisConfig::from_url(url).unwrap_or_else(|error| panic!("{url}: {error}"));
        let Address::Sentinel(sentinels) = config.address.clone() else { panic!("{url}") };
        (*sentinels, config)
    }

    #[test]
    fn sentinel_url_has_several_hosts_and_separate_credentials() {
        let (sentinels, config) = read(
            "redis+sentinel://al%40ice:p%2Fw@one,two:7000,[::1]:1/my-master/3?prefix=app%3A&timeout=250ms&sentinel_user=watch&sentinel_password=s%26x",
        );
        let hosts: Vec<_> = sentinels.hosts.iter().map(Endpoint::to_string).collect();
        assert_eq!(hosts, ["one:26379", "two:7000", "[::1]:1"]);
        assert_eq!((sentinels.master.as_str(), sentinels.tls), ("my-master", false));
        assert_eq!(sentinels.login.given(), [Some("watch"), Some("s&x")]);
        assert_eq!(config.login.given(), [Some("al@ice"), Some("p/w")]);
        assert_eq!((config.database, &*config.prefix), (3, &b"app:"[..]));
        assert_eq!(&*config.location(), "redis+sentinel://one:26379,two:7000,[::1]:1/my-master/3");
        let shown = format!("{config:?} {config:#?}");
        assert!(!shown.contains("s&x") && !shown.contains("p/w"), "{shown}");

        let (sentinels, config) = read("VALKEYS+sentinel://h/m?ca=/x&sentinel_password_file=/run/s");
        assert_eq!((sentinels.tls, sentinels.login.password.file), (true, Some("/run/s".into())));
        assert_eq!((&*config.location(), config.login.user.given), ("rediss+sentinel://h:26379/m", None));
    }

    #[test]
    fn invalid_sentinel_url_names_the_bad_part_but_not_the_password() {
        for (url, part) in [
            ("redis+sentinel://u:hunter2@h", "name of the master"),
            ("redis+sentinel://u:hunter2@h/", "name of the master"),
            ("redis+sentinel://u:hunter2@h?prefix=x", "name of the master"),
            ("redis+sentinel://u:hunter2@/m", "host"),
            ("redis+sentinel:///m", "host"),
            ("redis+sentinel://u:hunter2@a,,b/m", "comma"),
            ("redis+sentinel://u:hunter2@a,b,/m", "comma"),
            ("redis+sentinel://a,b:26379,a:26379/m", "twice"),
            ("redis+sentinel://a:x/m", "port"),
            ("redis+sentinel://a:70000/m", "port"),
            ("redis+sentinel://u:1/hunter2@h/m", "%2F"),
            ("redis+sentinel://u:hunter2@h/m/x", "database"),
            ("redis+sentinel://u:hunter2@h/m/1/2", "database"),
            ("redis+sentinel://h/m?ca=/x", "ca"),
            ("redis+sentinel://h/m/2?db=1", "two different databases"),
            (
                "redis+sentinel://h/m?sentinel_password=hunter2&sentinel_password_file=/x",
                "sentinel_password_file",
            ),
            ("redis+sentinel://h/m?sentinel_password=hunter2&sentinel_password=hunter2", "twice"),
            ("redis+sentinel://h/m?sentinel_password=a&hunter2", "%26"),
            ("redis+sentinel://h/m?sentinel_password=&hunter2=a", "%26"),
            ("redis+sentinel://h/m?prefx=a&sentinel_password=hunter2", "prefx"),
            ("redis://h?sentinel_password=hunter2", "sentinel_password"),
            ("http+sentinel://h/m", "scheme"),
        ] {
            assert_invalid(RedisConfig::from_url(url), url, part);
        }
    }
}
