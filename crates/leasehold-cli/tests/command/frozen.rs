//! Today's command on what earlier releases stored. `scripts/freeze-data` says what the data has, and wrote it at noon
//! on 4 January 2027. The command and Redis have their clocks set to that day, so that no record has expired.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use leasehold::clock;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::{Builder, RedisServer, free_port};
use leasehold_chaos::wall_clock::WallClock;
use serde_json::{Value, json};

use crate::common::{TestEnv, eventually, json_lines, text};

const BEFORE: &str = "2027-01-04T11:00:00Z";
const SAME_DAY: &str = "2027-01-04T12:30:00Z";
const NEXT_DAY: &str = "2027-01-05T12:30:00Z";
const CRON: &str = "--cron '0 13 * * *' --time-zone Europe/Berlin";

/// The version and the folder of each release that has this file.
fn releases_with(file: &str) -> Vec<(String, PathBuf)> {
    let frozen = Path::new(env!("CARGO_MANIFEST_DIR")).join("../leasehold/tests/frozen");
    let entries = fs::read_dir(frozen).unwrap().map(Result::unwrap);
    let mut releases: Vec<_> = entries.map(|it| (it.file_name().into_string().unwrap(), it.path())).collect();
    releases.retain(|(_, folder)| folder.join(file).exists());
    assert!(!releases.is_empty(), "no release has {file}");
    releases
}

/// The microseconds from now to `time`.
fn offset_to(time: &str) -> i64 {
    time.parse::<Timestamp>().unwrap().as_microsecond() - Timestamp::now().as_microsecond()
}

/// Checks a restored store. The file `token` has the last token of the lock `ahead`.
fn check(env: &TestEnv, version: &str, token: &Path, set_server_clock: impl Fn(i64)) {
    let clock = WallClock::new(env.dir.path());
    let set_clocks = |time| {
        clock.set_offset(offset_to(time));
        set_server_clock(offset_to(time));
    };
    let exits = |code: i32, arguments: &str| {
        let mut command = env.shell(&format!("$L {arguments}"));
        clock.apply_to(&mut command);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{version}, {}: {arguments}: {output:?}", env.url());
        text(&output.stdout).trim().to_owned()
    };
    let list = |arguments: &str, fields: [&str; 2]| -> Vec<Value> {
        let lines = json_lines(exits(0, &format!("jobs {arguments} --json")).as_bytes());
        lines.iter().map(|line| json!(fields.map(|field| &line[field]))).collect()
    };
    let runs = |job: &str| assert_eq!(exits(0, &format!("run {job} -- echo ran")), "ran", "{version}: {job}");
    let skips =
        |job: &str, code| assert_eq!(exits(code, &format!("run {job} -- echo ran")), "", "{version}: {job}");
    // 0.1.2 has no cron lines, pauses, stops or index of jobs, and 0.1.3 no declarations.
    let (has_cron, has_declarations) = (version != "0.1.2", !["0.1.2", "0.1.3"].contains(&version));
    set_clocks(SAME_DAY);

    let ls = if has_cron { "ls" } else { "ls --scan" };
    let (states, schedules) = (list(ls, ["name", "state"]), list(ls, ["name", "schedule"]));
    let (daily, cron) = (json!("every 1day (UTC)"), json!("0 13 * * * (Europe/Berlin)"));
    for (is_stored, name, state, schedule) in [
        (true, "period", "ok", &daily),
        (true, "slot", "ok", &Value::Null),
        (true, "failed", "failed", &daily),
        (true, "recorded", "failed", &Value::Null),
        (has_cron, "tick", "ok", &cron),
        (has_cron, "paused", "paused", &Value::Null),
        (has_declarations, "declared", "ok", &cron),
    ] {
        let is_listed =
            states.contains(&json!([name, state])) && schedules.contains(&json!([name, schedule]));
        assert_eq!(is_listed, is_stored, "{version}: {name} in {states:?} and {schedules:?}");
    }

    // The history has to outlast a new run, which would drop entries with larger tokens than its own.
    runs("--record recorded");
    let history = [json!(["succeeded", 0]), json!(["failed", 4]), json!(["succeeded", 0])];
    assert_eq!(list("history recorded", ["state", "code"]), history, "{version}");

    skips("--once-per 1day period", 0);
    skips("--once-per 1day --slot v8 slot", 0);
    runs("--once-per 1day --slot v9 slot");
    skips("--once-per 1day failed", 3);
    runs("--once-per 1day --retry-failed failed");
    if has_cron {
        skips(&format!("{CRON} tick"), 0);
        skips("--record paused", 125);
        // Up to 0.1.11, the record of a stopped tick has no exit code.
        skips(&format!("{CRON} --retry-failed stopped"), 123);
        skips("--once-per 1day --slot v8 --retry-failed stopped", 123);
    }

    // The release took this lock with its clock three days ahead, so the time alone would give a smaller token.
    let stored: u64 = fs::read_to_string(token).unwrap().trim().parse().unwrap();
    let next: u64 = exits(0, "run -n ahead -- printenv LEASEHOLD_TOKEN").parse().unwrap();
    assert!(next > stored, "{version}: {next} follows {stored}");

    set_clocks(NEXT_DAY);
    for job in
        ["--once-per 1day period", "--record paused", &format!("{CRON} tick"), &format!("{CRON} stopped")]
    {
        runs(job);
    }
}

