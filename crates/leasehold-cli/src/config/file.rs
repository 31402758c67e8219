//! Parses configuration files.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{Configured, Origin, SETTINGS, STORE, Setting, Settings, ValueKind, validate};
use crate::child;
use crate::status::log;
use crate::view::escaped;

const SYSTEM_FILE: &str = "/etc/leasehold/config.toml";
const VARIABLE: &str = "LEASEHOLD_CONFIG";

/// The configuration files to read.
#[derive(Clone, Debug)]
pub(crate) struct Sources {
    /// In order of precedence.
    pub(crate) files: Vec<PathBuf>,
    /// Whether the user named the file, in which case it must exist.
    pub(crate) named: bool,
}

impl Sources {
    pub(super) fn of(matches: &ArgMatches) -> Result<Self, String> {
        // Clap propagates a global flag that follows the subcommand.
        Self::for_flag(matches.get_one::<PathBuf>("config").map(PathBuf::as_path))
    }

    /// The file named by the flag or the environment; by default, the user and system files.
    pub(crate) fn for_flag(flag: Option<&Path>) -> Result<Self, String> {
        let named = match (flag, std::env::var_os(VARIABLE)) {
            (Some(path), _) => Some(path.to_owned()),
            (None, Some(path)) if path.is_empty() => {
                return Err(format!("{VARIABLE} is empty: set it or unset it"));
            }
            (None, path) => path.map(PathBuf::from),
        };
        if let Some(path) = named {
            return Ok(Self { files: vec![path], named: true });
        }
        let user = user_directory(
            std::env::var_os("XDG_CONFIG_HOME").as_deref(),
            std::env::var_os("HOME").as_deref(),
        );
        let user = user.map(|directory| directory.join("leasehold/config.toml"));
        Ok(Self { files: user.into_iter().chain([PathBuf::from(SYSTEM_FILE)]).collect(), named: false })
    }
}

/// The user's configuration directory. Relative paths are ignored, as the XDG specification requires.
fn user_directory(xdg: Option<&OsStr>, home: Option<&OsStr>) -> Option<PathBuf> {
    let absolute = |path: &OsStr| Some(PathBuf::from(path)).filter(|path| path.is_absolute());
    xdg.and_then(absolute).or_else(|| home.and_then(absolute).map(|home| home.join(".config")))
}

/// Reads and validates a file. It may be missing unless the user named it.
pub(super) fn read(path: &Path, is_named: bool) -> Result<Vec<Configured>, String> {
    let shown = escaped(&path.to_string_lossy());
    if !is_rereadable(path) {
        return Err(format!(
            "{shown}: not a regular file; the configuration is read twice, so it cannot be a pipe"
        ));
    }
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if is_missing(&error) && !is_named => return Ok(Vec::new()),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(format!("{shown}: the file is not in UTF-8; save it in that encoding"));
        }
        // Ignoring the file could select a different store than other hosts use.
        Err(error) => return Err(format!("{shown}: {error}")),
    };
    let file = File { path, text: &text };
    // Never quote the line, which may contain a password.
    let table = DeTable::parse(&text)
        .map_err(|error| file.error_at(&error.span().unwrap_or(0..0), error.message()))?;
    let mut found = Vec::new();
    for (key, value) in table.get_ref() {
        match (&**key.get_ref(), value.get_ref()) {
            ("run", DeValue::Table(section)) => {
                for (key, value) in section {
                    found.push(file.setting(key, &format!("run.{}", key.get_ref()), value)?);
                }
            }
            ("run", other) => {
                return Err(file.error_at(
                    &key.span(),
                    &format!("run must be a section, [run], not {}", type_name(other)),
                ));
            }
            (name, _) => found.push(file.setting(key, name, value)?),
        }
    }
    Ok(found)
}

