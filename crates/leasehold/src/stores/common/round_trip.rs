//! The `reach` and `round trip` checks of `leasehold doctor`, for stores on a network.

use std::time::Duration;

use crate::clock;
use crate::types::{Check, Error, Finding, Result, Severity};

const SAMPLES: usize = 20;
const SLOW: Duration = Duration::from_millis(100);

/// The only finding of a store that cannot be reached.
pub(crate) fn unreachable(error: Error) -> Vec<Finding> {
    vec![Check("reach").failure(error, "locks cannot be acquired or renewed")]
}

/// Times `request`, which must not change anything.
pub(crate) async fn check<T, F: Future<Output = Result<T>>>(request: impl Fn() -> F) -> Result<Finding> {
    let mut times = [Duration::ZERO; SAMPLES];
    for time in &mut times {
        let sent = clock::now();
        request().await?;
        *time = clock::now().since(sent);
    }
    times.sort_unstable();
    let median = times[SAMPLES / 2];
    let (severity, meaning) = if median > SLOW {
        (Severity::Warning, "each lock and each unlock takes at least that long: keep TTLs far above it")
    } else {
        (Severity::Good, "each lock and each unlock takes at least that long")
    };
    let found = format!("median of {SAMPLES}: {} us", median.as_micros());
    Ok(Check("round trip").rated(severity, found, meaning))
}
