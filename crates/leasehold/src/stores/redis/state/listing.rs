//! Keeps the index between the pages of a listing. Redis sorts it by expiry, so each page would need all of it.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::types::Name;

/// For how long after it was read an index serves further pages.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The latest listing that has not reached its end.
#[derive(Debug, Default)]
pub(crate) struct Listing(Mutex<Option<Names>>);

/// The entries of an index that have a prefix, and come after a name.
#[derive(Debug)]
pub(crate) struct Names {
    index: Vec<u8>,
    prefix: Vec<u8>,
    after: Option<Name>,
    sorted: BTreeSet<Name>,
    read_at: Instant,
}

impl Names {
    pub(crate) fn new(index: &[u8], prefix: &[u8], after: Option<&Name>, sorted: BTreeSet<Name>) -> Self {
        Self {
            index: index.into(),
            prefix: prefix.into(),
            after: after.cloned(),
            sorted,
            read_at: clock::now(),
        }
    }
}

impl Listing {
    /// The names for a page that goes beyond the previous one. A first page never gets any.
    pub(crate) fn resume(&self, index: &[u8], prefix: &[u8], after: Option<&Name>) -> Option<Names> {
        let mut names = locked(&self.0).take()?;
        let continues = names.index == index && names.prefix == prefix && after > names.after.as_ref();
        let after = after.filter(|_| continues && clock::now().since(names.read_at) < MAX_AGE)?;
        while names.sorted.first().is_some_and(|first| first <= after) {
            names.sorted.pop_first();
        }
        names.after = Some(after.clone());
        Some(names)
    }

    /// Returns up to `limit + 1` names, and keeps them all if another page follows.
    pub(crate) fn page(&self, names: Names, limit: usize) -> BTreeSet<Name> {
        let page: BTreeSet<_> = names.sorted.iter().take(limit.saturating_add(1)).cloned().collect();
        if page.len() > limit {
            *locked(&self.0) = Some(names);
        }
        page
    }
}
