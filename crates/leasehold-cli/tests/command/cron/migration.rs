//! What people expect who come from another cron.

use std::fs;
use std::time::Duration;

use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::within;
use rustix::process::Signal;

use super::rules::{declare, job, owing};
use super::{Runner, marks, write_crontab};
use crate::common::{TestEnv, children, eventually, is_alive, text};
use crate::manual::book;

/// The runner reads the store every 20 seconds.
const SEVERAL_ROUNDS: Duration = Duration::from_secs(90);

/// The messages of `--check`.
#[track_caller]
fn check(env: &TestEnv, code: i32, crontab: &str) -> String {
    write_crontab(env, crontab);
    text(&env.exits(code, ["cron", "--check", "crontab"]).stderr).into()
}

#[test]
#[ignore = "needs redis"]
fn job_can_wait_for_its_background_work() {
    let calendar = owing(&["a"], "# leasehold: --wait-for-children a\n@hourly (sh job 2 &) &");
    let mut runner = Runner::start(&calendar.env, 0);
    runner.awaits("a has succeeded");
    assert_eq!(marks(&calendar.env, "end").len(), 1);
    runner.stop();
}

#[test]
#[ignore = "needs redis"]
fn process_that_is_left_running_can_print_and_delays_neither_a_later_run_nor_a_shutdown() {
    let crontab = "# leasehold: --leave-running a\n\
                   @hourly mkdir first || exit 0; (sleep 15; echo late; sh job; echo last >&2) &";
    let calendar = owing(&["a"], crontab);
    fs::write(calendar.env.path("hold"), "").unwrap();
    let mut runner = Runner::start(&calendar.env, 0);
    runner.awaits("a has succeeded");
    let call = children(runner.pid())[0];
    calendar.go_to(121);
    within(SEVERAL_ROUNDS, "the next tick runs", || runner.log().matches("a has succeeded").count() == 2);
    runner.awaits("[a] late");
    runner.stop();
    eventually("only the client that asks is connected", || {
        calendar.server.ask(&["CLIENT", "LIST"]).matches(" fd=").count() == 1
    });
    fs::remove_file(calendar.env.path("hold")).unwrap();
    runner.awaits("[a] last");
    eventually("the call exits", || !is_alive(call));
    assert!(!runner.log().contains("dropped"));
}

#[test]
fn check_advises_the_options_for_background_work_and_accepts_them() {
    let env = TestEnv::new();
    for (code, command) in [(64, "./a &"), (64, "./a & ./b"), (0, "./a & ./b & wait $!")] {
        let said = check(&env, code, &format!("# leasehold: a\n@daily {command}"));
        for option in ["--wait-for-children", "--leave-running"] {
            assert!(said.contains(option), "{said}");
            assert_eq!(check(&env, 0, &format!("# leasehold: a {option}\n@daily {command}")), "");
        }
    }
    check(&env, 64, "# leasehold: --wait-for-children --leave-running a\n@daily true");
}

#[test]
fn extra_fields_get_every_schedule_that_they_can_mean() {
    let env = TestEnv::new();
    for (fields, expected) in [
        ("0 0 3 * * *", &["0 3 * * *", "0 0 3 * *"][..]),
        ("0 30 3 * * *", &["30 3 * * *"]),
        ("0 0 0 * * *", &["0 0 * * *"]),
        ("0 0 3 ? * MON-FRI", &["0 3 ? * MON-FRI"]),
        ("0 3 * * * 2030", &["0 3 * * *"]),
        ("0 3 * * ? *", &["0 3 * * ?"]),
        ("0 0 3 * * ? *", &["0 3 * * ?"]),
        // For Quartz and AWS, that day is Monday.
        ("0 0 3 ? * 2", &[]),
        ("0 3 ? * 2 *", &[]),
    ] {
        let said = check(&env, 64, &format!("# leasehold: a\n{fields} echo hunter2"));
        assert!(said.contains("seconds first or a year last") && !said.contains("hunter2"), "{said}");
        assert_eq!(said.split('"').skip(1).step_by(2).collect::<Vec<_>>(), expected, "{said}");
        for schedule in expected {
            assert_eq!(check(&env, 0, &format!("# leasehold: a\n{schedule} true")), "");
        }
    }
}