#[test]
fn sqlite_files_keep_their_jobs_and_tokens() {
    for (version, folder) in releases_with("sqlite.db") {
        let env = TestEnv::new();
        fs::write(env.path("locks.db"), fs::read(folder.join("sqlite.db")).unwrap()).unwrap();
        check(&env, &version, &folder.join("sqlite.token"), |_| ());
    }
}

#[test]
#[ignore = "needs redis"]
fn redis_keys_keep_their_jobs_and_tokens() {
    for (version, folder) in releases_with("redis.jsonl") {
        let server = RedisServer::builder().own_clock().start();
        server.set_clock_offset(offset_to(SAME_DAY));
        for line in fs::read_to_string(folder.join("redis.jsonl")).unwrap().lines() {
            let reply = server.command(&serde_json::from_str::<Vec<String>>(line).unwrap()).to_string();
            assert!(reply == "OK" || reply == "1", "{line}: {reply}");
        }
        let env = TestEnv::with_store(server.url());
        check(&env, &version, &folder.join("redis.token"), |offset| server.set_clock_offset(offset));
    }
}

#[test]
#[ignore = "needs consul"]
fn consul_snapshots_keep_their_jobs_and_tokens() {
    for (version, folder) in releases_with("consul.snap") {
        let agent = ConsulAgent::start();
        let restored = agent.consul().args(["snapshot", "restore"]).arg(folder.join("consul.snap")).output();
        assert!(restored.as_ref().unwrap().status.success(), "{restored:?}");
        // Only 0.1.11 has stored jobs with sessions.
        let prefixes: &[&str] = if version == "0.1.11" { &["sessions", "durable"] } else { &["durable"] };
        for prefix in prefixes {
            let url = format!("consul://{}/{prefix}", agent.address());
            check(
                &TestEnv::with_store(url),
                &version,
                &folder.join(format!("consul-{prefix}.token")),
                |_| (),
            );
        }
    }
}

/// The lines of a file with tab-separated fields.
fn rows<const FIELDS: usize>(folder: &Path, file: &str) -> Vec<[String; FIELDS]> {
    let fields = |line: &str| line.split('\t').map(str::to_owned).collect::<Vec<_>>().try_into().unwrap();
    fs::read_to_string(folder.join(file)).unwrap().lines().map(fields).collect()
}

/// Takes a lock, and returns how long that took if the command reported a grace period.
fn grace_wait(url: String) -> Option<Duration> {
    let (env, began) = (TestEnv::with_store(url), clock::now());
    let output = env.exits(0, ["run", "-n", "x", "--", "true"]);
    text(&output.stderr).contains("grace period").then(|| clock::now().since(began))
}

/// A record of the default grace period on Redis.
#[derive(Debug)]
struct RedisRecord {
    scheme: String,
    key: String,
    value: String,
}

impl RedisRecord {
    /// Checks the records of all releases at once, because most checks wait for a period.
    fn check_each(check: fn(&Self)) {
        let releases = releases_with("redis-grace.tsv");
        let records = releases.iter().flat_map(|(_, folder)| rows(folder, "redis-grace.tsv"));
        std::thread::scope(|scope| {
            for [scheme, key, value] in records {
                scope.spawn(move || check(&Self { scheme, key, value }));
            }
        });
    }

