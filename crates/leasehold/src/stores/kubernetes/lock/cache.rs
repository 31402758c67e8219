//! What this process knows about each Lease that it uses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::Value as Json;
use tokio::sync::Notify;

use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::swept::Swept;
use crate::stores::kubernetes::format::lease::Lease;
use crate::stores::kubernetes::format::names::object_name;
use crate::stores::kubernetes::format::time::ServerTime;
use crate::types::{ClaimId, Name, Result};

/// How long the last reading of a held Lease is kept. The reading shows who holds the Lease, and since when
/// another program has held it.
const RETENTION: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The reading is the reply to a request, and was current at some moment during that request.
    Reply,
    /// The reading is the reply to the request that created the Lease, and was current during that request.
    Creation,
    /// The reading is a watch event, which may be old, and has the time of an earlier reply.
    Watch,
}

/// One version of a Lease.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) lease: Lease,
    pub(crate) time: ServerTime,
    pub(crate) source: Source,
    /// The `resourceVersion`, or 0. Its order only decides which reading is kept, never who holds the lock.
    pub(crate) version: u64,
    arrived: Instant,
}

#[derive(Debug)]
pub(crate) struct Lock {
    pub(crate) name: Name,
    /// The name of the lock's Lease.
    pub(crate) object: String,
    /// Lets the tasks of this process take turns, instead of undoing each other's requests.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// All tasks but holders lock this mutex before `turn`, so that a release waits for at most one such
    /// task.
    pub(crate) lobby: tokio::sync::Mutex<()>,
    /// The unfinished claims of this process that hold nothing, and have no write that may still arrive.
    pub(crate) unwritten: Mutex<BTreeSet<ClaimId>>,
    pub(crate) changed: Notify,
    pub(crate) watch: Mutex<Watch>,
    /// Until when writes are taken to hang, because that of a claim has timed out after an answered read.
    pub(crate) hangs_until: Mutex<Option<Instant>>,
    latest: Mutex<Option<Arc<Reading>>>,
}

/// The state of the task that watches a Lease.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Watch {
    /// When the task ends, if it is running.
    pub(crate) until: Option<Instant>,
    /// When the watch last failed, and so may have missed a change.
    pub(crate) failed_at: Option<Instant>,
}

pub(crate) fn version_of(object: &Json) -> u64 {
    object["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl Lock {
    pub(crate) fn latest(&self) -> Option<Arc<Reading>> {
        locked(&self.latest).clone()
    }

    /// Records the object in a reply, or `Null` for a Lease that does not exist.
    pub(crate) fn read(&self, object: Json, time: ServerTime, source: Source) -> Result<Arc<Reading>> {
        let (version, arrived) = (version_of(&object), clock::now());
        // A sighting is worthless once a clock has jumped.
        let earlier = self.latest().filter(|earlier| earlier.time.contradiction(&time).is_none());
        let seen = earlier.as_ref().and_then(|earlier| earlier.lease.state.sighting.as_ref());
        let mut lease = Lease::parse(&self.name, object, time.at(arrived), seen)?;
        lease.expire(time.date);
        let reading = Arc::new(Reading { lease, time, source, version, arrived });
        self.keep(&reading, |kept| kept.arrived >= time.sent && kept.version > version);
        Ok(reading)
    }

    /// Records the object in an event, or `Null` for a deletion. Nothing expires, because an event has no `Date`.
    pub(crate) fn hear(&self, object: Json, version: u64) -> Result<()> {
        let (Some(earlier), arrived) = (self.latest(), clock::now()) else { return Ok(()) };
        let (time, seen) = (earlier.time, earlier.lease.state.sighting.as_ref());
        let lease = Lease::parse(&self.name, object, time.at(arrived), seen)?;
        let reading = Arc::new(Reading { lease, time, source: Source::Watch, version, arrived });
        self.keep(&reading, |kept| kept.version >= version && version > 0);
        Ok(())
    }

    fn keep(&self, reading: &Arc<Reading>, is_newer: impl FnOnce(&Reading) -> bool) {
        let mut latest = locked(&self.latest);
        if !latest.as_deref().is_some_and(is_newer) {
            *latest = Some(reading.clone());
            drop(latest);
            self.changed.notify_waiters();
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct LockTable(Mutex<Swept<BTreeMap<Name, Arc<Lock>>>>);

impl LockTable {
    /// Whether the writes to this lock's Lease are known to hang.
    pub(crate) fn hangs(&self, name: &Name) -> bool {
        let until = locked(&self.0).get(name).and_then(|lock| *locked(&lock.hangs_until));
        until.is_some_and(|until| clock::now() < until)
    }

    pub(crate) fn get(&self, name: &Name) -> Arc<Lock> {
        let mut all = locked(&self.0);
        if let Some(lock) = all.get(name) {
            return lock.clone();
        }
        let is_held = |reading: Arc<Reading>| {
            let Reading { lease, arrived, .. } = &*reading;
            (lease.is_closed() || !lease.state.holds.is_empty()) && clock::now().since(*arrived) < RETENTION
        };
        all.sweep(|all| {
            all.retain(|_, lock| Arc::strong_count(lock) > 1 || lock.latest().is_some_and(is_held));
        });
        let lock = Arc::new(Lock {
            name: name.clone(),
            object: object_name(name),
            turn: tokio::sync::Mutex::default(),
            lobby: tokio::sync::Mutex::default(),
            unwritten: Mutex::default(),
            changed: Notify::new(),
            watch: Mutex::default(),
            hangs_until: Mutex::default(),
            latest: Mutex::default(),
        });
        all.insert(name.clone(), lock.clone());
        lock
    }
}
