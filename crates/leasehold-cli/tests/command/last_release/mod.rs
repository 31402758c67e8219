//! The command of the last release shares each store with today's, as during an upgrade or a rollback.

mod consul;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::on_every_store;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};
use rustix::process::Signal;

use crate::common::{
    LEASEHOLD, Running, TestEnv, eventually, json_lines, new_session, parse_json, read_until, text,
};
use crate::jobs::fleet::quiet_line;

/// A host with one version of the command.
struct Host<'a> {
    program: &'a str,
    env: &'a TestEnv,
}

impl Host<'_> {
    fn command(&self, arguments: &str) -> Command {
        let mut command = new_session();
        command.arg(self.program).args(arguments.split_whitespace());
        command.env("LEASEHOLD_STORE", self.env.url()).env("LEASEHOLD_CONFIG", "/dev/null");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Asserts the exit code, and returns the output.
    #[track_caller]
    fn exits(&self, code: i32, arguments: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{} {arguments}: {output:?}", self.program);
        text(&output.stdout).trim().to_owned()
    }

    /// A job that prints its token, and runs until its input closes.
    fn job(&self, arguments: &str) -> Command {
        let mut command = self.command(&format!("run {arguments}"));
        command.args(["-c", "echo $LEASEHOLD_TOKEN; cat"]).stdin(Stdio::piped());
        command
    }
}

/// Ends a job, and returns its token.
fn finish(mut job: Running) -> u64 {
    let token = job.first_line.parse().unwrap();
    drop(job.child.stdin.take());
    job.exits(0);
    token
}

fn lock_passes_on(first: &Host<'_>, second: &Host<'_>) {
    let holder = Running::start(first.job("x"));
    second.exits(124, "run -n x -- true");
    assert!(second.exits(0, "show --json x").contains(&holder.first_line));
    let mut waiter = second.job("--verbose x").spawn().unwrap();
    read_until(&mut waiter, "waiting for x");
    let earlier = finish(holder);
    let successor = Running::of(waiter);
    first.exits(124, "run -n x -- true");
    assert!(finish(successor) > earlier);
}

fn queue_is_shared(first: &Host<'_>, second: &Host<'_>) {
    wait_together(first, second, "");
}

fn queue_for_permits_is_shared(first: &Host<'_>, second: &Host<'_>) {
    wait_together(first, second, "--permits 2 --take 2");
}

/// Both versions wait in one queue, in which others time out.
fn wait_together(first: &Host<'_>, second: &Host<'_>, mode: &str) {
    let holder = Running::start(first.job(&format!("{mode} q")));
    let waiters = [second, first, second].map(|host| {
        let mut waiter = host.job(&format!("--verbose {mode} q")).spawn().unwrap();
        read_until(&mut waiter, "waiting for q");
        host.exits(124, &format!("run --wait 2s {mode} q -- true"));
        waiter
    });
    eventually("only the waiters without a limit are left", || {
        parse_json(first.exits(0, "show --json q").as_bytes())["queue"].as_array().unwrap().len() == 3
    });
    let mut tokens = vec![finish(holder)];
    tokens.extend(waiters.map(|waiter| finish(Running::of(waiter))));
    assert!(tokens.is_sorted(), "{tokens:?}");
    second.exits(0, "run -n q -- true");
}

fn handle_passes_on(first: &Host<'_>, second: &Host<'_>) {
    let line = first.exits(0, "acquire --ttl 5m handed");
    let handle = line.rsplit('\t').next().unwrap();
    second.exits(0, &format!("renew --ttl 5m {handle}"));
    first.exits(124, "run -n handed -- true");
    second.exits(0, &format!("release {handle}"));
    first.exits(0, "run -n handed -- true");
}

fn request_and_break_are_understood(first: &Host<'_>, second: &Host<'_>) {
    let mut holder = Running::start(first.command("hold --ttl 15s stuck"));
    let token = holder.first_line.split('\t').nth(1).unwrap().to_owned();
    second.exits(0, "ask stuck --why hotfix");
    read_until(&mut holder.child, "asks for the lock stuck: hotfix");
    assert!(first.exits(0, "show stuck").contains(": hotfix"));
    let breaking = format!("break stuck --expect-token {token} --reason hangs --delay 10m");
    Running::start(second.command(&breaking)).terminate();
    assert!(holder.exits(123).contains(": hangs"));
    let shown = parse_json(first.exits(0, "show --json stuck").as_bytes());
    assert_eq!(shown["broken"]["reason"], "hangs");
    first.exits(124, "run -n stuck -- true");
    if let Some(handle) = shown["handle"].as_str() {
        first.exits(0, &format!("release {handle}"));
        first.exits(0, "run -w 60s stuck -- true");
    }
}

