//! Notes, and the reserved names under which they are stored.

use std::time::Duration;

use crate::types::{Claim, ClaimId, InvalidName, MAX_NAME_BYTES, Name, RESERVED_PREFIX, Record};

/// The maximum length of a [`Note`]'s kind.
pub const MAX_NOTE_KIND_BYTES: usize = 128;
/// The prefix of all note names.
pub(crate) const NOTE_PREFIX: &[u8] = b"leasehold:note:";
/// A job's last runs. No release takes a note of this kind for the record of a finished run.
pub(crate) const HISTORY_KIND: &str = "once-history";
/// A job's schedule.
pub(crate) const CARD_KIND: &str = "leasehold-job";
/// A job's pauses, and its last stop.
pub(crate) const ORDERS_KIND: &str = "leasehold-orders";
/// The notes that make up a job's state. The history is read last, because its time is that of the state.
#[allow(dead_code, reason = "only Redis and the feature `once` use it")]
pub(crate) const JOB_KINDS: [&str; 3] = [CARD_KIND, ORDERS_KIND, HISTORY_KIND];
/// Followed by the key of a slot.
pub(crate) const KEY_PREFIX: &str = "once:key:";
/// Followed by the length in milliseconds, a colon, and the number of such lengths from the Unix epoch to the
/// start of the run.
#[allow(dead_code, reason = "only Kubernetes and the feature `once` use it")]
pub(crate) const PERIOD_PREFIX: &str = "once:period:";
/// Followed by the length of a period in milliseconds, or by `cron`: a copy of a job's latest record.
pub(crate) const LATEST_PREFIX: &str = "once-latest:";
/// In the metadata of a note: its deadline in Unix milliseconds.
pub(crate) const KEPT_UNTIL: &str = "kept-until-ms";

/// The start of the names of this kind's notes, for the locks that start with `lock`.
pub(crate) fn note_prefix(kind: &str, lock: &[u8]) -> Vec<u8> {
    // The length allows any character in the kind.
    [NOTE_PREFIX, kind.len().to_string().as_bytes(), b":", kind.as_bytes(), b":", lock].concat()
}

impl Claim {
    /// Whether this is a note that a job must not lose, and that carries its own deadline. Redis stores it without
    /// a TTL, so that the `volatile-*` policies do not evict it.
    #[allow(dead_code, reason = "only Redis uses it")]
    pub(crate) fn is_lasting(&self) -> bool {
        let lasts = |kind: &str| JOB_KINDS.contains(&kind) || kind.starts_with(LATEST_PREFIX);
        self.name.note_parts().is_some_and(|(kind, _)| lasts(&kind)) && self.record.contains(KEPT_UNTIL)
    }
}

impl Record {
    /// The Unix time at which a note ends, if it says so itself.
    pub(crate) fn kept_until(&self) -> Option<Duration> {
        self.metadata.get(KEPT_UNTIL)?.parse().ok().map(Duration::from_millis)
    }
}

/// A small, expiring record attached to a lock, saying for example that the lock was broken, that its holder
/// should release it, or that a run has finished.
///
/// A note is stored as a claim on a reserved name, so it is as durable as a lock. Listings of locks omit it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # use leasehold::admin::{Note, Record};
/// locks.write_note("bill", "done", &Record::of_this_process(), leasehold::admin::DEFAULT_TTL).await?;
/// let note: Note = locks.note("bill", "done").await?.unwrap();
/// println!("by {} for {:?}", note.record.host, note.remaining);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Note {
    /// The author and the contents.
    pub record: Record,
    /// The time of writing on the store's wall clock, in microseconds since the Unix epoch, if known.
    pub since_unix_micros: Option<u64>,
    /// The time until expiry, if known.
    pub remaining: Option<Duration>,
    /// The claim that stores the note.
    pub(crate) id: ClaimId,
}

impl Name {
    /// The name under which a note is stored, unique for each kind and lock.
    ///
    /// # Errors
    /// [`InvalidName`] if the kind is empty or has more than 128 bytes.
    pub(crate) fn of_note(kind: &str, lock: &Self) -> Result<Self, InvalidName> {
        if kind.is_empty() || kind.len() > MAX_NOTE_KIND_BYTES {
            return Err(InvalidName::new(format!(
                "a note's kind has {} bytes; 1 to {MAX_NOTE_KIND_BYTES} are allowed",
                kind.len()
            )));
        }
        let bytes = note_prefix(kind, lock.as_bytes());
        debug_assert!(bytes.starts_with(RESERVED_PREFIX) && lock.as_bytes().len() <= MAX_NAME_BYTES);
        Ok(Self(bytes.into()))
    }

