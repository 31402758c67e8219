//! The Rust client of `bench/compare`. bench/README.md describes its arguments and requests.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

mod arrivals;
mod blocking;
mod cycles;
mod faults;
#[cfg(feature = "features")]
mod features;
#[cfg(feature = "handlers")]
mod handlers;
mod libraries;
mod raw;
mod session;
#[cfg(feature = "postgres-peers")]
mod sql;

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde_json::Value;
use tokio::runtime::Builder;

use crate::libraries::{Leasehold, Rslock};
use crate::raw::{Raw, RawPush, RawQuorum};

fn main() {
    // A panic in any task ends the process, so that a failed run yields no figures.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        std::process::exit(1);
    }));
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    assert!(arguments.len() >= 3, "usage: leasehold-bench-client LIBRARY[:MODE] TTL_SECONDS URL...");
    let (library, mode) = arguments[0].split_once(':').unwrap_or((&arguments[0], ""));
    let (ttl, urls) = (seconds(&arguments[1]), &arguments[2..]);
    let runtime = match mode {
        "blocking" => return blocking::serve(library, &urls[0], ttl),
        "faults" => return faults::serve(library, &urls[0], ttl),
        #[cfg(feature = "features")]
        "features" => return features::serve(&urls[0]),
        #[cfg(feature = "handlers")]
        "spawn" | "run" | "handler" => return handlers::serve(library, mode, urls, ttl),
        "current-thread" => Builder::new_current_thread().enable_all().build().unwrap(),
        "" | "drop" => Builder::new_multi_thread().enable_all().build().unwrap(),
        _ => panic!("unknown mode {mode}"),
    };
    let has_token = library == "raw-token";
    match (library, urls) {
        ("leasehold", [url]) => session::serve(&runtime, Leasehold::connect(url, ttl, mode == "drop")),
        ("rslock", _) => session::serve(&runtime, async { Rslock::new(urls, ttl) }),
        ("raw" | "raw-token", [url]) => session::serve(&runtime, Raw::connect(url, ttl, has_token)),
        ("raw" | "raw-token", _) => session::serve(&runtime, RawQuorum::connect(urls, ttl, has_token)),
        ("raw-push", [url]) => session::serve(&runtime, RawPush::connect(url, ttl)),
        #[cfg(feature = "postgres-peers")]
        ("sql-table" | "sql-advisory", [url]) => session::serve(&runtime, sql::Sql::connect(url, library)),
        _ => panic!("no library {library} for {} URLs", urls.len()),
    }
}

fn seconds(text: &str) -> Duration {
    Duration::from_secs_f64(text.parse().unwrap())
}

/// Seconds on the clock that all clients share.
fn now() -> f64 {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap().as_secs_f64()
}

/// Tokio's timer would round a millisecond up to as much as two.
async fn sleep_exactly(span: Duration) {
    if !span.is_zero() {
        leasehold::clock::sleep(span).await;
    }
}

/// Prints one reply for each line of input.
fn reply_to_requests(mut reply: impl FnMut(&[&str]) -> Value) {
    for line in std::io::stdin().lines() {
        println!("{}", reply(&line.unwrap().split_whitespace().collect::<Vec<_>>()));
    }
}