fn job_runs_once(first: &Host<'_>, second: &Host<'_>) {
    let job = "run --once-per 1h --slot one report -- printenv LEASEHOLD_TOKEN";
    let token: u64 = first.exits(0, job).parse().unwrap();
    assert_eq!(second.exits(0, job), "");
    assert!(second.exits(0, "jobs history report").contains(&token.to_string()));
    second.exits(0, "once check report --within 1h");
    // The period's start is far from now.
    let hour = (leasehold::clock::wall().as_secs() / 3600 + 12) % 24;
    let job = &format!("run --once-per 1day --period-start {hour:02}:00 periodic -- echo ran");
    assert_eq!([first, second].map(|host| host.exits(0, job)), ["ran", ""]);
    second.exits(0, "jobs clear periodic");
    assert_eq!([first, second].map(|host| host.exits(0, job)), ["ran", ""]);
}

/// Neither version retries a run that today's command could not confirm, and either can clear it.
fn unconfirmed_run_is_not_retried(first: &Host<'_>, second: &Host<'_>) {
    let job = "run --once-per 1h --slot one --retry-failed unconfirmed";
    let mut today = Host { program: LEASEHOLD, env: first.env }.command(job);
    assert_eq!(today.args(["-c", "sleep 120 &"]).output().unwrap().status.code(), Some(121));
    let retry = &format!("{job} -- echo ran");
    assert_eq!([first, second].map(|host| host.exits(121, retry)), ["", ""]);
    first.exits(1, "jobs check unconfirmed");
    first.exits(0, "jobs clear unconfirmed --slot one");
    assert_eq!([second, first].map(|host| host.exits(0, retry)), ["ran", ""]);
}

