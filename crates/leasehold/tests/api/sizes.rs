//! Large inputs: cost grows linearly, and oversized input is rejected early.

use std::time::Duration;

use leasehold::admin::Record;
use leasehold::stores::memory::{MemoryStore, Verb};
use leasehold::{ErrorKind, Locks, Owner, Released, connect};
use leasehold_chaos::servers::RedisServer;
use rustix::time::{ClockId, clock_gettime};

use crate::common::{MEMORY, isolate, secs};

fn cpu_time(of: ClockId) -> Duration {
    clock_gettime(of).try_into().unwrap()
}

/// The processor time of this process and the server, which hardly depends on the machine's load.
fn cpu_time_with(server: &RedisServer) -> Duration {
    let info = server.cli(&["INFO", "cpu"]);
    let [user, system] = ["used_cpu_user:", "used_cpu_sys:"].map(|field| {
        let seconds = info.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        Duration::from_secs_f64(seconds.trim().parse().unwrap())
    });
    cpu_time(ClockId::ProcessCPUTime) + user + system
}

async fn cycle_set(locks: &Locks, names: usize) {
    // With this TTL, a slow run has no more renewals than a fast one.
    let set = locks.all((0..names).map(|n| format!("{names}:{n}"))).ttl(secs(600));
    let guards = set.lock().await.unwrap();
    assert_eq!(guards.guards().len(), names);
    let replies = guards.unlock().await;
    assert!(replies.iter().all(|(_, reply)| matches!(reply, Ok(Released::Released))));
}

#[tokio::test]
#[ignore = "needs redis"]
async fn cost_of_a_set_is_linear_in_its_size() {
    isolate!();
    let server = RedisServer::start();
    let locks = connect(&format!("{}?timeout=30s", server.url())).await.unwrap();
    let mut costs = Vec::new();
    // The first set loads the scripts.
    for names in [100, 1_000, 10_000] {
        let before = cpu_time_with(&server);
        cycle_set(&locks, names).await;
        costs.push(cpu_time_with(&server).saturating_sub(before));
    }
    let (some, many) = (costs[1], costs[2]);
    println!("sets of 1,000 and 10,000 names: {some:.1?}, {many:.1?}");
    // Linear is a factor of 10 and quadratic 100.
    assert!(many < some * 40, "{some:?}, {many:?}");

    let memory = connect("memory:").await.unwrap();
    cycle_set(&memory, 10_000).await;
    assert_eq!(memory.store::<MemoryStore>().unwrap().calls(Verb::Acquire), 10_000, "one request per lock");
}

#[tokio::test]
async fn oversized_input_is_rejected_at_once_and_the_limit_is_named() {
    let locks = connect("memory:").await.unwrap();
    let long = "x".repeat(1 << 20);
    let record = Record { label: Some(long.clone()), ..Record::of_this_process() };
    let start = cpu_time(ClockId::ThreadCPUTime);
    let too_many = locks.all((0..65_537_u32).map(u32::to_be_bytes)).lock().await.map(drop);
    for (rejected, allowed) in [
        (locks.mutex(&long).lock().await.map(drop), "512"),
        (locks.mutex("a").label(&long).lock().await.map(drop), "4096"),
        (locks.mutex("a").metadata("key", &long).lock().await.map(drop), "4096"),
        (locks.write_note("a", "kind", &record, secs(60)).await, "4096"),
        (locks.write_note("a", &long, &Record::default(), secs(60)).await, "128"),
        (Owner::existing(&long).map(drop).map_err(Into::into), "128"),
        (too_many, "65536"),
    ] {
        let error = rejected.unwrap_err();
        let text = error.to_string();
        assert!(
            error.kind() == ErrorKind::Invalid && text.contains(allowed) && text.len() < 500,
            "{text:.500}"
        );
    }
    let used = cpu_time(ClockId::ThreadCPUTime).saturating_sub(start);
    assert!(used < secs(5), "{used:?}");
    assert_eq!(locks.store::<MemoryStore>().unwrap().calls(Verb::Acquire), 0);
}

/// The most memory that is in use at once while `work` is rejected, beyond what was in use before.
async fn peak_while_rejecting<T>(work: impl Future<Output = leasehold::Result<T>>) -> usize {
    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    assert_eq!(work.await.err().map(|error| error.kind()), Some(ErrorKind::Invalid));
    MEMORY.peak_usage().saturating_sub(before)
}

#[tokio::test]
async fn oversized_input_is_rejected_within_bounded_memory() {
    const MIB: usize = 1 << 20;
    isolate!();
    let locks = connect("memory:").await.unwrap();
    let long = "x".repeat(4 * MIB);
    let (large, empty) = (Record { label: Some(long.clone()), ..Record::default() }, Record::default());
    let name = peak_while_rejecting(async { locks.mutex(&long).lock().await }).await;
    let kind = peak_while_rejecting(locks.write_note("a", &long, &empty, secs(60))).await;
    let owner = peak_while_rejecting(async { Ok(Owner::existing(&long)?) }).await;
    let label = peak_while_rejecting(async { locks.mutex("a").label(&long).lock().await }).await;
    let metadata = peak_while_rejecting(async { locks.mutex("a").metadata("key", &long).lock().await }).await;
    let note = peak_while_rejecting(locks.write_note("a", "kind", &large, secs(60))).await;
    let names = (0..2_000_000_u32).map(u32::to_be_bytes);
    let set = peak_while_rejecting(async { locks.all(names).lock().await }).await;
    let peaks = format!("{:?}", [name, kind, owner, label, metadata, note, set]);
    assert!(name.max(kind).max(owner) < MIB, "these are not copied: {peaks}");
    assert!(label.max(metadata).max(note) < 6 * long.len(), "a record is copied and encoded: {peaks}");
    assert!(set < 16 * MIB, "names beyond the limit are not collected: {peaks}");
}
