//! Parses configuration files.

use std::ops::Range;
use std::path::Path;
use std::{fs, io};

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::settings::{Configured, Origin, SETTINGS, Setting, ValueKind};
use super::validate::validate;
use crate::output::text::escaped;

/// Reads and validates a file. It may be missing unless the user named it.
pub(super) fn read(path: &Path, is_named: bool) -> Result<Vec<Configured>, String> {
    let shown = escaped(&path.to_string_lossy());
    if !is_rereadable(path) {
        return Err(format!(
            "{shown}: not a regular file; the configuration is read twice, so it cannot be a pipe"
        ));
    }
    let text = match leasehold::internal::read_text(path) {
        Ok(text) => text,
        Err(error) if is_missing(&error) && !is_named => return Ok(Vec::new()),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(format!("{shown}: the file is not in UTF-8; save it in that encoding"));
        }
        // Ignoring the file could select a different store than other hosts use.
        Err(error) => return Err(format!("{shown}: {error}")),
    };
    parse(path, &text)
}

pub(crate) fn parse(path: &Path, text: &str) -> Result<Vec<Configured>, String> {
    let file = File { path, text };
    // Never quote the line, which may contain a password.
    let table = DeTable::parse(text)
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

struct File<'a> {
    path: &'a Path,
    text: &'a str,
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
        (ValueKind::Boolean, DeValue::Boolean(value)) => Some(vec![value.to_string()]),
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::arbitrary::{check, mutated, text};

    #[test]
    fn configuration_round_trips() {
        check(40, |random| {
            let [label, team] = [(); 2].map(|()| text(random, "a é=#\"'\\\n-", 8));
            let (ttl, code) = (format!("{}s", random.u32(1..)), random.u8(1..).to_string());
            let (quoted_label, quoted_team) = (json!(label), json!(team));
            let lines = [
                "[run]".to_owned(),
                format!("conflict-exit-code = {code}"),
                format!("label = {quoted_label} # a comment"),
                format!("meta.team = {quoted_team}"),
                format!("ttl = '{ttl}'"),
            ];
            let mut found =
                parse(Path::new("f"), &lines.join(random.choice(["\n", "\r\n"]).unwrap())).unwrap();
            found.sort_by_key(|found| found.setting.key);
            let found: Vec<_> =
                found.iter().map(|found| format!("{} {}", found.origin, found.values[0])).collect();
            assert_eq!(
                found,
                [
                    format!("f:2 {code}"),
                    format!("f:3 {label}"),
                    format!("f:4 team={team}"),
                    format!("f:5 {ttl}")
                ]
            );
        });
    }

    #[test]
    fn damaged_configuration_is_valid_or_rejected_with_its_line() {
        check(600, |random| {
            let setting = random.choice(SETTINGS).unwrap();
            let section = if setting.is_global() { "" } else { "[run]\n" };
            let (key, value) = setting.example.split_once(" = ").unwrap();
            let key = if random.u8(..4) == 0 { json!(mutated(random, key)).to_string() } else { key.into() };
            let text = mutated(random, &format!("{section}{key} = {value}\n"));
            match parse(Path::new("f"), &text) {
                Ok(found) => {
                    for Configured { setting, values, .. } in found {
                        assert_eq!(validate(setting, &values), Ok(()), "{text:?}");
                    }
                }
                Err(error) => {
                    let line = error.split(':').nth(1).unwrap().parse().unwrap();
                    assert!((1..=text.split('\n').count()).contains(&line), "{text:?}: {error}");
                    assert!(!error.contains(char::is_control), "{text:?}: {error:?}");
                }
            }
        });
    }
}
