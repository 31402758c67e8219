//! The hash of the names that an owner waits for.

use leasehold::admin::{Query, Record};
use leasehold::clock;
use leasehold::store::{Acquired, Claim, Name, Store};
use leasehold_chaos::servers::RedisServer;

use crate::support::faults::ms;
use crate::support::redis::{acquire_free, multi_thread, store_on};

const KEY: &str = "leasehold:owner::me";

fn claim(name: &str) -> Claim {
    let record = Record { owner: Some("me".into()), ..Record::default() };
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), ms(30_000)).with_record(record.encode().into())
}

fn names(server: &RedisServer) -> Vec<String> {
    let mut names: Vec<_> = server.cli(&["HKEYS", KEY]).lines().map(str::to_owned).collect();
    names.sort();
    names
}

/// Moves the time in a field back by a minute.
fn age(server: &RedisServer, name: &str) {
    let value = server.cli(&["HGET", KEY, name]);
    let (claim, seconds) = value.split_once(' ').unwrap();
    server.cli(&["HSET", KEY, name, &format!("{claim} {}", seconds.parse::<u64>().unwrap() - 60)]);
}

#[test]
fn names_that_are_no_longer_announced_are_removed_even_without_hdel() {
    let (server, runtime) = (RedisServer::start(), multi_thread(1));
    assert_eq!(server.cli(&["ACL", "SETUSER", "default", "-hdel"]), "OK");
    let store = store_on(&runtime, &server.url());
    runtime.block_on(async {
        let mut tickets = Vec::new();
        for name in ["over", "waiting", "again"] {
            acquire_free(&*store, &claim(name)).await;
            let acquired = store.acquire(&claim(name).with_queue(true)).await.unwrap();
            let Acquired::Queued(ticket) = acquired else { panic!("not queued: {acquired:?}") };
            store.announce(&ticket, "me").await.unwrap();
            tickets.push(ticket);
        }
        assert_eq!(names(&server).len(), 3);
        for name in ["over", "again"] {
            age(&server, name);
        }
        store.announce(&tickets[2], "me").await.unwrap();
        assert_eq!(names(&server), ["again", "waiting"]);
        assert!(server.cli(&["PTTL", KEY]).parse::<i64>().unwrap() > 0);
        let waits = store.inspect(&Query::Waits { owner: "me".into() }).await.unwrap();
        assert_eq!(waits.items.len(), 2);
    });
}
