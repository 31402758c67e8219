//! Servers that differ from the usual ones: the command works there, or it and `doctor` say why not.

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::sharding::{Options, ShardingProxy};
use serde_json::Value;

use crate::common::{TestEnv, json_lines, read_until, text};

/// Runs `doctor`, expects the exit code, and returns the finding of one check.
#[track_caller]
pub(crate) fn finding(env: &TestEnv, code: i32, check: &str) -> Value {
    let findings = json_lines(&env.exits(code, ["doctor", "--json"]).stdout);
    let found = findings.iter().find(|finding| finding["check"] == check);
    found.unwrap_or_else(|| panic!("no {check} in {findings:#?}")).clone()
}

#[track_caller]
pub(crate) fn assert_has(text: &impl ToString, part: &str) {
    let text = text.to_string();
    assert!(text.contains(part), "no {part} in {text}");
}

/// These hold on every version of Redis and Valkey.
mod redis {
    use super::*;

    #[test]
    #[ignore = "needs redis"]
    fn full_memory_is_named() {
        let server = RedisServer::builder().args(["--maxmemory", "1"]).start();
        let errors = TestEnv::with_store(server.url()).expect("$L run x -- echo ran", 125, "");
        assert_has(&errors, "the server's memory is full");
    }

    #[test]
    #[ignore = "needs redis"]
    fn holder_leaves_a_master_that_becomes_a_replica() {
        let old = RedisServer::start();
        let new = RedisServer::builder().replica_of(old.port()).start();
        let address = Proxy::start(old.port());
        let env = TestEnv::with_store(address.url());
        let mut holder = env.spawn(["run", "--ttl", "15s", "x", "-c", "echo started >&2; exec sleep 600"]);
        read_until(&mut holder, "started");
        eventually("the lock is replicated", || new.cli(&["EXISTS", "x"]) == "1");
        new.cli(&["REPLICAOF", "NO", "ONE"]);
        old.cli(&["REPLICAOF", "127.0.0.1", &new.port().to_string()]);
        let failure = read_until(&mut holder, "could not be renewed");
        address.set_upstream(new.port());
        read_until(&mut holder, "is being renewed again");
        assert_has(&failure, "the server is a read-only replica");
        holder.kill().unwrap();
        holder.wait().unwrap();
    }

    #[test]
    #[ignore = "needs redis"]
    fn doctor_warns_exactly_if_scripts_ignore_min_replicas() {
        let server = RedisServer::start();
        let env = TestEnv::with_store(server.url());
        let warns = finding(&env, 0, "version")["severity"] == "warning";
        server.cli(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
        let grants = env.run(["run", "x", "--", "true"]).status.success();
        assert_eq!(warns, grants);
        assert_eq!(env.run(["doctor"]).status.success(), grants);
    }

    #[test]
    #[ignore = "needs redis"]
    fn rejected_renewal_is_explained_and_starts_no_job() {
        let server = RedisServer::builder().user("app on >secret ~* &* +@all").start();
        let env = TestEnv::with_store(server.url().replace("//", "//app:secret@"));
        let holder = env.start(&["--ttl", "3s"], "echo started; exec sleep 600");
        server.cli(&["ACL", "SETUSER", "app", "-pttl"]);
        let errors = holder.exits(123);
        let line = errors.lines().find(|line| line.contains("could not be renewed")).unwrap();
        assert_has(&line, "lacks a permission");
        assert_has(&env.expect("$L run y -- echo ran", 125, ""), "does not renew locks: the user lacks");
        assert_eq!(server.cli(&["EXISTS", "y"]), "0");
    }
}

#[test]
#[ignore = "needs redis"]
fn jobs_check_finds_the_jobs_of_every_shard_behind_a_proxy() {
    let proxy = ShardingProxy::start(3, Options::ENVOY);
    let env = TestEnv::with_store(proxy.url());
    for number in 0..8 {
        env.exits(1, ["run", "--record", &format!("job{number}"), "--", "false"]);
    }
    let jobs = json_lines(&env.exits(1, ["jobs", "check", "--json"]).stdout);
    assert_eq!(jobs.iter().filter(|job| job["state"] == "failed").count(), 8);
    assert_eq!(finding(&env, 0, "proxy")["severity"], "warning");
}

#[test]
#[ignore = "needs redis"]
fn scan_behind_a_proxy_says_that_it_may_be_incomplete() {
    let proxy = ShardingProxy::start(1, Options::ENVOY);
    let env = TestEnv::with_store(proxy.url());
    env.exits(0, ["run", "--once-per", "daily", "job", "--", "true"]);
    for command in ["ls --scan", "records", "clear job"] {
        assert_has(&env.expect(&format!("$L jobs {command} >/dev/null"), 0, ""), "may be incomplete");
    }
    assert_eq!(env.expect("$L jobs ls >/dev/null", 0, ""), "");
}

#[test]
#[ignore = "needs redis"]
fn doctor_fails_on_one_node_of_a_cluster() {
    let cluster = Cluster::without_replicas(&[]).without_failover();
    let slots = finding(&TestEnv::with_store(cluster.nodes[0].url()), 1, "slots");
    assert_has(&slots["meaning"], "redis+cluster://");
}

#[test]
#[ignore = "needs redis"]
fn doctor_fails_if_only_exclusive_locks_work_and_cleans_up() {
    let server = RedisServer::builder().user("app on >secret ~* &* +@all -hdel").start();
    let env = TestEnv::with_store(server.url().replace("//", "//app:secret@"));
    assert_has(&finding(&env, 1, "probe lock")["found"], "could not acquire in shared mode");
    assert_eq!(server.cli(&["KEYS", "leasehold-probe*"]), "");
}

#[test]
#[ignore = "needs postgres"]
fn doctor_takes_no_lock_that_would_create_a_schema() {
    let server = PostgresServer::start();
    let env = TestEnv::with_store(server.url());
    assert_eq!(finding(&env, 0, "probe lock")["found"], "not taken");
    assert_eq!(server.sql("SELECT count(*) FROM pg_namespace WHERE nspname = 'leasehold'"), "0");
    env.exits(0, ["run", "x", "--", "true"]);
    assert_eq!(finding(&env, 0, "probe lock")["severity"], "good");
}

#[test]
fn misplaced_redis_password_is_refused_and_not_quoted() {
    for (url, cause) in [
        ("redis://127.0.0.1:1/0&password=hunter2", "is the ? missing"),
        ("redis://127.0.0.1:1?db=1%26password=hunter2", "contains another one"),
        ("redis://127.0.0.1:1?db%3D1%26password%3Dhunter2", "not shown"),
        ("redis+sentinel://127.0.0.1:1/main&password=hunter2", "is the ? missing"),
        ("unix:///absent/s.sock&password=hunter2", "is the ? missing"),
        ("unix:///absent/s.sock%3Fpass=hunter2", "is the ? missing"),
    ] {
        let Err(error) = leasehold::stores::redis::RedisConfig::from_url(url) else { panic!("{url}") };
        assert!(error.to_string().contains(cause) && !format!("{error:?}").contains("hunter2"), "{error}");
    }
    let own = "redis://:a&db=1@127.0.0.1:1?password=a%26db=1&prefix=a%26db=1";
    leasehold::stores::redis::RedisConfig::from_url(own).unwrap();
}

#[test]
#[ignore = "needs consul"]
fn consul_warns_of_a_ttl_above_the_lock_delay_and_of_a_server_agent() {
    let agent = ConsulAgent::start();
    let env = TestEnv::with_store(agent.url());
    assert_eq!(env.expect("$L run --ttl 60s x -- echo ran", 0, "ran\n"), "");
    assert_has(&env.expect("$L run --ttl 61s x -- echo ran", 0, "ran\n"), "exceeds the lock-delay");
    let renewed = env.shell("$L renew --ttl 2m $($L acquire --ttl 30s y | cut -f3)").output().unwrap();
    assert_has(&text(&renewed.stderr), "exceeds the lock-delay");
    let role = finding(&TestEnv::with_store(agent.url() + "?durable_sessions=no"), 0, "agent");
    assert_eq!(role["severity"], "warning");
    assert_has(&role["meaning"], "Autopilot");
    assert_has(&role["meaning"], "TTLs of at most the lock-delay");
}

/// Each of these needs the program that `scripts/test servers` passes in `LEASEHOLD_TEST_UNSUITABLE`.
mod unsuitable {
    use leasehold_chaos::twemproxy::Twemproxy;

