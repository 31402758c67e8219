//! Looks up URL parameters in a store's table, which also has those of frameworks and other drivers.

use super::address::UrlSyntax;
use crate::types::{Error, Result};

/// What a store does with a parameter.
#[derive(Clone, Copy)]
pub(crate) enum Meaning {
    /// It reads it.
    Read,
    /// It reads it as this other parameter.
    Alias(&'static str),
    /// Nothing. The parameter tunes the application, and affects neither security nor where the locks are.
    Ignored,
    /// Nothing for these values, which ask for what the store does anyway. Others are refused with the advice.
    Only(&'static [&'static str], &'static str),
    /// It refuses it, with this advice.
    Refused(&'static str),
}

/// The ways to write a boolean, in any case.
pub(crate) const TRUE: &[&str] = &["true", "1", "yes", "on"];
pub(crate) const FALSE: &[&str] = &["false", "0", "no", "off"];

pub(crate) fn is_one_of(value: &str, allowed: &[&str]) -> bool {
    allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(value))
}

impl UrlSyntax {
    pub(crate) fn yes_or_no(self, text: &str, part: &str) -> Result<bool> {
        let is_true = is_one_of(text, TRUE);
        if !is_true && !is_one_of(text, FALSE) {
            return Err(self.bad(format!("{part} must be yes or no, not {}", self.shown(text))));
        }
        Ok(is_true)
    }
}

/// The outcome of a lookup.
pub(crate) enum Term {
    /// A parameter to read, by the store's own name for it.
    Read(&'static str),
    Ignored,
    Unknown,
}

/// Rows of names, separated by spaces, and their meaning. `name[]` stands for any `name[KEY]` without a row,
/// and `name-*` for any `name-KEY`.
pub(crate) struct Vocabulary(pub(crate) &'static [(&'static str, Meaning)]);

impl Vocabulary {
    fn find(&self, key: &str) -> Option<(&'static str, Meaning)> {
        let exact = |key: &str| {
            self.0
                .iter()
                .find_map(|(names, meaning)| Some((names.split(' ').find(|it| *it == key)?, *meaning)))
        };
        let key = with_brackets(key);
        exact(&key)
            .or_else(|| exact(&format!("{}[]", key.strip_suffix(']')?.split_once('[')?.0)))
            .or_else(|| exact(&format!("{}-*", key.split_once('-')?.0)))
    }

    /// Looks up an undecoded parameter.
    ///
    /// # Errors
    /// `Invalid` if the store can neither honour nor ignore it.
    pub(crate) fn translate(&self, form: UrlSyntax, key: &str, value: &str) -> Result<Term> {
        let refused = |what: &str, advice: &'static str| {
            Err(Error::invalid(format!("the parameter {what} is not supported")).advise(advice))
        };
        match self.find(key) {
            None => Ok(Term::Unknown),
            Some((name, Meaning::Read) | (_, Meaning::Alias(name))) => Ok(Term::Read(name)),
            Some((_, Meaning::Ignored)) => Ok(Term::Ignored),
            Some((_, Meaning::Only(values, _))) if is_one_of(value, values) => Ok(Term::Ignored),
            Some((name, Meaning::Only(_, advice))) => {
                refused(&format!("{name}={}", form.shown(value)), advice)
            }
            Some((name, Meaning::Refused(advice))) => refused(name, advice),
        }
    }

    /// Whether `value` contains `;KEY=` or the like, for a parameter that must not be ignored.
    pub(crate) fn hides_parameter(&self, value: &str, separators: &[char]) -> bool {
        let keys = value.split(separators).skip(1).filter_map(|pair| Some(pair.split_once('=')?.0));
        keys.filter_map(|key| self.find(key)).any(|(_, meaning)| !matches!(meaning, Meaning::Ignored))
    }

    /// Whether the store reads a parameter by this name.
    pub(crate) fn reads(&self, name: &str) -> bool {
        matches!(self.find(name), Some((_, Meaning::Read)))
    }

    /// Checks that no name has two rows, and that every alias leads to a parameter that is read.
    #[cfg(test)]
    pub(crate) fn assert_consistent(&self) {
        let mut seen = std::collections::BTreeSet::new();
        for (names, meaning) in self.0 {
            assert!(names.split(' ').all(|name| !name.is_empty() && seen.insert(name)), "{names}");
            assert!(!matches!(meaning, Meaning::Alias(name) if !self.reads(name)), "{names}");
        }
    }
}

/// Decodes the brackets in a parameter's name.
pub(crate) fn with_brackets(key: &str) -> String {
    key.replace("%5B", "[").replace("%5b", "[").replace("%5D", "]").replace("%5d", "]")
}
