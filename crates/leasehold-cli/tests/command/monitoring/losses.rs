//! The metrics of runs that lose their locks or only seem to, and the alerts on them.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use leasehold_chaos::servers::{RedisServer, free_port};
use rustix::process::Signal;

use super::metrics::scrape;
use crate::common::{Running, TestEnv, eventually, is_alive, parse_pid, read_until};
use crate::dashboard::alerts::assert_rules_fire;
use crate::jobs::answers::Calendar;

const RULES: &str = "packaging/prometheus/leasehold.rules.yml";
const WORK: &str = "echo $$; exec sleep 300";

fn file(env: &TestEnv, name: &str) -> String {
    fs::read_to_string(env.path(name)).unwrap()
}

/// The counters of losses that are not zero, each as its lock, reason and value.
fn losses(metrics: &str) -> Vec<String> {
    let series = metrics.lines().filter(|it| it.starts_with("leasehold_lost_total{") && !it.ends_with(" 0"));
    let parts = series.map(|line| line.split('"').collect::<Vec<_>>());
    let mut losses: Vec<_> = parts.map(|it| format!("{} {}{}", it[3], it[5], &it[6][1..])).collect();
    losses.sort();
    losses
}

#[test]
#[ignore = "needs redis, promtool"]
fn outage_counts_each_lost_lock_once_and_alerts() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let start = |line: &str, script: &[&str]| {
        let words = line.split(' ').chain(["--ttl", "10s", "--metrics-file", "m.prom"]);
        env.launch(words.chain(script.iter().copied()))
    };
    let port = free_port();
    let mut leader = start(&format!("run --campaign --metrics-listen {port} leader"), &["-c", WORK]);
    let others = [
        start("run a b", &["-c", WORK]),
        start("run --once-per 1h job", &["-c", WORK]),
        start("run --on-lost kill killed", &["-c", WORK]),
        start("run stubborn", &["-c", &format!("trap '' TERM; {WORK}")]),
        start("hold held", &[]),
    ];
    let body = || scrape(port).split_once("\r\n\r\n").unwrap().1.to_owned();
    let before = body();
    server.stop();
    for other in others {
        other.exits(123);
    }
    read_until(&mut leader.child, "campaigning for leader again");
    assert_rules_fire(RULES, &[(&before, 1), (&body(), 1)], &["LockLost leader"]);
    leader.terminate();

    let (metrics, locks) = (file(&env, "m.prom"), ["a", "b", "held", "job", "killed", "leader", "stubborn"]);
    assert_eq!(losses(&metrics), locks.map(|lock| format!("{lock} expired 1")));
    let alerts = ["a", "b", "held", "job", "killed", "stubborn"].map(|it| format!("RunLostItsLock {it}"));
    assert_rules_fire(RULES, &[(&metrics, 1)], &alerts.each_ref().map(String::as_str));
}

/// The lease may have expired when the runner continues, or it may be renewed after all.
#[test]
fn command_that_is_stopped_while_the_runner_is_paused_counts_once() {
    let env = TestEnv::new();
    let running = env.start(&["--ttl", "6s", "--kill-after", "2500ms", "--metrics-file", "m.prom"], WORK);
    running.signal(Signal::STOP);
    eventually("the guardian stops the command", || !is_alive(parse_pid(&running.first_line)));
    running.signal(Signal::CONT);
    running.exits(123);
    assert_eq!(losses(&file(&env, "m.prom")), ["x expired 1"]);
}

#[test]
#[ignore = "needs promtool"]
fn removed_lock_counts_once_and_alerts_whenever_it_is_noticed() {
    for (line, finishes) in [
        ("run x y -c", false),
        ("run x -c", true),
        ("run --once-per 1h x -c", true),
        ("run --on-lost ignore x -c", true),
        ("run --hold-at-least 5m x -c", true),
        ("hold x", false),
        ("hold --stdin x", true),
        ("hold --stdin --record x", true),
    ] {
        let env = TestEnv::new();
        let mut words: Vec<_> = line.split(' ').collect();
        words.extend(line.ends_with("-c").then_some("echo up; cat >/dev/null"));
        words.splice(1..1, ["--metrics-file", "m.prom"]);
        let mut running = env.launch_with_stdin(words);
        env.remove_lock();
        if finishes {
            // The command may have been stopped already.
            let _ = running.child.stdin.take().unwrap().write_all(b"0\n");
        }
        running.exits(123);
        let metrics = file(&env, "m.prom");
        assert_eq!(losses(&metrics), ["x removed 1"], "{line}");
        let alerts = ["RunLostItsLock x", "RunLostItsLock y"];
        assert_rules_fire(RULES, &[(&metrics, 1)], &alerts[..=usize::from(line.contains(" y "))]);
    }
}

#[test]
#[ignore = "needs promtool"]
fn own_exit_code_123_raises_no_alert() {
    let env = TestEnv::new();
    for script in [
        "$L run x -c 'echo a | xargs false'",
        "$L run --once-per 1h --slot a x -c 'exit 123'",
        // Skipped, with the code of the run before.
        "$L run --once-per 1h --slot a x -- true",
        "mkfifo open; $L hold --stdin --once-per 1h --slot a x <>open",
        "coproc $L hold --stdin --record x; pid=$!; read -r <&${COPROC[0]}; echo 123 >&${COPROC[1]}; \
         exec {COPROC[1]}>&-; wait $pid",
    ] {
        env.expect(&format!("rm -f m.prom; export LEASEHOLD_METRICS_FILE=m.prom; {script}"), 123, "");
        let metrics = file(&env, "m.prom");
        assert_eq!(losses(&metrics), [""; 0], "{script}");
        assert_rules_fire(RULES, &[(&metrics, 1)], &[]);
    }
}

/// The death of the cron runner also stops its job with 123, but under the lock.
#[test]
#[ignore = "needs redis, promtool"]
fn job_of_the_cron_runner_alerts_only_for_a_real_loss() {
    for is_outage in [true, false] {
        let mut calendar = Calendar::new();
        let env = &calendar.env;
        calendar.go_to(1);
        env.exits(0, ["jobs", "declare", "x", "--cron", "@hourly", "--time-zone", "UTC"]);
        calendar.go_to(61);
        let crontab = format!("CRON_TZ=UTC\n# leasehold: --ttl 10s x\n@hourly {WORK}\n");
        fs::write(env.path("crontab"), crontab).unwrap();
        let mut command = env.leasehold(["cron", "crontab"]);
        command.env("LEASEHOLD_METRICS_FILE", env.path("m.prom")).stdout(Stdio::piped());
        let mut runner = Running::start(command);
        if is_outage {
            calendar.server.stop();
        } else {
            runner.signal(Signal::KILL);
        }
        let mut metrics = String::new();
        eventually("the run ends", || {
            metrics = file(env, "m.prom");
            metrics.contains(r#"leasehold_run_exit_code{command="run",lock="x"} 123"#)
        });
        runner.child.kill().unwrap();
        runner.child.wait().unwrap();
        let count = usize::from(is_outage);
        assert_eq!(losses(&metrics), ["x expired 1"][..count]);
        assert_rules_fire(RULES, &[(&metrics, 1)], &["RunLostItsLock x"][..count]);
    }
}