    use super::*;

    fn program() -> String {
        std::env::var("LEASEHOLD_TEST_UNSUITABLE").expect("run this through scripts/test servers")
    }

    /// `doctor` fails and a second reader does not start its job, both with this advice.
    fn is_named(server: &RedisServer, advice: &str) {
        let env = TestEnv::with_store(server.url());
        assert_has(&finding(&env, 1, "probe lock")["found"], advice);
        assert_eq!(server.cli(&["KEYS", "leasehold-probe*"]), "");
        assert_has(&env.expect("$L run --shared x -- $L run --shared x -- echo ran", 125, ""), advice);
    }

    #[test]
    #[ignore = "needs unsuitable-server"]
    fn kvrocks_that_forbids_undeclared_keys() {
        let strict = RedisServer::builder().program(&program()).args(["--lua-strict-key-accessing", "yes"]);
        is_named(&strict.start(), "set lua-strict-key-accessing no");
    }

    #[test]
    #[ignore = "needs unsuitable-server"]
    fn kvrocks_refuses_a_grace() {
        let server = RedisServer::builder().program(&program()).start();
        let env = TestEnv::with_store(format!("{}?grace=30s", server.url()));
        assert_has(&env.expect("$L run x -- echo ran", 125, ""), "cannot keep a grace period");
    }

    #[test]
    #[ignore = "needs unsuitable-server"]
    fn kvrocks_has_no_default_grace() {
        let server = RedisServer::builder().program(&program()).fresh().start();
        let env = TestEnv::with_store(server.url());
        assert_eq!(env.expect("$L run x -- echo ran", 0, "ran\n"), "");
        assert_has(&env.expect("$L run --verbose x -- echo ran", 0, "ran\n"), "not protected");
        assert_has(&finding(&env, 0, "grace")["found"], "none: ");
    }

    #[test]
    #[ignore = "needs unsuitable-server"]
    fn redis_without_cjson() {
        is_named(&RedisServer::builder().program(&program()).start(), "use Redis 6.2 or later");
    }

    #[test]
    #[ignore = "needs unsuitable-server"]
    fn twemproxy() {
        let server = RedisServer::start();
        let proxy = Twemproxy::start(program().as_ref(), &server);
        let env = TestEnv::with_store(proxy.url());
        assert_has(&finding(&env, 1, "connect")["found"], "as twemproxy does");
        assert_has(&env.expect("$L run x -- echo ran", 125, ""), "connect to one Redis server directly");
    }
}
