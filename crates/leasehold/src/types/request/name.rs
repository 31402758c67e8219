//! Lock names, and escaping of untrusted bytes for display.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Serialize, Serializer};

/// The maximum length of a [`Name`].
pub const MAX_NAME_BYTES: usize = 512;
/// The prefix of Leasehold's internal keys. Lock names must not start with it.
pub const RESERVED_PREFIX: &[u8] = b"leasehold:";

/// The name of a lock: 1 to 512 bytes, compared byte for byte.
///
/// There is no case folding or normalization: `a`, `A`, `а` (Cyrillic) and `a ` are four locks. Any bytes are
/// allowed, including invalid UTF-8, but the prefix `leasehold:` is reserved.
///
/// `Display` escapes invalid UTF-8 and control characters, so a name is safe to print.
///
/// ```
/// use leasehold::store::Name;
/// assert_eq!(Name::new("tenant:17")?.to_string(), "tenant:17");
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Name(pub(crate) Arc<[u8]>);

impl Name {
    /// Validates a name.
    ///
    /// # Errors
    /// [`InvalidName`] if it is empty, longer than 512 bytes or begins with `leasehold:`.
    pub fn new(name: impl AsRef<[u8]>) -> Result<Self, InvalidName> {
        let bytes = name.as_ref();
        if bytes.is_empty() {
            return Err(InvalidName("a lock's name is empty".into()));
        }
        if bytes.len() > MAX_NAME_BYTES {
            return Err(InvalidName(format!(
                "a lock's name has {} bytes, at most {MAX_NAME_BYTES} are allowed (it begins {}): \
                 use a digest instead",
                bytes.len(),
                Escaped(&bytes[..24])
            )));
        }
        if bytes.starts_with(RESERVED_PREFIX) {
            return Err(InvalidName(format!(
                "the name {} begins with leasehold:, which is reserved for Leasehold's own keys",
                Escaped(&bytes[..bytes.len().min(48)])
            )));
        }
        Ok(Self(bytes.into()))
    }

    /// The bytes of the name.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Escaped(&self.0).fmt(f)
    }
}

impl FromStr for Name {
    type Err = InvalidName;

    fn from_str(name: &str) -> Result<Self, InvalidName> {
        Self::new(name)
    }
}

/// Serializes as a string: verbatim if the name is valid UTF-8, otherwise escaped as by `Display`.
impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_str(self),
        }
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Name({self})")
    }
}

/// The reason why a name is invalid.
///
/// ```
/// let error: leasehold::store::InvalidName = leasehold::store::Name::new("").unwrap_err();
/// println!("{error}");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidName(String);

impl fmt::Display for InvalidName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidName {}

impl InvalidName {
    pub(crate) fn new(why: String) -> Self {
        Self(why)
    }
}

/// Displays untrusted bytes safely, by escaping invalid UTF-8 and control characters.
///
/// ```
/// use leasehold::store::Escaped;
/// assert!(!Escaped(b"\x1b[2J").to_string().contains('\x1b')); // a terminal can show it
/// ```
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Escaped<'a>(pub &'a [u8]);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use fmt::Write as _;
        for chunk in self.0.utf8_chunks() {
            for c in chunk.valid().chars() {
                if is_deceptive(c) { write!(f, "{}", c.escape_unicode())? } else { f.write_char(c)? }
            }
            write!(f, "{}", chunk.invalid().escape_ascii())?;
        }
        Ok(())
    }
}

/// Control characters, and those that reorder or hide text on a terminal.
fn is_deceptive(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{feff}')
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_and_the_reserved_prefix_is_rejected() {
        for bad in ["", "leasehold:", "leasehold:{x}:fence:x", &"x".repeat(513), &"x".repeat(10 << 20)] {
            assert!(Name::new(bad).is_err(), "{bad:.20}");
        }
        for good in ["x", "leasehold", "Leasehold:x", " leasehold:", &"x".repeat(512)] {
            assert!(Name::new(good).is_ok(), "{good:.20}");
        }
    }

    #[test]
    fn names_are_safe_to_print() {
        let name = Name::new(b"caf\xc3\xa9\n\x1b[31m\xff\xe2\x80\xae").unwrap();
        assert_eq!(name.to_string(), "café\\u{a}\\u{1b}[31m\\xff\\u{202e}");
    }

    #[test]
    fn look_alike_names_differ() {
        let names = ["a", "A", "а", "a ", " a", "a\0", "á", "a\u{301}", "{a}", "a{}", "{}a", "a/b", "a:b"];
        let unique: std::collections::HashSet<_> = names.iter().map(|n| Name::new(n).unwrap()).collect();
        assert_eq!(unique.len(), names.len());
    }
}
