//! Leader election: one of three candidates works, and another takes over when it is killed.
//!
//! Run `cargo run --example leader -- redis://127.0.0.1:6379`, then add `--without-lock`.
//!
//! With the lock, one candidate works at a time. The leader is killed twice, and each time another takes over
//! within the two-second lease (immediately on SQLite, which detects dead processes). Without the lock, all
//! three work at once.

mod common;

use std::process::ExitCode;
use std::time::Duration;

use common::{Outcome, Parent, Role, Worker};
use leasehold::{Guard, clock};

const CANDIDATES: u32 = 3;
const KILLS: usize = 2;
/// Raised to the store's minimum TTL if necessary.
const LEASE: Duration = Duration::from_secs(2);
/// The number of work items after which the leader is killed.
const ITEMS_PER_TERM: usize = 20;
/// Generous, because only a failure reaches it.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Waits to become the leader, and works while it leads.
async fn campaign(candidate: &Worker) -> Outcome {
    let lease = LEASE.max(candidate.locks.guarantees().least_ttl);
    let election = candidate.locks.election("example:leader").ttl(lease);
    if !candidate.with_lock {
        return work(candidate, None).await;
    }
    // `run` cancels the work before the lease can expire, and then campaigns again.
    election.run(async |term| work(candidate, Some(term)).await).await?
}

async fn work(candidate: &Worker, held: Option<&Guard>) -> Outcome {
    // The token distinguishes two terms of the same candidate.
    let token = held.map_or(0, |held| held.fencing_token().get());
    let leader = format!("candidate {} by token {token}", candidate.number);
    println!("{leader} is at work");
    loop {
        candidate.shared.add("work", &leader)?;
        clock::sleep(Duration::from_millis(10)).await;
    }
}

/// The leaders in the order in which they worked, with consecutive repeats removed.
fn turns(parent: &Parent) -> Outcome<Vec<String>> {
    let mut turns = parent.shared.list("work")?;
    turns.dedup();
    Ok(turns)
}

fn number_of(leader: &str) -> Outcome<u32> {
    Ok(leader.split(' ').nth(1).ok_or("a leader has a number")?.parse()?)
}

/// Polls `done` until it returns a value.
async fn until<T>(mut done: impl FnMut() -> Outcome<Option<T>>) -> Outcome<T> {
    let deadline = clock::now().plus(TIMEOUT);
    loop {
        if let Some(found) = done()? {
            return Ok(found);
        }
        if clock::now() >= deadline {
            return Err(format!("nothing happened within {TIMEOUT:?}").into());
        }
        clock::sleep(Duration::from_millis(5)).await;
    }
}

/// The number of leaders whose work was interleaved with another's.
fn overlapping(turns: &[String]) -> usize {
    let mut leaders = turns.to_vec();
    leaders.sort_unstable();
    leaders.dedup();
    leaders.retain(|leader| turns.iter().filter(|turn| *turn == leader).count() > 1);
    leaders.len()
}

async fn check_result_without_lock(parent: &Parent) -> Outcome<ExitCode> {
    let all = usize::try_from(CANDIDATES)?;
    let count = until(|| Ok(Some(overlapping(&turns(parent)?)).filter(|count| *count == all))).await?;
    println!("{count} candidates were at work at once.");
    Ok(ExitCode::FAILURE)
}

async fn check_result(parent: &mut Parent) -> Outcome<ExitCode> {
    let mut items = 0;
    for _ in 0..KILLS {
        items = until(|| {
            Ok(Some(parent.shared.list("work")?.len()).filter(|count| *count >= items + ITEMS_PER_TERM))
        })
        .await?;
        let leader = number_of(turns(parent)?.last().ok_or("nobody has worked")?)?;
        parent.kill(leader)?;
        let killed = clock::now();
        let next = until(|| {
            let last = turns(parent)?.last().map(|last| number_of(last)).transpose()?;
            Ok(last.filter(|last| *last != leader))
        })
        .await?;
        let took = clock::now().since(killed).as_millis();
        println!("candidate {leader} was killed, and {took} ms later candidate {next} was at work");
    }
    let count = overlapping(&turns(parent)?);
    if count > 0 {
        println!("{count} candidates were at work at once.");
        return Ok(ExitCode::FAILURE);
    }
    println!("One candidate was at work at a time.");
    Ok(ExitCode::SUCCESS)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<ExitCode> {
    match common::start(CANDIDATES).await? {
        Role::Worker(candidate) => campaign(&candidate).await.map(|()| ExitCode::SUCCESS),
        Role::Parent(mut parent) if parent.shared.with_lock => check_result(&mut parent).await,
        Role::Parent(parent) => check_result_without_lock(&parent).await,
    }
}
