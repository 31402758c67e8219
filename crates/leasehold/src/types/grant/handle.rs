//! The text form of a held lock, for passing it to another process.

use std::fmt::{self, Write as _};
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::text::percent;
use crate::types::{Binding, ClaimId, FencingToken, Held, InvalidName, Mode, Name, stable_hash};

/// The basic format, with one token.
const PLAIN: &str = "lh1";
/// The format after a local hand-off, with the guard's token and the claim's.
const HANDED_OFF: &str = "lh2";
/// The format for a suspect claim, whose release must leave a tombstone. This format has both tokens.
const SUSPECT: &str = "lh3";
/// The bytes of a name that are percent-encoded. The checksum covers the result, so this can never change.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'~');

/// A held lock in a text form that another process can use. Created by
/// [`Guard::hand_over`](crate::Guard::hand_over) and accepted by [`Locks::renew`](crate::Locks::renew) and
/// [`Locks::release`](crate::Locks::release).
///
/// The text is opaque. It contains only letters, digits and `.-_~%`, so it needs no shell quoting, and ends
/// in a checksum that detects corruption and truncation. Anyone with the handle can release the lock, and
/// anyone who can read the store can construct it. Serde reads and writes it as that text.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// let text = guard.hand_over().await?.to_string();
/// let handle: leasehold::admin::Handle = text.parse()?;
/// locks.release(&handle).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handle {
    name: Name,
    id: ClaimId,
    mode: Mode,
    token: FencingToken,
    /// The token known to the store, which is less than `token` after a local hand-off.
    claimed: FencingToken,
    /// Whether a request for the claim may still be in flight.
    is_suspect: bool,
}

impl Handle {
    pub(crate) fn new(name: Name, id: ClaimId, token: FencingToken) -> Self {
        Self { name, id, mode: Mode::Exclusive, token, claimed: token, is_suspect: false }
    }

    /// Sets the token known to the store.
    pub(crate) fn with_claim_token(self, claimed: FencingToken) -> Self {
        Self { claimed, ..self }
    }

    pub(crate) fn with_mode(self, mode: Mode) -> Self {
        Self { mode, ..self }
    }

    pub(crate) fn suspect(self, is_suspect: bool) -> Self {
        Self { is_suspect, ..self }
    }

    /// Returns the name of the lock.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// Returns the id of the claim that holds the lock.
    pub fn claim_id(&self) -> ClaimId {
        self.id
    }

    /// The fencing token of the original guard, or a larger one if the nodes of a quorum had to agree on it anew.
    pub fn fencing_token(&self) -> FencingToken {
        self.token
    }

    /// The text without its checksum.
    fn payload(&self) -> String {
        let Self { id, token, claimed, .. } = self;
        let mut text = match self.is_suspect {
            true => format!("{SUSPECT}.{id}.{token}.{claimed}."),
            false if token == claimed => format!("{PLAIN}.{id}.{token}."),
            false => format!("{HANDED_OFF}.{id}.{token}.{claimed}."),
        };
        text.extend(percent_encode(self.name.as_bytes(), ESCAPED));
        if !self.mode.is_exclusive() {
            let _ = write!(text, ".{}", self.mode.encode());
        }
        text
    }

    pub(crate) fn held(&self) -> Held {
        Held {
            name: self.name.clone(),
            id: self.id,
            mode: self.mode,
            token: Some(self.claimed),
            extend: None,
            binding: Binding::Expiry,
            tenure: None,
            beyond_grace: false,
            is_unattended: false,
            is_handle: true,
            is_renewed: false,
            is_relied_on: true,
            is_in_cohort: false,
            session: 0,
            suspect: self.is_suspect,
            // Once the hold has ended, a late request may have queued the claim again.
            waiting: self.is_suspect,
        }
    }
}

impl fmt::Display for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.payload();
        let sum = stable_hash(b"handle", text.as_bytes()) >> 32;
        write!(f, "{text}.{sum:08x}")
    }
}

impl FromStr for Handle {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        parse(text).ok_or_else(|| {
            InvalidName::new("this is not a lock handle: pass it exactly as `acquire` printed it".into())
        })
    }
}

