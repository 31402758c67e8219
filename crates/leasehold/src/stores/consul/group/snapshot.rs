//! The keys of one lock as last seen, and which claims they admit. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

use serde::{Deserialize, Serialize};

use crate::clock::Instant;
use crate::clock::collections::HashMap;
use crate::stores::consul::client::error::not_a_lock;
use crate::stores::consul::format::keys::{
    KeyKind, LOCK_FLAGS, MEMBER, Occupant, SEMAPHORE_FLAGS, SESSION, Value, WAITER, earlier_waiter,
    has_queue, is_member, lock_delay_holder, orphan_kind, placeholder, session_key,
};
use crate::stores::consul::format::messages::Entry;
use crate::types::{ClaimId, Error, Holder, Mode, Result};

/// The limit on the sessions in a document, which keeps the document at half of Consul's 512 KiB limit for a
/// transaction.
const MAX_SESSIONS: usize = 4096;
/// The limit on the total size of a lock's keys, which is half of the limit for a reply.
const MAX_BYTES: usize = 16 << 20;
/// The size of an entry in a reply, apart from its key and value.
const ENTRY_OVERHEAD: usize = 180;
/// A lock with more than this many keys is read as rarely as possible.
const MAX_CHEAP_KEYS: usize = 64;
/// The limit in the document of a group of readers. No semaphore has this limit, so `consul lock -n` never
/// joins readers.
const READERS: u32 = 0;

/// The value of a lock's key while a group holds it. `consul lock -n` keeps only the first two fields.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Document {
    pub(crate) limit: u32,
    /// The IDs of the holders' sessions. In a semaphore, each session stands for one permit.
    pub(crate) holders: BTreeMap<String, bool>,
    #[serde(default)]
    pub(crate) has_queue: bool,
    /// A random string that makes each write differ, because Consul keeps a key's index if a write does not
    /// change its value.
    #[serde(default)]
    pub(crate) nonce: String,
}

impl Document {
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        (entry.flags == SEMAPHORE_FLAGS).then(|| serde_json::from_slice(&entry.value).ok())?
    }
}

/// The limit in the document of a group with this mode.
pub(crate) fn limit_of(mode: Mode) -> u32 {
    match mode {
        Mode::Permit { of, .. } => of,
        Mode::Shared | Mode::Exclusive => READERS,
    }
}

/// A waiter's sort key in the queue: whether the waiter came only after the queue had formed, and the create
/// index of its key.
pub(crate) type Position = (bool, u64);

#[derive(Debug)]
pub(crate) struct QueueEntry {
    pub(crate) key: String,
    pub(crate) value: Value,
    /// Whether the queue was read after this waiter joined. Until such a read, some waiters ahead may be
    /// unknown.
    is_confirmed: bool,
}

/// How much of a lock is taken.
#[derive(Clone, Copy)]
enum Usage {
    Free,
    Exclusive,
    Group { limit: u32, taken: usize },
}

impl Usage {
    /// The usage after granting a claim, or `None` if it must wait.
    fn with(self, mode: Mode) -> Option<Self> {
        let (limit, count) = (limit_of(mode), mode.permits() as usize);
        let taken = match self {
            Self::Free if !is_member(mode) => return Some(Self::Exclusive),
            Self::Free => count,
            Self::Group { limit: theirs, taken } if is_member(mode) && theirs == limit => taken + count,
            Self::Exclusive | Self::Group { .. } => return None,
        };
        (limit == READERS || taken <= limit as usize).then_some(Self::Group { limit, taken })
    }
}

/// A lock's keys according to one atomic read and this store's later writes. A snapshot may be outdated, so
/// writes are conditional on what it shows.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    /// The lock's key.
    pub(crate) key: String,
    /// When the read was sent, or `None` if the snapshot only guesses that the lock has no keys, or a
    /// conflict has shown it to be outdated.
    pub(crate) read_at: Option<Instant>,
    pub(crate) document: Option<Document>,
    /// Listed sessions of other programs that are alive.
    pub(crate) foreign: BTreeSet<String>,
    /// Listed sessions that keep their share during a lock-delay.
    pub(crate) delayed: BTreeSet<String>,
    /// Whether the lock's own key is in a lock-delay.
    pub(crate) is_delayed: bool,
    /// The member, session and waiter keys of ended sessions. They count as missing.
    pub(crate) orphans: BTreeMap<String, Entry>,
    entries: HashMap<String, Entry>,
    bytes: usize,
    /// The sessions of each holder, by member key.
    members: BTreeMap<String, Vec<String>>,
    /// The number of holders on each session.
    uses: BTreeMap<String, usize>,
    queue: BTreeMap<Position, QueueEntry>,
}

impl Snapshot {
    pub(crate) fn new(key: &str, entries: impl IntoIterator<Item = Entry>) -> Self {
        let mut snapshot = Self { key: key.to_owned(), ..Self::default() };
        // Consul sorts by key, so the document precedes its members.
        for entry in entries {
            snapshot.insert(entry, true);
        }
        snapshot
    }

