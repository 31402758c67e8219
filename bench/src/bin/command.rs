//! The cost of the command: `leasehold run n -- true` compared with `flock f true` and `consul lock n true`,
//! and `leasehold ls` with ten thousand locks.
//!
//! `cargo build --release -p leasehold-cli && cargo run --profile bench -p leasehold-bench --bin command`
//!
//! Measures the `leasehold` binary in the same directory. On a terminal, `run` starts one more process.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use leasehold_bench::median;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::servers::RedisServer;

const ROUNDS: usize = 41;
/// Fewer, because `consul lock` is slow.
const SLOW_ROUNDS: usize = 5;
const LOCKS: usize = 10_000;

fn main() {
    let program = std::env::current_exe().unwrap().with_file_name("leasehold");
    assert!(program.exists(), "{} is missing: cargo build --release -p leasehold-cli", program.display());
    let dir = std::env::temp_dir().join(format!("leasehold-bench-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    runs(&program, &dir);
    frozen_node(&program);
    lists(&program, &dir);
    std::fs::remove_dir_all(&dir).unwrap();
}

fn leasehold(program: &Path, store: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(["--store", store]).args(arguments).env("LEASEHOLD_CONFIG", "/dev/null");
    command
}

fn runs(program: &Path, dir: &Path) {
    let agent = ConsulAgent::start();
    let embedded = format!("sqlite:{}", dir.join("run.db").display());
    let mut bare = Command::new("true");
    let mut flock = Command::new("flock");
    flock.arg(dir.join("file")).arg("true");
    let mut ours = leasehold(program, &embedded, &["run", "n", "--", "true"]);
    let mut version = leasehold(program, &embedded, &["--version"]);
    let mut over_consul = leasehold(program, &agent.url(), &["run", "n", "--", "true"]);
    let mut consul = agent.consul();
    consul.args(["lock", "theirs", "true"]);
    for command in [&mut bare, &mut flock, &mut ours, &mut version, &mut over_consul, &mut consul] {
        timed(command);
    }
    let mut times = [const { Vec::new() }; 4];
    for _ in 0..ROUNDS {
        for (times, command) in times.iter_mut().zip([&mut bare, &mut flock, &mut version, &mut ours]) {
            times.push(timed(command));
        }
    }
    let mut slow = [const { Vec::new() }; 2];
    for _ in 0..SLOW_ROUNDS {
        for (times, command) in slow.iter_mut().zip([&mut over_consul, &mut consul]) {
            times.push(timed(command));
        }
    }
    let [bare, flock, version, ours] = times.map(|mut times| median(&mut times));
    let [over_consul, consul] = slow.map(|mut times| median(&mut times));
    println!("one call, medians of {ROUNDS} interleaved rounds ({SLOW_ROUNDS} with Consul)");
    println!("{:>34} {bare:>10.2?}", "true");
    println!("{:>34} {flock:>10.2?}", "flock f true");
    println!("{:>34} {version:>10.2?}", "leasehold --version");
    println!(
        "{:>34} {ours:>10.2?}  {:.2} times flock",
        "leasehold run n -- true (a file)",
        ratio(ours, flock)
    );
    println!("{:>34} {consul:>10.2?}", "consul lock n true");
    println!("{:>34} {:>10}  {:.3} of it", "leasehold (a file)", "", ratio(ours, consul));
    println!("{:>34} {over_consul:>10.2?}  {:.3} of it", "leasehold (Consul)", ratio(over_consul, consul));
}

fn frozen_node(program: &Path) {
    let servers = [(); 5].map(|()| RedisServer::start());
    let nodes = servers.each_ref().map(|server| format!("node={}", server.url()));
    let mut run = leasehold(program, &format!("quorum:?{}", nodes.join("&")), &["run", "n", "--", "true"]);
    let (mut healthy, mut frozen) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        healthy.push(timed(&mut run));
        servers[0].pause();
        frozen.push(timed(&mut run));
        servers[0].resume();
    }
    println!("{:>34} {:>10.2?}", "leasehold (a quorum of 5)", median(&mut healthy));
    println!("{:>34} {:>10.2?}", "with one node frozen", median(&mut frozen));
}

fn lists(program: &Path, dir: &Path) {
    let server = RedisServer::start();
    let file = format!("sqlite:{}", dir.join("ls.db").display());
    println!("\nls of {LOCKS} locks, medians of 7");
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

fn ratio(one: Duration, other: Duration) -> f64 {
    one.as_secs_f64() / other.as_secs_f64()
}
