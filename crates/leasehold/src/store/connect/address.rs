//! URL parsing shared by the stores. Neither errors nor `Debug` reveal a secret.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use url::Url;

use crate::types::text::duration::parse_duration;
use crate::types::{Error, Escaped, Result, stray_advice, stray_character};

const MAX_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_PREFIX_BYTES: usize = 512;

/// A string that is never printed.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret(String);

impl Secret {
    pub(crate) fn new(text: String) -> Self {
        Self(text)
    }

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// The URL syntax of one store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UrlSyntax {
    /// An example, given as advice with every error.
    pub(crate) example: &'static str,
    /// The store's word for its secret, such as "password".
    pub(crate) secret: &'static str,
}

impl UrlSyntax {
    /// The error for a malformed URL.
    pub(crate) fn bad(self, what: impl Into<String>) -> Error {
        Error::invalid(what.into()).advise(self.example)
    }

    /// Parses a URL with `read`. If an unescaped `/`, `?` or `#` may have split a secret, the error quotes no
    /// part of the URL.
    ///
    /// # Errors
    /// Those of `read`, and `Invalid` for a stray character.
    pub(crate) fn read<T>(self, url: &str, read: impl FnOnce() -> Result<T>) -> Result<T> {
        if let Some(what) = stray_character(url) {
            return Err(Error::invalid(what).advise(stray_advice(url)));
        }
        let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
        let may_be_cut = rest.find(['/', '?', '#']).is_some_and(|end| rest[end..].contains('@'));
        read().map_err(|error| {
            if !may_be_cut {
                return error;
            }
            let secret = self.secret;
            let what =
                format!("cannot parse the URL: an @ follows a / ? or #, which may be part of the {secret}");
            Error::new(error.kind(), what)
                .advise(format!("in a {secret} write # as %23, / as %2F, ? as %3F and @ as %40"))
        })
    }

    /// A part of the URL in a form that is safe to quote in an error.
    pub(crate) fn shown(self, text: &str) -> String {
        if text.contains('@') || lossily_decoded(text).to_ascii_lowercase().contains("password=") {
            return format!("(not shown, as it may be part of the {})", self.secret);
        }
        Escaped(text.as_bytes()).to_string()
    }

    /// Percent-decodes a part, which must yield UTF-8. Unlike in form data, `+` is not a space.
    pub(crate) fn decoded(self, text: &str, part: &str) -> Result<String> {
        String::from_utf8(percent_decode_str(text).collect())
            .map_err(|_| self.bad(format!("the {part} is not valid UTF-8 when percent-decoded")))
    }

    /// The host and port. The host is normalized, because a ring hashes it and a quorum must not count one
    /// server twice.
    pub(crate) fn host_of(self, url: &Url, default_port: u16) -> Result<(String, u16)> {
        let host = match url.host() {
            Some(url::Host::Ipv6(address)) => address.to_string(),
            Some(host) => self.decoded(&host.to_string(), "host")?.to_ascii_lowercase(),
            None => return Err(self.bad("the host is missing")),
        };
        Ok((host, url.port().unwrap_or(default_port)))
    }

    /// Passes each query parameter to `take`, undecoded. Rejects duplicates.
    pub(crate) fn parameters(
        self,
        query: &str,
        mut take: impl FnMut(&str, &str) -> Result<()>,
    ) -> Result<()> {
        let mut seen = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            if seen.contains(&key) {
                return Err(self.bad(format!("the parameter {} appears twice", self.shown(key))));
            }
            seen.push(key);
            take(key, value)?;
        }
        Ok(())
    }

    /// Parses a non-empty file path.
    pub(crate) fn file(self, text: &str, part: &str) -> Result<PathBuf> {
        if text.is_empty() {
            return Err(self.bad(format!("{part} names no file")));
        }
        self.decoded(text, part).map(PathBuf::from)
    }

    /// Parses a duration such as `250ms`, `1.5s` or `1m30s`. The stores count whole milliseconds.
    pub(crate) fn duration(self, text: &str, part: &str) -> Result<Duration> {
        // The parser's own message could quote a part of a secret.
        let fault = match parse_duration(text) {
            Ok(span) if span.subsec_nanos().is_multiple_of(1_000_000) => return Ok(span),
            Ok(_) => "is not a whole number of milliseconds",
            Err(_) => "is not a duration",
        };
        Err(self.bad(format!("the {part} {} {fault}: write 250ms, 2s or 1m", self.shown(text))))
    }

    /// Parses a `connect_timeout`: seconds as other clients write them, or a duration. 0 selects the default.
    pub(crate) fn connect_timeout(self, text: &str) -> Result<Option<Duration>> {
        // The largest integer, written for "no limit", has more milliseconds than `duration` accepts.
        let millis = || text.strip_suffix("ms")?.parse().ok().map(Duration::from_millis);
        let span = seconds(text).or_else(millis).or_else(|| self.duration(text, "connect_timeout").ok());
        let span =
            span.ok_or_else(|| self.bad("connect_timeout is a number of seconds, such as 10 or 10s"))?;
        Ok(Some(span.min(MAX_TIMEOUT)).filter(|span| !span.is_zero()))
    }

    pub(crate) fn check_prefix_length(self, prefix: &[u8]) -> Result<()> {
        if prefix.len() <= MAX_PREFIX_BYTES {
            return Ok(());
        }
        Err(self
            .bad(format!("the prefix has {} bytes, at most {MAX_PREFIX_BYTES} are allowed", prefix.len())))
    }

    /// Checks the range of a request timeout.
    pub(crate) fn timeout(self, span: Duration) -> Result<Duration> {
        if (Duration::from_millis(1)..=MAX_TIMEOUT).contains(&span) {
            return Ok(span);
        }
        Err(self.bad(format!("the timeout {span:?} is out of range: 1 ms to 10 minutes")))
    }
}

