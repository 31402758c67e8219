//! The last segment of a claim's key, which states its mode.
//!
//! An exclusive claim uses its lease ID, as `etcdctl lock` does. A *member* (a reader or a permit claim) uses
//! 16 hex digits: `e`, then five each for its count, its limit and a slot. Readers have count and limit 0.
//! etcd assigns only positive lease IDs, so it never assigns one of these. A shorter ID sorts among the keys of
//! a mode only if it starts with the same 11 digits, of which etcd takes most from its clock.
//!
//! The keys of one mode are therefore adjacent, and the server can skip or count them without reading them.

use crate::store::check_mode;
use crate::types::{ClaimId, MAX_PERMITS, Mode};

const MEMBER: u64 = 0xe;
const FIELD_BITS: u32 = 20;
const FIELD_MAX: u32 = (1 << FIELD_BITS) - 1;
const _: () = assert!(MAX_PERMITS <= FIELD_MAX);

fn encode(mode: Mode, slot: u32) -> i64 {
    let (count, of) = match mode {
        Mode::Permit { count, of } => (count, of),
        Mode::Shared | Mode::Exclusive => (0, 0),
    };
    let append = |suffix: u64, field: u32| suffix << FIELD_BITS | u64::from(field & FIELD_MAX);
    [count, of, slot].into_iter().fold(MEMBER, append).cast_signed()
}

/// Returns a member's suffix, whose slot is the end of `id`, or `None` for an exclusive claim. Another claim
/// may already use the suffix.
pub(crate) fn for_member(mode: Mode, id: ClaimId) -> Option<i64> {
    let [.., high, middle, low] = *id.as_bytes();
    (!mode.is_exclusive()).then(|| encode(mode, u32::from_be_bytes([0, high, middle, low])))
}

/// The first and the last suffix of a member's mode.
pub(crate) fn bounds(mode: Mode) -> (i64, i64) {
    (encode(mode, 0), encode(mode, FIELD_MAX))
}

/// Returns the mode that a suffix states. Anything but a valid member's suffix counts as exclusive.
pub(crate) fn mode(suffix: i64) -> Mode {
    let field = |index: u32| {
        let bits = (suffix.cast_unsigned() >> (index * FIELD_BITS)) & u64::from(FIELD_MAX);
        u32::try_from(bits).unwrap_or(FIELD_MAX)
    };
    match (u64::from(field(3)), field(2), field(1)) {
        (MEMBER, 0, 0) => Mode::Shared,
        (MEMBER, count, of) if check_mode(Mode::Permit { count, of }).is_ok() => Mode::Permit { count, of },
        _ => Mode::Exclusive,
    }
}
