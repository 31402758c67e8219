//! Limits each user to one request per interval across three hosts, with a lock that is left to expire.
//!
//! Run `cargo run --example rate_limit -- redis://127.0.0.1:6379`, then add `--without-lock`.
//!
//! With the lock, one request per user and interval succeeds. Without it, all hosts read the same time for
//! the last request, and three requests succeed at once.

mod common;

use std::process::ExitCode;
use std::time::Duration;

use common::{Outcome, Parent, Role, Worker};
use leasehold::clock::{self, Instant};
use leasehold::{ErrorKind, NoneIfBusy};

const HOSTS: u32 = 3;
const USERS: [&str; 2] = ["anna", "ben"];
const ROUNDS: u32 = 2;
/// Raised to the store's minimum TTL if necessary.
const INTERVAL: Duration = Duration::from_secs(1);

/// In each round, handles one request per user and then waits for the interval to pass.
async fn handle_requests(host: &Worker) -> Outcome {
    let guarantees = host.locks.guarantees();
    let interval = INTERVAL.max(guarantees.least_ttl);
    host.shared.write("interval", &interval.as_nanos().to_string())?;
    for round in 1..=ROUNDS {
        host.shared.barrier(&format!("round {round}")).await?;
        for user in USERS {
            let is_allowed = if host.with_lock {
                request(host, user, interval).await?
            } else {
                request_without_lock(host, user, interval, round).await?
            };
            let reply = if is_allowed { "done" } else { "too many requests" };
            println!("round {round}, host {}, {user}: {reply}", host.number);
        }
        clock::sleep(guarantees.free_after(interval) + Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Serves a request. Returns `false` if the lock from the user's previous request has not expired.
async fn request(host: &Worker, user: &str, interval: Duration) -> Outcome<bool> {
    let mutex = host.locks.mutex(format!("example:rate:{user}")).ttl(interval);
    loop {
        let Some(guard) = mutex.try_lock().await.none_if_busy()? else { return Ok(false) };
        let taken = clock::now();
        // `leak` leaves the lock to expire one interval from now. Do it before the operation: a crash in
        // between then rejects one request too many, whereas the other order could allow one too many.
        match guard.leak().await {
            Ok(_token) => {
                operate(host, user, taken)?;
                return Ok(true);
            }
            // This host stalled for a whole lease.
            Err(error) if error.kind() == ErrorKind::Lost => println!("{error}; retrying"),
            Err(error) => return Err(error.into()),
        }
    }
}

/// The racy alternative: compares the time of the last request.
async fn request_without_lock(host: &Worker, user: &str, interval: Duration, round: u32) -> Outcome<bool> {
    let last = format!("last of {user}");
    let before = host.shared.read(&last)?.map(|text| parse_instant(&text)).transpose()?;
    host.shared.pause(&format!("{user} {round}")).await?;
    if before.is_some_and(|before| clock::now().since(before) < interval) {
        return Ok(false);
    }
    host.shared.write(&last, &clock::now().after_boot().as_nanos().to_string())?;
    operate(host, user, clock::now())?;
    Ok(true)
}

/// The rate-limited operation. Records the start of its interval.
fn operate(host: &Worker, user: &str, start: Instant) -> Outcome {
    host.shared.add(user, &start.after_boot().as_nanos().to_string())?;
    Ok(())
}

fn parse_instant(nanoseconds: &str) -> Outcome<Instant> {
    Ok(Instant::since_boot(Duration::from_nanos(nanoseconds.parse()?)))
}

fn check_result(mut parent: Parent) -> Outcome<ExitCode> {
    parent.wait_for_workers()?;
    let interval = Duration::from_nanos(parent.shared.read("interval")?.ok_or("no host has begun")?.parse()?);
    let mut too_soon = 0;
    for user in USERS {
        let times = parent.shared.list(user)?;
        let mut times = times.iter().map(|text| parse_instant(text)).collect::<Outcome<Vec<_>>>()?;
        times.sort_unstable();
        println!("{user}: {} requests were let through", times.len());
        if times.len() < usize::try_from(ROUNDS)? {
            return Err(format!("{user} was refused for longer than the interval").into());
        }
        too_soon += times.windows(2).filter(|pair| pair[1].since(pair[0]) < interval).count();
    }
    println!("{too_soon} of them came within {interval:?} of one before.");
    Ok(if too_soon == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<ExitCode> {
    match common::start(HOSTS).await? {
        Role::Worker(host) => handle_requests(&host).await.map(|()| ExitCode::SUCCESS),
        Role::Parent(parent) => check_result(parent),
    }
}
