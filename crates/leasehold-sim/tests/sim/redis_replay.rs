//! Replays the stand-in's script calls on a real Redis, one at a time, and compares the replies and the keys.

use std::collections::BTreeSet;

use leasehold::admin::Query;
use leasehold::clock::{claim_id, now, sleep, timeout_at};
use leasehold::store::{Acquired, Claim, Held, Name, Store as _};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::{Mode, NoneIfBusy};
use leasehold_chaos::resp::{Client, Reply, parse_reply};
use leasehold_chaos::servers::RedisServer;
use leasehold_sim::backend::add;
use leasehold_sim::plan::Feature;
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;
use leasehold_sim::scheduler::Executor;
use leasehold_sim::stores::redis::recording::{Call, Key, record};
use leasehold_sim::stores::redis::{Cluster, Redis, Snapshot};
use leasehold_sim::stores::{STORES, StoreKind};
use leasehold_sim::{plan_of, scripted, scripted_with_grace, simulate};

use crate::default_grace::on_redis;

/// Gives a script the recorded time, subscribers and `INFO`. That time is decades ahead, so no key expires.
const PREFIX: &str = "
local sim_info = table.remove(ARGV)
local sim_channels, sim_us, sim_real = table.remove(ARGV), tonumber(table.remove(ARGV)), redis
local redis = {sha1hex = sim_real.sha1hex, error_reply = sim_real.error_reply,
  acl_check_cmd = sim_real.acl_check_cmd}
