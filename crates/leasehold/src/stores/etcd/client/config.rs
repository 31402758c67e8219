//! Parsing of etcd URLs.

use std::sync::Arc;
use std::time::Duration;

use url::Url;

use super::repeated_scheme;
use crate::store::connect::address::{UrlSyntax, authority, non_empty};
use crate::store::connect::login::{Account, Login, Names};
use crate::store::connect::setup::Turns;
use crate::store::connect::tls;
use crate::types::{Escaped, RESERVED_PREFIX, Result};

/// The default timeout of a request.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a claim is tracked after its lease expires, in case it is still released.
const RETENTION: Duration = Duration::from_secs(60);
/// The environment variable that supplies the user name if the URL has none.
pub const USERNAME_VARIABLE: &str = "LEASEHOLD_ETCD_USERNAME";
/// The environment variable that supplies the password if the URL has none.
pub const PASSWORD_VARIABLE: &str = "LEASEHOLD_ETCD_PASSWORD";

const LOGIN: [Names; 2] = [
    Names { word: "user", variables: &[USERNAME_VARIABLE] },
    Names { word: "password", variables: &[PASSWORD_VARIABLE] },
];
const DEFAULT_PORT: u16 = 2379;
const FORM: UrlSyntax = UrlSyntax {
    example: "etcd://[user[:password]@]host[:port][,host[:port]...][/prefix]\
              [?timeout=2s&password_file=FILE], and for TLS etcds:// with ca=FILE or \
              fingerprint=SHA256, cert=FILE&key=FILE",
    secret: "password",
};

/// A validated etcd URL. The password never appears in `Debug` output or errors.
///
/// ```
/// use leasehold::stores::etcd::EtcdConfig;
/// let config = EtcdConfig::from_url("etcd://user:hunter2@a,b,c/locks")?;
/// assert!(!format!("{config:?}").contains("hunter2"));
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct EtcdConfig {
    /// Each member's `host:port`, in URL order.
    pub(crate) endpoints: Vec<String>,
    pub(crate) is_tls: bool,
    pub(crate) tls: tls::Options,
    pub(crate) login: Login,
    /// The key prefix, without a trailing slash.
    pub(crate) prefix: String,
    pub(crate) timeout: Duration,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) retention: Duration,
    pub(crate) turns: Turns,
}

impl EtcdConfig {
    /// Parses a URL without any I/O. Files named in it are read when the store connects.
    ///
    /// - Scheme: `etcd`, or `etcds` for TLS.
    /// - Hosts: one or more members, separated by commas. The default port is 2379.
    /// - Path: the key prefix. The lock `x` is `etcdctl lock app/x` with `etcd://a,b,c/app`, and `etcdctl
    ///   lock /app/x` with `etcd://a//app`.
    /// - Parameters: `timeout` per request (default `2s`), `connect_timeout`, `user_file`, `password_file`,
    ///   and for TLS `ca`, `fingerprint`, `cert` and `key` (see `docs/reference/tls.md`).
    ///
    /// # Errors
    /// `Invalid`, naming the incorrect part.
    pub fn from_url(text: &str) -> Result<Self> {
        FORM.read(text, || Self::parse(text))
    }

    fn parse(text: &str) -> Result<Self> {
        let (scheme, rest) = text.split_once("://").ok_or_else(|| FORM.bad("the etcd URL has no ://"))?;
        let is_tls = match scheme.to_ascii_lowercase().as_str() {
            "etcd" => false,
            "etcds" => true,
            _ => return Err(FORM.bad(format!("unknown scheme {}", FORM.shown(scheme)))),
        };
        if rest.contains('#') {
            return Err(FORM.bad("a # starts a URL fragment: write it as %23"));
        }
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = address.split_once('/').unwrap_or((address, ""));
        if path.contains('@') || query.contains('@') {
            return Err(FORM.bad("write an @ in the prefix as %40"));
        }
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        repeated_scheme::check(scheme, hosts, path)?;
        let (username, password) = login.split_once(':').unwrap_or((login, ""));
        let mut config = Self {
            endpoints: hosts.split(',').map(endpoint).collect::<Result<_>>()?,
            is_tls,
            tls: tls::Options::default(),
            login: Login::new(
                &LOGIN,
                non_empty(FORM.decoded(username, "user")?),
                non_empty(FORM.decoded(password, "password")?),
            ),
            prefix: FORM.decoded(path.trim_end_matches('/'), "prefix")?,
            timeout: DEFAULT_TIMEOUT,
            connect_timeout: None,
            retention: RETENTION,
            turns: Turns::default(),
        };
        FORM.parameters(query, |key, value| config.take_parameter(key, value))?;
        config.check()
    }

