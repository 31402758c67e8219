//! Parsers for flag values that several subcommands share.

use std::time::Duration;

use leasehold::Owner;

pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    if text.contains('M') {
        return Err("M means months; write 10m for ten minutes".into());
    }
    // A bare number means seconds, as for flock and timeout.
    match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).or_else(|_| span(text)),
        Err(_) => span(text),
    }
}

pub(crate) fn span(text: &str) -> Result<Duration, String> {
    const EXPECTED: &str = "expected a duration such as 30s, 250ms or 1m30s";
    // humantime can panic if the sum of the terms overflows.
    let mut terms = terms(text).map_while(|term| humantime::parse_duration(term).ok());
    if terms.try_fold(Duration::ZERO, Duration::checked_add).is_none() {
        return Err(format!("the duration is too long; {EXPECTED}"));
    }
    humantime::parse_duration(text).map_err(|error| match error {
        // These would read "expected number at 0; expected a duration".
        humantime::DurationError::NumberExpected(_) | humantime::DurationError::InvalidCharacter(_) => {
            EXPECTED.to_owned()
        }
        _ => format!("{error}; {EXPECTED}"),
    })
}

/// Splits a duration after each unit.
fn terms(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let unit = rest.find(char::is_alphabetic)?;
        let after = rest[unit..].trim_start_matches(char::is_alphabetic);
        let term = &rest[..rest.len() - after.len()];
        rest = after;
        Some(term)
    })
}

/// A duration, or "forever" ([`Duration::MAX`]), which overrides a configured limit.
pub(crate) fn wait_limit(text: &str) -> Result<Duration, String> {
    if text == "forever" { Ok(Duration::MAX) } else { duration(text) }
}

pub(crate) fn reason(text: &str) -> Result<String, String> {
    if text.trim().is_empty() { Err("give a reason; the holder will see it".into()) } else { Ok(text.into()) }
}

pub(crate) fn owner(text: &str) -> Result<Owner, String> {
    Owner::existing(text).map_err(|bad| bad.to_string())
}

pub(crate) fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    if key.is_empty() {
        return Err("the key is empty".into());
    }
    Ok((key.into(), value.into()))
}

/// Each poll lists all matching locks, so the rate is limited.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn interval(text: &str) -> Result<Duration, String> {
    let interval = duration(text)?;
    if interval < MIN_INTERVAL { Err("the minimum is 100ms".into()) } else { Ok(interval) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arbitrary::{check, mutated, number};

    #[test]
    fn durations_accept_seconds_and_reject_months() {
        assert_eq!(duration("10m"), Ok(Duration::from_secs(600)));
        assert_eq!([duration("5"), duration(" 0.25")], [5000, 250].map(|ms| Ok(Duration::from_millis(ms))));
        for bad in ["1M30s", "-1", "nan", "inf", ""] {
            assert!(duration(bad).is_err(), "{bad}");
        }
        let error = duration("10M").unwrap_err();
        assert!(error.contains("10m for ten minutes"), "{error}");
    }

    #[test]
    fn duration_round_trips_and_other_text_never_panics() {
        check(3_000, |random| {
            let value = Duration::new(number(random), random.u32(..1_000_000_000));
            let text = humantime::format_duration(value).to_string();
            assert_eq!(duration(&text), Ok(value), "{text}");
            let text = mutated(random, &text);
            if let Err(error) = duration(&text) {
                assert!(!error.contains(char::is_control), "{text:?}: {error:?}");
            }
        });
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
            let parsed = duration(&text).map_err(|error| error.contains("too long"));
            assert_eq!(parsed, sum.ok_or(true), "{text}");
        });
    }
}