/// The release lists what today's command declares, and neither repeats the other's tick.
fn declaration_is_shared(first: &Host<'_>, second: &Host<'_>) {
    let today = Host { program: LEASEHOLD, env: first.env };
    let line = quiet_line("*");
    let on_line = |mut command: Command| {
        let output = command.args(["--cron", &line, "--time-zone", "UTC"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout).to_owned()
    };
    let run = |host: &Host<'_>| on_line(host.command("run declared -c pwd"));
    let is_listed =
        || [first, second].map(|host| host.exits(0, "jobs ls --json declared").contains(r#""state":"ok""#));
    on_line(today.command("jobs declare declared"));
    assert_eq!(is_listed(), [true; 2]);
    assert_ne!(run(first), "");
    let mut respelt = today.command("jobs declare declared --time-zone UTC");
    assert!(respelt.args(["--cron", &line.replace("* * *", "? * *")]).output().unwrap().status.success());
    assert_eq!(is_listed(), [true; 2]);
    assert_eq!([second, first].map(run), ["", ""]);
}

/// Each version sees and stops the other's run.
fn running_job_is_shared(first: &Host<'_>, second: &Host<'_>) {
    let states = |host: &Host<'_>| -> Vec<String> {
        let runs = json_lines(host.exits(0, "jobs history --json watched").as_bytes());
        let mut states: Vec<_> = runs.iter().map(|run| run["state"].as_str().unwrap().to_owned()).collect();
        states.sort();
        states
    };
    let job = Running::start(first.job("--record --ttl 10s watched"));
    assert_eq!([first, second].map(states), [["running"]; 2]);
    finish(job);
    let job = Running::start(second.job("--record --ttl 10s watched"));
    assert_eq!([first, second].map(states), [["running", "succeeded"]; 2]);
    first.exits(0, "jobs stop watched");
    job.exits(123);
    assert_eq!([first, second].map(states), [["lost", "succeeded"]; 2]);
}

fn modes_are_shared(first: &Host<'_>, second: &Host<'_>) {
    for (admitted, refused) in [("--shared r", "r"), ("--permits 2 p", "--permits 2 p")] {
        let jobs = [first, second].map(|host| Running::start(host.job(&format!("-n {admitted}"))));
        for host in [first, second] {
            host.exits(124, &format!("run -n {refused} -- true"));
        }
        let [earlier, later] = jobs.map(finish);
        assert!(earlier < later);
    }
}

type Scenario = fn(&Host<'_>, &Host<'_>);

/// Each version in turn is the first to use a new store.
fn shares(kind: Kind) {
    let further: &[Scenario] = match kind {
        Kind::Quorum => &[queue_is_shared],
        Kind::Consul => &[queue_for_permits_is_shared],
        Kind::Kubernetes => &[modes_are_shared],
        _ => &[modes_are_shared, queue_is_shared],
    };
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    for programs in [[released.as_str(), LEASEHOLD], [LEASEHOLD, released.as_str()]] {
        let site = Site::without_eviction(kind);
        let env = TestEnv::with_store(site.url());
        let [first, second] = programs.map(|program| Host { program, env: &env });
        let common = [
            lock_passes_on,
            handle_passes_on,
            request_and_break_are_understood,
            job_runs_once,
            unconfirmed_run_is_not_retried,
            declaration_is_shared,
            running_job_is_shared,
        ];
        for scenario in common.iter().chain(further) {
            scenario(&first, &second);
        }
    }
}

on_every_store!(shares; ignore "uses the last release: scripts/test compatibility");

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn nested_run_inherits_the_owner() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let env = TestEnv::new();
    for [outer, inner] in [[released.as_str(), LEASEHOLD], [LEASEHOLD, released.as_str()]] {
        let line = format!("'{outer}' run --owner job-7 a -- '{inner}' run b -- $L show --json b");
        env.expect(&format!("{line} | grep -c job-7"), 0, "1\n");
    }
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn works_beside_an_advisory_queue_on_consul() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let agent = ConsulAgent::start();
    let env = TestEnv::with_store(agent.url());
    let [old, new] = [released.as_str(), LEASEHOLD].map(|program| Host { program, env: &env });
    let has_place = || agent.call("GET", "/v1/kv/?keys", "").body.contains(".lock-line-");

    let holder = Running::start(old.job("x"));
    let waiter = new.job("x").spawn().unwrap();
    eventually("the waiter has a place", has_place);
    let listed = json_lines(old.exits(0, "ls --json").as_bytes());
    assert_eq!(listed.iter().map(|lock| &lock["name"]).collect::<Vec<_>>(), ["x"]);
    assert!(old.exits(0, "show --json x").contains(&holder.first_line));
    // A lock's key without a session, which the old sweep must delete. One run in 32 sweeps.
    let flags = &parse_json(agent.ask("GET", "/v1/kv/x/.lock", "").as_bytes())[0]["Flags"];
    let value = agent.ask("GET", "/v1/kv/x/.lock?raw", "");
    agent.ask("PUT", &format!("/v1/kv/orphan/.lock?flags={flags}"), &value);
    let is_swept = |_| {
        old.exits(0, "run -n other -- true");
        !agent.call("GET", "/v1/kv/?keys", "").body.contains("orphan")
    };
    assert!((0..1000).any(is_swept) && has_place());
    assert!(finish(holder) < finish(Running::of(waiter)));

    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    new.exits(0, "run x -- sleep 0.1");
                }
            });
        }
        let served = catch_unwind(AssertUnwindSafe(|| {
            eventually("the workers take turns", has_place);
            old.exits(0, "run --wait 60s x -- true");
        }));
        is_over.store(true, Ordering::Relaxed);
        served.unwrap();
    });

    // What a killed waiter leaves.
    for name in ["x", "r", "p"] {
        for key in [".lock-line".to_owned(), format!(".lock-line-1-{}", leasehold::clock::claim_id())] {
            agent.ask("PUT", &format!("/v1/kv/{name}/{key}"), "");
        }
    }
    old.exits(0, "run -n x -- true");
    modes_are_shared(&old, &old);
    assert_eq!(old.exits(0, "ls --json"), "");
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn shares_the_advisory_queue_on_consul() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let agent = ConsulAgent::start();
    // Without a lock-delay, no sweep deletes places.
    let env = TestEnv::with_store(format!("{}?lock_delay=0s", agent.url()));
    let [old, new] = [released.as_str(), LEASEHOLD].map(|program| Host { program, env: &env });
    let places = || agent.call("GET", "/v1/kv/?keys", "").body.matches(".lock-line-").count();
    let wait = |host: &Host<'_>| {
        let before = places();
        let waiter = host.job("x").spawn().unwrap();
        eventually("the waiter has a place", || places() > before);
        waiter
    };
    // A grant deletes exactly the places ahead of it, which shows the order without depending on timing.
    for [ours, theirs] in [[&old, &new], [&new, &old]] {
        let holder = Running::start(theirs.job("x"));
        let [first, second, third, fourth] = [theirs, theirs, ours, theirs].map(wait);
        for mut killed in [first, second, fourth] {
            killed.kill().unwrap();
            killed.wait().unwrap();
        }
        assert!(finish(holder) < finish(Running::of(third)));
        assert_eq!(places(), 1);
        ours.exits(0, "run --wait 60s x -- true");
        assert_eq!(places(), 0);
    }
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn shares_a_postgres_schema_that_it_may_not_upgrade() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let server = PostgresServer::start();
    server.sql("CREATE ROLE app LOGIN");
    let env = TestEnv::with_store(server.url_as("app"));
    let [old, new] = [released.as_str(), LEASEHOLD].map(|program| Host { program, env: &env });
    server.sql(&old.exits(0, "schema"));
    let functions = || server.sql("SELECT pg_get_functiondef('leasehold.submit'::regproc)");
    let before = functions();
    queue_is_shared(&old, &new);
    queue_is_shared(&new, &old);
    assert_eq!(functions(), before);
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn upgrades_postgres_while_locks_are_held_and_awaited() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let server = PostgresServer::start();
    server.sql("CREATE ROLE app LOGIN; CREATE ROLE later LOGIN");
    server.sql("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC");
    let [app, later, owner] = ["app", "later", "tester"].map(|role| TestEnv::with_store(server.url_as(role)));
    let [old, new] = [released.as_str(), LEASEHOLD].map(|program| Host { program, env: &app });
    server.sql(&old.exits(0, "schema"));
    let wait = |host: &Host<'_>| {
        let mut waiter = host.job("--verbose x").spawn().unwrap();
        read_until(&mut waiter, "waiting for x");
        waiter
    };
    let holder = Running::start(old.job("x"));
    let [mut killed, first, second] = [&new, &old, &new].map(wait);
    // The locks of a running dump.
    let mut dump = server.session();
    dump.sql("BEGIN; LOCK leasehold.lock, leasehold.holder, leasehold.waiter IN ACCESS SHARE MODE");
    Host { program: LEASEHOLD, env: &owner }.exits(124, "run -n x -- true");
    // The release can still set up a role.
    let added = Host { program: &released, env: &later };
    server.sql(&added.exits(0, "schema"));
    let [third, fourth] = [&added, &new].map(wait);

    let sessions =
        || server.sql("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'").parse::<u32>().unwrap();
    let are_known =
        "SELECT bool_and(channel LIKE '% %') FROM (TABLE leasehold.waiter ORDER BY place LIMIT 1) head";
    eventually("the waiters of both versions have marked their sessions", || {
        sessions() == 5 && server.sql(are_known) == "t"
    });
    let claim = server.sql("SELECT claim FROM leasehold.waiter ORDER BY place LIMIT 1");
    killed.kill().and_then(|()| killed.wait()).unwrap();
    eventually("its session has ended", || sessions() == 4);
    let mut tokens = vec![finish(holder)];
    assert_ne!(server.sql("SELECT claim FROM leasehold.holder WHERE name = 'x'"), claim);
    tokens.extend([first, second, third, fourth].map(|waiter| finish(Running::of(waiter))));
    assert!(tokens.is_sorted(), "{tokens:?}");
}

