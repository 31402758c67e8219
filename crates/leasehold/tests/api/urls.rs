//! Store URLs: arbitrary input is parsed or rejected, and no message reveals a password.

use fastrand::Rng;
use leasehold::{Connector, ErrorKind};

const SCHEMES: [&str; 13] = [
    "redis",
    "rediss",
    "valkey",
    "valkeys",
    "redis+sentinel",
    "rediss+sentinel",
    "redis+cluster",
    "postgres",
    "jdbc:postgresql",
    "etcd",
    "etcds",
    "consul",
    "consuls",
];

/// URL fragments, and text that ends up in URLs by mistake.
const PIECES: &[&str] = &[
    "://",
    ":",
    "/",
    "?",
    "#",
    "@",
    "&",
    "=",
    "%",
    "%4",
    "%40",
    "%ff",
    "%00",
    ",",
    "[",
    "]",
    "[::1]",
    "host",
    "db.example",
    "6379",
    "70000",
    "0",
    "prefix=",
    "timeout=2s",
    "ca=/x",
    "fingerprint=ab",
    "cert=",
    "sentinel_password=",
    "node=",
    "host=",
    "port=",
    "hostaddr=",
    "sslmode=",
    "require",
    "192.0.2.1",
    "/.s.PGSQL.",
    "ring:",
    "quorum:?",
    "sqlite:",
    "memory:",
    "~/",
    "$",
    " ",
    "\r",
    "\u{feff}",
    "\u{1f512}",
    "é",
];

fn one_of<T: Copy>(random: &mut Rng, all: &[T]) -> T {
    all[random.usize(..all.len())]
}

/// Up to `max` random characters from `letters`.
fn some_of(random: &mut Rng, letters: &str, max: usize) -> String {
    let letters: Vec<char> = letters.chars().collect();
    (0..random.usize(..=max)).map(|_| one_of(random, &letters)).collect()
}

/// Every byte percent-encoded.
fn encoded(text: &str) -> String {
    text.bytes().fold(String::new(), |encoded, byte| encoded + &format!("%{byte:02X}"))
}

/// The URL's location, or the error that rejects it.
fn describe(url: &str) -> String {
    match Connector::new(url).location() {
        Ok(location) => location.to_string(),
        Err(error) => format!("{error} {error:?}"),
    }
}

#[test]
fn arbitrary_text_is_parsed_or_rejected() {
    let mut random = Rng::with_seed(1);
    for _ in 0..20_000 {
        let mut url = if random.bool() { one_of(&mut random, &SCHEMES).to_owned() } else { String::new() };
        for _ in 0..random.usize(0..12) {
            if random.u8(0..8) == 0 { url.push(random.char(..)) } else { url += one_of(&mut random, PIECES) }
        }
        assert!(std::panic::catch_unwind(|| describe(&url)).is_ok(), "{url:?}");
    }
}

#[test]
fn arbitrary_postgres_parameters_are_rejected_or_give_a_stable_location() {
    let mut random = Rng::with_seed(4);
    let mut accepted = 0;
    for _ in 0..5_000 {
        let mut url = format!("postgres://{}/d?", one_of(&mut random, &["", "h", "a:1,[::1]"]));
        for (key, values) in [
            ("host=", ["H", "b:7", "::1", "/run//pg/"]),
            ("port=", ["1", "5432", "65535", "0"]),
            ("hostaddr=", ["192.0.2.1", "192.0.2.2", "0::1", "h"]),
            ("sslmode=", ["disable", "prefer", "require", "verify-full"]),
        ] {
            if random.bool() {
                let values: Vec<_> = (0..random.usize(1..3)).map(|_| one_of(&mut random, &values)).collect();
                let piece = if random.u8(..3) == 0 { one_of(&mut random, PIECES) } else { "" };
                url = format!("{url}{key}{}{piece}&", values.join(","));
            }
        }
        let parsed = std::panic::catch_unwind(|| Connector::new(&url).location().ok()).expect(&url);
        if let Some(location) = parsed {
            assert_eq!(describe(&location), *location, "{url:?}");
            accepted += 1;
        }
    }
    assert!(accepted > 500, "{accepted}");
}

