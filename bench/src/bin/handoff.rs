//! Hand-off latency and throughput on one Redis server, relative to a PING on the same kind of connection.
//!
//! `cargo run --profile bench -p leasehold-bench --bin handoff`
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use leasehold::{Fairness, Locks};
use leasehold_bench::{connect_redis, driver, percentile, runtime};
use leasehold_chaos::servers::RedisServer;
use tokio::sync::Barrier;

const SPAN: Duration = Duration::from_secs(4);

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [_, "worker", url, name, passes, tasks, hold_us, span_ms] => worker(
            url,
            name,
            passes.parse().unwrap(),
            tasks.parse().unwrap(),
            Duration::from_micros(hold_us.parse().unwrap()),
            Duration::from_millis(span_ms.parse().unwrap()),
        ),
        _ => report(),
    }
}

fn report() {
    let server = RedisServer::start();
    let url = server.url();
    for round in 1..=3 {
        let ping = ping(&url);
        println!("round {round}: PING after PING {ping:.1} us (median)");
        let mut samples = run(&url, &format!("two:{round}"), 0, 2, 1, Duration::from_millis(1));
        let (median, p99) = samples.handoffs();
        let idle_ping = percentile(&mut samples.pings, 50);
        println!(
            "  two processes, 1 ms hold: PING while holding {idle_ping:.1} us (median); \
             hand-off {median:.1} us = {:.2} of it (median), {p99:.1} us = {:.2} of it (p99), {} holds",
            median / idle_ping,
            p99 / idle_ping,
            samples.holds.len()
        );
        let mut fifo = None;
        for (processes, tasks, passes) in [(1, 128, 0), (8, 16, 0), (1, 128, 100)] {
            let name = format!("crowd:{round}:{processes}:{passes}");
            let samples = run(&url, &name, passes, processes, tasks, Duration::ZERO);
            let rate = samples.rate();
            let fifo = *fifo.get_or_insert(rate);
            let order = match passes {
                0 => String::new(),
                _ => format!(", local first ({passes}): {:.1} x Fifo", rate / fifo),
            };
            println!(
                "  {processes} x {tasks} tasks, empty section: {rate:.0} holds/s = \
                 {:.2} per PING after PING, {:.2} per PING while holding; Jain {:.4}{order}",
                rate * ping / 1e6,
                rate * idle_ping / 1e6,
                samples.jain()
            );
        }
    }
}

/// The median time of back-to-back PINGs, in microseconds.
fn ping(url: &str) -> f64 {
    let driver = driver();
    let mut connection = connect_redis(&driver, url);
    let caller = runtime(1);
    let mut times = caller.block_on(async {
        let mut times = Vec::new();
        for _ in 0..4_000 {
            times.push(one_ping(&mut connection).await);
        }
        times
    });
    drop(connection);
    driver.shutdown_background();
    percentile(&mut times, 50)
}

async fn one_ping(connection: &mut redis::aio::MultiplexedConnection) -> f64 {
    let start = Instant::now();
    let _: String = redis::cmd("PING").query_async(connection).await.unwrap();
    start.elapsed().as_secs_f64() * 1e6
}

/// One hold. Times are nanoseconds on the monotonic clock.
#[derive(Clone, Copy)]
struct Hold {
    token: u64,
    worker: usize,
    acquired: u64,
    released: u64,
}

struct Samples {
    pings: Vec<f64>,
    holds: Vec<Hold>,
    workers: usize,
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
impl Samples {
    fn handoffs(&self) -> (f64, f64) {
        let pairs = self.holds.windows(2).filter(|pair| pair[0].worker != pair[1].worker);
        let mut times: Vec<f64> =
            pairs.map(|pair| pair[1].acquired.saturating_sub(pair[0].released) as f64 / 1e3).collect();
        (percentile(&mut times, 50), percentile(&mut times, 99))
    }

    fn rate(&self) -> f64 {
        let (first, last) = (self.holds[0].acquired, self.holds[self.holds.len() - 1].released);
        self.holds.len() as f64 * 1e9 / (last - first) as f64
    }