    /// Sets how long expired claims are tracked, for tests.
    #[doc(hidden)]
    #[must_use]
    pub fn with_retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    fn take_parameter(&mut self, key: &str, value: &str) -> Result<()> {
        match key {
            "timeout" => self.timeout = FORM.timeout(FORM.duration(value, "timeout")?)?,
            "connect_timeout" => self.connect_timeout = FORM.connect_timeout(value)?,
            _ if self.login.take_parameter(FORM, key, value)? => {}
            _ if self.tls.take_parameter(FORM, key, value)? => {}
            _ => {
                return Err(FORM.bad(format!(
                    "unknown parameter {} (known: timeout, connect_timeout, user_file, password_file, and for \
                     TLS ca, fingerprint, cert, key)",
                    FORM.shown(key)
                )));
            }
        }
        Ok(())
    }

    fn check(self) -> Result<Self> {
        if self.prefix.as_bytes().starts_with(RESERVED_PREFIX) {
            return Err(
                FORM.bad("the prefix begins with leasehold:, which is reserved for Leasehold's own keys")
            );
        }
        FORM.check_prefix_length(self.prefix.as_bytes())?;
        self.login.check(FORM)?;
        self.tls.check(FORM, self.is_tls, "etcds://")?;
        Ok(self)
    }

    /// The store's URL without secrets.
    pub(crate) fn location(&self) -> Arc<str> {
        let scheme = if self.is_tls { "etcds" } else { "etcd" };
        let slash = if self.prefix.is_empty() { "" } else { "/" };
        let prefix = Escaped(self.prefix.as_bytes());
        format!("{scheme}://{}{slash}{prefix}", self.endpoints.join(",")).into()
    }
}

/// Rejects a user without a password. Client certificates are no exception: they authenticate by common
/// name and need no user.
pub(crate) fn complete(account: Account) -> Result<Account> {
    if account.user.is_some() && account.password.is_none() {
        return Err(FORM.bad("the user has no password").advise(format!("set {PASSWORD_VARIABLE}")));
    }
    Ok(account)
}