#[test]
fn errors_never_reveal_a_password() {
    let mut random = Rng::with_seed(2);
    let mut rejected = 0;
    for _ in 0..20_000 {
        let scheme = one_of(&mut random, &SCHEMES);
        let between = [(); 3].map(|()| some_of(&mut random, "/?#@&=:%,7+ ", 2));
        let [first, second, third] = &between;
        // Consul has no users.
        let users: &[&str] = if scheme.starts_with("consul") { &[""] } else { &["", "u", "default"] };
        let user = one_of(&mut random, users);
        let tails = ["", "/0", "/main", "/x/y", "?prefix=a", "?prefix=a@b", "?nonsense=1", ",b", ":x"];
        let tail = one_of(&mut random, &tails);
        let url = format!("{scheme}://{user}:{first}xyzzy{second}plugh{third}@host{tail}");
        // Some of these are valid URLs, with a different host.
        if let Err(error) = Connector::new(&url).location() {
            let message = format!("{error} {error:?}");
            assert!(!message.contains("xyzzy") && !message.contains("plugh"), "{url}: {message}");
            rejected += 1;
        }
    }
    assert!(rejected > 5_000, "{rejected}");
}

#[test]
fn url_parts_round_trip() {
    let mut random = Rng::with_seed(3);
    for _ in 0..2_000 {
        let host = format!("h{}", some_of(&mut random, "abcxyz09", 8));
        let password = format!("p{}", some_of(&mut random, "a1:/?#[]@!$&'()*+,;=% \"é", 8));
        let prefix = format!("p{}", some_of(&mut random, "ab:é-_,;+=& 09", 8));
        let (port, database) = (random.u16(1..), random.u8(1..));
        let login = encoded(&password);
        for (url, location) in [
            (
                format!("redis://u:{login}@{host}:{port}/{database}"),
                format!("redis://{host}:{port}/{database}"),
            ),
            (
                format!(
                    "valkeys+sentinel://:{login}@{host}:{port},b/main/{database}?sentinel_password={login}"
                ),
                format!("rediss+sentinel://{host}:{port},b:26379/main/{database}"),
            ),
            (
                format!("redis+cluster://u:{login}@{host}:{port},b"),
                format!("redis+cluster://{host}:{port},b:6379"),
            ),
            (
                format!("consul://:{login}@{host}:{port}/{}", encoded(&prefix)),
                format!("consul://{host}:{port}/{prefix}"),
            ),
            (
                format!("etcd://u:{login}@{host}:{port},b/{}", encoded(&prefix)),
                format!("etcd://{host}:{port},b:2379/{prefix}"),
            ),
        ] {
            let nested = format!("ring:?node={}", encoded(&url));
            assert_eq!(describe(&nested), format!("ring:?node={location}"), "{url}");
            assert_eq!(describe(&url), location, "{url}");
        }
    }
}

#[test]
fn invisible_character_is_named_instead_of_trimmed() {
    for url in [
        "sqlite:/a.db",
        "sqlite:",
        "memory:",
        "redis://h",
        "redis+unix:///s",
        "redis+sentinel://h/m",
        "redis+cluster://h",
        "postgres://h/app",
        "etcd://h/app",
        "consul://h/app",
        "redis://h?prefix=app",
        "ring:?node=redis://h",
        "quorum:?node=etcd://a&node=etcd://b",
    ] {
        for (character, name) in [
            ("\r", "carriage return"),
            ("\n", "line break"),
            ("\r\n", "carriage return"),
            (" ", "space"),
            ("\t", "tab"),
            ("\"", "quotation mark"),
            ("'", "quotation mark"),
            ("\u{feff}", "U+FEFF"),
        ] {
            let mut malformed = vec![format!("{url}{character}"), format!("{character}{url}")];
            if url.starts_with("ring") {
                malformed.push(format!("{url}{}", encoded(character)));
            }
            for malformed in malformed {
                let error = Connector::new(&malformed).location().expect_err(&malformed);
                assert_eq!(error.kind(), ErrorKind::Invalid);
                assert!(error.to_string().contains(name), "{malformed:?}: {error}");
            }
        }
    }
}