/// Each job fails if another is running, or if it has to wait for two minutes.
#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn waiters_of_both_versions_take_turns_on_a_quorum() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    for dead in [None, Some(0), Some(1), Some(2)] {
        let (mut nodes, folder) = ([(); 3].map(|()| RedisServer::start()), tempfile::tempdir().unwrap());
        let env = TestEnv::with_store(Kind::Quorum.url_of(nodes.iter().map(RedisServer::url)));
        let hosts = [released.as_str(), LEASEHOLD].map(|program| Host { program, env: &env });
        let holder = Running::start(hosts[0].job("x"));
        eventually("all nodes have the lock", || nodes.iter().all(|node| node.cli(&["EXISTS", "x"]) == "1"));
        let start = |host: &Host<'_>| {
            let mut command = host.command("run --verbose --wait 2m x -c");
            command.arg("mkdir inside && echo $LEASEHOLD_TOKEN >> tokens && rmdir inside");
            let mut waiter = command.current_dir(&folder).spawn().unwrap();
            read_until(&mut waiter, "waiting for x");
            waiter
        };
        let waiters: Vec<_> = hosts.iter().cycle().take(12).map(start).collect();
        if let Some(node) = dead {
            nodes[node].kill9();
        }
        let mut tokens = vec![finish(holder)];
        for waiter in waiters {
            let output = waiter.wait_with_output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let written = std::fs::read_to_string(folder.path().join("tokens")).unwrap();
        tokens.extend(written.lines().map(|token| token.parse::<u64>().unwrap()));
        assert!(tokens.len() == 13 && tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
    }
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn tokens_grow_beside_keep_tokens_when_the_clock_goes_back() {
    const MINUTE_US: i64 = 60_000_000;
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let server = RedisServer::builder().own_clock().start();
    let old = Host { program: &released, env: &TestEnv::with_store(server.url()) };
    let new = Host { program: LEASEHOLD, env: &TestEnv::with_store(server.url() + "?keep_tokens=1m") };
    let token = |host: &Host<'_>| finish(Running::start(host.job("x")));
    for (last, next) in [(&new, &old), (&old, &new), (&old, &old)] {
        server.cli(&["FLUSHALL"]);
        // A grant in the next period of 1,000 s would extend the last token, so start at the beginning of one.
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let ahead = i64::try_from(2000 - now % 1000).unwrap() * 1_000_000;
        server.set_clock_offset(ahead);
        token(&new);
        let earlier = token(last);
        server.set_clock_offset(ahead + 2 * MINUTE_US);
        assert_eq!(server.cli(&["GET", "leasehold:{x}:fence:x"]), "");
        server.set_clock_offset(0);
        assert!(token(next) > earlier);
    }
}

/// Both versions hold a lock while the server forgets it, and each tries to get the other's.
fn share_a_grace(url: &str, forget: impl FnOnce()) {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let env = TestEnv::with_store(format!("{url}?grace=15s"));
    let [old, new] = [released.as_str(), LEASEHOLD].map(|program| Host { program, env: &env });
    let jobs = [old.job("--ttl=15s a"), new.job("b")].map(Running::start);
    forget();
    let rivals = [new.command("run -w 10s a -- true"), old.command("run -w 25s --ttl=15s b -- true")];
    for rival in rivals.map(|mut rival| rival.spawn().unwrap()) {
        let output = rival.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(124), "{output:?}");
    }
    old.exits(0, "doctor");
    for job in jobs {
        finish(job);
    }
}

