//! Processes of release 1 and of the current release wait for the same lock, as in a rolling deployment.

use leasehold::admin::Record;
use leasehold::store::Mode;
use leasehold::stores::redis::release_script;
use leasehold::{Locks, Released, clock};
use leasehold_chaos::WAIT_TIMEOUT;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;
use redis::{Connection, Script, Value};

use crate::support::faults::{HOUR, Waiter, assert_no_queue, connect, lock, ms, queue_len, unlock};
use crate::support::modes_client::{Client, LONG, ONE_OF_TWO, assert_nothing_left};
use crate::support::redis::{PushOnly, next_guard};

const ACQUIRE: &str = concat!(
    include_str!("../frozen/0.1.0-early/redis/acquire_plain.lua"),
    include_str!("../frozen/0.1.0-early/redis/line.lua"),
    include_str!("../frozen/0.1.0-early/redis/acquire.lua")
);
const RELEASE: &str = concat!(
    include_str!("../frozen/0.1.0-early/redis/release_plain.lua"),
    include_str!("../frozen/0.1.0-early/redis/line.lua"),
    include_str!("../frozen/0.1.0-early/redis/release.lua")
);
const REFRESH: &str = concat!(
    include_str!("../frozen/0.1.0-early/redis/line.lua"),
    include_str!("../frozen/0.1.0-early/redis/refresh.lua")
);
const FENCE: &str = "leasehold:{a}:fence:a";

/// A process of release 1, with one claim at a time for the lock `a`.
struct OldProcess {
    commands: Connection,
    messages: Connection,
    channel: String,
    claim: String,
}

impl OldProcess {
    fn new(server: &RedisServer, number: usize) -> Self {
        let connect = || redis::Client::open(server.url()).unwrap().get_connection().unwrap();
        let channel = format!("leasehold:push:{number:032x}");
        let (commands, mut messages) = (connect(), connect());
        messages.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        redis::cmd("SUBSCRIBE").arg(&channel).exec(&mut messages).unwrap();
        Self { commands, messages, channel, claim: String::new() }
    }

    fn submit(&mut self, queue_args: &str) -> Value {
        self.claim = clock::claim_id().to_string();
        let script = Script::new(ACQUIRE);
        let mut call = script.key("a");
        call.key(FENCE).arg(format!("lh1:{}:", self.claim)).arg("{}").arg(30_000);
        if !queue_args.is_empty() {
            call.arg(queue_args);
        }
        call.invoke(&mut self.commands).unwrap()
    }

    /// Takes the lock, which is free.
    fn take(&mut self) {
        assert!(matches!(self.submit(""), Value::Int(_) | Value::BulkString(_)), "the lock is free");
    }

    /// Whether a claim that does not wait gets the lock.
    fn try_lock(&mut self) -> bool {
        !matches!(self.submit(""), Value::Array(_))
    }

    /// Joins the queue.
    fn enqueue(&mut self) {
        let queue_args = format!("1 {} 7500 1 -", self.channel);
        let reply = self.submit(&queue_args);
        assert!(matches!(&reply, Value::Array(parts) if parts.len() == 4), "{reply:?}");
    }

    /// Waits for the message that hands it the lock.
    fn wait_for_grant(&mut self) {
        let message = self.messages.recv_response().unwrap();
        let shown = format!("{message:?}");
        assert!(shown.contains(&self.claim), "{shown}");
    }

    fn release(&mut self) {
        let owner = format!("lh1:{}:", self.claim);
        let reply: i64 =
            Script::new(RELEASE).key("a").key(FENCE).arg(owner).invoke(&mut self.commands).unwrap();
        assert_eq!(reply, 1, "the claim held the lock");
    }

    /// Sends the periodic refresh. Returns whether the claim is still queued.
    fn refresh(&mut self) -> bool {
        let script = Script::new(REFRESH);
        let mut call = script.key("a");
        call.key(FENCE).arg(&self.channel).arg(7_500).arg(1).arg(&self.claim);
        let reply: Vec<Value> = call.invoke(&mut self.commands).unwrap();
        reply[2] != Value::Int(-1)
    }
}

/// Starts a waiter of the current release on a separate connection.
fn waiter(server: &RedisServer) -> Waiter {
    Waiter::start(&connect(&server.url()).mutex("a"))
}

