//! Runs the single-process examples on memory, SQLite and a rented Redis.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::Duration;

use leasehold_chaos::servers::RedisServer;

use crate::repo::read;

#[path = "../../examples/obtain_refresh.rs"]
mod obtain_refresh;
#[path = "../../examples/six_lines.rs"]
mod six_lines;

const SIX_LINES: &str = "\
First lock acquired!
Could not get a second lock which is as expected this is where you would force the request out.
Still could not get the third lock since the first lock is still set.
First lock released!
Forth Lock acquired!
Forth Lock released!
";
const OBTAIN_REFRESH: &str = "\
I have a lock!
Yay, I still have my lock!
Now, my lock has expired!
The guard says: Lost.
";

/// A temporary SQLite store and its URL.
pub(crate) fn sqlite() -> (tempfile::TempDir, String) {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("locks.db").display());
    (folder, url)
}

async fn six_lines(url: &str, work: Duration) {
    let mut out = Vec::new();
    six_lines::six_lines(url, work, &mut out).await.unwrap();
    assert_eq!(String::from_utf8(out).unwrap(), SIX_LINES);
}

async fn obtain_refresh(url: &str) {
    // The example's own second might not survive a stall of a busy machine.
    let mut out = Vec::new();
    let locks = leasehold::connect(url).await.unwrap();
    obtain_refresh::obtain_refresh(&locks, Duration::from_secs(6), &mut out).await.unwrap();
    assert_eq!(String::from_utf8(out).unwrap(), OBTAIN_REFRESH);
}

#[test]
fn guide_shows_what_they_print() {
    let guide = read("docs/guides/examples.md");
    for (example, output) in [("six_lines", SIX_LINES), ("obtain_refresh", OBTAIN_REFRESH)] {
        let block = format!("$ cargo run -q --example {example} -- redis://127.0.0.1:6379\n{output}```");
        assert!(guide.contains(&block), "the guide lacks: {block}");
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn six_lines_on_redis() {
    let server = RedisServer::rented();
    six_lines(&server.url(), Duration::from_secs(5)).await;
}

#[tokio::test]
async fn six_lines_on_sqlite() {
    let (_folder, url) = sqlite();
    six_lines(&url, Duration::from_millis(50)).await;
}

#[tokio::test]
async fn six_lines_on_memory() {
    six_lines("memory:", Duration::from_millis(50)).await;
}

#[tokio::test]
#[ignore = "needs redis"]
async fn obtain_refresh_on_redis() {
    let server = RedisServer::rented();
    obtain_refresh(&server.url()).await;
}

#[tokio::test]
async fn obtain_refresh_on_sqlite() {
    let (_folder, url) = sqlite();
    obtain_refresh(&url).await;
}

#[tokio::test]
async fn obtain_refresh_on_memory() {
    obtain_refresh("memory:").await;
}

#[tokio::test]
async fn obtain_refresh_for_100_ms_on_a_controlled_clock() {
    let world = leasehold::testing::World::new();
    let (locks, mut out) = (world.locks(), Vec::new());
    world.until(obtain_refresh::obtain_refresh(&locks, Duration::from_millis(100), &mut out)).await.unwrap();
    assert_eq!(String::from_utf8(out).unwrap(), OBTAIN_REFRESH);
}