    /// Adds or replaces an entry. `was_read` is false if this store knows the entry only from writing it.
    pub(crate) fn insert(&mut self, entry: Entry, was_read: bool) {
        self.remove(&entry.key);
        if entry.key == self.key {
            self.document = Document::of(&entry);
        } else if matches!(orphan_kind(&entry), Some(KeyKind::Claim | KeyKind::Session)) {
            self.orphans.insert(entry.key.clone(), entry);
            return;
        } else if let Some(sessions) = self.listed_sessions(&entry) {
            for session in &sessions {
                *self.uses.entry(session.clone()).or_default() += 1;
            }
            self.members.insert(entry.key.clone(), sessions);
        } else if let Some(value) = self.suffix(&entry.key, WAITER).and_then(|_| Value::of(&entry)) {
            let position = (!value.is_early, entry.create_index);
            self.queue.insert(position, QueueEntry { key: entry.key.clone(), value, is_confirmed: was_read });
        }
        self.bytes += reply_bytes(&entry);
        self.entries.insert(entry.key.clone(), entry);
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.orphans.remove(key);
        let Some(entry) = self.entries.remove(key) else { return };
        self.bytes -= reply_bytes(&entry);
        if key == self.key {
            self.document = None;
        } else if self.suffix(key, WAITER).is_some() {
            self.queue.remove(&(false, entry.create_index));
            self.queue.remove(&(true, entry.create_index));
        }
        for session in self.members.remove(key).unwrap_or_default() {
            if let Some(uses @ 2..) = self.uses.remove(&session) {
                self.uses.insert(session, uses - 1);
            }
        }
    }