impl Serialize for Handle {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Handle {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

fn parse(text: &str) -> Option<Handle> {
    let mut parts = text.split('.');
    let [format, id, token] = [parts.next()?, parts.next()?, parts.next()?];
    let claimed = match format {
        PLAIN => token,
        HANDED_OFF | SUSPECT => parts.next()?,
        _ => return None,
    };
    let number =
        |text: &str| text.parse().ok().filter(|token| *token <= FencingToken::MAX).map(FencingToken::new);
    let name = Name::new(percent::decode(parts.next()?)?).ok()?;
    // An exclusive lock has no mode before its checksum.
    let mode = Mode::decode(parts.next()?).unwrap_or_default();
    let handle = Handle::new(name, ClaimId::parse(id)?, number(token)?)
        .with_mode(mode)
        .with_claim_token(number(claimed)?)
        .suspect(format == SUSPECT);
    // The encoding is canonical, so re-encoding verifies the checksum and everything else.
    (handle.to_string() == text).then_some(handle)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_sum(text: &str) -> String {
        format!("{text}.{:08x}", stable_hash(b"handle", text.as_bytes()) >> 32)
    }

    fn assert_round_trip(handle: Handle) {
        let text = handle.to_string();
        assert_eq!(text.parse::<Handle>(), Ok(handle));
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_~%".contains(&byte)), "{text}");
        // Replacing, deleting or inserting any character invalidates the handle.
        for at in 0..text.len() {
            let (before, after) = (&text[..at], &text[at + 1..]);
            for other in ["", "0", "1", "2", "a", "B", ".", "%", "~"] {
                let changed = format!("{before}{other}{after}");
                assert!(changed == text || changed.parse::<Handle>().is_err(), "{changed} for {text}");
            }
            assert!(format!("{before}0{}", &text[at..]).parse::<Handle>().is_err(), "{text}, {at}");
        }
    }

    #[test]
    fn handles_round_trip_and_corruption_is_rejected() {
        let id = ClaimId::from_bytes(*b"0123456789abcdef");
        for name in [&b"a"[..], b"a b/c.d", b"100%", b"\xff\0\n", "é{}".as_bytes(), &[b'x'; 512]] {
            let token = FencingToken::new(1_795_290_698_829_235);
            for claimed in [token, FencingToken::new(1_795_290_698_829_231)] {
                let handle = Handle::new(Name::new(name).unwrap(), id, token).with_claim_token(claimed);
                assert_round_trip(handle.clone());
                assert_round_trip(handle.clone().with_mode(Mode::Shared));
                assert_round_trip(handle.clone().with_mode(Mode::Permit { count: 2, of: 10 }));
                assert_round_trip(handle.suspect(true));
            }
        }
        // Handles outlive the version that made them.
        let golden = "lh1.aeeca373b493a1d2bdde61e314a2214b.1795295223219634.deploy.97f66a5e";
        let handle: Handle = golden.parse().unwrap();
        assert_eq!(
            (handle.name(), handle.fencing_token().get()),
            (&Name::new("deploy").unwrap(), 1_795_295_223_219_634)
        );
        let handed_off = with_sum(&format!("lh2.{id}.5.3.a")).parse::<Handle>().unwrap();
        assert_eq!(
            (handed_off.fencing_token().get(), handed_off.held().token),
            (5, Some(FencingToken::new(3)))
        );
        for bad in [
            "",
            "lh1",
            "lh1...",
            &with_sum(&format!("lh1.{id}.1.")),
            &with_sum(&format!("lh1.{id}.+1.a")),
            &with_sum(&format!("lh1.{id}.1.%6")),
            &with_sum(&format!("lh2.{id}.1.a")),
            &with_sum(&format!("lh2.{id}.1.1.a")),
            &with_sum(&format!("lh3.{id}.1.a")),
            &with_sum(&format!("lh1.{id}.9007199254740992.a")),
            &with_sum(&format!("lh1.{id}.1.leasehold%3Ax")),
        ] {
            assert!(bad.parse::<Handle>().is_err(), "{bad}");
        }
        assert!(with_sum(&format!("lh1.{id}.1.a")).parse::<Handle>().is_ok());
    }
}
