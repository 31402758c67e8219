//! Store URLs. Parsing one opens no connection, and no file that it names.
#![no_main]

use leasehold::stores::consul::ConsulConfig;
use leasehold::stores::etcd::EtcdConfig;
use leasehold::stores::kubernetes::KubernetesConfig;
use leasehold::stores::postgres::PostgresConfig;
use leasehold::stores::redis::{ClusterConfig, RedisConfig};
use leasehold::{Connector, ErrorKind};

/// Replaces the first `*` of an input, if that is in a password.
const SECRET: &str = "zqxjkvw";

libfuzzer_sys::fuzz_target!(|url: &str| {
    match url.split_once('*') {
        Some((before, after)) if !url.to_lowercase().contains(SECRET) => check_secret(before, after),
        _ => check(url),
    }
});

fn check(url: &str) {
    match Connector::new(url).location() {
        Ok(location) => {
            let (scheme, rest) = url.split_once(':').expect("a URL has a scheme");
            let upper = Connector::new(format!("{}:{rest}", scheme.to_ascii_uppercase()));
            assert_eq!(upper.location().ok().as_ref(), Some(&location));
            if !location.starts_with("ring:") && !location.starts_with("quorum:") {
                let ring = Connector::new(format!("ring:?node={}", encoded(url))).location();
                assert_eq!(ring.ok().as_deref(), Some(&*format!("ring:?node={location}")));
            }
        }
        Err(error) => {
            let message = error.to_string();
            assert!(matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Rejected), "{error:?}");
            assert!(!message.contains(char::is_control), "{message:?}");
            assert!(message.len() <= 2048 + 8 * url.len(), "{message}");
        }
    }
}

/// Encodes the URL of a node as the manual asks.
fn encoded(url: &str) -> String {
    url.replace('%', "%25").replace('?', "%3F").replace('&', "%26").replace('#', "%23")
}

fn check_secret(before: &str, after: &str) {
    let Some(password) = Password::around(before, after) else { return };
    let url = format!("{before}{SECRET}{after}");
    let hides = |text: String| assert!(!text.to_lowercase().contains(SECRET), "{url} shows as {text}");
    for url in [url.clone(), format!("quorum:?node={}", encoded(&url))] {
        let connector = Connector::new(url);
        match connector.location() {
            Err(error) => hides(format!("{error:?}")),
            Ok(location) if password == Password::Intact => hides(format!("{location} {connector:?}")),
            Ok(_) => {}
        }
    }
    if password == Password::Intact {
        hides(format!("{:?}", RedisConfig::from_url(&url)));
        hides(format!("{:?}", ClusterConfig::from_url(&url)));
        hides(format!("{:?}", EtcdConfig::from_url(&url)));
        hides(format!("{:?}", ConsulConfig::from_url(&url)));
        hides(format!("{:?}", KubernetesConfig::from_url(&url)));
        hides(format!("{:?}", PostgresConfig::from_url(&url)));
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Password {
    /// Nothing shows it.
    Intact,
    /// It has an unescaped separator. No error shows it, but the URL may be valid with another meaning.
    Split,
}

impl Password {
    /// The password that its author sees between these two parts of a URL, if any.
    fn around(before: &str, after: &str) -> Option<Self> {
        let (scheme, rest) = before.split_once("://")?;
        let is_word = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+');
        if !is_word(scheme.strip_prefix("jdbc:").unwrap_or(scheme)) || scheme.eq_ignore_ascii_case("sqlite") {
            return None;
        }
        let of = |text: String, separators: &[char]| {
            Some(if text.contains(separators) { Self::Split } else { Self::Intact })
        };
        if let Some((user, start)) = rest.split_once(':')
            && let Some((end, _)) = after.split_once('@')
            && is_word(user)
        {
            return of(format!("{start}{end}"), &['/', '?', '#']);
        }
        let query = format!("&{}", rest.split_once('?')?.1);
        let (_, start) = query.split_once("&password=").or(query.split_once("&sentinel_password="))?;
        // After `&key=`, it is the value of another parameter.
        if start.split_once('&').is_some_and(|(_, later)| later.contains('=')) {
            return None;
        }
        of(start.to_owned(), &['&', '#'])
    }
}
