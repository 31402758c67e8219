//! Lock modes, and the rule for which of them can hold a lock together.

use std::fmt;

use serde::Serialize;

/// The largest limit of a semaphore.
pub const MAX_PERMITS: u32 = 1_000_000;

/// The kind of access that a claim requests.
///
/// ```
/// use leasehold::store::Mode;
/// let two_of_five = Mode::Permit { count: 2, of: 5 };
/// assert!(two_of_five.can_join([two_of_five]));
/// assert!(!two_of_five.can_join([two_of_five, two_of_five]));
/// assert!(!two_of_five.can_join([Mode::Shared]));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
#[non_exhaustive]
pub enum Mode {
    /// The only holder: a mutex, a writer or a leader.
    #[default]
    Exclusive,
    /// One of any number of readers.
    Shared,
    /// A holder of a semaphore.
    Permit {
        /// The number of permits to take, from 1 to `of`.
        count: u32,
        /// How many permits may be taken in total once this claim is granted, at most [`MAX_PERMITS`].
        of: u32,
    },
}

impl Mode {
    /// Whether this is [`Exclusive`](Self::Exclusive).
    pub fn is_exclusive(&self) -> bool {
        *self == Self::Exclusive
    }

    /// The number of permits that a holder takes; 0 for the other modes.
    pub fn permits(self) -> u32 {
        match self {
            Self::Permit { count, .. } => count,
            Self::Exclusive | Self::Shared => 0,
        }
    }

    /// Whether a claim of this mode is compatible with all `holders`. Only its own limit counts.
    pub fn can_join(self, holders: impl IntoIterator<Item = Self>) -> bool {
        let mut taken = self.permits();
        holders.into_iter().all(|holder| match (self, holder) {
            (Self::Shared, Self::Shared) => true,
            (Self::Permit { of, .. }, Self::Permit { count, .. }) => {
                taken = taken.saturating_add(count);
                taken <= of
            }
            _ => false,
        })
    }

    /// The stored form: `x`, `s` or `p<count>-<of>`.
    pub(crate) fn encode(self) -> String {
        match self {
            Self::Exclusive => "x".to_owned(),
            Self::Shared => "s".to_owned(),
            Self::Permit { count, of } => format!("p{count}-{of}"),
        }
    }

    /// `None` unless `text` is the stored form of a mode that can be granted.
    pub(crate) fn decode(text: &str) -> Option<Self> {
        match text {
            "x" => Some(Self::Exclusive),
            "s" => Some(Self::Shared),
            _ => {
                let (count, of) = text.strip_prefix('p')?.split_once('-')?;
                let (count, of) = (count.parse().ok()?, of.parse().ok()?);
                ((1..=of).contains(&count) && of <= MAX_PERMITS).then_some(Self::Permit { count, of })
            }
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive => f.pad("exclusive"),
            Self::Shared => f.pad("shared"),
            Self::Permit { count, of: 1 } => f.pad(&format!("{count} of 1 permit")),
            Self::Permit { count, of } => f.pad(&format!("{count} of {of} permits")),
        }
    }
}
