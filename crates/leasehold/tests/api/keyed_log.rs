//! What the keyed API logs.

use leasehold::keyed::KeyedLocks;
use tracing::Level;

use crate::common::{capture_log, isolate, ms};

#[tokio::test]
async fn keyed_operations_are_logged_escaped_at_the_documented_levels() {
    isolate!();
    let log = capture_log(|event| event.target() == "leasehold::keyed");
    let locks = KeyedLocks::in_memory().unwrap().tries(1, ms(1));
    locks.acquire(format_args!("k\u{1b}[2J")).await.unwrap();
    locks.acquire(format_args!("k\u{1b}[2J")).await.unwrap_err();
    locks.release(format_args!("k\u{1b}[2J")).await.unwrap();
    locks.release(format_args!("k\u{1b}[2J")).await.unwrap();
    locks.extend(format_args!("x"), ms(1)).await.unwrap_err();
    let lines = log.lock().unwrap().clone();
    let levels: Vec<_> = lines.iter().map(|(level, _)| *level).collect();
    assert_eq!(levels, [Level::DEBUG, Level::ERROR, Level::DEBUG, Level::WARN, Level::ERROR], "{lines:?}");
    for ((_, line), part) in
        lines.iter().zip(["acquired", "could not acquire", "released", "not held", "extend"])
    {
        assert!(line.contains(part) && !line.contains('\u{1b}'), "{line}");
    }
    assert!(lines[0].1.contains("k\\\\u{1b}[2J") || lines[0].1.contains("k\\u{1b}[2J"), "{lines:?}");
}
