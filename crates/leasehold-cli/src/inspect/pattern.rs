//! Selects locks by prefix or glob pattern.

use std::ffi::OsStr;

use leasehold::admin::{LockView, Query};
use leasehold::store::Name;
use leasehold::{Locks, Result, clock};
use wildmatch::WildMatch;

use super::tracker::Snapshot;
use crate::child;

/// The requested page size. A store may return fewer locks.
const PAGE_SIZE: usize = 2_500;
/// The page size for repeated polling.
const POLL_PAGE_SIZE: usize = 500;

/// Matches the names that start with a text and, if it contains `*` or `?`, those that match it as a glob.
#[derive(Clone, Debug)]
pub(crate) struct Pattern {
    /// The part before the first wildcard, which the store filters by.
    prefix: Vec<u8>,
    text: Vec<u8>,
    glob: Option<WildMatch>,
}

impl Pattern {
    pub(crate) fn new(text: &OsStr) -> Self {
        let bytes = text.as_encoded_bytes();
        match bytes.iter().position(|byte| matches!(byte, b'*' | b'?')) {
            None => Self { prefix: bytes.to_vec(), text: bytes.to_vec(), glob: None },
            Some(at) => Self {
                prefix: bytes[..at].to_vec(),
                text: bytes.to_vec(),
                glob: Some(WildMatch::new(&String::from_utf8_lossy(bytes))),
            },
        }
    }

    /// What all matching names start with.
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    pub(crate) fn has_wildcards(&self) -> bool {
        self.glob.is_some()
    }

    /// Invalid UTF-8 in a name matches only wildcards.
    pub(crate) fn is_match(&self, name: &Name) -> bool {
        name.as_bytes().starts_with(&self.text)
            || self.glob.as_ref().is_some_and(|glob| glob.matches(&String::from_utf8_lossy(name.as_bytes())))
    }

    /// The matching locks that are held.
    pub(crate) async fn list(&self, locks: &Locks) -> Result<Vec<LockView>> {
        Ok(self.scan(locks, PAGE_SIZE).await?.found.into_iter().map(|(_, view)| view).collect())
    }

    /// Like `list`, with the times that a tracker needs.
    pub(crate) async fn snapshot(&self, locks: &Locks) -> Result<Snapshot> {
        self.scan(locks, POLL_PAGE_SIZE).await
    }

    async fn scan(&self, locks: &Locks, limit: usize) -> Result<Snapshot> {
        let (mut found, mut after) = (Vec::new(), None);
        loop {
            let requested_at = clock::now();
            let page = locks.inspect(&Query::Prefix { prefix: self.prefix.clone(), after, limit }).await?;
            let matching = page.items.into_iter().filter(|view| self.is_match(&view.name));
            found.extend(matching.map(|view| (requested_at, view)));
            after = page.next;
            if after.is_none() {
                return Ok(Snapshot { ended: clock::now(), wall: clock::wall(), found });
            }
        }
    }
}

/// Expands wildcards to the matching held locks. The name is taken literally if the store knows such a lock
/// or nothing matches.
pub(crate) async fn expand(locks: &Locks, name: Name) -> Result<Vec<Name>> {
    let pattern = Pattern::new(&child::os_string(name.as_bytes()));
    let is_known = |view: LockView| view.holder.is_some() || view.last_token.is_some();
    if pattern.glob.is_none() || is_known(locks.show(name.as_bytes()).await?) {
        return Ok(vec![name]);
    }
    let names: Vec<_> = pattern.list(locks).await?.into_iter().map(|view| view.name).collect();
    Ok(if names.is_empty() { vec![name] } else { names })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arbitrary::{check, mutated, text};

    fn matching(pattern: &str, names: &[&str]) -> Vec<String> {
        let pattern = Pattern::new(pattern.as_ref());
        let names = names.iter().map(|name| Name::new(name).unwrap());
        // The store applies this filter.
        let names = names.filter(|name| name.as_bytes().starts_with(&pattern.prefix));
        names.filter(|name| pattern.is_match(name)).map(|name| name.to_string()).collect()
    }

    #[test]
    fn pattern_is_a_prefix_unless_it_has_wildcards() {
        let names = ["a", "ab", "a:b", "a:é:c", "a:é:cd", "b"];
        assert_eq!(matching("", &names), names);
        assert_eq!(matching("a:", &names), ["a:b", "a:é:c", "a:é:cd"]);
        assert_eq!(matching("*", &names), names);
        assert_eq!(matching("a:*:c", &names), ["a:é:c"]);
        assert_eq!(matching("a:?:c*", &names), ["a:é:c", "a:é:cd"]);
        assert_eq!(matching("?", &names), ["a", "b"]);
        assert_eq!(matching("*b", &names), ["ab", "a:b", "b"]);
        // No other characters are special.
        assert_eq!(matching("[ab]*", &["[ab]c", "a", "b"]), ["[ab]c"]);
        assert_eq!(matching("{a}:*", &["{a}:1", "a:1"]), ["{a}:1"]);
    }

    #[test]
    fn store_prefix_ends_at_the_first_wildcard() {
        assert_eq!(Pattern::new("tenant:*:x?".as_ref()).prefix, b"tenant:");
        assert_eq!(Pattern::new("?a".as_ref()).prefix, b"");
        assert_eq!(Pattern::new("plain".as_ref()).prefix, b"plain");
    }

    #[test]
    fn wildcards_match_invalid_utf8() {
        let pattern = Pattern::new("a*c".as_ref());
        assert!(pattern.is_match(&Name::new(b"a\xff\xfe\nc").unwrap()));
        assert!(!pattern.is_match(&Name::new(b"a\xff\xfe\nd").unwrap()));
    }

    fn is_glob_match(pattern: &[char], name: &[char]) -> bool {
        match pattern {
            [] => name.is_empty(),
            ['*', rest @ ..] => (0..=name.len()).any(|skipped| is_glob_match(rest, &name[skipped..])),
            [first, rest @ ..] => {
                name.first().is_some_and(|c| first == c || *first == '?') && is_glob_match(rest, &name[1..])
            }
        }
    }

    #[test]
    fn arbitrary_pattern_selects_names_by_prefix_or_glob() {
        check(5_000, |random| {
            let name = format!("a{}", text(random, "aé*?[\\\n", 4));
            let pattern = if random.bool() { text(random, "aé**??", 5) } else { mutated(random, &name) };
            let [glob, characters] = [&pattern, &name].map(|text| text.chars().collect::<Vec<_>>());
            let expected = name.starts_with(&pattern) || is_glob_match(&glob, &characters);
            assert_eq!(!matching(&pattern, &[&name]).is_empty(), expected, "{pattern:?} and {name:?}");
        });
    }
}
