//! Seeded choices. The library's jitter comes from the same generator.

use std::time::Duration;

/// Whether an event with this probability happens.
pub fn chance(probability: f64) -> bool {
    probability > 0.0 && fastrand::f64() < probability
}

/// One of the choices.
pub fn pick<T: Clone>(choices: &[T]) -> T {
    choices[fastrand::usize(..choices.len())].clone()
}

/// A duration whose order of magnitude is uniform.
pub fn span(min: Duration, max: Duration) -> Duration {
    min.mul_f64(max.div_duration_f64(min).powf(fastrand::f64()))
}

/// A duration slightly below or above `timeout`.
pub fn around(timeout: Duration) -> Duration {
    timeout.mul_f64(0.9 + 0.25 * fastrand::f64())
}

/// That many milliseconds.
pub const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// That many seconds.
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