/// A waiter of the current release that no refresh can help: it needs a hand-off and its push message.
struct PushedWaiter {
    waiter: Waiter,
    proxy: PushOnly,
}

impl PushedWaiter {
    fn start(server: &RedisServer) -> Self {
        let proxy = PushOnly::start(server);
        Self { waiter: Waiter::start(&connect(&proxy.url()).mutex("a").ttl(HOUR)), proxy }
    }

    /// Gets the lock while `others` still wait, and releases it.
    #[track_caller]
    fn pass_before(self, others: &[&Self]) {
        let guard = self.waiter.guard();
        assert!(!others.iter().any(|other| other.waiter.has_ended()));
        self.proxy.resume();
        unlock(guard);
    }
}

#[test]
fn waiters_of_both_releases_get_the_lock_in_arrival_order() {
    let server = RedisServer::start();
    let mut old = [1, 2, 3].map(|number| OldProcess::new(&server, number));
    old[0].take();
    old[1].enqueue();
    // Only the first of these also appears in the list that release 1 uses.
    let (first, second) = (PushedWaiter::start(&server), PushedWaiter::start(&server));
    old[2].enqueue();
    let third = PushedWaiter::start(&server);
    assert_eq!(queue_len(&server, "a"), 5);
    assert!(old[1].refresh() && old[2].refresh());
    old[0].release();
    old[1].wait_for_grant();
    old[1].release();
    first.pass_before(&[&second, &third]);
    second.pass_before(&[&third]);
    old[2].wait_for_grant();
    old[2].release();
    third.pass_before(&[]);
    assert_no_queue(&server, "a");
}

#[test]
fn hand_offs_continue_after_one_by_release_1() {
    let server = RedisServer::start();
    let mut old = OldProcess::new(&server, 1);
    old.take();
    let waiters: Vec<_> = (0..5).map(|_| PushedWaiter::start(&server)).collect();
    old.release();
    for waiter in waiters {
        waiter.pass_before(&[]);
    }
    assert_no_queue(&server, "a");
}

