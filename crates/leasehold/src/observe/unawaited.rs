//! Warns of work that returns a future, as `run(async |_| claim())` does. That future runs after the release.
//!
//! No bound can refuse it without refusing other results too. The names of types are not stable, so this only warns.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};

use super::catalog::TARGET;
use super::observer::Observer;
use crate::clock::task::catch_panic;
use crate::types::Name;

const WRAPPERS: [&str; 4] =
    ["core::result::Result<", "core::option::Option<", "core::pin::Pin<", "alloc::boxed::Box<"];

impl Observer {
    /// Warns, once, if the type with this name looks like a future.
    pub(crate) fn check_result(&self, lock: &Name, result: &'static str) {
        warn_once(&self.met_future, lock, result);
    }
}

/// The same under a `KeyedMutex`, which need not have an observer. `key` must be escaped.
pub(crate) fn check_keyed_result(key: &str, result: &'static str) {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);
    warn_once(&HAS_WARNED, &key, result);
}

fn warn_once(has_warned: &AtomicBool, lock: &dyn Display, result: &'static str) {
    let Some(result) = future_in(result) else { return };
    if !has_warned.swap(true, Ordering::Relaxed) {
        catch_panic(|| {
            tracing::warn!(
                target: TARGET, %lock, result,
                "the work returns a future, which will run without the lock; await it inside the work"
            );
        });
    }
}

/// Returns the type inside the usual wrappers, if it looks like a future. So does a closure.
fn future_in(mut name: &str) -> Option<&str> {
    while let Some(inner) = WRAPPERS.iter().find_map(|wrapper| name.strip_prefix(wrapper)) {
        name = inner;
    }
    let mut depth = 0;
    let end = name.bytes().position(|byte| {
        match byte {
            b'<' | b'(' | b'[' => depth += 1,
            b'>' | b')' | b']' => depth -= 1,
            _ => {}
        }
        depth < 0 || depth == 0 && byte == b','
    });
    let inner = &name[..end.unwrap_or(name.len())];
    let is_future = inner.ends_with("{{closure}}") || inner.starts_with("dyn core::future::future::Future");
    is_future.then_some(inner)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn is_future<T>(_: T) -> bool {
        future_in(std::any::type_name::<T>()).is_some()
    }

    #[test]
    fn usual_futures_are_recognised() {
        async fn claim<T>(order: T) -> T {
            std::future::ready(order).await
        }
        assert!(is_future(claim((1, "a"))));
        assert!(is_future(async {}));
        assert!(is_future(claim(1).boxed()));
        assert!(is_future(Ok::<_, String>(Some(claim(1)))));
    }

    #[test]
    fn other_results_are_not() {
        struct FutureOrder;
        assert!(!is_future(FutureOrder));
        assert!(!is_future([1].into_iter().map(|n| n + 1)));
        assert!(!is_future(Ok::<_, String>((1, 2))));
        assert!(!is_future(Err::<(), _>(async {})));
    }
}