/// `host:port`, with brackets around an IPv6 address.
pub(crate) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Parses a number of seconds without a unit, such as `5` or `2.5`.
pub(crate) fn seconds(text: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(text.parse().ok()?).ok()
}

pub(crate) fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

/// Reads a credential from the environment, without the trailing newline that secret files often have.
pub(crate) fn login_variable(name: &str) -> Option<String> {
    let text = std::env::var(name).ok()?;
    Some(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Percent-decodes a part in order to search it.
pub(crate) fn lossily_decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Asserts that a URL is invalid, and that the error names `part` but not the secret `hunter2`.
#[cfg(test)]
pub(crate) fn assert_invalid(parsed: Result<impl fmt::Debug>, url: &str, part: &str) {
    let error = parsed.expect_err(url);
    let text = format!("{error} {error:?}");
    assert_eq!(error.kind(), crate::types::ErrorKind::Invalid, "{url}");
    assert!(text.contains(part) && !text.contains("hunter2"), "{url}: {text}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::arbitrary::{check, is_printable, mutated_text, number};

    const FORM: UrlSyntax = UrlSyntax { example: "x://host", secret: "password" };

    #[test]
    fn only_valid_percent_escapes_are_decoded() {
        for (text, expected) in [
            ("a%20b", "a b"),
            ("a+b&c=d", "a+b&c=d"),
            ("%C3%a9", "é"),
            ("%", "%"),
            ("%4", "%4"),
            ("%zz", "%zz"),
        ] {
            assert_eq!(FORM.decoded(text, "prefix").unwrap(), expected);
        }
        assert!(FORM.decoded("%ff", "prefix").unwrap_err().to_string().contains("not valid UTF-8"));
    }

    #[test]
    fn durations_need_a_known_unit() {
        let millis = |text| FORM.duration(text, "timeout").ok().map(|span| span.as_millis());
        assert_eq!(["250ms", "2s", "1m", "0s"].map(millis), [250, 2000, 60_000, 0].map(Some));
        assert_eq!(["1.5s", "1m30s", "1h"].map(millis), [1500, 90_000, 3_600_000].map(Some));
        assert_eq!(["", "2", "s", "-1s", "10M", "500us", "999999999999999999m"].map(millis), [None; 7]);
        assert_invalid(
            FORM.duration("5hunter2@h", "timeout"),
            "x://u:p?timeout=5hunter2@h",
            "not a duration",
        );
        assert_eq!(FORM.connect_timeout("9223372036854775807ms").unwrap(), Some(MAX_TIMEOUT));
        for (span, fits) in [(0, false), (1, true), (600_000, true), (600_001, false)] {
            assert_eq!(FORM.timeout(Duration::from_millis(span)).is_ok(), fits, "{span}");
        }
    }

    #[test]
    fn possible_secrets_are_not_shown() {
        assert_eq!(FORM.shown("a\u{1b}b"), "a\\u{1b}b");
        assert!(!FORM.shown("hunter2@h").contains("hunter2"));
        assert_eq!(format!("{:?}", Secret::new("hunter2".into())), "(secret)");
        let error = FORM.parameters("a=1&b@=2&b@=3", |_, _| Ok(())).unwrap_err();
        assert!(error.to_string().contains("appears twice") && !error.to_string().contains("b@"), "{error}");
        let mut seen = Vec::new();
        let take = |key: &str, value: &str| {
            seen.push(format!("{key}:{value}"));
            Ok(())
        };
        FORM.parameters("a=1=2&&b", take).unwrap();
        assert_eq!(seen, ["a:1=2", "b:"]);
    }

    #[test]
    fn url_duration_is_parsed_exactly_or_rejected() {
        check(3_000, |random| {
            let (unit, millis) = random.choice([("ms", 1), ("s", 1_000), ("m", 60_000)]).unwrap();
            let count = number(random) % (1 << 40);
            let text = format!("{count}{unit}");
            assert_eq!(
                FORM.duration(&text, "timeout").unwrap(),
                Duration::from_millis(count * millis),
                "{text}"
            );
            if let Err(error) = FORM.duration(&mutated_text(random, &text), "timeout") {
                assert!(is_printable(&error.to_string()), "{error:?}");
            }
        });
    }
}
