//! Seeded input for the property tests of parsers.

use std::panic::{AssertUnwindSafe, catch_unwind};

use fastrand::Rng;

use super::{ClaimId, FencingToken, MAX_PERMITS, Mode, Record};

/// Runs `property` once with each seed below `rounds`, and names the seed that fails.
pub(crate) fn check(rounds: u64, mut property: impl FnMut(&mut Rng)) {
    for seed in 0..rounds {
        let result = catch_unwind(AssertUnwindSafe(|| property(&mut Rng::with_seed(seed))));
        assert!(result.is_ok(), "failed with seed {seed}");
    }
}

/// A number of any magnitude, often at a limit.
pub(crate) fn number(random: &mut Rng) -> u64 {
    let limit = u64::MAX >> random.choice([0, 1, 11, 32, 48, 50, 60, 63]).unwrap();
    match random.u8(..4) {
        0 => limit,
        1 => limit.wrapping_add(1),
        _ => random.u64(..=limit),
    }
}

/// Separators of the stored formats, and characters that are unsafe to print.
const CHARACTERS: &str = " :.-+%\"\\{},!~\n\r\0\x1b\u{9b}\u{202e}\u{feff}01aFü\u{1f512}";

/// From 1 to 19 characters.
pub(crate) fn text(random: &mut Rng) -> String {
    let characters: Vec<char> = CHARACTERS.chars().collect();
    (0..random.usize(1..20)).map(|_| *random.choice(&characters).unwrap()).collect()
}

/// The same bytes with some changed, removed or added, or with a number replaced.
pub(crate) fn mutated(random: &mut Rng, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let mut bytes = bytes.as_ref().to_vec();
    for _ in 0..random.usize(1..3) {
        let at = random.usize(..=bytes.len());
        let digits = |bytes: &[u8]| bytes.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let number_start = bytes[..at].iter().rposition(|byte| !byte.is_ascii_digit()).map_or(0, |at| at + 1);
        let (range, with) = match random.u8(..7) {
            0 => (at..bytes.len(), Vec::new()),
            1 => (at..bytes.len().min(at + 1), Vec::new()),
            2 => (at..bytes.len().min(at + 1), vec![random.u8(..)]),
            3 => (at..at, vec![random.choice(CHARACTERS.bytes()).unwrap()]),
            4 => (at..at, text(random).into()),
            _ => (number_start..at + digits(&bytes[at..]), number(random).to_string().into()),
        };
        bytes.splice(range, with);
    }
    bytes
}

/// Like [`mutated`], for parsers that take UTF-8.
pub(crate) fn mutated_text(random: &mut Rng, text: &str) -> String {
    String::from_utf8_lossy(&mutated(random, text)).into_owned()
}

pub(crate) fn claim_id(random: &mut Rng) -> ClaimId {
    ClaimId::from_bytes(random.u128(..).to_be_bytes())
}

pub(crate) fn token(random: &mut Rng) -> FencingToken {
    FencingToken::new(number(random).clamp(1, FencingToken::MAX))
}

pub(crate) fn mode(random: &mut Rng) -> Mode {
    let of = u32::try_from(number(random)).unwrap_or(2).clamp(1, MAX_PERMITS);
    let permit = Mode::Permit { count: random.u32(1..=of), of };
    random.choice([Mode::Exclusive, Mode::Shared, permit]).unwrap()
}

pub(crate) fn record(random: &mut Rng) -> Record {
    Record {
        owner: random.bool().then(|| text(random)),
        host: if random.bool() { text(random) } else { String::new() },
        pid: if random.bool() { random.u32(..) } else { 0 },
        label: random.bool().then(|| text(random)),
        metadata: (0..random.usize(..2)).map(|_| (text(random), text(random))).collect(),
    }
}

/// Whether a terminal can show `text`, which was made from these generators.
pub(crate) fn is_printable(text: &str) -> bool {
    !text.contains(|c: char| c.is_control() || matches!(c, '\u{202e}' | '\u{feff}'))
}