for _, name in ipairs({'call', 'pcall'}) do
  local run, ms = sim_real[name], math.floor(sim_us / 1000)
  local function text(number) return string.format('%.0f', number) end
  local function listeners(channel)
    local count = 0
    for other in sim_channels:gmatch('%S+') do count = count + (other == channel and 1 or 0) end
    return count
  end
  redis[name] = function(verb, ...)
    local a = {...}
    if verb == 'TIME' then return {text(math.floor(sim_us / 1e6)), text(sim_us % 1e6)} end
    if verb == 'PUBLISH' or verb == 'SPUBLISH' then return listeners(a[1]) end
    if verb == 'INFO' then return sim_info end
    if verb == 'PUBSUB' then return {a[2], listeners(a[2])} end
    if verb == 'PTTL' then
      local at = run('PEXPIRETIME', a[1])
      return at < 0 and at or at - ms
    end
    if verb == 'PEXPIRE' then return run('PEXPIREAT', a[1], tonumber(a[2]) > 0 and text(ms + a[2]) or '1') end
    if verb == 'SET' and a[#a - 1] == 'PX' then a[#a - 1], a[#a] = 'PXAT', text(ms + a[#a]) end
    return run(verb, unpack(a))
  end
end
";

/// Returns each key's expiry, followed by the command that creates it.
const DUMP: &str = "
local call, keys = redis.call, {}
for _, key in ipairs(call('KEYS', '*')) do
  local kind, verb, words = call('TYPE', key).ok
  if kind == 'string' then verb, words = 'SET', {call('GET', key)}
  elseif kind == 'list' then verb, words = 'RPUSH', call('LRANGE', key, 0, -1)
  elseif kind == 'hash' then verb, words = 'HSET', call('HGETALL', key)
  else
    verb, words = 'ZADD', call('ZRANGE', key, 0, -1, 'WITHSCORES')
    for i = 1, #words, 2 do words[i], words[i + 1] = string.format('%.0f', words[i + 1]), words[i] end
  end
  keys[#keys + 1] = {call('PEXPIRETIME', key), verb, key, unpack(words)}
end
return keys";

type Lie = fn(&mut Call);

struct Replayer {
    client: Client,
    keys: Vec<Key>,
}

fn parse_key(reply: &Reply) -> Key {
    let Reply::Array(Some(parts)) = reply else { panic!("{reply:?}") };
    let [Reply::Int(expiry), words @ ..] = parts.as_slice() else { panic!("{reply:?}") };
    let mut command: Vec<Vec<u8>> = words.iter().map(|word| word.to_string().into()).collect();
    if let Some(by) = [b"HSET", b"ZADD"].iter().position(|verb| command[0] == **verb) {
        let mut pairs: Vec<_> = command.split_off(2).chunks(2).map(<[_]>::to_vec).collect();
        pairs.sort_by(|one, other| one[by].cmp(&other[by]));
        command.extend(pairs.concat());
    }
    Key { command, expiry: *expiry }
}

/// Removes the place in the script from errors.
pub(crate) fn without_origin(reply: Reply) -> Reply {
    match reply {
        Reply::Error(text) => Reply::Error(text.split(" script: ").next().unwrap_or_default().into()),
        Reply::Array(Some(items)) => Reply::Array(Some(items.into_iter().map(without_origin).collect())),
        other => other,
    }
}

impl Replayer {
    fn new(server: &RedisServer) -> Self {
        Self { client: server.connect(), keys: Vec::new() }
    }

    fn ask<A: AsRef<[u8]>>(&mut self, command: &[A]) -> Reply {
        self.client.call(command).expect("a reply")
    }

    /// Follows what happened between two calls: keys expired or were lost, or this is another server.
    fn load(&mut self, keys: &[Key]) {
        let old = std::mem::take(&mut self.keys);
        for key in old.iter().filter(|key| !keys.contains(key)) {
            self.ask(&[b"DEL".as_slice(), &key.command[1]]);
        }
        for key in keys.iter().filter(|key| !old.contains(key)) {
            self.ask(&key.command);
            if key.expiry >= 0 {
                self.ask(&[b"PEXPIREAT".as_slice(), &key.command[1], key.expiry.to_string().as_bytes()]);
            }
        }
    }

    /// Returns what differs.
    fn replay(&mut self, call: &Call) -> Option<String> {
        self.load(&call.before);
        let script = [PREFIX.as_bytes(), &call.source].concat();
        let setting =
            vec![call.micros.to_string().into(), call.channels.join(&b' '), call.info.clone().into()];
        self.ask(&["CONFIG", "SET", "maxmemory", if call.is_full { "1" } else { "0" }]);
        let real =
            without_origin(self.ask(&[vec!["EVAL".into(), script], call.words.clone(), setting].concat()));
        self.ask(&["CONFIG", "SET", "maxmemory", "0"]);
        let Reply::Array(Some(keys)) = self.ask(&["EVAL", DUMP, "0"]) else { panic!("no dump") };
        self.keys = keys.iter().map(parse_key).collect();
        self.keys.sort_by(|one, other| one.command[1].cmp(&other.command[1]));
        let ours = parse_reply(&call.reply).expect("a reply").0;
        let show = |words: &[Vec<u8>]| String::from_utf8_lossy(&words.join(&b' ')).into_owned();
        let only = |these: &[Key], those: &[Key]| -> Vec<_> {
            these.iter().filter(|key| !those.contains(key)).map(|it| (show(&it.command), it.expiry)).collect()
        };
        (ours != real || self.keys != call.after).then(|| {
            let (words, own, theirs) =
                (show(&call.words), only(&call.after, &self.keys), only(&self.keys, &call.after));
            format!("{} {words}\nstand-in: {ours:?} {own:?}\nreal: {real:?} {theirs:?}", call.name)
        })
    }
}

/// Uses every script, whichever the seeds miss.
fn tour() {
    scripted(async {
        let (redis, name) = (Redis::start(), Name::new("a").unwrap());
        let url = format!("redis://{}?line=no", redis.0.address);
        let claim =
            move |mode| Claim::new(name.clone(), claim_id(), secs(9)).with_mode(mode).with_queue(true);
        let process = Process::start(add(redis.clone())).await;
        let visit = process.run(async move |process| {
            let (store, reader) = (&process.store, claim(Mode::Shared));
            let Ok(Acquired::Granted(grant)) = store.acquire(&reader).await else { panic!("it is free") };
            let polling =
                RedisStore::connect(RedisConfig::from_url(&url).unwrap(), Executor::Keeper.runtime());
            drop(polling.await.unwrap().acquire(&claim(Mode::Exclusive)).await.unwrap());
            let Ok(Acquired::Queued(ticket)) = store.acquire(&claim(Mode::Exclusive)).await else {
                panic!("it is busy")
            };
            let leaving = claim(Mode::Shared);
            drop(store.acquire(&leaving).await.unwrap());
            let _ = store.withdraw(&Held::queued(&leaving, ticket.session)).await.unwrap();
            store.announce(&ticket, "owner").await.unwrap();
            store.inspect(&Query::One(reader.name.clone())).await.unwrap();
            redis.0.is_full.set(true);
            store.acquire(&claim(Mode::Exclusive)).await.unwrap_err();
            redis.0.is_full.set(false);
            let revoker = claim(Mode::Exclusive);
            let _ = store.revoke(&Held::new(&reader, &grant), &revoker).await.unwrap();
            timeout_at(now().plus(secs(4)), store.wait_for_grant(&ticket)).await;
            store.release(&Held::unanswered(&revoker)).await.unwrap();
        });
        visit.await;
    });
    scripted(async {
        let process = Process::start(add(Cluster::start())).await;
        let visit = process.run(async |process| {
            let guard = process.locks.mutex("a").lock().await.unwrap();
            guard.extend(secs(90)).await.unwrap();
            guard.unlock().await.unwrap();
        });
        visit.await;
    });
}

fn tour_of_a_grace() {
    scripted_with_grace(secs(9), async {
        let redis = Redis::start();
        let process = Process::start(add(redis.clone())).await;
        let visit = process.run(async move |process| {
            let mut guards = Vec::new();
            for (name, mode) in [("a", Mode::Exclusive), ("b", Mode::Shared), ("b", Mode::Shared)] {
                guards.push(process.locks.mutex(name).mode(mode).ttl(secs(9)).lock().await.unwrap());
            }
            redis.flush();
            assert!(
                process
                    .locks
                    .mutex("a")
                    .ttl(secs(9))
                    .lock_for(secs(12))
                    .await
                    .none_if_busy()
                    .unwrap()
                    .is_none()
            );
            for guard in guards {
                guard.unlock().await.unwrap();
            }
        });
        visit.await;
    });
}

fn tour_of_the_default_grace() {
    on_redis(async |redis, process| {
        let mut guards = Vec::new();
        let permit = Mode::Permit { count: 1, of: 2 };
        for (name, mode) in [("a", Mode::Exclusive), ("b", permit), ("b", permit)] {
            guards.push(process.locks.mutex(name).mode(mode).lock().await.unwrap());
        }
        for snapshot in [redis.snapshot(), Snapshot::default()] {
            redis.restart_from(snapshot, secs(1));
            sleep(secs(2)).await;
            assert!(process.locks.mutex("a").lock_for(secs(8)).await.none_if_busy().unwrap().is_none());
        }
        redis.flush();
        assert!(process.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_none());
    });
}

/// Whether `run_id` and `master_replid2` differ from those in the earlier text of `INFO`, and whether the latter is set.
fn changes(before: &str, after: &str) -> [bool; 3] {
    let field = |info: &'_ str, name| info.lines().find_map(|it| it.strip_prefix(name)).unwrap().to_owned();
    let differs = |name| field(before, name) != field(after, name);
    [differs("run_id:"), differs("master_replid2:"), field(after, "master_replid2:").contains(|it| it != '0')]
}

#[test]
#[ignore = "needs redis"]
fn stand_in_names_its_history_like_a_real_server() {
    let mut server = RedisServer::start();
    let ask = |server: &RedisServer, command: &[&str]| server.connect().call(command).unwrap().to_string();
    let (first, marker) = (ask(&server, &["INFO"]), ask(&server, &["SCRIPT", "LOAD", "return 1"]));
    let is_cached = |server: &RedisServer| !ask(server, &["EVALSHA", &marker, "0"]).contains("NOSCRIPT");
    ask(&server, &["FLUSHALL"]);
    let (flushed, mut real) = (ask(&server, &["INFO"]), Vec::new());
    real.push((changes(&first, &flushed), is_cached(&server)));
    let master = RedisServer::start();
    ask(&server, &["REPLICAOF", "127.0.0.1", &master.port().to_string()]);
    ask(&server, &["REPLICAOF", "NO", "ONE"]);
    let promoted = ask(&server, &["INFO"]);
    real.push((changes(&flushed, &promoted), is_cached(&server)));
    server.restart();
    real.push((changes(&promoted, &ask(&server, &["INFO"])), is_cached(&server)));
    scripted(async move {
        let (redis, mut ours) = (Redis::start(), Vec::new());
        let events: [fn(&Redis); 3] =
            [Redis::flush, |it| it.0.stop_following(), |it| it.restart_from(Snapshot::default(), secs(1))];
        for event in events {
            let before = redis.0.info(b"default");
            event(&redis);
            ours.push((changes(&before, &redis.0.info(b"default")), redis.0.has_scripts()));
        }
        assert_eq!(ours, real);
    });
}

fn seeds(store: &str, count: u64) {
    let store = STORES.iter().find(|it| it.name == store).unwrap();
    // Seeds with a grace are several times as long.
    let store = StoreKind { grace_share: 0.0, ..*store };
    (0..count).for_each(|seed| drop(simulate(&store, seed)));
}

#[test]
#[ignore = "needs redis"]
fn stand_in_runs_every_script_like_a_real_server() {
    let server = RedisServer::start();
    let calls = record(|| {
        tour();
        tour_of_a_grace();
        tour_of_the_default_grace();
        seeds("redis", 12);
        seeds("redis-quorum", 2);
        seeds("cluster", 3);
    });
    // Whether the seeds reach the second marker is a matter of chance.
    let names: BTreeSet<_> = calls.iter().map(|call| call.name).filter(|name| *name != "past").collect();
    let all = [
        "acquire",
        "announce",
        "default_grace",
        "grace",
        "index",
        "inspect",
        "marker",
        "reclaim",
        "refresh",
        "release",
        "renew",
        "reserve",
        "revoke",
        // The one that asks whether the user may load scripts.
        "script",
        "withdraw",
    ];
    assert_eq!(names, BTreeSet::from(all));
    let mut replayer = Replayer::new(&server);
    for call in &calls {
        if let Some(difference) = replayer.replay(call) {
            panic!("{difference}");
        }
    }
    println!("{} calls are identical", calls.len());
}

/// New names in a batch are left out, because only about one seed in a hundred has them.
#[test]
fn seeds_reach_the_fast_paths() {
    let mut missing = vec![
        ("a new name", "GET TIME SET GET SETRANGE SET "),
        ("joining for a mutex", "LRANGE PTTL HGET SET SET "),
        ("joining for a permit", "ZRANGEBYSCORE HGET HGET SET SET "),
        ("passing a mutex on", "LPOP HSET PEXPIRE PEXPIRE SET SET PUBLISH "),
        ("passing a mutex to the last waiter", "DEL SET SET PUBLISH "),
        ("passing a permit on", "PEXPIRE SET HSET ZADD HDEL "),
        ("passing a permit to the last waiter", "DEL SET HSET ZADD HDEL "),
    ];
    let store = STORES.iter().find(|it| it.name == "redis").unwrap();
    for seed in 0..1000 {
        // Only seeds that are likely to reach the next path are worth the time.
        let plan = plan_of(store, seed);
        let is_crowded = plan.processes * plan.callers >= 4;
        if !is_crowded || plan.has(Feature::Semaphore) != missing[0].0.contains("permit") {
            continue;
        }
        for call in record(|| drop(simulate(store, seed))) {
            missing.retain(|(_, commands)| !String::from_utf8_lossy(&call.commands).contains(commands));
        }
        println!("seed {seed}: {} fast paths are left", missing.len());
        if missing.is_empty() {
            return;
        }
    }
    panic!("no seed reaches {missing:?}");
}

#[test]
#[ignore = "needs redis"]
fn falsified_stand_in_differs_from_a_real_server() {
    let (server, calls) = (RedisServer::start(), record(tour));
    let mut replayer = Replayer::new(&server);
    let falsifications: [(&str, Lie); 4] = [
        ("its clock", |call| call.micros += 1000),
        ("its subscribers", |call| call.channels.clear()),
        ("its memory", |call| call.is_full = false),
        ("an expiry", |call| call.after.iter_mut().take(1).for_each(|key| key.expiry += 1)),
    ];
    for (what, falsify) in falsifications {
        let is_noticed = calls.iter().cloned().any(|mut call| {
            falsify(&mut call);
            replayer.replay(&call).is_some()
        });
        assert!(is_noticed, "a lie about {what} passes");
    }
}
