//! Parsing of Consul URLs.

use std::sync::Arc;
use std::time::Duration;

use url::Url;

use crate::store::connect::address::{UrlSyntax, authority, non_empty};
use crate::store::connect::login::{Login, Names};
use crate::store::connect::setup::Setup;
use crate::store::connect::tls;
use crate::stores::consul::format::keys::is_printable;
use crate::types::Result;

/// The default timeout of a request.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest lock-delay that Consul accepts.
pub const MAX_LOCK_DELAY: Duration = Duration::from_secs(60);
/// The environment variable that supplies the ACL token if the URL has none.
pub const TOKEN_VARIABLE: &str = "LEASEHOLD_CONSUL_TOKEN";
/// The catalog node of durable sessions. It has no agent, so it never leaves the cluster.
pub(crate) const SESSION_NODE: &str = "leasehold-sessions";

const FORM: UrlSyntax = UrlSyntax {
    example: "consul://[:token@]host[:port][/prefix][?dc=..&timeout=5s], and for TLS \
              consuls:// with ca=FILE or fingerprint=SHA256, cert=FILE&key=FILE",
    secret: "token",
};
const LOGIN: [Names; 2] =
    [Names { word: "user", variables: &[] }, Names { word: "token", variables: &[TOKEN_VARIABLE] }];

/// How long Consul blocks a lock after its holder's session is invalidated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LockDelay(Option<Duration>);

impl LockDelay {
    pub(crate) fn configured(self) -> Option<Duration> {
        self.0
    }

    /// The lock-delay for a claim. It defaults to the TTL, up to Consul's maximum, so that the holder's lease
    /// expires before the next one begins even if the session is invalidated early.
    pub(crate) fn for_ttl(self, ttl: Duration) -> Duration {
        self.0.unwrap_or(ttl.min(MAX_LOCK_DELAY))
    }
}

/// A validated Consul URL. The token never appears in `Debug` output or errors.
///
/// ```
/// use leasehold::stores::consul::ConsulConfig;
/// let config = ConsulConfig::from_url("consul://:hunter2@localhost/locks")?;
/// assert!(!format!("{config:?}").contains("hunter2"));
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct ConsulConfig {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) is_tls: bool,
    pub(crate) tls: tls::Options,
    pub(crate) login: Login,
    pub(crate) prefix: String,
    pub(crate) datacenter: Option<String>,
    pub(crate) has_durable_sessions: bool,
    pub(crate) setup: Setup,
    pub(crate) lock_delay: LockDelay,
    pub(crate) timeout: Duration,
}

impl ConsulConfig {
    /// Parses a URL without any I/O. Files named in it are read when the store connects.
    ///
    /// - Scheme: `consul` (HTTP, default port 8500) or `consuls` (HTTPS, default port 8501).
    /// - Password: the ACL token.
    /// - Path: the key prefix.
    /// - Parameters: `dc` (default: the agent's datacenter), `durable_sessions` (default `yes`; with `no`, sessions
    ///   end if their agent leaves the cluster, which can admit a second holder), `lock_delay` (0 to 60 s; default:
    ///   each claim's TTL, at most 60 s), `timeout` (default `5s`), `token_file`, and for TLS `ca`, `fingerprint`,
    ///   `cert` and `key` (see `docs/reference/tls.md`). `durable_jobs` is accepted, and has no effect.
    ///
    /// # Errors
    /// `Invalid`, naming the incorrect part.
    pub fn from_url(text: &str) -> Result<Self> {
        FORM.read(text, || Self::parse(text))
    }

    fn parse(text: &str) -> Result<Self> {
        // The parser's errors never quote the input, which may contain a token.
        let url = Url::parse(text).map_err(|error| FORM.bad(format!("invalid Consul URL: {error}")))?;
        let is_tls = match url.scheme() {
            "consul" => false,
            "consuls" => true,
            other => return Err(FORM.bad(format!("unknown scheme {}", FORM.shown(other)))),
        };
        if !url.username().is_empty() {
            return Err(FORM.bad("Consul has no users: write the ACL token as consul://:TOKEN@host"));
        }
        let (host, port) = FORM.host_of(&url, if is_tls { 8501 } else { 8500 })?;
        let token = url.password().map(|text| FORM.decoded(text, "token")).transpose()?;
        let mut config = Self {
            host,
            port,
            is_tls,
            tls: tls::Options::default(),
            login: Login::new(&LOGIN, None, token.and_then(non_empty)),
            prefix: FORM.decoded(url.path().trim_start_matches('/').trim_end_matches('/'), "prefix")?,
            datacenter: None,
            has_durable_sessions: true,
            setup: Setup::default(),
            lock_delay: LockDelay::default(),
            timeout: DEFAULT_TIMEOUT,
        };
        FORM.parameters(url.query().unwrap_or_default(), |key, value| config.take_parameter(key, value))?;
        if url.fragment().is_some() {
            return Err(FORM.bad("a # starts a URL fragment: write it as %23"));
        }
        config.check()
    }

