//! The current scripts beside those of release 2, which have no fast path for new names or for a queue.
//!
//! The same random steps run twice: with release 2 alone, and with both releases. Replies, messages and keys
//! must not differ.

use std::collections::BTreeSet;

use fastrand::Rng;
use leasehold::stores::redis::{acquire_script, release_script};
use leasehold_chaos::resp::{Client, Reply};
use leasehold_chaos::servers::RedisServer;

use crate::support::redis::side_key;

const SHARED: &str = concat!(
    include_str!("../../frozen/0.1.0/redis/format.lua"),
    include_str!("../../frozen/0.1.0/redis/group.lua"),
    include_str!("../../frozen/0.1.0/redis/queue.lua")
);
const STEPS: usize = 250;
/// The commands by which each fast path shows.
const FAST_PATHS: [(&str, &str); 8] = [
    ("a new name", "GET TIME SET GET SETRANGE SET"),
    ("new names in a batch", "TIME MGET GET SET"),
    ("joining for a mutex", "LRANGE PTTL HGET SET SET"),
    ("joining for a permit", "ZRANGEBYSCORE HGET HGET SET SET"),
    ("passing a mutex on", "LPOP HSET PEXPIRE PEXPIRE SET SET PUBLISH"),
    ("passing a mutex to the last waiter", "DEL SET SET PUBLISH"),
    ("passing a permit on", "PEXPIRE SET HSET ZADD HDEL"),
    ("passing a permit to the last waiter", "DEL SET HSET ZADD HDEL"),
];

#[derive(Clone, Copy)]
enum Verb {
    Acquire,
    Release,
}

/// The digests of a release's scripts, by [`Verb`].
type Scripts = [String; 2];

fn load(server: &RedisServer, scripts: [&str; 2]) -> Scripts {
    let wrapped = |text| [include_str!("before.lua"), text, include_str!("after.lua")].concat();
    scripts.map(|text| server.ask(&["SCRIPT", "LOAD", &wrapped(text)]))
}

fn channel(process: u8) -> String {
    format!("leasehold:push:{process}:2")
}

/// Chooses the steps.
struct Workload<'a> {
    random: Rng,
    /// The `mode` field of new claims, which is empty for an exclusive one.
    modes: &'a [&'a str],
    micros: u64,
    claims: Vec<String>,
    /// The messages and keys after the last step.
    state: String,
}