#[test]
fn part_with_a_leading_or_trailing_space_is_rejected() {
    for url in [
        "sqlite: /tmp/a.db",
        "postgres://h/ app",
        "jdbc:postgresql://h/ app",
        "JDBC:postgresql://h/ app",
        "etcd://h/ app",
        "etcd://h/a /b",
        "consul://h/ app",
        "redis:// h",
    ] {
        let error = Connector::new(url).location().expect_err(url);
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("space"), "{url}: {error}");
    }
    for (url, location) in [
        ("sqlite:/my files/ a.db", "sqlite:/my files/ a.db"),
        ("etcd://h/my app/b c", "etcd://h:2379/my app/b c"),
        ("etcd://h/%20app", "etcd://h:2379/ app"),
        ("consul://h/my app", "consul://h:8500/my app"),
        ("consul://h/%20app", "consul://h:8500/ app"),
    ] {
        assert_eq!(describe(url), location);
    }
}

#[test]
fn errors_suggest_the_likely_fix() {
    for (url, part) in [
        ("127.0.0.1:6379", "did you mean redis://127.0.0.1:6379?"),
        ("db.example:7000", "did you mean redis://db.example:7000?"),
        ("[::1]:6379", "did you mean redis://[::1]:6379?"),
        ("localhost:2379", "did you mean etcd://localhost:2379?"),
        ("localhost:8500", "did you mean consul://localhost:8500?"),
        ("redis://default:57?Wc90=3z@host", "write # as %23, / as %2F, ? as %3F"),
        ("consul://:57?Wc90=3z@host", "write # as %23, / as %2F, ? as %3F"),
        ("etcd://root:57?Wc90=3z@host", "write # as %23, / as %2F, ? as %3F"),
        ("host", "try redis://"),
        ("mysql://host", "no store has the scheme mysql:"),
    ] {
        let message = describe(url);
        assert!(message.contains(part) && !message.contains("Wc90"), "{url}: {message}");
    }
}

#[test]
fn sqlite_path_is_made_absolute_or_rejected() {
    let home = std::env::home_dir().unwrap();
    let location = |url: &str| Connector::new(url).location();
    let at = |path: std::path::PathBuf| format!("sqlite:{}", path.display());
    assert_eq!(*location("sqlite:~/a/b.db").unwrap(), at(home.join("a/b.db")));
    assert_eq!(*location("sqlite:~//etc/b.db").unwrap(), at(home.join("etc/b.db")));
    let here = std::env::current_dir().unwrap();
    assert_eq!(*location("sqlite:b.db").unwrap(), at(here.join("b.db")));
    assert_eq!(*location("ring:?node=sqlite:b.db").unwrap(), format!("ring:?node={}", at(here.join("b.db"))));
    for bad in ["~", "~me/b.db", "~b.db", "$HOME/b.db", "/srv/${NAME}.db", "//~/b.db"] {
        let error = location(&format!("sqlite:{bad}")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{bad}: {error}");
    }
    for relative in
        ["sqlite:b.db", "sqlite:./b.db", "sqlite:../b.db", "ring:?node=memory:&node=sqlite%3Ab.db"]
    {
        let error = Connector::new(relative).absolute().location().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{relative}: {error}");
        assert!(error.to_string().contains("is relative"), "{error}");
        assert!(location(relative).is_ok(), "{relative}");
    }
    for absolute in ["sqlite:", "sqlite:/b.db", "sqlite:///b.db", "sqlite:~/b.db", "memory:"] {
        assert!(Connector::new(absolute).absolute().location().is_ok(), "{absolute}");
    }
}