/// Whether two processes would read the same content. Directories and inaccessible paths pass, and fail later
/// with a better message. This does not open the file, which would block on a FIFO.
fn is_rereadable(path: &Path) -> bool {
    let is_null = || fs::canonicalize(path).is_ok_and(|path| path == Path::new("/dev/null"));
    fs::metadata(path).map_or(true, |found| found.is_file() || found.is_dir() || is_null())
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

struct File<'type_name> {
    path: &'type_name Path,
    text: &'type_name str,
}

impl File<'_> {
    fn line(&self, span: &Range<usize>) -> usize {
        self.text.bytes().take(span.start).filter(|&byte| byte == b'\n').count() + 1
    }

    fn error_at(&self, at: &Range<usize>, what: &str) -> String {
        format!("{}:{}: {}", escaped(&self.path.to_string_lossy()), self.line(at), escaped(what.trim_end()))
    }

    fn setting<K>(
        &self,
        key: &Spanned<K>,
        name: &str,
        value: &Spanned<DeValue<'_>>,
    ) -> Result<Configured, String> {
        let at = key.span();
        let Some(setting) = SETTINGS.iter().find(|setting| setting.key == name) else {
            let known: Vec<&str> = SETTINGS.iter().map(|setting| setting.key).collect();
            return Err(self.error_at(
                &at,
                &format!("there is no setting {name}; the settings are {}", known.join(", ")),
            ));
        };
        let values = values(setting, value.get_ref()).ok_or_else(|| {
            let what = type_name(value.get_ref());
            self.error_at(&at, &format!("{name} is {what}; expected something like {}", setting.example))
        })?;
        validate(setting, &values).map_err(|why| self.error_at(&at, &format!("{name}: {why}")))?;
        Ok(Configured { setting, values, origin: Origin::File(self.path.to_owned(), self.line(&at)) })
    }
}

/// Converts a value to command-line syntax; `None` if it has the wrong type.
fn values(setting: &Setting, value: &DeValue<'_>) -> Option<Vec<String>> {
    match (setting.kind, value) {
        (ValueKind::Text, DeValue::String(text)) => Some(vec![text.to_string()]),
        (ValueKind::Number, DeValue::Integer(number)) => {
            let number = i64::from_str_radix(number.as_str(), number.radix()).ok()?;
            Some(vec![number.to_string()])
        }
        (ValueKind::Pairs, DeValue::Table(pairs)) => pairs
            .iter()
            .map(|(key, value)| match value.get_ref() {
                // A key containing = would be split in the wrong place.
                DeValue::String(text) if !key.get_ref().contains('=') => {
                    Some(format!("{}={text}", key.get_ref()))
                }
                _ => None,
            })
            .collect(),
        _ => None,
    }
}

fn type_name(value: &DeValue<'_>) -> String {
    match value {
        DeValue::Table(_) => "an unexpected table".to_owned(),
        DeValue::Array(_) | DeValue::Integer(_) => format!("an {}", value.type_str()),
        _ => format!("a {}", value.type_str()),
    }
}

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
        for (code, byte) in
            [("%25", "%"), ("%3A", ":"), ("%3a", ":"), ("%2F", "/"), ("%2f", "/"), ("%40", "@")]
        {
            plain = plain.replace(code, byte);
        }
    }
    [url, &plain].into_iter().any(|url| {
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
    fn user_directory_follows_xdg_rules() {
        let directory =
            |xdg: Option<&str>, home: Option<&str>| user_directory(xdg.map(OsStr::new), home.map(OsStr::new));
        assert_eq!(directory(Some("/x"), Some("/h")), Some("/x".into()));
        for xdg in [None, Some(""), Some("x")] {
            assert_eq!(directory(xdg, Some("/h")), Some("/h/.config".into()));
            assert_eq!(directory(xdg, Some("h")), None);
            assert_eq!(directory(xdg, None), None);
        }
    }

    #[test]
    fn passwords_are_detected_in_every_kind_of_url() {
        for url in [
            "redis://:p@h",
            "redis://u:p@h:1/2",
            "consul://:token@h",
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
            "memory:",
        ] {
            assert!(!has_password(url), "{url}");
        }
    }
}
