//! Detects characters that end up in a URL by accident: Windows line endings, a secret's trailing newline, or
//! quotes that no shell removed.

/// The advice for a stray character in `url`.
pub(crate) fn stray_advice(url: &str) -> &'static str {
    let scheme = url.trim_start_matches(is_stray).split(':').next().unwrap_or_default();
    if scheme.eq_ignore_ascii_case("sqlite") {
        // SQLite paths are not percent-decoded, so %XX would name a different file.
        return "remove it; if programs already use that path, first stop them all and rename the file, \
                and its -wal if there is one";
    }
    "remove it, or write it as %XX if it is intended"
}

/// Describes the first stray character in a URL. Trimming it would be unsafe: a program that does not trim
/// would use different locks.
pub(crate) fn stray_character(url: &str) -> Option<String> {
    let describe = |c: char| match c {
        '\r' => "a carriage return (was a file saved on Windows?)".to_owned(),
        '\n' => "a line break".to_owned(),
        '\t' => "a tab".to_owned(),
        ' ' => "a space".to_owned(),
        '"' | '\'' | '`' => format!("the quotation mark {c}"),
        c => format!("the character U+{:04X}", u32::from(c)),
    };
    if let Some(control) = url.chars().find(|c| c.is_control()) {
        return Some(format!("the URL contains {}", describe(control)));
    }
    let at_ends = |text: &str| {
        text.chars().next().filter(|&c| is_stray(c)).or(text.chars().next_back().filter(|&c| is_stray(c)))
    };
    if let Some(c) = at_ends(url) {
        return Some(format!("the URL begins or ends with {}", describe(c)));
    }
    let (base, query) = url.split_once('?').unwrap_or((url, ""));
    let values = query.split('&').map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value));
    parts_of(base)
        .chain(values)
        .find_map(at_ends)
        .map(|c| format!("a part of the URL begins or ends with {}", describe(c)))
}

/// The parts to check in a URL without its query: the whole, everything after the scheme, and, if there is a
/// host, the hosts and each path segment. Skips credentials, because a password may contain any character.
fn parts_of(base: &str) -> impl Iterator<Item = &str> {
    let rest = match base.split_once(':') {
        // JDBC's scheme has two parts.
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("jdbc") => rest.split_once(':'),
        split => split,
    };
    let rest = rest.map_or(base, |(_, rest)| rest);
    let parts = rest.strip_prefix("//").filter(|parts| !parts.starts_with('/')).unwrap_or_default();
    let (authority, path) = parts.split_once('/').unwrap_or((parts, ""));
    let hosts = authority.rsplit('@').next();
    [base, rest].into_iter().chain(hosts).chain(path.split('/'))
}

/// Whitespace, quotation marks, and invisible characters such as a byte order mark.
fn is_stray(c: char) -> bool {
    c.is_whitespace()
        || matches!(c, '"' | '\'' | '`' | '\u{ad}' | '\u{feff}')
        || ('\u{200b}'..='\u{200f}').contains(&c)
        || ('\u{2018}'..='\u{201f}').contains(&c)
        || ('\u{2060}'..='\u{2064}').contains(&c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stray_characters_are_named() {
        for (url, part) in [
            ("sqlite:/a.db\r", "carriage return"),
            ("redis://h\n", "line break"),
            ("etcd://h/app\r\n", "carriage return"),
            ("redis://h?prefix=a\r&timeout=1s", "carriage return"),
            ("redis://h\t", "tab"),
            (" redis://h", "space"),
            ("\"redis://h\"", "quotation mark \""),
            ("'redis://h", "quotation mark '"),
            ("redis://h?prefix=\"a\"&timeout=1s", "part of the URL"),
            ("redis://h?prefix= a", "part of the URL"),
            ("etcd://h/app ?timeout=1s", "part of the URL"),
            ("\u{feff}redis://h", "U+FEFF"),
            ("redis://h\u{a0}", "U+00A0"),
            ("\u{201c}redis://h\u{201d}", "U+201C"),
            ("redis://h\0", "U+0000"),
            ("sqlite: /a.db", "part of the URL"),
            ("sqlite:\u{feff}/a.db", "U+FEFF"),
            ("redis://u:p@ h/0", "part of the URL"),
            ("etcd://h/ app", "part of the URL"),
            ("etcd://u:p@h,i/a/b /c", "part of the URL"),
            ("consul://h/\"app\"/b", "quotation mark \""),
        ] {
            let found = stray_character(url).unwrap_or_default();
            assert!(found.contains(part), "{url:?}: {found}");
        }
        for url in [
            "",
            "sqlite:/my files/a b.db",
            "sqlite:/my files/ a.db",
            "redis+unix:///run/ a/redis.sock",
            "etcd://h/my app/a b",
            "consul://h/%20app",
            "redis://'u:p @h/0",
            "redis://:it's\"so@h?prefix=a%0D",
            "redis://h?fingerprint=a b",
            "redis://h?&a",
        ] {
            assert_eq!(stray_character(url), None, "{url}");
        }
    }
}