/// Replaces the hosts one by one and then rolls them back. The server restarts empty at each step, under a job of
/// each host.
fn upgrade_and_roll_back(options: &str) {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let mut server = RedisServer::fresh();
    let env = TestEnv::with_store(server.url() + options);
    let [old, new] = [released.as_str(), LEASEHOLD].map(|program| Host { program, env: &env });
    let mut last_token = 0_u64;
    for hosts in [[&old, &old], [&old, &new], [&new, &new], [&new, &old], [&old, &old]] {
        let jobs = [hosts[0].job("--ttl=10s a"), hosts[1].job("--ttl=10s b")].map(Running::start);
        hosts[1].exits(124, "run -n --ttl=10s a -- true");
        hosts[0].exits(124, "run -n --ttl=10s b -- true");
        server.restart();
        for ((job, name), other) in jobs.into_iter().zip(["a", "b"]).zip([hosts[1], hosts[0]]) {
            eventually("the lock is reclaimed", || server.cli(&["GET", name]).contains(&job.first_line));
            other.exits(124, &format!("run -n --ttl=10s {name} -- true"));
            let token = finish(job);
            assert!(token > last_token);
            last_token = token;
        }
        for host in hosts {
            host.exits(0, "doctor");
        }
    }
    assert_eq!(old.exits(0, "ls --json"), "");
}

