//! Parsers for flag values that several subcommands share.

use std::time::Duration;

use leasehold::Owner;
use leasehold::internal::parse_duration;

pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    // A bare number means seconds, as for flock and timeout.
    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.map_or_else(|| parse_duration(text), Ok)
}

/// A duration, or "forever" ([`Duration::MAX`]), which overrides a configured limit.
pub(crate) fn wait_limit(text: &str) -> Result<Duration, String> {
    if text == "forever" { Ok(Duration::MAX) } else { duration(text) }
}

pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("expected true or false".into()),
    }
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
        assert!(error.contains("min or months"), "{error}");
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
}
