//! Splits a URL into parameters with libpq's names.

use std::collections::BTreeMap;

use super::vocabulary::VOCABULARY;
use crate::store::connect::address::{UrlSyntax, non_empty};
use crate::store::connect::schemes::is_postgres;
use crate::store::connect::vocabulary::{Term, with_brackets};
use crate::types::{Error, Result};

pub(super) const FORM: UrlSyntax = UrlSyntax {
    example: "postgres://[user[:password]@]host[:port][,host[:port]...]/database\
              [?sslmode=verify-full&lock_schema=NAME&timeout=2s]; \
              see \"Connecting to PostgreSQL\" in the manual",
    secret: "password",
};

/// The spellings of the application's search path.
pub(super) const SEARCH_PATHS: &[&str] = &["search_path", "currentSchema", "schema"];

#[derive(Default)]
pub(super) struct Parameters {
    /// Decoded and not empty.
    values: BTreeMap<&'static str, String>,
    /// The environment variables that supplied some of them.
    variables: BTreeMap<&'static str, &'static str>,
}

impl Parameters {
    /// Returns the parameters, and the undecoded hosts before the path.
    pub(super) fn parse(url: &str) -> Result<(Self, &str)> {
        let (scheme, rest) =
            url.split_once("://").ok_or_else(|| FORM.bad("the PostgreSQL URL has no ://"))?;
        let scheme = scheme.to_ascii_lowercase();
        // Unlike libpq, JDBC and the frameworks read the query as form data.
        let plus = match scheme.split_once('+').unwrap_or((&scheme, "")) {
            ("postgres" | "postgresql", "") => "+",
            (_, "ssl" | "tls") => return Err(FORM.bad("TLS is selected by sslmode, not by the scheme")),
            ("jdbc:postgresql", "") => " ",
            (name, _) if is_postgres(name) => " ",
            _ => return Err(FORM.bad("the scheme is not postgres, postgresql or jdbc:postgresql")),
        };
        if rest.contains('#') {
            return Err(FORM.bad("a # starts a URL fragment: write it as %23"));
        }
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = address.split_once('/').unwrap_or((address, ""));
        if path.contains(['@', '/', '&', '=']) {
            return Err(FORM.bad("the database name contains one of @ / & =: is the ? missing?"));
        }
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        if password.is_empty() && FORM.decoded(user, "user")?.contains(':') {
            return Err(Error::invalid("the user name contains %3A, which a password may follow")
                .advise("write a plain : before the password, or pass such a name as ?user=NAME"));
        }
        let mut parameters = Self::default();
        for (key, value) in [("user", user), ("password", password), ("dbname", path)] {
            parameters.insert(key, value)?;
        }
        parameters.read_query(&query.replace('+', plus))?;
        Ok((parameters, hosts))
    }

    fn read_query(&mut self, query: &str) -> Result<()> {
        let mut follows_password = false;
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            // For JDBC, a bare `ssl` is true.
            let (key, value) =
                pair.split_once('=').unwrap_or((pair, if pair == "ssl" { "true" } else { "" }));
            if value.contains('@') && !matches!(key, "user" | "username" | "password") {
                return Err(FORM.bad("write an @ in a parameter as %40"));
            }
            let is_joined = value.contains('?') || value.to_lowercase().contains("password=");
            if VOCABULARY.hides_parameter(value, &[';']) || (is_joined && key != "password") {
                return Err(FORM.bad("a parameter contains another one: separate them with &"));
            }
            match VOCABULARY.translate(FORM, key, value)? {
                Term::Read(name)
                    if value.is_empty() && name != "password" && !SEARCH_PATHS.contains(&name) =>
                {
                    return Err(FORM.bad(format!("the parameter {name} has no value")));
                }
                Term::Read("options[]") => {
                    let setting = setting_of(key).ok_or_else(|| unknown(key, follows_password))?;
                    self.add_setting(&setting, value)?;
                }
                Term::Read(name @ ("role" | "synchronous_commit")) => self.add_setting(name, value)?,
                // No option begins with a +, so this is form data.
                Term::Read("options") if value.contains("-c+") => {
                    self.insert("options", &value.replace('+', " "))?;
                }
                Term::Read(name @ ("ssl" | "sslmode")) => self.insert(name, &value.to_ascii_lowercase())?,
                Term::Read(name) => self.insert(name, value)?,
                Term::Ignored => {}
                Term::Unknown => return Err(unknown(key, follows_password)),
            }
            follows_password |= key == "password";
        }
        Ok(())
    }

    /// Adds a setting of the server to `options`, in which spaces separate the arguments.
    fn add_setting(&mut self, name: &str, value: &str) -> Result<()> {
        let mut option = format!("-c {name}=");
        for c in FORM.decoded(value, "options")?.chars() {
            if c == '\\' || c.is_whitespace() {
                option.push('\\');
            }
            option.push(c);
        }
        self.insert("options", &option.replace('%', "%25"))
    }

    fn insert(&mut self, key: &'static str, value: &str) -> Result<()> {
        let Some(value) = non_empty(FORM.decoded(value, key)?) else { return Ok(()) };
        if value.contains('\0') {
            return Err(FORM.bad(format!("the {key} contains a zero byte")));
        }
        if key != "password" && value.to_lowercase().contains("password=") {
            return Err(FORM.bad(format!("the {key} contains a password: do not encode the ? & = around it")));
        }
        let value = match self.values.remove(key) {
            None => value,
            // SQLAlchemy's form for several hosts.
            Some(earlier) if key == "host" => format!("{earlier},{value}"),
            Some(earlier) if key == "options" => format!("{earlier} {value}"),
            Some(_) => return Err(FORM.bad(format!("the parameter {key} appears twice"))),
        };
        self.values.insert(key, value);
        Ok(())
    }

    /// Sets a parameter from an environment variable, unless it has a value.
    pub(super) fn or_insert(&mut self, key: &'static str, variable: &'static str, value: Option<String>) {
        if let (None, Some(value)) = (self.get(key), value) {
            self.values.insert(key, value);
            self.variables.insert(key, variable);
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        debug_assert!(VOCABULARY.reads(key), "{key}");
        self.values.get(key).map(String::as_str)
    }

    /// The name by which the user has set a parameter, for errors.
    pub(super) fn label<'a>(&self, key: &'a str) -> &'a str {
        self.variables.get(key).copied().unwrap_or(key)
    }

    /// Returns a parameter that must have one of the `allowed` values.
    pub(super) fn one_of(&self, key: &str, allowed: &[&str]) -> Result<Option<&str>> {
        match self.get(key) {
            Some(value) if !allowed.contains(&value) => {
                Err(FORM.bad(format!("{} must be one of: {}", self.label(key), allowed.join(", "))))
            }
            value => Ok(value),
        }
    }
}

/// The `NAME` in sqlx's `options[NAME]`.
fn setting_of(key: &str) -> Option<String> {
    let key = with_brackets(key);
    let name = key.strip_prefix("options[")?.strip_suffix(']')?;
    let is_valid = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.".contains(&b));
    is_valid.then(|| name.to_owned())
}

fn unknown(key: &str, follows_password: bool) -> Error {
    if follows_password || !key.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b)) {
        return Error::invalid("unknown parameter (not shown, as it may be part of the password)")
            .advise("put the password last, and write an & in it as %26");
    }
    FORM.bad(format!("unknown parameter {key}"))
}
