//! Keeps a password that is in a configuration file out of the environment of cron's jobs. They get the URL without it.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// Names the file from which the cron runner has the password. A job may have another `HOME`, and lacks `--config`.
pub(crate) const CRON_CONFIG: &str = "LEASEHOLD_CRON_CONFIG";

/// What must be encoded in the URL of a node of a quorum or ring.
const IN_NODE: &AsciiSet = &CONTROLS.add(b' ').add(b'?').add(b'&').add(b'#').add(b'%');

/// A valid store's URL without its passwords and tokens, and otherwise unchanged.
pub(crate) fn without_passwords(url: &str) -> String {
    let (url, fragment) = url.split_at(url.find('#').unwrap_or(url.len()));
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let has_nodes = ["quorum:", "ring:"].iter().any(|scheme| address.eq_ignore_ascii_case(scheme));
    let mut parameters = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if has_nodes {
            let node = without_passwords(&percent_decode_str(value).decode_utf8_lossy());
            parameters.push(format!("{key}={}", utf8_percent_encode(&node, IN_NODE)));
        } else if !is_secret(key) {
            parameters.push(pair.to_owned());
        }
    }
    let mark = if parameters.is_empty() { "" } else { "?" };
    format!("{}{mark}{}{fragment}", without_login_password(address), parameters.join("&"))
}

fn is_secret(key: &str) -> bool {
    let key = percent_decode_str(key).decode_utf8_lossy().to_ascii_lowercase();
    key.ends_with("password") || key == "pass" || key == "auth"
}

/// `address` is a URL up to its parameters.
fn without_login_password(address: &str) -> String {
    let Some((scheme, rest)) = address.split_once("://") else { return address.into() };
    let Some(at) = rest[..rest.find('/').unwrap_or(rest.len())].rfind('@') else { return address.into() };
    let (login, hosts) = (&rest[..at], &rest[at + 1..]);
    match login.split_once(':').map_or(login, |(user, _)| user) {
        "" => format!("{scheme}://{hosts}"),
        user => format!("{scheme}://{user}@{hosts}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(all(feature = "postgres", feature = "etcd", feature = "consul", feature = "kubernetes"))]
    fn only_the_passwords_are_removed_from_every_kind_of_url() {
        for (url, expected) in [
            ("redis://:s3cret@h", "redis://h"),
            ("rediss://u:s3:c@ret@h:1/2?prefix=a%3A#insecure", "rediss://u@h:1/2?prefix=a%3A#insecure"),
            ("redis://h?auth=s3cret&grace=9s", "redis://h?grace=9s"),
            ("unix:///run/r.sock?db=1&pass=s3cret", "unix:///run/r.sock?db=1"),
            ("redis://:s3cret@/run/r.sock", "redis:///run/r.sock"),
            ("redis+sentinel://:s3cret@a,b/m?sentinel_password=s3cret", "redis+sentinel://a,b/m"),
            ("redis+cluster://u:s3cret@a,b", "redis+cluster://u@a,b"),
            ("postgres://u:s3cret@a,b/d?lock_schema=s", "postgres://u@a,b/d?lock_schema=s"),
            ("jdbc:postgresql://h/d?user=u&password=s3cret", "jdbc:postgresql://h/d?user=u"),
            ("postgres://u@h/d?password_file=/f", "postgres://u@h/d?password_file=/f"),
            ("etcd://u:s3cret@a,b/app", "etcd://u@a,b/app"),
            ("consul://:s3cret@h/app?dc=eu", "consul://h/app?dc=eu"),
            ("kubernetes://:s3cret@h/ns", "kubernetes://h/ns"),
            (
                "ring:?node=redis://:s3cret@a%3Fprefix=a%2526b&adding=redis://b%3Fauth=s3cret%26db=1",
                "ring:?node=redis://a%3Fprefix=a%2526b&adding=redis://b%3Fdb=1",
            ),
            (
                "quorum:?node=ring:%3Fnode=redis%253A%252F%252Fu%253As3cret%2540b",
                "quorum:?node=ring:%3Fnode=redis://u@b",
            ),
        ] {
            assert_eq!(without_passwords(url), expected);
            let [before, after] = [url, expected].map(|url| leasehold::internal::describe_url(url).unwrap());
            assert_eq!(before, after);
        }
    }
}