    fn jain(&self) -> f64 {
        let mut counts = vec![0.0; self.workers];
        self.holds.iter().for_each(|hold| counts[hold.worker] += 1.0);
        let sum: f64 = counts.iter().sum();
        sum * sum / (counts.len() as f64 * counts.iter().map(|count| count * count).sum::<f64>())
    }
}

fn run(url: &str, name: &str, passes: u32, processes: usize, tasks: usize, hold: Duration) -> Samples {
    let program = std::env::current_exe().unwrap();
    let workers: Vec<Child> = (0..processes)
        .map(|_| {
            Command::new(&program)
                .args(["worker", url, name, &passes.to_string(), &tasks.to_string()])
                .args([hold.as_micros().to_string(), SPAN.as_millis().to_string()])
                .stdout(Stdio::piped())
                .spawn()
                .unwrap()
        })
        .collect();
    let (mut holds, mut pings) = (Vec::new(), Vec::new());
    for (process, worker) in workers.into_iter().enumerate() {
        let text = String::from_utf8(worker.wait_with_output().unwrap().stdout).unwrap();
        for line in text.lines() {
            if let Some(micros) = line.strip_prefix("ping ") {
                pings.push(micros.parse().unwrap());
                continue;
            }
            let numbers: Vec<u64> = line.split(' ').map(|number| number.parse().unwrap()).collect();
            let worker = process * tasks + usize::try_from(numbers[1]).unwrap();
            holds.push(Hold { token: numbers[0], worker, acquired: numbers[2], released: numbers[3] });
        }
    }
    holds.sort_by_key(|hold| hold.token);
    // Discard the start and the end, when not all workers are running.
    let edge = holds.len() / 10;
    Samples { pings, holds: holds[edge..holds.len() - edge].to_vec(), workers: processes * tasks }
}

fn nanos() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    u64::try_from(time.tv_sec).unwrap() * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap()
}

/// Locks and unlocks from `tasks` tasks, with up to `passes` local hand-offs in a row, then prints every
/// hold.
fn worker(url: &str, name: &str, passes: u32, tasks: usize, hold: Duration, span: Duration) {
    let runtime = runtime(1);
    let driver = driver();
    let connection = connect_redis(&driver, url);
    let holds = runtime.block_on(async {
        let locks: Locks = leasehold::connect(url).await.unwrap();
        let ready = Arc::new(Barrier::new(tasks));
        let deadline = Instant::now() + span;
        let running: Vec<_> = (0..tasks)
            .map(|task| {
                let mutex = locks.mutex(name).fairness(Fairness::LocalFirst { max: passes });
                let (ready, mut connection) = (ready.clone(), connection.clone());
                tokio::spawn(async move {
                    ready.wait().await;
                    let mut holds = Vec::new();
                    while Instant::now() < deadline {
                        let guard = mutex.lock().await.unwrap();
                        let acquired = nanos();
                        let mut ping = None;
                        if !hold.is_zero() {
                            // Measure the PING after an idle period, like the one before a hand-off.
                            tokio::time::sleep(hold / 2).await;
                            ping = Some(one_ping(&mut connection).await);
                            tokio::time::sleep(hold / 2).await;
                        }
                        let (token, released) = (guard.fencing_token().get(), nanos());
                        let _ = guard.unlock().await.unwrap();
                        holds.push((token, task, acquired, released, ping));
                        if !hold.is_zero() {
                            // Do not compete with the next holder while it wakes up.
                            tokio::time::sleep(hold / 4).await;
                        }
                    }
                    holds
                })
            })
            .collect();
        let mut all = Vec::new();
        for task in running {
            all.extend(task.await.unwrap());
        }
        all
    });
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    for (token, task, acquired, released, ping) in holds {
        writeln!(out, "{token} {task} {acquired} {released}").unwrap();
        if let Some(ping) = ping {
            writeln!(out, "ping {ping}").unwrap();
        }
    }
}
