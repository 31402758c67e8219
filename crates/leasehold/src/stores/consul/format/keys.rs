//! The format of keys and values.

use std::time::Duration;

use super::messages::{Entry, Op, Version};
use crate::types::text::percent;
use crate::types::{ClaimId, Escaped, FencingToken, Holder, Mode, NOTE_PREFIX, Name, Record};

/// The suffix that `consul lock` uses.
const SUFFIX: &str = "/.lock";
/// The directory of tombstones, which mark claims that were withdrawn with a request possibly in flight.
const TOMBSTONES: &str = ".gone/";
/// The flags of Consul's own locks.
pub(crate) const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;
/// The flags of Consul's semaphores, which use the same key.
pub(crate) const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

/// A lock's other keys consist of its key, one of these, and an ID. One prefix then covers them all, but not
/// the locks with nested names.
pub(crate) const MEMBER: &str = "-member-";
pub(crate) const SESSION: &str = "-session-";
pub(crate) const WAITER: &str = "-waiter-";
/// As with `consul lock -n 1`, a semaphore with one permit is the exclusive lock.
const SOLE_PERMIT: Mode = Mode::Permit { count: 1, of: 1 };

/// Whether a claim holds a member key instead of the lock's key.
pub(crate) fn is_member(mode: Mode) -> bool {
    !mode.is_exclusive() && mode != SOLE_PERMIT
}

/// The key that shows `consul lock -n` that a listed session is alive, and carries its lock-delay.
pub(crate) fn session_key(lock_key: &str, session: &str) -> String {
    format!("{lock_key}{SESSION}{session}")
}

/// The key that `consul lock -n` holds with its session.
pub(crate) fn contender_key(lock_key: &str, session: &str) -> String {
    format!("{}/{session}", lock_key.strip_suffix(SUFFIX).unwrap_or(lock_key))
}

/// The keys that a claim's session can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyKind {
    Lock,
    /// A member or a waiter.
    Claim,
    Session,
    Tombstone,
}

impl KeyKind {
    /// Judges by the name alone.
    pub(crate) fn of(key: &str) -> Option<Self> {
        let (directory, file) = key.split_at(key.rfind('/')?);
        match file.strip_prefix(SUFFIX) {
            // A durable note looks like a lock without a session, and may belong to a prefix below ours.
            Some("") if key.split('/').any(|part| part.as_bytes().starts_with(NOTE_PREFIX)) => None,
            Some("") => Some(Self::Lock),
            Some(rest) if rest.starts_with(MEMBER) || rest.starts_with(WAITER) => Some(Self::Claim),
            Some(rest) => rest.starts_with(SESSION).then_some(Self::Session),
            None => {
                let is_among_tombstones = directory.split_inclusive('/').nth_back(1) == Some(TOMBSTONES);
                (is_among_tombstones && ClaimId::parse(&file[1..]).is_some()).then_some(Self::Tombstone)
            }
        }
    }
}

/// The kind of an *orphan*: a key that Leasehold wrote, and whose session has ended. `None` for any other key.
pub(crate) fn orphan_kind(entry: &Entry) -> Option<KeyKind> {
    if entry.session().is_some() {
        return None;
    }
    KeyKind::of(&entry.key).filter(|kind| match kind {
        KeyKind::Lock | KeyKind::Claim => entry.flags == LOCK_FLAGS && Value::read(&entry.value).is_some(),
        KeyKind::Session => entry.flags == SEMAPHORE_FLAGS,
        KeyKind::Tombstone => entry.flags == 0 && entry.value.is_empty(),
    })
}

/// The keys of the locks under one prefix.
#[derive(Clone, Debug)]
pub(crate) struct Keyspace {
    /// Empty, or ending in a slash.
    prefix: String,
}