    fn take_parameter(&mut self, key: &str, value: &str) -> Result<()> {
        match key {
            "dc" => {
                let name = FORM.decoded(value, "dc")?;
                let fits = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
                if name.is_empty() || !name.chars().all(fits) {
                    return Err(FORM.bad("dc is not a valid datacenter name: use letters, digits, - and _"));
                }
                self.datacenter = Some(name);
            }
            // The upgrade to 0.2.0 has users add this to their URLs.
            "durable_jobs" => _ = FORM.yes_or_no(value, key)?,
            "durable_sessions" => self.has_durable_sessions = FORM.yes_or_no(value, key)?,
            "timeout" => self.timeout = FORM.duration(value, "timeout")?,
            "lock_delay" => self.lock_delay = LockDelay(Some(FORM.duration(value, "lock_delay")?)),
            "token_file" => self.login.password.file = Some(FORM.file(value, key)?),
            _ if self.tls.take_parameter(FORM, key, value)? => {}
            _ => {
                return Err(FORM.bad(format!(
                    "unknown parameter {} (known: dc, durable_sessions, lock_delay, timeout, \
                     token_file, and for TLS ca, fingerprint, cert, key)",
                    FORM.shown(key)
                )));
            }
        }
        Ok(())
    }

    fn check(self) -> Result<Self> {
        FORM.check_prefix_length(self.prefix.as_bytes())?;
        // The servers and `consul lock` normalise such paths, so two prefixes could refer to the same keys.
        let is_invalid = |part: &str| matches!(part, "" | "." | "..") || !part.chars().all(is_printable);
        if !self.prefix.is_empty() && self.prefix.split('/').any(is_invalid) {
            return Err(FORM.bad("the prefix has an empty, . or .. segment, or an unprintable character"));
        }
        self.login.check(FORM)?;
        FORM.timeout(self.timeout)?;
        if let Some(delay) = self.lock_delay.configured().filter(|delay| *delay > MAX_LOCK_DELAY) {
            return Err(FORM.bad(format!("the lock_delay {delay:?} is out of range: 0 to 60 s")));
        }
        self.tls.check(FORM, self.is_tls, "consuls://")?;
        Ok(self)
    }

    /// Returns the store's URL without the token.
    pub fn location(&self) -> Arc<str> {
        let scheme = if self.is_tls { "consuls" } else { "consul" };
        let prefix = if self.prefix.is_empty() { String::new() } else { format!("/{}", self.prefix) };
        let datacenter = self.datacenter.as_ref().map_or_else(String::new, |dc| format!("?dc={dc}"));
        format!("{scheme}://{}{prefix}{datacenter}", authority(&self.host, self.port)).into()
    }

    /// Sets how long Consul blocks a lock after its holder's session is invalidated.
    ///
    /// The default is the TTL, at most 60 s. A lock-delay shorter than the TTL allows two holders if a
    /// session is destroyed.
    ///
    /// # Errors
    /// `Invalid` if it is longer than 60 s.
    pub fn with_lock_delay(mut self, delay: Duration) -> Result<Self> {
        self.lock_delay = LockDelay(Some(delay));
        self.check()
    }