#[test]
fn check_warns_of_surprises_until_its_advice_is_followed() {
    let env = TestEnv::new();
    let tab = |above, line| format!("{above}\n# leasehold: a\n{line}");
    let plain = || tab("", "@daily ./a");
    let zoned = || tab("CRON_TZ=Asia/Tokyo", "@daily ./a");
    for (crontab, warning, fixed) in [
        (
            tab("HOME=/srv", "@daily ./a"),
            "cd \"$HOME\" || exit;",
            tab("HOME=/srv", "@daily cd \"$HOME\" || exit; ./a"),
        ),
        (tab("", "@daily -n ./a"), "cronie's -n", plain()),
        (plain() + "\nCRON_TZ=Asia/Tokyo", "only to the jobs below", zoned()),
        (tab("", "@daily CRON_TZ=Asia/Tokyo ./a"), "its own line", zoned()),
        (tab("", "@daily no-such-user /not/installed"), "user column", plain()),
        (tab("", "@daily no-such-user [ -x a ] && ./a"), "user column", plain()),
        (tab("", "@daily no-such-user php artisan"), "user column", plain()),
        (
            tab("SHELL=/no/shell", "@daily ./a"),
            "this shell cannot be run",
            tab("SHELL=/bin/sh", "@daily ./a"),
        ),
        (tab("", "0 0 29 2 * ./a"), "a will never run", tab("", "0 0 28,29 2 * ./a")),
    ] {
        let said = check(&env, 0, &crontab);
        assert!(said.contains(warning) && said.lines().count() == 1, "{crontab}: {said}");
        assert_eq!(check(&env, 0, &fixed), "");
    }
}

#[test]
fn check_warns_of_a_store_that_the_runner_would_refuse() {
    let env = TestEnv::new();
    write_crontab(&env, "# leasehold: a\n@weekly true");
    let said = |flags| env.expect(&format!("$L {flags} cron --check crontab >/dev/null"), 0, "");
    assert!(said("--local-store deny").contains("will not start"));
    assert!(said("--store bogus:").contains("will not start"));
    assert_eq!(said("--store consul://db.invalid"), "");
}

#[test]
#[ignore = "needs redis"]
fn sigusr2_reloads_and_sigquit_lets_jobs_finish() {
    let calendar = owing(&["a"], "# leasehold: a\n@hourly sh job");
    fs::write(calendar.env.path("hold"), "").unwrap();
    let mut runner = Runner::start(&calendar.env, 0);
    runner.awaits("a has started");
    runner.signal(Signal::USR2);
    runner.awaits("reloaded crontab");
    runner.signal(Signal::QUIT);
    runner.awaits("stopping after");
    fs::remove_file(calendar.env.path("hold")).unwrap();
    runner.exits(0);
    assert!(runner.log().contains("a has succeeded"));
}

#[test]
#[ignore = "needs redis"]
fn lost_schedules_are_declared_again_and_others_are_kept() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let lines: Vec<_> = (10..50).map(|name| format!("# leasehold: {name}\n0 0 1 7 * sh job")).collect();
    write_crontab(&env, &lines.join("\n"));
    let mut runner = Runner::start(&env, 0);
    eventually("the jobs are declared", || runner.log().matches(" begins ").count() == 40);
    server.command(&["FLUSHALL"]);
    declare(&env, "12", "@monthly");
    within(SEVERAL_ROUNDS, "they are restored", || runner.log().matches("declared again").count() >= 39);
    runner.stop();
    assert_eq!(job(&env, "49")["schedule"], "0 0 1 7 * (UTC)");
    assert_eq!(job(&env, "12")["schedule"], "@monthly (UTC)");
    assert!(marks(&env, "start").is_empty());
}

#[test]
#[ignore = "needs redis"]
fn output_is_split_between_characters_or_passed_through_unchanged() {
    let printed = format!("{0}\nx{0}", "é".repeat(3000));
    let output = |flags: &[&str]| {
        let calendar = owing(&["a"], "# leasehold: a\n@hourly cat text");
        let env = &calendar.env;
        fs::write(env.path("text"), &printed).unwrap();
        let [out, log] = ["out", "log"].map(|name| fs::File::create(env.path(name)).unwrap());
        let child = env.leasehold(["cron", "crontab"]).args(flags).stdout(out).stderr(log).spawn();
        let mut runner = Runner { child: child.unwrap(), log: env.path("log") };
        runner.awaits("a has succeeded");
        runner.stop();
        fs::read_to_string(env.path("out")).unwrap()
    };
    assert_eq!(output(&[]).matches('é').count(), 6000);
    assert_eq!(output(&["--passthrough-logs"]), printed);
}

#[test]
fn pod_must_stay_up_before_it_replaces_another() {
    assert!(book::read("packaging/kubernetes/cron.yaml").contains("\n  minReadySeconds: "));
}