impl Keyspace {
    pub(crate) fn new(prefix: &str) -> Self {
        Self { prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") } }
    }

    /// The key of a lock. Distinct names have distinct keys.
    pub(crate) fn key(&self, name: &Name) -> String {
        let mut key = self.prefix.clone();
        escape(name.as_bytes(), &mut key);
        key + SUFFIX
    }

    /// The directory that a name with a slash shares with its siblings.
    pub(crate) fn parent(&self, name: &Name) -> Option<String> {
        let key = self.key(name);
        let slash = key.strip_suffix(SUFFIX)?.rfind('/').filter(|at| *at >= self.prefix.len())?;
        Some(key[..=slash].to_owned())
    }

    /// The key that a granted claim holds.
    pub(crate) fn holder_key(&self, name: &Name, claim: ClaimId, mode: Mode) -> String {
        let key = self.key(name);
        if is_member(mode) { format!("{key}{MEMBER}{claim}") } else { key }
    }

    /// The key of a claim's tombstone on a session. It lacks the suffix, so it cannot collide with a lock.
    pub(crate) fn tombstone(&self, claim: ClaimId, session: &str) -> String {
        format!("{}{TOMBSTONES}{session}/{claim}", self.prefix)
    }

    /// The start of every tombstone's key.
    pub(crate) fn tombstones(&self) -> String {
        format!("{}{TOMBSTONES}", self.prefix)
    }

    /// The key with the time of the last sweep. It is beside the notes, so whoever may write those may write it.
    pub(crate) fn last_sweep(&self) -> String {
        format!("{}leasehold:note:swept", self.prefix)
    }

    /// The inverse of [`key`](Self::key).
    pub(crate) fn name(&self, key: &str) -> Option<Name> {
        let text = key.strip_prefix(&self.prefix)?.strip_suffix(SUFFIX)?;
        let name = Name::stored(percent::decode(text)?)?;
        // Reject non-canonical encodings.
        (self.key(&name) == key).then_some(name)
    }

    /// The names of those `keys` that a listing of `prefix` includes.
    pub(crate) fn names(&self, keys: &[String], prefix: &[u8]) -> Vec<Name> {
        let names = keys.iter().filter_map(|key| self.name(key));
        names.filter(|name| name.is_listed_under(prefix) && !name.is_nested_note()).collect()
    }

    /// A key prefix that covers all names starting with `prefix`, cut to what every Consul version accepts in
    /// a path.
    pub(crate) fn key_prefix(&self, prefix: &[u8]) -> String {
        let plain = |byte: &&u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
        let plain = prefix.iter().take_while(plain).map(|byte| char::from(*byte));
        self.prefix.chars().chain(plain).collect()
    }
}

/// Whether a character may appear unescaped in a key. Agents reject paths with characters that Go considers
/// unprintable: control, format and private-use characters, and spaces other than U+0020.
///
/// This list must never change, because keys would change with it. Characters added by later Unicode versions
/// stay unescaped, although some agents reject them.
pub(crate) fn is_printable(c: char) -> bool {
    let is_space =
        matches!(c, '\u{a0}' | '\u{1680}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{205f}' | '\u{3000}');
    let is_separator = matches!(c, '\u{2028}' | '\u{2029}');
    let is_format = matches!(
        c,
        '\u{ad}' | '\u{600}'..='\u{605}' | '\u{61c}' | '\u{6dd}' | '\u{70f}' | '\u{8e2}' | '\u{180e}'
            | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
            | '\u{fff0}'..='\u{fffb}' | '\u{110bd}' | '\u{110cd}' | '\u{13430}'..='\u{13438}'
            | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}'
    );
    let is_private =
        matches!(c, '\u{e000}'..='\u{f8ff}' | '\u{fffe}'..='\u{ffff}' | '\u{e0000}'..='\u{10ffff}');
    !(c.is_control() || is_space || is_separator || is_format || is_private)
}