    /// Validates a name read from a store, which may be a lock's or a [`Note`]'s. `None` if it is neither.
    ///
    /// A store needs this to list jobs, because [`Name::new`] rejects the names of their notes.
    pub fn stored(bytes: impl AsRef<[u8]>) -> Option<Self> {
        let note = || Some(Self(bytes.as_ref().into())).filter(|name| name.note_parts().is_some());
        Self::new(&bytes).ok().or_else(note)
    }

    /// The kind and the lock, if it is the name of a note.
    pub(crate) fn note_parts(&self) -> Option<(String, Self)> {
        let mut parts = self.0.strip_prefix(NOTE_PREFIX)?.splitn(2, |byte| *byte == b':');
        let length = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        let (kind, rest) = parts.next()?.split_at_checked(length)?;
        Some((std::str::from_utf8(kind).ok()?.to_owned(), Self::new(rest.strip_prefix(b":")?).ok()?))
    }

    /// Whether this is the record of a slot, or a job's latest one. Without it, the run is repeated.
    #[allow(dead_code, reason = "only Consul uses it")]
    pub(crate) fn is_last_proof_of_run(&self) -> bool {
        self.note_parts()
            .is_some_and(|(kind, _)| kind.starts_with(KEY_PREFIX) || kind.starts_with(LATEST_PREFIX))
    }

    /// Whether a listing of this prefix includes the name. Notes are listed under their own prefix only.
    pub fn is_listed_under(&self, prefix: &[u8]) -> bool {
        self.0.starts_with(prefix) && self.is_note() == prefix.starts_with(NOTE_PREFIX)
    }

    /// Whether this is how a note of a longer prefix looks from ours: a directory, and then exactly a note's name.
    #[allow(dead_code, reason = "only etcd and Consul use it")]
    pub(crate) fn is_nested_note(&self) -> bool {
        let is_note = |rest: &[u8]| {
            let parts = rest.starts_with(NOTE_PREFIX).then(|| Self(rest.into()).note_parts()).flatten();
            parts.is_some_and(|(kind, lock)| Self::of_note(&kind, &lock).is_ok_and(|name| *name.0 == *rest))
        };
        !self.is_note() && (1..self.0.len()).any(|at| self.0[at - 1] == b'/' && is_note(&self.0[at..]))
    }

    pub(crate) fn is_note(&self) -> bool {
        self.0.starts_with(NOTE_PREFIX)
    }

    /// Whether a claim neither starts nor awaits the default grace period. Nobody reclaims a note. Nobody can hold the
    /// random name of a probe lock, and `doctor` must not use up the period of a server that will replace another.
    #[allow(dead_code, reason = "only Redis and PostgreSQL have one")]
    pub(crate) fn skips_default_grace(&self) -> bool {
        let is_random =
            |rest: &[u8]| rest.last_chunk::<32>().is_some_and(|id| id.iter().all(u8::is_ascii_hexdigit));
        self.is_note() || self.0.strip_prefix(b"leasehold-probe-").is_some_and(is_random)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_names_are_unique_per_kind_and_lock() {
        let of = |kind: &str, lock: &str| Name::of_note(kind, &Name::new(lock).unwrap()).unwrap();
        assert_eq!(of("break", "a").as_bytes(), b"leasehold:note:5:break:a");
        assert_ne!(of("a:b", "c"), of("a", "b:c"));
        assert_ne!(of("a", "1:b"), of("a:1", "b"));
        assert!(of("break", "a").is_note() && !Name::new("note:5:break:a").unwrap().is_note());
        assert!(Name::new(of("break", "a").as_bytes()).is_err(), "not valid as a lock name");
        assert_eq!(of("a:1:", "2:b").note_parts(), Some(("a:1:".into(), Name::new("2:b").unwrap())));
        for bad in ["", "9:a:b", "x:a:b", "1:ab", "1:a:"] {
            assert_eq!(Name::stored(format!("leasehold:note:{bad}")), None, "{bad}");
        }
        for bad in ["", &"x".repeat(129)] {
            assert!(Name::of_note(bad, &Name::new("a").unwrap()).is_err());
        }
    }
}
