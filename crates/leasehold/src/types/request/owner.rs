//! Owners: the units of work between which deadlocks are detected.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use crate::types::{ClaimId, Escaped};

/// The maximum length of an [`Owner`]'s text.
pub const MAX_OWNER_BYTES: usize = 128;

/// A unit of work that takes several locks, such as a request or a job.
///
/// Set it on every [`Mutex`](crate::Mutex::owner) that the unit locks. Leasehold then detects cycles of
/// owners waiting for each other, across any number of processes. One of them gets
/// [`ErrorKind::Deadlock`](crate::ErrorKind::Deadlock) and the others continue. Locks without an owner are
/// ignored.
///
/// **An owner must be sequential**: while it waits for a lock, it must not release another. Only then is a
/// cycle a deadlock. Give independent tasks separate owners.
///
/// Cheap to clone. To use an owner in another process, pass its `Display` text to
/// [`existing`](Self::existing).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::Owner;
/// let transfer = Owner::new("transfer 17");
/// let _a = locks.mutex("a").owner(&transfer).lock().await?;
/// let _b = locks.mutex("b").owner(&transfer).lock().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Owner(Arc<str>);

impl Owner {
    /// Restores an owner from its `Display` text, or creates one from your own identifier. The text must be
    /// unique, because units of work with equal text count as one owner.
    ///
    /// # Errors
    /// [`InvalidOwner`] if it is empty, longer than 128 bytes, or has characters that are not safe to print.
    pub fn existing(text: &str) -> Result<Self, InvalidOwner> {
        if text.is_empty() {
            return Err(InvalidOwner("an owner's text is empty".into()));
        }
        if text.len() > MAX_OWNER_BYTES {
            let length = text.len();
            return Err(InvalidOwner(format!(
                "an owner's text has {length} bytes, at most {MAX_OWNER_BYTES} are allowed"
            )));
        }
        let escaped = Escaped(text.as_bytes()).to_string();
        if escaped != text {
            return Err(InvalidOwner(format!(
                "an owner's text has characters that are not safe to print: {escaped}"
            )));
        }
        Ok(Self(text.into()))
    }

    /// Escapes `label`, truncates it to fit, and appends 64 bits of `unique`.
    pub(crate) fn labelled(label: &str, unique: ClaimId) -> Self {
        let unique = format!("#{:.16}", unique.to_string());
        let mut text = String::new();
        for c in label.chars() {
            let before = text.len();
            let _ = write!(text, "{}", Escaped(c.encode_utf8(&mut [0; 4]).as_bytes()));
            if text.len() + unique.len() > MAX_OWNER_BYTES {
                text.truncate(before);
                break;
            }
        }
        Self((text + &unique).into())
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Owner({self})")
    }
}

/// The reason why a text is not a valid [`Owner`].
///
/// ```
/// let error: leasehold::store::InvalidOwner = leasehold::Owner::existing("").unwrap_err();
/// println!("{error}");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidOwner(String);

impl fmt::Display for InvalidOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidOwner {}

#[cfg(test)]
mod tests {
    use super::*;

    fn unique(first: u8) -> ClaimId {
        ClaimId::from_bytes([first; 16])
    }

    #[test]
    fn equal_labels_make_distinct_owners() {
        let (one, other) = (Owner::labelled("job", unique(1)), Owner::labelled("job", unique(2)));
        assert_eq!(one.to_string(), "job#0101010101010101");
        assert_ne!(one, other);
        assert_eq!(Owner::labelled("", unique(1)).as_str(), "#0101010101010101");
    }

    #[test]
    fn any_label_makes_a_printable_owner_that_round_trips() {
        for label in ["a\n\x1b[2J\u{202e}", &"é".repeat(500), &"\n".repeat(100), "caf\u{e9}", "\\u{a}"] {
            let owner = Owner::labelled(label, unique(255));
            assert!(owner.as_str().len() <= MAX_OWNER_BYTES, "{owner}");
            assert!(owner.as_str().ends_with("#ffffffffffffffff"), "{owner}");
            assert!(!owner.as_str().contains(['\n', '\x1b', '\u{202e}']), "{owner}");
            assert_eq!(Owner::existing(owner.as_str()), Ok(owner));
        }
    }

    #[test]
    fn empty_long_or_unsafe_text_is_rejected() {
        for bad in ["", "a\nb", "\u{202e}", &"x".repeat(129)] {
            let error = Owner::existing(bad).unwrap_err().to_string();
            assert!(!error.contains('\n') && error.len() < 200, "{error}");
        }
        assert!(Owner::existing(&"x".repeat(128)).is_ok());
    }
}