/// Appends a name to a key. Percent-encodes `%`, invalid UTF-8, unprintable characters, and anything that
/// path normalisation would remove: leading, trailing and repeated slashes, and the segments `.` and `..`.
fn escape(name: &[u8], out: &mut String) {
    use std::fmt::Write as _;
    let hex = |out: &mut String, bytes: &[u8]| {
        for byte in bytes {
            let _ = write!(out, "%{byte:02X}");
        }
    };
    let is_dots = |at: usize| {
        let starts = at == 0 || name[at - 1] == b'/';
        let end = name[at..].iter().position(|byte| *byte == b'/').map_or(name.len(), |end| at + end);
        starts && matches!(&name[at..end], b"." | b"..")
    };
    let (mut at, mut dots) = (0, 0_usize);
    for chunk in name.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_dots(at) {
                dots = if name.get(at + 1) == Some(&b'.') { 2 } else { 1 };
            }
            let is_loose = c == '/' && (at == 0 || at + 1 == name.len() || name[at - 1] == b'/');
            if c == '%' || !is_printable(c) || is_loose || dots > 0 {
                hex(out, c.encode_utf8(&mut [0; 4]).as_bytes());
                dots = dots.saturating_sub(1);
            } else {
                out.push(c);
            }
            at += c.len_utf8();
        }
        hex(out, chunk.invalid());
        at += chunk.invalid().len();
    }
}

/// The value of a held key: `lh1:<claim>:<ttl ms>:<token>:<record>`.
///
/// A `+` after the TTL marks a shared session. Token 0 stands for the key's modify index; a lock that has
/// moved to another session stores its original token. Two marks are invisible to releases without modes, which
/// parse them as part of a number: `+` before the TTL for a sole permit, and before the token for a queue.
///
/// A note without a session has its deadline in the place of the token.
///
/// Members prepend `lhm1:<mode>:<extra sessions>:`, and waiters `lhw1:<mode>:<early or late>:`.
#[derive(Debug)]
pub(crate) struct Value {
    pub(crate) id: ClaimId,
    pub(crate) ttl: Duration,
    pub(crate) is_shared: bool,
    token: u64,
    pub(crate) mode: Mode,
    pub(crate) extra_sessions: Vec<String>,
    /// Whether a waiter was already waiting when the queue formed.
    pub(crate) is_early: bool,
    pub(crate) record: Option<Record>,
}

/// Encodes a [`Value`].
pub(crate) fn encode_value(
    claim: ClaimId,
    ttl: Duration,
    is_shared: bool,
    token: Option<FencingToken>,
    record: &str,
) -> String {
    let (millis, mark) = (ttl.as_millis(), if is_shared { "+" } else { "" });
    format!("lh1:{claim}:{millis}{mark}:{}:{record}", token.map_or(0, FencingToken::get))
}

/// Adds a holder's mode to an encoded value.
pub(crate) fn holder_value(mode: Mode, extra_sessions: &[&str], mut value: String) -> String {
    if is_member(mode) {
        return format!("lhm1:{}:{}:{value}", mode.encode(), extra_sessions.join(","));
    }
    if mode == SOLE_PERMIT {
        let ttl_at = value.split_inclusive(':').take(2).map(str::len).sum();
        value.insert(ttl_at, '+');
    }
    value
}

/// Adds a waiter's mode to an encoded value.
pub(crate) fn waiter_value(mode: Mode, is_early: bool, value: &str) -> String {
    format!("lhw1:{}:{}:{value}", mode.encode(), if is_early { "early" } else { "late" })
}

/// Marks the value of a lock's key as having a queue, and stores `token` in it.
pub(crate) fn mark_queue(value: &[u8], token: u64) -> Option<String> {
    let parts: Vec<_> = std::str::from_utf8(value).ok()?.splitn(5, ':').collect();
    let ["lh1", claim, ttl, _, record] = parts[..] else { return None };
    Some(format!("lh1:{claim}:{ttl}:+{token}:{record}"))
}

pub(crate) fn has_queue(entry: &Entry) -> bool {
    let token = entry.value.strip_prefix(b"lh1:").and_then(|rest| rest.split(|byte| *byte == b':').nth(2));
    token.is_some_and(|token| token.starts_with(b"+"))
}

pub(crate) fn version_of(entry: &Entry) -> Version {
    entry.version().with_queue(has_queue(entry))
}

