//! Ten thousand locks in a listing.

use leasehold_chaos::proxy::{Command, Fault, Proxy};
use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, text};

const LOCKS: usize = 10_000;

/// Creates many locks at once by copying a real one.
const COPY: &str = "
local value, time = redis.call('GET', KEYS[1]), redis.call('TIME')
for number = 0, ARGV[1] - 1 do
  local name = string.format('lock:%05d', number)
  redis.call('SET', name, value, 'PX', 600000)
  redis.call('ZADD', KEYS[2], (time[1] + 600) * 1000, name)
end
return 'OK'";

#[test]
#[ignore = "needs redis"]
fn listing_ten_thousand_locks_takes_few_redis_commands() {
    let server = RedisServer::start();
    let real = leasehold::blocking::connect(&server.url()).unwrap().mutex("real").lock().unwrap();
    let done = server.cli(&["EVAL", COPY, "2", "real", "leasehold:index:", &LOCKS.to_string()]);
    assert_eq!(done, "OK");
    let proxy = Proxy::start(server.port());
    let env = TestEnv::with_store(format!("{}?timeout=30s", proxy.url()));
    // Load the scripts, then measure the baseline cost of an empty listing.
    env.exits(0, ["show", "real"]);
    proxy.forget();
    env.exits(0, ["ls", "--json", "none"]);
    let commands = proxy.commands().len();
    proxy.forget();
    // A page takes one round trip: all its commands arrive before the first reply.
    let reads = |name: &'static str| move |command: &Command| command.is_script() && command.mentions(name);
    let first = proxy.inject(Fault::HoldReply, reads("lock:00000"));
    let list = std::thread::scope(|scope| {
        let list = scope.spawn(|| env.run(["ls", "--json", "lock:"]));
        first.wait();
        proxy.wait_for(1, reads("lock:02499"));
        first.release();
        list.join().unwrap()
    });
    assert_eq!(list.status.code(), Some(0), "{list:?}");
    let names = text(&list.stdout).lines().enumerate().filter(|(number, line)| {
        line.contains(&format!("\"name\":\"lock:{number:05}\"")) && line.contains("\"token\":")
    });
    assert_eq!(names.count(), LOCKS);
    // The baseline includes one read of the index, which is not overhead.
    let commands = proxy.commands().len() + 1 - commands;
    assert!(commands <= LOCKS / 500, "{commands} commands");
    drop(real);
}

#[test]
fn ten_thousand_sqlite_locks_are_listed() {
    let env = TestEnv::new();
    let locks = leasehold::blocking::connect(&env.url()).unwrap();
    let names: Vec<String> = (0..LOCKS).map(|number| format!("lock:{number:05}")).collect();
    let held: Vec<_> = names.chunks(1_000).map(|names| locks.all(names).lock().unwrap()).collect();
    let list = env.exits(0, ["ls", "--json", "lock:"]);
    let listed = text(&list.stdout).lines().zip(&names);
    let listed = listed.filter(|(line, name)| line.contains(&format!("\"name\":\"{name}\"")));
    assert_eq!(listed.count(), LOCKS);
    assert_eq!(text(&list.stdout).lines().count(), LOCKS);
    drop(held);
}