/// Normalises one member to `host:port`.
fn endpoint(text: &str) -> Result<String> {
    // The parser's errors never quote the input, which may contain part of a password.
    let url = Url::parse(&format!("etcd://{text}"))
        .map_err(|error| FORM.bad(format!("invalid host in the URL: {error}")))?;
    if text.contains('%') {
        return Err(FORM.bad("a host in the URL contains a percent sign"));
    }
    let (host, port) = FORM.host_of(&url, DEFAULT_PORT)?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err(FORM.bad("specify the user only once, before the first host"));
    }
    Ok(authority(&host, port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::connect::address::assert_invalid;

    fn parse(url: &str) -> EtcdConfig {
        EtcdConfig::from_url(url).unwrap_or_else(|error| panic!("{url}: {error}"))
    }

    #[test]
    fn every_part_of_a_url_is_parsed() {
        let config = parse(
            "etcds://al%40ice:p%2Fw%25%2B+&=@A.example:7000,[::1],c/app/x\
             ?timeout=250ms&ca=/a%20b&cert=/c&key=/k",
        );
        assert_eq!(config.endpoints, ["a.example:7000", "[::1]:2379", "c:2379"]);
        assert_eq!(config.login.given(), [Some("al@ice"), Some("p/w%++&=")]);
        assert_eq!((config.prefix.as_str(), config.timeout), ("app/x", Duration::from_millis(250)));
        assert_eq!(config.tls.ca, Some("/a b".into()));
        assert_eq!(&*config.location(), "etcds://a.example:7000,[::1]:2379,c:2379/app/x");
        let plain = parse("etcd://h");
        assert_eq!((plain.prefix.as_str(), plain.timeout, plain.is_tls), ("", DEFAULT_TIMEOUT, false));
        assert_eq!(parse("etcd://h//locks/").prefix, "/locks");
    }

    #[test]
    fn repeated_scheme_is_refused_with_a_url_that_has_all_hosts_and_the_same_prefix() {
        for (url, hosts, prefix) in [
            ("etcd://a:1,etcd://b:2", "a:1,b:2", "/b:2"),
            ("etcd://a:1,etcd://b:2,etcd://c:3/app/", "a:1,b:2,c:3", "/b:2,etcd://c:3/app"),
            ("etcd://a:1,HTTPS://[::1]:2", "a:1,[::1]:2", "/[::1]:2"),
            ("etcd://a:1/app,etcd://b:2/app,x", "a:1,b:2", "app,etcd://b:2/app,x"),
            ("etcd://a:1//app,etcd://b:2//app", "a:1,b:2", "/app,etcd://b:2//app"),
            ("etcd://u:hunter2@a:1,etcd://b:2?password_file=/hunter2", "a:1,b:2", "/b:2"),
        ] {
            let error = EtcdConfig::from_url(url).unwrap_err().to_string();
            assert!(!error.contains("hunter2"), "{error}");
            let advised = parse(error.split_once("every client ").unwrap().1.split_once(", with").unwrap().0);
            assert_eq!((advised.endpoints.join(",").as_str(), advised.prefix.as_str()), (hosts, prefix));
        }
        for url in ["etcd://a,etcd://u:hunter2%40c", "etcd://a,etcd://b/app&password=hunter2"] {
            assert_invalid(EtcdConfig::from_url(url), url, "repeats a scheme");
        }
        for url in
            ["etcd://a,etcd//b", "etcd://a/x,y", "etcd://a/https://example.com", "etcd://a,b,c//b,etcd://c"]
        {
            parse(url);
        }
    }

    #[test]
    fn invalid_url_error_names_the_part_but_not_the_password() {
        for (url, part) in [
            ("etcd:h", "://"),
            ("http://u:hunter2@h", "scheme"),
            ("etcd://", "host"),
            ("etcd://u:hunter2@", "host"),
            ("etcd://u:hunter2@h,", "host"),
            ("etcd://h%2Fx", "host"),
            ("etcd://u:hunter2@h:70000", "port"),
            ("etcd://u:hunter2@h?tmeout=2s", "tmeout"),
            ("etcd://u:hunter2@h?timeout=1s&timeout=1s", "twice"),
            ("etcd://u:hunter2@h?timeout=2", "timeout"),
            ("etcd://u:hunter2@h?timeout=0s", "timeout"),
            ("etcd://u:hunter2@h?timeout=11m", "timeout"),
            ("etcd://u:hunter2@h?password_file=/x", "password_file"),
            ("etcd://u:hunter2@h?ca=/x", "ca"),
            ("etcds://u:hunter2@h?ca=", "ca"),
            ("etcds://u:hunter2@h?cert=/x", "key"),
            ("etcd://u:hunter2@h/leasehold:x", "prefix"),
            ("etcd://u:hunter2%ff@h", "password"),
            ("etcd://u:hunter2#@h", "#"),
            ("etcd://u:123/hunter2@h", "%2F"),
            ("etcd://u:123?hunter2@h", "%2F"),
            ("etcd://u:123?timeout=hunter2@h", "%2F"),
        ] {
            assert_invalid(EtcdConfig::from_url(url), url, part);
        }
        let config = parse("etcd://user:hunter2@h/p");
        assert!(!format!("{config:?} {}", config.location()).contains("hunter2"));
    }

    #[test]
    fn credentials_default_to_the_environment_and_need_a_password() {
        let account = parse("etcd://h").login.stored(&|name| Some(name.to_owned())).unwrap();
        assert_eq!(account.user.unwrap(), USERNAME_VARIABLE);
        assert_eq!(account.password.unwrap().expose(), PASSWORD_VARIABLE);
        let without_environment = |url| complete(parse(url).login.stored(&|_| None).unwrap());
        assert_eq!(without_environment("etcd://h").unwrap(), Account::default());
        assert!(without_environment("etcd://u@h").unwrap_err().to_string().contains("no password"));
    }
}