impl Value {
    /// The value of a key that a session holds.
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        entry.session().and_then(|_| Self::read(&entry.value))
    }

    pub(crate) fn token(&self, entry: &Entry) -> FencingToken {
        FencingToken::new(if self.token == 0 { entry.modify_index } else { self.token })
    }

    /// The Unix time at which a note without a session ends.
    fn deadline(&self) -> Option<Duration> {
        (self.token != 0).then(|| Duration::from_millis(self.token))
    }

    /// What a note with this deadline stores in the place of a token.
    pub(crate) fn token_for_deadline(deadline: Duration) -> FencingToken {
        FencingToken::new(deadline.as_millis().try_into().unwrap_or(u64::MAX))
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?;
        let mut parts = text.splitn(4, ':');
        let kind @ ("lhm1" | "lhw1") = parts.next()? else { return Self::read_plain(text) };
        let (mode, detail) = (Mode::decode(parts.next()?)?, parts.next()?);
        let value = Self { mode, ..Self::read_plain(parts.next()?)? };
        Some(if kind == "lhm1" {
            Self { extra_sessions: detail.split_terminator(',').map(str::to_owned).collect(), ..value }
        } else {
            Self { is_early: detail == "early", ..value }
        })
    }

    fn read_plain(text: &str) -> Option<Self> {
        let mut parts = text.strip_prefix("lh1:")?.splitn(4, ':');
        let id = ClaimId::parse(parts.next()?)?;
        let ttl = parts.next()?;
        let mode = if ttl.starts_with('+') { SOLE_PERMIT } else { Mode::Exclusive };
        let (ttl, is_shared) = ttl.strip_suffix('+').map_or((ttl, false), |ttl| (ttl, true));
        let ttl = Duration::from_millis(ttl.parse().ok()?);
        let token = parts.next()?.parse().ok()?;
        let record = Record::decode(parts.next()?.as_bytes());
        Some(Self { id, ttl, is_shared, token, mode, extra_sessions: Vec::new(), is_early: false, record })
    }
}

/// The Unix time at which the note in `entry` ends. `None` if it is no note, or if it ends with a session.
pub(crate) fn note_deadline(entry: &Entry) -> Option<Duration> {
    Value::read(&entry.value)?.deadline().filter(|_| entry.session().is_none())
}

/// Tells the grants of a lock apart, for waiters that count how many the first in line has missed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrantMark {
    /// Each of Leasehold's grants creates the key.
    create_index: u64,
    /// Consul's own recipe keeps the key, so its grants differ only in this.
    lock_index: u64,
}

impl GrantMark {
    pub(crate) fn of(entry: &Entry) -> Self {
        // A claim locks its key again when it moves to another session, which is no new grant.
        let is_claim = Value::read(&entry.value).is_some();
        Self { create_index: entry.create_index, lock_index: if is_claim { 0 } else { entry.lock_index } }
    }

    /// Whether the lock has been granted again since `earlier`.
    pub(crate) fn follows(self, earlier: Self) -> bool {
        self.create_index != earlier.create_index || self.lock_index > earlier.lock_index
    }
}

/// What holds a key.
#[derive(Debug)]
pub(crate) enum Occupant {
    /// The key is missing, or is an unlocked lock key.
    Free,
    /// A Leasehold claim.
    Claim { value: Value, token: FencingToken },
    /// Another program.
    Foreign { description: String, quotes_value: bool },
}

impl Occupant {
    pub(crate) fn of(entry: Option<&Entry>) -> Self {
        let Some(entry) = entry else { return Self::Free };
        match (entry.session(), Value::read(&entry.value)) {
            (Some(_), Some(value)) => Self::Claim { token: value.token(entry), value },
            // A key without the lock flags blocks every claim, even if no session holds it.
            (None, _) if entry.flags == LOCK_FLAGS => Self::Free,
            (session, _) => {
                Self::Foreign { description: foreign(entry, session), quotes_value: !entry.value.is_empty() }
            }
        }
    }