#[test]
fn duplicate_release_in_one_command_does_not_affect_the_next_holder() {
    let (handed, waiting) = (r#"{"handed_off":true}"#, r#"{"waiting":true}"#);
    for pair in [["", handed], [handed, ""], [handed, handed], [waiting, handed]] {
        let server = RedisServer::start();
        let mut old = OldProcess::new(&server, 1);
        old.take();
        let (first, second) = (waiter(&server), waiter(&server));
        old.release();
        let guard = first.guard();
        let owner = server.cli(&["GET", "a"])[..36].to_owned();
        let script = Script::new(release_script());
        let mut call = script.key("a");
        call.key("a");
        for options in pair {
            call.arg(format!("{owner}:{options}"));
        }
        call.invoke::<Value>(&mut old.commands).unwrap();
        assert_ne!(block_on(guard.unlock()).unwrap(), Released::Released);
        let next = second.guard();
        assert!(!old.try_lock(), "{pair:?}: the lock is still held");
        unlock(next);
    }
}

#[test]
fn nobody_joins_a_reader_that_the_same_command_releases() {
    let server = RedisServer::start();
    let (mut old, client) = (OldProcess::new(&server, 1), Client::new(&server.url()));
    old.take();
    let [first, writer, last] =
        [Mode::Shared, Mode::Exclusive, Mode::Shared].map(|mode| client.enqueue(mode));
    // Without the queue mark, the first reader's release deletes the key.
    old.release();
    let script = Script::new(release_script());
    let mut call = script.key("a");
    call.key("a").arg(format!("lh1:{}:", first.id)).arg(format!(r#"lh1:{}:{{"waiting":true}}"#, writer.id));
    call.invoke::<Value>(&mut old.commands).unwrap();
    assert!(client.renews(&client.admitted(&last)));
}

#[test]
fn try_lock_of_release_1_does_not_overtake_waiters() {
    let server = RedisServer::start();
    let (mut holder, mut newcomer) = (OldProcess::new(&server, 1), OldProcess::new(&server, 2));
    holder.take();
    let waiters: Vec<_> = (0..3).map(|_| waiter(&server)).collect();
    holder.release();
    for waiter in waiters {
        let guard = waiter.guard();
        assert!(!newcomer.try_lock());
        unlock(guard);
    }
    assert_no_queue(&server, "a");
    assert!(newcomer.try_lock());
}

#[test]
fn rejoining_processes_of_release_1_do_not_starve_waiters() {
    let server = RedisServer::start();
    let mut old = [1, 2].map(|number| OldProcess::new(&server, number));
    old[0].take();
    let locks: Vec<Locks> = (0..4).map(|_| connect(&server.url())).collect();
    let mut waiters: Vec<_> = locks.iter().map(|locks| Waiter::start(&locks.mutex("a"))).collect();
    let mut turns = 0;
    // Each old process releases the lock once the other is queued, and then rejoins.
    while !waiters.is_empty() {
        let (one, other) = old.split_at_mut(1);
        other[0].enqueue();
        one[0].release();
        while !served(&server, &other[0]) {
            unlock(next_guard(&mut waiters));
        }
        other[0].wait_for_grant();
        old.swap(0, 1);
        turns += 1;
        assert!(turns <= 8, "{} still wait", waiters.len());
    }
    old[0].release();
    assert_no_queue(&server, "a");
}

fn served(server: &RedisServer, old: &OldProcess) -> bool {
    server.cli(&["GET", "a"]).contains(&old.claim)
}

#[test]
fn dead_waiters_of_release_1_are_skipped() {
    let server = RedisServer::start();
    let mut holder = OldProcess::new(&server, 1);
    holder.take();
    for number in 2..12 {
        OldProcess::new(&server, number).enqueue();
    }
    let waiter = PushedWaiter::start(&server);
    assert_eq!(queue_len(&server, "a"), 11);
    // Disconnected waiters are skipped but keep their positions, since they may reconnect.
    holder.release();
    waiter.pass_before(&[]);
    let mutex = connect(&server.url()).mutex("a").ttl(ms(10_000));
    unlock(lock(&mutex));
}

#[test]
fn groups_and_release_1_take_turns() {
    for mode in [Mode::Shared, ONE_OF_TWO] {
        let server = RedisServer::start();
        let (mut old, client) = (OldProcess::new(&server, 1), Client::new(&server.url()));
        let held = [mode; 2].map(|mode| client.hold(mode, LONG));
        assert!(!old.try_lock());
        old.enqueue();
        let waiters = [mode; 2].map(|mode| client.enqueue(mode));
        client.release(&held[0]);
        assert!(old.refresh());
        assert_eq!(client.holder_count(), 1, "later claims do not overtake");
        client.release(&held[1]);
        old.wait_for_grant();
        assert!(client.is_busy(mode));
        // The old script admits only the first. The second joins it at the next refresh.
        old.release();
        for held in waiters.map(|claim| client.admitted(&claim)) {
            assert!(client.renews(&held) && !old.try_lock());
            client.release(&held);
        }
        assert_nothing_left(&server);
    }
}

#[test]
fn reader_does_not_overtake_a_writer_after_release_1_cleared_the_marks() {
    let server = RedisServer::start();
    let (mut old, client) = (OldProcess::new(&server, 1), Client::new(&server.url()));
    old.take();
    let [reader, writer] = [Mode::Shared, Mode::Exclusive].map(|mode| client.enqueue(mode));
    old.release();
    assert!(client.is_busy(Mode::Shared));
    client.release(&client.admitted(&reader));
    client.release(&client.admitted(&writer));
}

#[test]
fn release_1_breaks_a_whole_group() {
    let server = RedisServer::start();
    let (mut old, client) = (OldProcess::new(&server, 1), Client::new(&server.url()));
    let held = [Mode::Shared; 2].map(|mode| client.hold(mode, LONG));
    let value = server.cli(&["GET", "a"]);
    let (group, record) = value.split_at(value.find('{').unwrap());
    assert_eq!(Record::decode(record.as_bytes()).unwrap().label.unwrap(), "readers");
    old.claim = clock::claim_id().to_string();
    let script = Script::new(include_str!("../frozen/0.1.0-early/redis/revoke.lua"));
    let mut call = script.key("a");
    call.key(FENCE).arg(group).arg(format!("lh1:{}:", old.claim)).arg("{}").arg(LONG).arg(1);
    assert_eq!(call.invoke::<u64>(&mut old.commands).unwrap(), LONG);
    assert!(!held.iter().any(|held| client.renews(held)) && client.is_busy(Mode::Shared));
    old.release();
    assert!(client.hold(Mode::Shared, LONG).token > held[1].token);
}
