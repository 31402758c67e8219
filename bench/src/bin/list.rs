//! The time of `leasehold ls` with ten thousand locks.
//!
//! `cargo build --release -p leasehold-cli && cargo run --profile bench -p leasehold-bench --bin list`
//!
//! Measures the `leasehold` binary in the same directory.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use leasehold_bench::median;
use leasehold_chaos::servers::RedisServer;

const LOCKS: usize = 10_000;

fn main() {
    let program = std::env::current_exe().unwrap().with_file_name("leasehold");
    assert!(program.exists(), "{} is missing: cargo build --release -p leasehold-cli", program.display());
    let dir = std::env::temp_dir().join(format!("leasehold-bench-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    lists(&program, &dir);
    std::fs::remove_dir_all(&dir).unwrap();
}

fn leasehold(program: &Path, store: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(["--store", store]).args(arguments).env("LEASEHOLD_CONFIG", "/dev/null");
    command
}

fn lists(program: &Path, dir: &Path) {
    let server = RedisServer::start();
    let file = format!("sqlite:{}", dir.join("ls.db").display());
    println!("ls of {LOCKS} locks, medians of 7");
    for (store, url) in [("Redis", format!("{}?timeout=30s", server.url())), ("a file", file)] {
        let locks = leasehold::blocking::connect(&url).unwrap();
        let names: Vec<String> = (0..LOCKS).map(|n| format!("lock:{n:05}")).collect();
        let ttl = Duration::from_secs(40);
        let held: Vec<_> =
            names.chunks(1000).map(|names| locks.all(names).ttl(ttl).lock().unwrap()).collect();
        let mut list = leasehold(program, &url, &["ls", "--json"]);
        // Redis lists a lock only after its first renewal.
        while std::str::from_utf8(&list.output().unwrap().stdout).unwrap().lines().count() < LOCKS {}
        let mut times: Vec<_> = (0..7).map(|_| timed(&mut list)).collect();
        println!("{store:>34} {:>10.2?}", median(&mut times));
        drop(held);
    }
}

fn timed(command: &mut Command) -> Duration {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let start = Instant::now();
    let status = command.status().unwrap();
    let took = start.elapsed();
    assert!(status.success(), "{command:?}");
    took
}