    pub(crate) fn into_holder(self, remaining: Option<Duration>) -> Option<Holder> {
        match self {
            Self::Free => None,
            Self::Claim { value, token } => Some(Holder {
                id: Some(value.id),
                mode: value.mode,
                token: Some(token),
                remaining,
                ttl: Some(value.ttl),
                record: value.record,
                ..Holder::default()
            }),
            Self::Foreign { description, quotes_value } => {
                Some(Holder { quotes_value, ..placeholder(&description) })
            }
        }
    }
}

/// A holder that is not a claim.
pub(crate) fn placeholder(description: &str) -> Holder {
    Holder { foreign: Some(description.into()), ..Holder::default() }
}

pub(crate) fn lock_delay_holder() -> Holder {
    placeholder("nobody: Consul's lock-delay, after a holder that was lost")
}

pub(crate) fn earlier_waiter() -> Holder {
    placeholder("nobody: the lock is passing to an earlier waiter")
}

fn foreign(entry: &Entry, session: Option<&str>) -> String {
    let kind = match entry.flags {
        LOCK_FLAGS => "consul lock",
        SEMAPHORE_FLAGS => "a Consul semaphore",
        _ if session.is_some() => "a locked key",
        _ => "a key that is no lock's",
    };
    let session = session.map_or(String::new(), |session| {
        format!(", session {}", Escaped(format!("{session:.8}").as_bytes()))
    });
    let value = &entry.value[..entry.value.len().min(60)];
    let value = if value.is_empty() { String::new() } else { format!(": {}", Escaped(value)) };
    format!("{kind}{session}{value}")
}