impl Workload<'_> {
    fn new_claim(&mut self) -> String {
        self.claims.push(format!("lh1:{:032x}:", self.random.u128(..)));
        self.claims[self.claims.len() - 1].clone()
    }

    fn recent_claim(&mut self) -> String {
        let recent = self.random.choice(self.claims.iter().rev().take(8)).cloned();
        recent.unwrap_or_else(|| self.new_claim())
    }

    /// The claims in the lock `a` and in its leases, some of which may have expired.
    fn holders(&self) -> Vec<String> {
        let lines = self.state.lines().filter(|line| line.starts_with("a ") || line.contains(":leases:a "));
        let values = lines.flat_map(|line| line.split(' ')).filter(|word| !word.contains("group"));
        values.filter(|word| word.starts_with("lh1:")).map(|value| format!("{}:", &value[..36])).collect()
    }

    fn acquire(&mut self, count: usize, step: usize) -> (Vec<String>, Vec<String>) {
        let is_new = self.random.u8(..8) == 0;
        let name = |random: &mut Rng| if is_new { format!("n{step}-{}", random.u8(..3)) } else { "a".into() };
        let mut keys: Vec<_> = (0..count).map(|_| name(&mut self.random)).collect();
        keys.extend(keys.clone().iter().map(|name| side_key(name, "fence")));
        let mut claim = |_| if self.random.u8(..6) == 0 { self.recent_claim() } else { self.new_claim() };
        let mut arguments: Vec<_> = (0..count).map(&mut claim).collect();
        let ttl = self.random.choice(["1000", "30000", "30000", "30000", "30000", "45000"]).unwrap();
        arguments.extend([r#"{"host":"h"}"#, ttl].map(String::from));
        let (mode, process) = (self.random.choice(self.modes).unwrap(), channel(self.random.u8(..3)));
        let wait = format!(r#""wait":{{"process":"{process}","window":"7500","attempt":"{step}"}}"#);
        if !is_new {
            arguments.push(format!(r#"{{"tokens":1,{mode}{wait}}}"#));
        } else if count > 1 {
            arguments.push(String::new());
        }
        (keys, arguments)
    }

    fn release(&mut self, count: usize) -> (Vec<String>, Vec<String>) {
        let claim = |_| {
            let holder = self.random.choice(self.holders()).filter(|_| self.random.u8(..5) > 0);
            let (claim, waiting) = holder.map_or_else(|| (self.recent_claim(), true), |it| (it, false));
            let waiting = waiting && self.random.bool();
            if !waiting && self.random.u8(..4) == 0 {
                return claim;
            }
            // The first steps have none, because a tombstone's mark stays.
            let tombstone = waiting && self.claims.len() > 60;
            format!(r#"{claim}{{"waiting":{waiting},"handed_off":true,"tombstone":{tombstone}}}"#)
        };
        (vec!["a".into(); count], (0..count).map(claim).collect())
    }

    /// Returns a script, and the words that follow its digest.
    fn next(&mut self, step: usize) -> (Verb, Vec<String>) {
        // Some pauses outlast heartbeats and short leases.
        self.micros += if self.random.u8(..12) == 0 { 1_500_000 } else { self.random.u64(1..20_000) };
        let count = self.random.choice([1, 1, 1, 2, 3]).unwrap();
        // The queue stays short, grows, and empties, in turns.
        let verb = if self.random.usize(..10) < [4, 4, 7, 3, 2][step / 25 % 5] {
            Verb::Acquire
        } else {
            Verb::Release
        };
        let (keys, arguments) = match verb {
            Verb::Acquire => self.acquire(count, step),
            Verb::Release => self.release(count),
        };
        let setting = vec![self.micros.to_string(), channel(self.random.u8(..30))];
        (verb, [vec![keys.len().to_string()], keys, arguments, setting].concat())
    }
}

/// Returns the commands, the reply, and the messages and keys.
fn run(client: &mut Client, digest: &str, words: &[String]) -> [String; 3] {
    let reply = client.call(&[&["EVALSHA".into(), digest.into()], words].concat()).unwrap();
    let Reply::Array(Some(parts)) = &reply else { panic!("{words:?}: {reply}") };
    let [commands, reply, state] = [0, 1, 2].map(|part| parts[part].to_string());
    // A reply that all claims of a batch share may be sent once.
    let mut replies: Vec<_> = reply.lines().collect();
    replies.dedup();
    [commands, replies.join(" "), state]
}

#[test]
fn fast_paths_have_the_effect_of_release_2() {
    let server = RedisServer::start();
    let acquire = [
        include_str!("../../frozen/0.1.0/redis/acquire_plain.lua"),
        SHARED,
        include_str!("../../frozen/0.1.0/redis/reservation.lua"),
        include_str!("../../frozen/0.1.0/redis/acquire.lua"),
    ];
    let release = [
        include_str!("../../frozen/0.1.0/redis/release_plain.lua"),
        SHARED,
        include_str!("../../frozen/0.1.0/redis/release.lua"),
    ];
    let old = load(&server, [&acquire.concat(), &release.concat()]);
    let new = load(&server, [acquire_script(), release_script()]);
    let (mut alone, mut mixed) = (server.connect(), server.connect());
    mixed.call(&["SELECT", "1"]).unwrap();
    let (one, two, reader) = (r#""mode":"p1-3","#, r#""mode":"p2-3","#, r#""mode":"s","#);
    let mixes = [vec![""], vec![one], vec![one, one, one, two], vec![one, one, one, one, reader, ""]];
    let mut reached = BTreeSet::new();
    for (seed, modes) in (0..8).zip(mixes.iter().cycle()) {
        server.cli(&["FLUSHALL"]);
        // A period ends in the course of the steps.
        let (random, micros) = (Rng::with_seed(seed), 1_800_000_980_000_000);
        let mut workload = Workload { random, modes, micros, claims: Vec::new(), state: String::new() };
        for step in 0..STEPS {
            let (verb, words) = workload.next(step);
            let scripts = if step % 5 == 0 { &old } else { &new };
            let [_, expected_reply, expected_state] = run(&mut alone, &old[verb as usize], &words);
            let [commands, reply, state] = run(&mut mixed, &scripts[verb as usize], &words);
            assert_eq!(reply, expected_reply, "seed {seed}, step {step}: {words:?}, {commands}");
            assert_eq!(state, expected_state, "seed {seed}, step {step}: {words:?}, {commands}");
            let paths = FAST_PATHS.iter().filter(|path| step % 5 > 0 && commands.contains(path.1));
            reached.extend(paths.map(|path| path.0));
            workload.state = state;
        }
    }
    // Servers before version 7 have no fast path for free locks.
    let is_old = server.cli(&["SET", "probe", "", "NX", "GET"]).contains("syntax");
    for (path, _) in &FAST_PATHS[if is_old { 2 } else { 0 }..] {
        assert!(reached.contains(path), "no step reached the fast path for {path}");
    }
}