    /// Sets the timeout of a request. The default is 5 s.
    ///
    /// # Errors
    /// `Invalid` if it is under a millisecond or over ten minutes.
    pub fn with_timeout(mut self, timeout: Duration) -> Result<Self> {
        self.timeout = timeout;
        self.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::connect::address::assert_invalid;

    fn read(url: &str) -> ConsulConfig {
        ConsulConfig::from_url(url).unwrap_or_else(|error| panic!("{url}: {error}"))
    }

    #[test]
    fn every_part_of_a_url_is_parsed() {
        let url = "consuls://:t%2Fk+n@db.Example:7000/app%20x/locks/\
                   ?dc=eu-1&ca=/ca%20x.pem&cert=/c&key=/k&lock_delay=0s&timeout=250ms";
        let config = read(url);
        assert_eq!((&*config.host, config.port, config.is_tls), ("db.example", 7000, true));
        assert_eq!(config.login.given(), [None, Some("t/k+n")]);
        assert_eq!((&*config.prefix, config.datacenter.as_deref()), ("app x/locks", Some("eu-1")));
        assert_eq!(config.tls.ca, Some("/ca x.pem".into()));
        assert_eq!(config.lock_delay.for_ttl(MAX_LOCK_DELAY), Duration::ZERO);
        assert_eq!(config.timeout, Duration::from_millis(250));
        assert_eq!(&*config.location(), "consuls://db.example:7000/app x/locks?dc=eu-1");

        let plain = read("consul://[::1]");
        assert_eq!((plain.port, plain.is_tls, &*plain.prefix), (8500, false, ""));
        assert_eq!((plain.lock_delay.configured(), plain.timeout), (None, DEFAULT_TIMEOUT));
        let ttls = [10, 60, 61].map(Duration::from_secs);
        assert_eq!(ttls.map(|ttl| plain.lock_delay.for_ttl(ttl).as_secs()), [10, 60, 60]);
        assert_eq!(&*plain.location(), "consul://[::1]:8500");
        assert_eq!(read("consuls://h/").port, 8501);
        assert!(plain.has_durable_sessions && read("consul://h?durable_jobs=yes").has_durable_sessions);
        let is_durable = |value| read(&format!("consul://h?durable_sessions={value}")).has_durable_sessions;
        assert_eq!(["yes", "True", "1", "no", "OFF"].map(is_durable), [true, true, true, false, false]);
    }

    #[test]
    fn token_comes_from_the_url_then_the_environment_and_is_redacted() {
        let environment = |name: &str| (name == TOKEN_VARIABLE).then(|| "hunter3".to_owned());
        let config = read("consul://:hunter2@h");
        assert_eq!(config.login.stored(&environment).unwrap().password.unwrap().expose(), "hunter2");
        let login = read("consul://h").login;
        assert_eq!(login.stored(&environment).unwrap().password.unwrap().expose(), "hunter3");
        assert_eq!(login.stored(&|_| None).unwrap().password, None);
        assert!(!format!("{config:?} {config:#?} {}", config.location()).contains("hunter2"));
    }

    #[test]
    fn invalid_url_error_names_the_part_but_not_the_token() {
        for (url, part) in [
            ("http://:hunter2@h", "scheme"),
            ("consul://", "host"),
            ("consul://user:hunter2@h", "users"),
            ("consul://:hunter2@h:70000", "port"),
            ("consul://:hunter2@h/a//b", "prefix"),
            ("consul://:hunter2@h/a%2F..%2Fb", "prefix"),
            ("consul://:hunter2@h/a%0Ab", "prefix"),
            ("consul://:hunter2@h/a%C2%A0b", "prefix"),
            ("consul://:hunter2@h/a%ff", "prefix"),
            ("consul://:hunter2@h?prefx=a", "prefx"),
            ("consul://:hunter2@h?dc=a&dc=b", "twice"),
            ("consul://:hunter2@h?dc=a%26b", "dc"),
            ("consul://:hunter2@h?durable_jobs=30days", "yes or no"),
            ("consul://:hunter2@h?durable_sessions=node", "yes or no"),
            ("consul://:hunter2@h?timeout=2", "timeout"),
            ("consul://:hunter2@h?timeout=0s", "timeout"),
            ("consul://:hunter2@h?timeout=11m", "timeout"),
            ("consul://:hunter2@h?lock_delay=61s", "lock_delay"),
            ("consul://:hunter2@h?lock_delay=-1s", "lock_delay"),
            ("consul://:hunter2@h?token_file=/x", "both a token and a token_file"),
            ("consul://:hunter2@h?ca=/x", "TLS"),
            ("consuls://:hunter2@h?cert=/x", "together"),
            ("consuls://:hunter2@h?ca=", "ca"),
            ("consul://:hunter2#@h", "%2F"),
            ("consul://:123?hunter2@h", "%2F"),
            ("consul://:123?timeout=hunter2@h", "%2F"),
            ("not a url", "URL"),
        ] {
            assert_invalid(ConsulConfig::from_url(url), url, part);
        }
    }
}