/// Moves a held key from one session to another, provided that it is unchanged since `entry` was read.
pub(crate) fn transfer<'a>(entry: &'a Entry, from: &'a str, to: &'a str, value: &str) -> [Op<'a>; 3] {
    [
        Op::new("check-index", &entry.key).at(entry.modify_index),
        Op::new("unlock", &entry.key).session(from).with(value, LOCK_FLAGS),
        Op::new("lock", &entry.key).session(to).with(value, LOCK_FLAGS),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(bytes: impl AsRef<[u8]>) -> Name {
        Name::new(bytes).unwrap()
    }

    #[test]
    fn plain_names_use_the_same_key_as_consul_lock() {
        let keys = Keyspace::new("p/q");
        assert_eq!(keys.key(&name("a")), "p/q/a/.lock");
        assert_eq!(keys.key(&name("a/b c:é.x")), "p/q/a/b c:é.x/.lock");
        assert_eq!(Keyspace::new("").key(&name("a")), "a/.lock");
        assert_eq!(keys.key(&name("a\u{a0}b")), "p/q/a%C2%A0b/.lock");
        let printable = "\u{1f469}\u{fe0f} – e\u{301}";
        assert_eq!(keys.key(&name(printable)), format!("p/q/{printable}/.lock"));
    }

    #[test]
    fn keys_are_distinct_and_round_trip() {
        let names: &[&[u8]] = &[
            b"a",
            b"a/",
            b"/a",
            b"//a",
            b"a//b",
            b"a/b",
            b"a/./b",
            b"a/../b",
            b"..",
            b".",
            b"...",
            b"a/.",
            b"a%2Fb",
            b"a%",
            b"%",
            b"\xff",
            b"\xff\xfe/",
            b"a\n",
            b"a\0",
            b"a/.lock",
            b".lock",
            b"a\xff/.",
            b"/",
            b"//",
            b"a/..b",
            "é".as_bytes(),
            "e\u{301}".as_bytes(),
            "a\u{a0}".as_bytes(),
            b"a%C2%A0",
            "\u{1f469}\u{200d}\u{1f4bb}".as_bytes(),
            "\u{e000}\u{ad}\u{2028}".as_bytes(),
        ];
        let keys = Keyspace::new("p");
        let mut seen = crate::clock::collections::HashSet::default();
        for bytes in names {
            let name = name(bytes);
            let key = keys.key(&name);
            assert_eq!(keys.name(&key), Some(name.clone()), "{key}");
            let is_unnormalised = key.split('/').any(|part| matches!(part, "" | "." | ".."));
            assert!(!is_unnormalised && key.chars().all(is_printable), "{key}");
            assert!(key.starts_with(&keys.key_prefix(name.as_bytes())));
            assert!(seen.insert(key), "{name}");
        }
        for foreign in
            ["p/.lock", "q/a/.lock", "p/a", "p/a//.lock", "p/%61/.lock", "p/a%/.lock", "p/a%2f/.lock"]
        {
            assert_eq!(keys.name(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn random_names_and_values_round_trip() {
        let seed = 0x1ea5_e401_d5ee_d001;
        let mut random = fastrand::Rng::with_seed(seed);
        let keys = Keyspace::new("p");
        // Mix bytes that are special in a key with random ones.
        let special = b"//..%:2F \xc2\xa0\xe2\x80\xa8\0lock";
        for round in 0..20_000 {
            let bytes: Vec<u8> = (0..random.usize(1..24))
                .map(|_| if random.bool() { special[random.usize(..special.len())] } else { random.u8(..) })
                .collect();
            let key = keys.key(&name(&bytes));
            assert_eq!(keys.name(&key), Some(name(&bytes)), "seed {seed:#x}, round {round}: {key}");
            assert!(key.starts_with(&keys.key_prefix(&bytes[..random.usize(..=bytes.len())])), "{key}");
            // A foreign key parses only if it is the canonical encoding of a name.
            let foreign = format!("p/{}{SUFFIX}", String::from_utf8_lossy(&bytes));
            assert!(keys.name(&foreign).is_none_or(|name| keys.key(&name) == foreign), "{foreign}");

            let id = ClaimId::from_bytes(std::array::from_fn(|_| random.u8(..)));
            let ttl = Duration::from_millis(random.u64(..1 << 40));
            let (is_shared, token) = (random.bool(), random.u64(1..1 << 53));
            let mut text =
                encode_value(id, ttl, is_shared, Some(FencingToken::new(token)), r#"{"host":"h:1"}"#)
                    .into_bytes();
            let value = Value::read(&text).unwrap();
            assert_eq!((value.id, value.ttl, value.is_shared, value.token), (id, ttl, is_shared, token));
            // A corrupt value must not cause a panic.
            let at = random.usize(..text.len());
            text[at] = random.u8(..);
            text.truncate(random.usize(at..=text.len()));
            let _ = Value::read(&text);
        }
    }

    #[test]
    fn foreign_session_is_safe_to_print() {
        let entry = serde_json::json!({"Key": "k", "Flags": LOCK_FLAGS, "ModifyIndex": 1, "Session": "\x1b[2J456789"});
        let holder = Occupant::of(Some(&serde_json::from_value(entry).unwrap())).into_holder(None).unwrap();
        assert_eq!(holder.foreign.unwrap(), "consul lock, session \\u{1b}[2J4567");
    }

    #[test]
    fn tombstone_key_is_not_a_lock_key() {
        let id = ClaimId::from_bytes(*b"0123456789abcdef");
        let keys = Keyspace::new("p");
        assert_eq!(keys.tombstone(id, "s"), format!("p/.gone/s/{id}"));
        assert_eq!(keys.name(&keys.tombstone(id, "s")), None);
        assert_ne!(keys.tombstone(id, "s"), keys.key(&name(format!(".gone/s/{id}"))));
    }

    #[test]
    fn values_round_trip_and_malformed_ones_are_rejected() {
        let id = ClaimId::from_bytes(*b"0123456789abcdef");
        let mut text = String::new();
        for is_shared in [true, false] {
            text = encode_value(id, Duration::from_secs(30), is_shared, None, r#"{"host":"h:1"}"#);
            let value = Value::read(text.as_bytes()).unwrap();
            assert_eq!((value.id, value.ttl, value.token), (id, Duration::from_secs(30), 0));
            assert_eq!((value.is_shared, value.record.unwrap().host), (is_shared, "h:1".into()));
        }
        for bad in ["", "lh2:x", "lh1:0:1:2:{}", &text[..40]] {
            assert!(Value::read(bad.as_bytes()).is_none(), "{bad}");
        }
    }
}