/// The rival reaches the restarted server first, so the holder reclaims in a period that the other version has begun.
#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn holder_keeps_its_lock_from_the_other_version_through_a_restart() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    for programs in [[released.as_str(), LEASEHOLD], [LEASEHOLD, released.as_str()]] {
        let mut server = RedisServer::start();
        // The server returns with this snapshot, which lacks the lock.
        server.cli(&["SAVE"]);
        let env = TestEnv::with_store(server.url());
        let [holder, rival] = programs.map(|program| Host { program, env: &env });
        let job = Running::start(holder.job("x"));
        job.signal(Signal::STOP);
        server.restart();
        assert_eq!(server.cli(&["EXISTS", "x"]), "0");

        let attempt = rival.command("run -n x -- true").spawn().unwrap();
        eventually("the rival has begun a grace period", || server.has_begun_default_grace());
        job.signal(Signal::CONT);
        let output = attempt.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(124), "{}: {output:?}", rival.program);
        assert!(finish(job) < finish(Running::start(rival.job("x"))));
    }
}

/// The release neither listens for a flush nor waits after one, but it respects a lock that has been reclaimed.
#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn shares_a_lock_around_a_flush() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let server = RedisServer::builder().own_clock().start();
    let env = TestEnv::with_store(server.url());
    let [old, new] = [released.as_str(), LEASEHOLD].map(|program| Host { program, env: &env });
    let job = Running::start(new.job("x"));
    server.await_flush_listeners(0, 1);
    server.stop_clock();
    server.cli(&["FLUSHALL"]);
    eventually("the lock is reclaimed", || server.cli(&["GET", "x"]).contains(&job.first_line));
    old.exits(124, "run -n x -- true");
    let mut waiter = old.job("--verbose x").spawn().unwrap();
    read_until(&mut waiter, "waiting for x");
    server.resume_clock();
    let earlier = finish(job);
    let mut successor = Running::of(waiter);
    new.exits(124, "run -n x -- true");
    assert!(successor.first_line.parse::<u64>().unwrap() > earlier);

    server.await_flush_listeners(0, 0);
    server.cli(&["FLUSHALL"]);
    // Its input stays open, so only the loss can end it.
    let _input = successor.child.stdin.take();
    successor.exits(123);
    lock_passes_on(&new, &old);
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn upgrades_and_rolls_back_through_restarts() {
    upgrade_and_roll_back("");
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn upgrades_and_rolls_back_through_restarts_with_a_grace() {
    upgrade_and_roll_back("?grace=10s");
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn shares_a_grace_on_redis() {
    let mut server = RedisServer::start();
    share_a_grace(&server.url(), || server.restart());
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn shares_a_grace_on_postgres() {
    let mut server = PostgresServer::start();
    share_a_grace(&server.url(), || {
        server.sql("DELETE FROM leasehold.grace; DELETE FROM leasehold.holder");
        server.restart();
    });
}

/// The release has created the schema. The standby lacks the locks of both versions, and each tries to get the other's.
#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn upgrades_and_rolls_back_through_a_promotion() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let mut primary = PostgresServer::start();
    let mut standby = primary.standby();
    let env = TestEnv::with_store(format!(
        "postgres://tester@{},{}/postgres",
        primary.address(),
        standby.address()
    ));
    let [old, new] = [released.as_str(), LEASEHOLD].map(|program| Host { program, env: &env });
    old.exits(0, "run -n a -- true");
    let functions = "SELECT xmin FROM pg_proc WHERE pronamespace = 'leasehold'::regnamespace ORDER BY oid";
    let installed = primary.sql(functions);
    lock_passes_on(&new, &old);
    standby.catch_up_with(&primary);
    standby.stop();
    let jobs = [new.job("a"), old.job("b")].map(Running::start);
    primary.kill9();
    standby.restart();
    standby.promote();
    let rivals = [old.command("run -n a -- true"), new.command("run -n b -- true")];
    for rival in rivals.map(|mut rival| rival.spawn().unwrap()) {
        let output = rival.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(124), "{output:?}");
    }
    for job in jobs {
        finish(job);
    }
    old.exits(0, "run -n a -- true");
    old.exits(0, "doctor");
    assert_eq!(old.exits(0, "ls --json"), "");
    assert_eq!(standby.sql(functions), installed);
}