    /// Starts a server that no client has used. A cluster has one node.
    fn start_server(&self, builder: Builder) -> RedisServer {
        if self.scheme == "redis" {
            return builder.fresh().start();
        }
        let bus = free_port().to_string();
        let options =
            ["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-announce-ip", "127.0.0.1"];
        let node = builder.fresh().args(options).start();
        node.cli(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
        eventually("the node serves", || node.cli(&["CLUSTER", "INFO"]).contains("cluster_state:ok"));
        node
    }

    /// Stores this value under the record's key, and takes a lock.
    fn wait_with(&self, server: &RedisServer, value: &str) -> Option<Duration> {
        assert_eq!(server.cli(&["SET", &self.key, value]), "OK");
        grace_wait(format!("{}://{}", self.scheme, server.address()))
    }
}

/// On a server without a record, the period would last only a second.
#[test]
#[ignore = "needs redis"]
fn grace_record_of_an_earlier_redis_process_shows_a_restart() {
    RedisRecord::check_each(|record| {
        let server = record.start_server(RedisServer::builder());
        let wait = record.wait_with(&server, &record.value);
        assert!(wait >= Some(Duration::from_secs(3)), "{record:?}: {wait:?}");
    });
}

#[test]
#[ignore = "needs redis"]
fn grace_record_of_the_running_redis_process_says_whether_to_wait() {
    RedisRecord::check_each(|record| {
        let server = record.start_server(RedisServer::builder().own_clock());
        // However slow the test is, the whole period is then left.
        server.set_clock_offset(offset_to(BEFORE));
        let info = server.cli(&["INFO", "server"]);
        let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap();
        let value = format!("{run_id}{}", &record.value[run_id.len()..]);
        if value.contains(' ') {
            // A client that did not understand the record would now find no period due.
            server.end_default_grace();
            let wait = record.wait_with(&server, &value);
            assert!(wait >= Some(Duration::from_secs(3)), "{record:?}: {wait:?}");
        } else {
            assert_eq!(record.wait_with(&server, &value), None, "{record:?}");
        }
    });
}

/// The release stored one row before a promotion, and changed it at the start and at the end of the period.
#[test]
#[ignore = "needs postgres"]
fn grace_records_on_postgres_say_whether_to_wait() {
    for (version, folder) in releases_with("postgres-grace.tsv") {
        let primary = PostgresServer::builder().own_clock().start();
        primary.sql(&fs::read_to_string(folder.join("postgres.sql")).unwrap());
        let mut server = primary.standby();
        server.promote();
        // The server forgets that it has been a standby, so only a record can reveal the promotion.
        server.restart();
        // However slow the test is, the whole of a running period is then left.
        server.set_clock_offset(offset_to(BEFORE));
        let home = server.sql(
            "SELECT format('%s %s', system_identifier, oid) FROM pg_control_system(), pg_database \
             WHERE datname = current_database()",
        );
        // Returns the wait, and whether the command has kept the record instead of beginning a period of its own.
        let lock_with = |[claim, expires]: [String; 2]| {
            let claim = format!("{home} {}", claim.splitn(3, ' ').last().unwrap());
            server.sql(&format!(
                "DELETE FROM leasehold.tombstone; INSERT INTO leasehold.tombstone VALUES ('', '{claim}', {expires})"
            ));
            let wait = grace_wait(server.url());
            let stored =
                server.sql("SELECT encode(claim, 'escape') FROM leasehold.tombstone WHERE name = ''");
            (wait.map(|wait| wait >= Duration::from_secs(6)), stored == claim)
        };
        let [before, running, over] = rows(&folder, "postgres-grace.tsv").try_into().unwrap();
        assert_eq!(lock_with(before), (Some(true), false), "{version}");
        assert_eq!(lock_with(running), (Some(true), true), "{version}");
        assert_eq!(lock_with(over), (None, true), "{version}");
    }
}

#[test]
fn config_files_keep_their_meaning() {
    for (version, folder) in releases_with("config.toml") {
        let mut show = TestEnv::new().leasehold(["config", "show", "--json"]);
        show.current_dir(&folder)
            .env_remove("LEASEHOLD_STORE")
            .env("LEASEHOLD_CONFIG", folder.join("config.toml"));
        let output = show.output().unwrap();
        let settings = json_lines(&output.stdout).into_iter().filter(|it| it["from"] == "file");
        let read: Value =
            settings.map(|it| (it["setting"].as_str().unwrap().to_owned(), it["value"].clone())).collect();
        let expected = json!({
            "store": "redis://db.example:6379",
            "local-store": "deny",
            "run.ttl": if version == "0.1.2" { "1m" } else { "30s" },
            "run.meta": { "team": "billing" },
        });
        assert_eq!(read, expected, "{version}: {output:?}");
    }
}
