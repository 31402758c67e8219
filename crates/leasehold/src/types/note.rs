//! Small things that are written down beside a lock.

use std::time::Duration;

use super::{ClaimId, InvalidName, MAX_NAME_BYTES, Name, RESERVED_PREFIX, Record};

/// The most bytes of what [`Note`] goes by.
pub const MAX_NOTE_KIND_BYTES: usize = 128;
/// What the names of all notes begin with.
pub(crate) const NOTES: &[u8] = b"leasehold:note:";

/// What somebody wrote down beside a lock, for a time: that it was broken, that its holder is asked to give it up, that a run is done.
///
/// It is kept as a claim on a name of its own, which no lock of a user has and no listing of locks shows: with the same durability as locks.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # use leasehold::{Note, Record};
/// locks.write_note("bill", "done", &Record::of_this_process(), leasehold::DEFAULT_TTL).await?;
/// let note: Note = locks.note("bill", "done").await?.unwrap();
/// println!("by {} for {:?}", note.record.host, note.remaining);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Note {
    /// Who wrote it, and what.
    pub record: Record,
    /// When, in microseconds of the Unix epoch by the store's wall clock, if known.
    pub since_unix_micros: Option<u64>,
    /// For how long it is still kept, if the store says.
    pub remaining: Option<Duration>,
    /// The claim by which it is kept.
    pub(crate) id: ClaimId,
}

impl Name {
    /// The name by which a note of this kind beside this lock is kept: another one for each kind and lock.
    ///
    /// # Errors
    /// [`InvalidName`] if the kind is empty or has more than 128 bytes.
    pub(crate) fn of_note(kind: &str, lock: &Self) -> Result<Self, InvalidName> {
        if kind.is_empty() || kind.len() > MAX_NOTE_KIND_BYTES {
            return Err(InvalidName::new(format!(
                "what a note goes by has {} bytes; 1 to {MAX_NOTE_KIND_BYTES} are allowed",
                kind.len()
            )));
        }
        // The length says where the kind ends, whatever is in it.
        let bytes =
            [NOTES, kind.len().to_string().as_bytes(), b":", kind.as_bytes(), b":", lock.as_bytes()].concat();
        debug_assert!(bytes.starts_with(RESERVED_PREFIX) && lock.as_bytes().len() <= MAX_NAME_BYTES);
        Ok(Self(bytes.into()))
    }

    /// A name as read from a store: that of a lock or of a note.
    #[allow(dead_code, reason = "the memory store, which may be the only one, keeps names as they are")]
    pub(crate) fn stored(bytes: impl AsRef<[u8]>) -> Option<Self> {
        let note = || Some(Self(bytes.as_ref().into())).filter(|name| name.note_parts().is_some());
        Self::new(&bytes).ok().or_else(note)
    }

    /// The kind and the lock, if it is the name of a note.
    pub(crate) fn note_parts(&self) -> Option<(String, Self)> {
        let mut parts = self.0.strip_prefix(NOTES)?.splitn(2, |byte| *byte == b':');
        let length = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        let (kind, rest) = parts.next()?.split_at_checked(length)?;
        Some((std::str::from_utf8(kind).ok()?.to_owned(), Self::new(rest.strip_prefix(b":")?).ok()?))
    }

    /// Whether a listing of this prefix includes the name. Notes are listed under their own prefix only.
    pub(crate) fn is_listed_under(&self, prefix: &[u8]) -> bool {
        self.0.starts_with(prefix) && self.is_of_note() == prefix.starts_with(NOTES)
    }

    /// Whether it is the name of a note, and no lock's.
    pub(crate) fn is_of_note(&self) -> bool {
        self.0.starts_with(NOTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_and_lock_has_a_name_of_its_own() {
        let of = |kind: &str, lock: &str| Name::of_note(kind, &Name::new(lock).unwrap()).unwrap();
        assert_eq!(of("break", "a").as_bytes(), b"leasehold:note:5:break:a");
        assert_ne!(of("a:b", "c"), of("a", "b:c"));
        assert_ne!(of("a", "1:b"), of("a:1", "b"));
        assert!(of("break", "a").is_of_note() && !Name::new("note:5:break:a").unwrap().is_of_note());
        assert!(Name::new(of("break", "a").as_bytes()).is_err(), "no user can take it for a lock");
        assert_eq!(of("a:1:", "2:b").note_parts(), Some(("a:1:".into(), Name::new("2:b").unwrap())));
        for bad in ["", "9:a:b", "x:a:b", "1:ab", "1:a:"] {
            assert_eq!(Name::stored(format!("leasehold:note:{bad}")), None, "{bad}");
        }
        for bad in ["", &"x".repeat(129)] {
            assert!(Name::of_note(bad, &Name::new("a").unwrap()).is_err());
        }
    }
}
