//! The paths that the releases of dropped guards have taken to one server.
//!
//! A connection has several paths, and requests on different ones overtake each other. While such a release is
//! unanswered, the later requests for its lock take the same path, and so need not wait for its reply.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crate::clock::collections::{HashMap, remove_and_shrink};
use crate::clock::task::locked;
use crate::types::Name;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    /// The direct socket with this number.
    Socket(usize),
    Batch,
    /// The releases have taken different paths, and no request can follow them all.
    Several,
}

/// The unanswered releases, by lock.
#[derive(Debug, Default)]
pub(crate) struct Unattended {
    /// Their path and their number.
    locks: Mutex<HashMap<Name, (Path, usize)>>,
    /// The table's length, so that a program which awaits its releases never locks it.
    count: AtomicUsize,
}

impl Unattended {
    pub(crate) fn path_of(&self, name: &Name) -> Option<Path> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        locked(&self.locks).get(name).map(|(path, _)| *path)
    }

    pub(crate) fn add(self: &Arc<Self>, name: &Name, path: Path) -> Unanswered {
        let mut locks = locked(&self.locks);
        let (known, count) = locks.entry(name.clone()).or_insert((path, 0));
        if *known != path {
            *known = Path::Several;
        }
        *count += 1;
        self.count.store(locks.len(), Ordering::Release);
        Unanswered { releases: self.clone(), name: name.clone() }
    }
}

/// One release in the table. Whoever reads its reply drops this.
#[derive(Debug)]
pub(crate) struct Unanswered {
    releases: Arc<Unattended>,
    name: Name,
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        let mut locks = locked(&self.releases.locks);
        let Some((_, count)) = locks.get_mut(&self.name) else { return };
        *count -= 1;
        if *count == 0 {
            remove_and_shrink(&mut locks, &self.name);
            self.releases.count.store(locks.len(), Ordering::Release);
        }
    }
}
