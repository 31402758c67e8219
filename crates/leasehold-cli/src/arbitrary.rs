//! Seeded input for the property tests of parsers.

use std::panic::{AssertUnwindSafe, catch_unwind};

use fastrand::Rng;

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

/// Separators of flag values and TOML, and characters that are unsafe to print.
const CHARACTERS: &str = " :.-+=*?#\"'\\[]{},\n\r\0\x1b\u{202e}019aemsMµ\u{1f512}";

/// Up to `max` characters from `alphabet`.
pub(crate) fn text(random: &mut Rng, alphabet: &str, max: usize) -> String {
    let alphabet: Vec<char> = alphabet.chars().collect();
    (0..random.usize(..=max)).map(|_| *random.choice(&alphabet).unwrap()).collect()
}

/// The same text with a short part replaced by other characters or a number.
pub(crate) fn mutated(random: &mut Rng, original: &str) -> String {
    let mut characters: Vec<char> = original.chars().collect();
    let start = random.usize(..=characters.len());
    let end = characters.len().min(start + random.usize(..3));
    let with = if random.u8(..4) == 0 { number(random).to_string() } else { text(random, CHARACTERS, 3) };
    characters.splice(start..end, with.chars());
    characters.into_iter().collect()
}
