//! Large inputs: cost grows linearly, and oversized input is rejected early.

use std::time::Duration;

use leasehold::stores::memory::{MemoryStore, Verb};
use leasehold::{ErrorKind, Locks, Owner, Record, Released, clock, connect};
use leasehold_chaos::servers::RedisServer;

use crate::common::secs;

async fn time_set(locks: &Locks, names: usize) -> Duration {
    let set = locks.all((0..names).map(|n| format!("{names}:{n}")));
    let start = clock::now();
    let guards = set.lock().await.unwrap();
    assert_eq!(guards.guards().len(), names);
    let replies = guards.unlock().await;
    assert!(replies.iter().all(|(_, reply)| matches!(reply, Ok(Released::Released))));
    clock::now().since(start)
}

#[tokio::test]
async fn cost_of_a_set_is_linear_in_its_size() {
    let server = RedisServer::start();
    let locks = connect(&server.url()).await.unwrap();
    time_set(&locks, 100).await;
    let (some, many) = (time_set(&locks, 1_000).await, time_set(&locks, 10_000).await);
    println!("sets of 1,000 and 10,000 names: {some:.1?}, {many:.1?}");
    // Linear is a factor of 10 and quadratic 100; the margin allows for a busy machine.
    assert!(many < some * 40, "{some:?}, {many:?}");

    let memory = connect("memory:").await.unwrap();
    time_set(&memory, 10_000).await;
    assert_eq!(memory.store::<MemoryStore>().unwrap().calls(Verb::Acquire), 10_000, "one request per lock");
}

#[tokio::test]
async fn oversized_input_is_rejected_at_once_and_the_limit_is_named() {
    let locks = connect("memory:").await.unwrap();
    let long = "x".repeat(1 << 20);
    let record = Record { label: Some(long.clone()), ..Record::of_this_process() };
    let start = clock::now();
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
    assert!(clock::now().since(start) < secs(5), "{:?}", clock::now().since(start));
    assert_eq!(locks.store::<MemoryStore>().unwrap().calls(Verb::Acquire), 0);
}