    /// Returns the ID at the end of a key of this kind. If the ID contains a slash, the key belongs to a
    /// nested name, and the result is `None`.
    fn suffix<'a>(&self, key: &'a str, kind: &str) -> Option<&'a str> {
        key.strip_prefix(&self.key)?.strip_prefix(kind).filter(|id| !id.contains('/'))
    }

    /// The sessions of a member key, unless it is left over from an earlier document.
    pub(crate) fn listed_sessions(&self, entry: &Entry) -> Option<Vec<String>> {
        self.suffix(&entry.key, MEMBER)?;
        let session = entry.session().filter(|session| self.lists(session))?;
        let value = Value::of(entry)?;
        let is_current = entry.create_index >= self.lock()?.create_index;
        is_current.then(|| std::iter::once(session.to_owned()).chain(value.extra_sessions).collect())
    }

    /// Whether the document counts all the sessions of a member.
    pub(crate) fn lists_all_of(&self, member: &Entry) -> bool {
        self.listed_sessions(member).is_some_and(|ids| ids.iter().all(|id| self.lists(id)))
    }

    pub(crate) fn lists(&self, session: &str) -> bool {
        self.document.as_ref().is_some_and(|document| document.holders.contains_key(session))
    }

    pub(crate) fn entry(&self, key: &str) -> Option<&Entry> {
        self.entries.get(key)
    }

    /// Like [`entry`](Self::entry), but includes orphans, as a transaction's conditions do.
    pub(crate) fn stored(&self, key: &str) -> Option<&Entry> {
        self.entry(key).or_else(|| self.orphans.get(key))
    }

    pub(crate) fn lock(&self) -> Option<&Entry> {
        self.entry(&self.key)
    }

    /// The lock's key, if a single holder has it.
    pub(crate) fn locked(&self) -> Option<&Entry> {
        self.lock().filter(|entry| entry.session().is_some())
    }

    /// The lock's key, if its single holder's session has ended. That holder may be `consul lock`.
    pub(crate) fn orphaned(&self) -> Option<&Entry> {
        self.lock().filter(|entry| entry.session().is_none() && entry.flags == LOCK_FLAGS)
    }

    /// Returns a held key that a transaction can check to detect data loss, because a cluster that has lost
    /// its data cannot have the key on the same session. The key is that of the waiter `own` if it exists, or
    /// else the session key of a member.
    pub(crate) fn witness(&self, own: Option<&str>) -> Option<&Entry> {
        let of_member = || self.uses.keys().find_map(|session| self.entry(&session_key(&self.key, session)));
        own.and_then(|key| self.entry(key)).or_else(of_member)
    }

    /// Whether there is a document that no holder, lock-delay or waiter needs.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.document.is_some() && self.occupied().next().is_none() && self.queue.is_empty()
    }

    /// The entry of the lock's key or of a member key, if it holds the lock.
    pub(crate) fn holding(&self, key: &str) -> Option<&Entry> {
        if key == self.key { self.locked() } else { self.members.get(key).and_then(|_| self.entry(key)) }
    }

    /// The lock's key, if it is neither a lock nor a document.
    pub(crate) fn foreign_data(&self) -> Option<&Entry> {
        self.lock().filter(|entry| entry.flags != LOCK_FLAGS && self.document.is_none())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn is_large(&self) -> bool {
        self.entries.len() + self.orphans.len() > MAX_CHEAP_KEYS
    }

    pub(crate) fn uses(&self, session: &str) -> usize {
        self.uses.get(session).copied().unwrap_or(0)
    }

    fn listed(&self) -> impl Iterator<Item = &String> {
        self.document.iter().flat_map(|document| document.holders.keys())
    }

    /// The listed sessions that must not be pruned.
    pub(crate) fn occupied(&self) -> impl Iterator<Item = &String> {
        self.listed()
            .filter(|id| self.uses(id) > 0 || self.foreign.contains(*id) || self.delayed.contains(*id))
    }

    /// The listed sessions without a member. They are foreign or dead.
    pub(crate) fn unaccounted(&self) -> Vec<String> {
        self.listed().filter(|session| self.uses(session) == 0).cloned().collect()
    }

    /// The session keys whose members are gone, and their sessions.
    pub(crate) fn vacant(&self) -> Vec<(String, Entry)> {
        let vacant = self.entries.values().filter_map(|entry| {
            let session = self.suffix(&entry.key, SESSION).filter(|session| self.uses(session) == 0)?;
            Some((session.to_owned(), entry.clone()))
        });
        vacant.collect()
    }

    pub(crate) fn holders(&self) -> impl Iterator<Item = Holder> {
        let entries = self.locked().into_iter().chain(self.members.keys().filter_map(|key| self.entry(key)));
        let of = self.document.as_ref().map_or(READERS, |document| document.limit);
        let foreign = self.foreign.iter().map(move |session| Holder {
            mode: Mode::Permit { count: 1, of },
            ..placeholder(&format!("a Consul semaphore, session {session:.8}"))
        });
        entries.filter_map(|entry| Occupant::of(Some(entry)).into_holder(None)).chain(foreign)
    }

    pub(crate) fn is_held(&self) -> bool {
        self.holders().next().is_some()
    }

    pub(crate) fn is_held_by(&self, claim: ClaimId) -> bool {
        self.members.contains_key(&format!("{}{MEMBER}{claim}", self.key))
            || self.locked().and_then(Value::of).is_some_and(|holder| holder.id == claim)
    }

    /// The holder to report to a claim that must wait.
    pub(crate) fn obstacle(&self) -> Holder {
        match self.holders().next() {
            Some(holder) => holder,
            None if self.is_delayed || !self.delayed.is_empty() => lock_delay_holder(),
            None => earlier_waiter(),
        }
    }

    pub(crate) fn queue(&self) -> impl DoubleEndedIterator<Item = &QueueEntry> {
        self.queue.values()
    }

    /// Whether the lock's key says that there are waiters.
    pub(crate) fn is_marked(&self) -> bool {
        self.document.as_ref().map_or_else(|| self.lock().is_some_and(has_queue), |it| it.has_queue)
    }

    fn usage(&self) -> Usage {
        match (&self.document, self.occupied().count()) {
            _ if self.locked().is_some() || self.is_delayed => Usage::Exclusive,
            (Some(document), taken @ 1..) => Usage::Group { limit: document.limit, taken },
            _ => Usage::Free,
        }
    }

    /// The waiters that can all enter now, in any order.
    pub(crate) fn admitted(&self) -> impl Iterator<Item = &QueueEntry> {
        self.queue().scan(self.usage(), |usage, waiter| {
            *usage = usage.with(waiter.value.mode).filter(|_| waiter.is_confirmed)?;
            Some(waiter)
        })
    }

    /// Whether a claim can enter without delaying any of the waiters `ahead` of it.
    pub(crate) fn admits(&self, mode: Mode, ahead: impl RangeBounds<Position>) -> bool {
        let ahead = self.queue.range(ahead).map(|(_, waiter)| waiter.value.mode);
        ahead.chain([mode]).try_fold(self.usage(), Usage::with).is_some()
    }

    /// Rejects a claim that can neither enter nor wait.
    pub(crate) fn check(&self, mode: Mode, is_queued: bool) -> Result<()> {
        if let Some(entry) = self.foreign_data() {
            return Err(not_a_lock(entry));
        }
        if !is_queued
            && let Mode::Permit { of: ours, .. } = mode
            && let Some(Holder { mode: Mode::Permit { of: theirs, .. }, .. }) = self.holders().next()
            && ours != theirs
        {
            let message =
                format!("the semaphore is held with a limit of {theirs}, but this claim states {ours}");
            return Err(Error::rejected(message).advise(
                "on Consul all holders must state the same limit: change it while no permit is held",
            ));
        }
        let sessions = self.occupied().count() + mode.permits().max(1) as usize;
        let exceeded = if sessions > MAX_SESSIONS && self.usage().with(mode).is_some() {
            format!("{MAX_SESSIONS} permits or reading sessions")
        } else if self.bytes >= MAX_BYTES && !is_queued {
            format!("{} MiB of holders and waiters", MAX_BYTES >> 20)
        } else {
            return Ok(());
        };
        Err(Error::rejected(format!("a lock in Consul has room for at most {exceeded}"))
            .advise("spread the holders over several names, or use another store"))
    }
}

fn reply_bytes(entry: &Entry) -> usize {
    ENTRY_OVERHEAD + entry.key.len() + entry.value.len() * 4 / 3
}
