//! Reads durations, wherever they are written: in URLs, flags, Python's arguments and Consul's replies.

use std::time::Duration;

use humantime::DurationError;

const EXPECTED: &str = "expected a duration such as 30s, 250ms or 1m30s";

/// Parses a duration such as `250ms`, `1.5s` or `1h30m`.
///
/// # Errors
/// The reason, which may quote a part of `text`. `10M` is refused, because it could mean minutes or months.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if text.contains('M') {
        return Err(
            "M means months, which is easily taken for minutes; write the unit as min or months".into()
        );
    }
    // humantime can panic if the sum of the terms overflows, so it gets one term at a time.
    let (mut sum, mut rest) = (Duration::ZERO, text);
    loop {
        let after =
            rest.trim_start_matches(|c| !char::is_alphabetic(c)).trim_start_matches(char::is_alphabetic);
        let is_last = !after.contains(char::is_alphabetic);
        let term = if is_last { rest } else { &rest[..rest.len() - after.len()] };
        let length = humantime::parse_duration(term).map_err(|error| match error {
            // These would read "expected number at 0; expected a duration".
            DurationError::NumberExpected(_) | DurationError::InvalidCharacter(_) => EXPECTED.to_owned(),
            _ => format!("{error}; {EXPECTED}"),
        })?;
        sum = sum.checked_add(length).ok_or_else(|| format!("the duration is too long; {EXPECTED}"))?;
        if is_last {
            return Ok(sum);
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::arbitrary::check;

    #[test]
    fn durations_of_consul_are_parsed() {
        let millis = |text| parse_duration(text).ok().map(|duration| duration.as_millis());
        assert_eq!(
            ["1.5s", "10s", "1m30.25s", "1h0m0s", "250ms", "0s"].map(millis),
            [1500, 10_000, 90_250, 3_600_000, 250, 0].map(Some)
        );
        assert_eq!(["", "s", "1", "1s0", "-1s", "1e999s", "1..5s", ".s"].map(millis), [None; 8]);
    }

    #[test]
    fn months_must_be_spelled_out() {
        assert!(parse_duration("1M").is_err());
        assert_eq!(parse_duration("1month"), Ok(Duration::from_secs(2_630_016)));
    }

    #[test]
    fn sum_of_terms_is_exact_or_too_long() {
        let terms =
            [("1000ms", 1000), ("0.5s", 500), ("500000µs", 500), ("1000000000ns", 1000), ("0.05 min", 3000)];
        check(3_000, |random| {
            let seconds = u64::MAX - random.u64(..4);
            let (mut text, mut sum) = (format!("{seconds}s"), Some(Duration::from_secs(seconds)));
            for _ in 0..random.usize(..5) {
                let (term, millis) = random.choice(terms).unwrap();
                let space = random.choice(["", " "]).unwrap();
                text =
                    if random.bool() { [&text, space, term].concat() } else { [term, space, &text].concat() };
                sum = sum.and_then(|sum| sum.checked_add(Duration::from_millis(millis)));
            }
            let parsed = parse_duration(&text).map_err(|error| error.contains("too long"));
            assert_eq!(parsed, sum.ok_or(true), "{text}");
        });
        assert!(parse_duration("18446744073709551615s 1000.0000001ms").is_err());
    }
}
