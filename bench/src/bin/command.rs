//! What one call of the command costs: `leasehold run n -- true` beside `flock f true` and `consul lock n true`, and `leasehold ls` of
//! ten thousand locks. Prints medians of interleaved rounds and their ratios; asserts nothing.
//!
//! `cargo build --release -p leasehold-cli && cargo run --profile bench -p leasehold-bench --bin command`; it takes the `leasehold` that lies
//! beside it. On a terminal `run` is one process more.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "a benchmark has nobody to report to")]

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::servers::RedisServer;

const ROUNDS: usize = 41;
/// `consul lock` takes its time.
const SLOW_ROUNDS: usize = 5;
const LOCKS: usize = 10_000;

fn main() {
    let program = std::env::current_exe().unwrap().with_file_name("leasehold");
    assert!(program.exists(), "{} is missing: cargo build --release -p leasehold-cli", program.display());
    let folder = std::env::temp_dir().join(format!("leasehold-bench-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    runs(&program, &folder);
    frozen_node(&program);
    lists(&program, &folder);
    std::fs::remove_dir_all(&folder).unwrap();
}

fn leasehold(program: &PathBuf, store: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(["--store", store]).args(arguments).env("LEASEHOLD_CONFIG", "/dev/null");
    command
}

fn runs(program: &PathBuf, folder: &std::path::Path) {
    let agent = ConsulAgent::start();
    let embedded = format!("sqlite:{}", folder.join("run.db").display());
    let mut bare = Command::new("true");
    let mut flock = Command::new("flock");
    flock.arg(folder.join("file")).arg("true");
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

fn frozen_node(program: &PathBuf) {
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

fn lists(program: &PathBuf, folder: &std::path::Path) {
    let server = RedisServer::start();
    let file = format!("sqlite:{}", folder.join("ls.db").display());
    println!("\nls of {LOCKS} locks, medians of 7");
    for (store, url) in [("Redis", format!("{}?timeout=30s", server.url())), ("a file", file)] {
        let locks = leasehold::blocking::connect(&url).unwrap();
        let names: Vec<String> = (0..LOCKS).map(|n| format!("lock:{n:05}")).collect();
        let ttl = Duration::from_secs(40);
        let held: Vec<_> =
            names.chunks(1000).map(|names| locks.all(names).ttl(ttl).lock().unwrap()).collect();
        let mut list = leasehold(program, &url, &["ls", "--json"]);
        // On Redis a lock stands in the listing from its first renewal on.
        while std::str::from_utf8(&list.output().unwrap().stdout).unwrap().lines().count() < LOCKS {}
        let mut times: Vec<_> = (0..7).map(|_| timed(&mut list)).collect();
        println!("{store:>34} {:>10.2?}", median(&mut times));
        drop(held);
    }
}

fn timed(command: &mut Command) -> Duration {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let began = Instant::now();
    let status = command.status().unwrap();
    let took = began.elapsed();
    assert!(status.success(), "{command:?}");
    took
}

fn ratio(one: Duration, other: Duration) -> f64 {
    one.as_secs_f64() / other.as_secs_f64()
}

fn median(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}
