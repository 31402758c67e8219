//! Warns about passwords in world-readable files.

use super::settings::{Configured, Origin, STORE, Settings};
use crate::child;
use crate::output::log;
use crate::output::text::escaped;

/// Warns if the store's password comes from a world-readable file.
pub(crate) fn warn_if_password_exposed(settings: &Settings) {
    let Some(Configured { values, origin: origin @ Origin::File(path, _), .. }) = settings.get(STORE) else {
        return;
    };
    if values.iter().any(|url| has_password(url)) && child::is_world_readable(path) {
        let shown = escaped(&path.to_string_lossy());
        log(&format!(
            "{origin}: the store has a password, and the file is world-readable: chmod o-r {shown}"
        ));
    }
}

/// Whether the URL, or one nested in it, contains a password.
fn has_password(url: &str) -> bool {
    // Node URLs are query parameters, so each level of nesting may add a layer of percent-encoding.
    let mut plain = url.to_owned();
    for _ in 0..3 {
        for (code, byte) in [
            ("%25", "%"),
            ("%3A", ":"),
            ("%3a", ":"),
            ("%2F", "/"),
            ("%2f", "/"),
            ("%40", "@"),
            ("%3D", "="),
            ("%3d", "="),
            ("%3F", "?"),
            ("%3f", "?"),
            ("%26", "&"),
        ] {
            plain = plain.replace(code, byte);
        }
    }
    let has_value = |key: &str| plain.split(key).skip(1).any(|value| value.starts_with(|c| c != '&'));
    let is_parameter = ["password=", "?pass=", "&pass=", "?auth=", "&auth="].into_iter().any(has_value);
    is_parameter
        || [url, &plain].into_iter().any(|url| {
            url.split("://").skip(1).any(|rest| {
                let authority = rest.split(['/', '?', '#', '&']).next().unwrap_or_default();
                let login = authority.rsplit_once('@').map_or("", |(login, _)| login);
                login.split_once(':').is_some_and(|(_, password)| !password.is_empty())
            })
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_detected_in_every_kind_of_url() {
        for url in [
            "redis://:p@h",
            "redis://u:p@h:1/2",
            "consul://:token@h",
            "redis://h?auth=p",
            "ring:?node=unix:///s%3Fdb=1%26pass=p",
            "jdbc:postgresql://h/d?password=p",
            "ring:?node=postgres://h/d%3Fpassword%3Dp",
            "etcd://u:p%2F@a,b/x",
            "quorum:?node=redis://a&node=redis://u:p@b",
            "quorum:?node=redis%3A%2F%2Fu%3Ap%40b",
            "quorum:?node=ring:%3Fnode=redis%253A%252F%252Fu%253Ap%2540b",
        ] {
            assert!(has_password(url), "{url}");
        }
        for url in [
            "redis://h:6379/0",
            "redis://u@h",
            "redis://u:@h",
            "sqlite:/a@b:c",
            "etcd://a:1,b:2/x@y",
            "postgres://h/d?password=&password_file=f",
            "postgres://h/d?require_auth=md5",
            "memory:",
        ] {
            assert!(!has_password(url), "{url}");
        }
    }
}
