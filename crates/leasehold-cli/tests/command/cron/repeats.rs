//! Ticks whose runs leave no result, and ticks that are too late to start.

use std::fs;

use rustix::process::Signal;

use super::rules::{declare, job, owing};
use super::{Runner, marks, write_crontab};
use crate::common::{TestEnv, eventually, is_alive, text};
use crate::dashboard::Dashboard;
use crate::jobs::answers::Calendar;

/// Starts a runner at this minute, and kills it once it has started the job. The lease is left to expire.
fn crash_at(calendar: &Calendar, minute: i64) {
    let env = &calendar.env;
    let before = marks(env, "start").len();
    calendar.go_to(minute);
    let runner = Runner::start(env, 0);
    eventually("the job starts", || marks(env, "start").len() > before);
    runner.signal(Signal::KILL);
    eventually("the job is stopped", || !is_alive(marks(env, "start")[before].pid));
    eventually("the run is over", || job(env, "a")["state"] == "failed");
}

/// Checks that the list, the check, the dashboard and its metrics report `a` in this state, and without a success.
fn assert_trouble(env: &TestEnv, state: &str, failures: u32) {
    let job = job(env, "a");
    assert!(job["state"] == state && job["failures"] == failures && job["last_success"].is_null(), "{job}");
    env.exits(1, ["jobs", "check", "a"]);
    let dashboard = Dashboard::start(env);
    dashboard.awaits("/", &[&format!("1 {state}")]);
    let metrics = dashboard.awaits(
        "/metrics",
        &[
            &format!("lock=\"a\",state=\"{state}\"}} 1"),
            &format!("leasehold_job_failures{{store=\"redis\",lock=\"a\"}} {failures}"),
        ],
    );
    assert!(!metrics.contains("last_success_timestamp_seconds{store=\"redis\",lock=\"a\""), "{metrics}");
}

/// A store in which the daily job `a` has crashed in these minutes after its tick.
fn after_crashes(options: &str, minutes: &[i64]) -> Calendar {
    let calendar = Calendar::new();
    calendar.go_to(-10);
    declare(&calendar.env, "a", "@daily");
    write_crontab(&calendar.env, &format!("# leasehold: --ttl 10s {options} a\n@daily sh job"));
    fs::write(calendar.env.path("hold"), "").unwrap();
    for minute in minutes {
        crash_at(&calendar, *minute);
    }
    fs::remove_file(calendar.env.path("hold")).unwrap();
    calendar
}

#[test]
#[ignore = "needs redis"]
fn repeat_after_many_crashes_waits_and_is_reported_as_failed_until_it_succeeds() {
    let calendar = after_crashes("", &[1, 2, 3, 10, 20]);
    let env = &calendar.env;
    let mut runner = Runner::start(env, 1);
    runner.awaits("a has started 5 times without a result");
    runner.awaits("the next try is on Thu 2084-12-28 00:36:");
    assert_trouble(env, "failed", 5);
    runner.stop();
    assert_eq!(marks(env, "start").len(), 5);

    calendar.go_to(38);
    let mut runner = Runner::start(env, 2);
    runner.awaits("a has succeeded");
    runner.stop();
    env.exits(0, ["jobs", "check"]);
}

#[test]
#[ignore = "needs redis"]
fn run_by_hand_starts_while_a_repeat_waits() {
    let calendar = after_crashes("", &[1, 2, 3, 10]);
    let runner = Runner::start(&calendar.env, 1);
    runner.awaits("the next try is");
    let call = ["run", "-n", "--cron", "@daily", "--time-zone", "UTC", "a", "--", "echo", "ran"];
    assert_eq!(text(&calendar.env.exits(0, call).stdout), "ran\n");
    calendar.env.exits(0, ["jobs", "check"]);
}

#[test]
#[ignore = "needs redis"]
fn stop_cancels_a_delayed_repeat_but_not_a_prompt_one() {
    let calendar = after_crashes("", &[1, 2]);
    let env = &calendar.env;
    let stop = |code| text(&env.exits(code, ["jobs", "stop", "a"]).stdout).to_owned();
    stop(1);
    fs::write(env.path("hold"), "").unwrap();
    for minute in [3, 10] {
        crash_at(&calendar, minute);
    }
    fs::remove_file(env.path("hold")).unwrap();

    let mut runner = Runner::start(env, 1);
    runner.awaits("the next try is");
    let stopped = stop(0);
    assert!(stopped.contains("a will not repeat its tick"), "{stopped}");
    // A reload makes it read the store's clock.
    calendar.go_to(30);
    runner.signal(Signal::HUP);
    runner.awaits("was stopped");
    assert_eq!(marks(env, "start").len(), 4);
    calendar.go_to(1440);
    runner.signal(Signal::HUP);
    runner.awaits("a has succeeded");
    runner.stop();
}

const YEARLY: &str = "$L run --cron @yearly --time-zone UTC x -- true";

/// A store in which three runs of one tick of the job `x` have vanished.
fn after_three_kills() -> TestEnv {
    let env = TestEnv::new();
    for _ in 0..3 {
        let running = env.start(&["--cron", "@yearly", "--time-zone", "UTC"], "echo started; exec sleep 600");
        running.signal(Signal::KILL);
        running.finish();
    }
    eventually("the lock is free", || env.is_free());
    env
}

#[test]
fn stop_cancels_a_repeat_after_a_new_declaration_and_says_that_work_may_go_on() {
    let env = after_three_kills();
    env.exits(0, ["jobs", "declare", "x", "--cron", "@daily", "--time-zone", "UTC"]);
    env.exits(0, ["jobs", "declare", "x", "--cron", "@yearly", "--time-zone", "UTC"]);
    let stopped = text(&env.exits(124, ["jobs", "stop", "x"]).stdout).to_owned();
    assert!(stopped.contains("will not repeat") && stopped.contains("may still be working"), "{stopped}");
    env.expect(YEARLY, 123, "");
}

#[test]
fn stop_cancels_a_repeat_while_another_run_holds_the_lock() {
    for (flags, code) in [(&["--record"][..], 0), (&[], 1)] {
        let env = after_three_kills();
        let holder = env.start(flags, "echo started; exec sleep 600");
        let stopped = text(&env.exits(code, ["jobs", "stop", "x"]).stdout).to_owned();
        assert!(stopped.starts_with("x will not repeat its tick"), "{stopped}");
        if code == 0 {
            holder.exits(123);
        } else {
            holder.terminate();
        }
        env.expect(YEARLY, 123, "");
    }
}

#[test]
fn start_within_on_the_command_line_points_to_the_comment() {
    for line in ["run --start-within 1h x -- true", "cron --start-within 1h crontab"] {
        let output = TestEnv::new().exits(64, line.split(' '));
        assert!(text(&output.stderr).contains("# leasehold: --start-within"), "{output:?}");
    }
}

#[test]
#[ignore = "needs redis"]
fn runner_counts_the_starts_that_the_store_has_lost() {
    let calendar = owing(&["a"], "# leasehold: --ttl 10s a\n@hourly sh job");
    let env = &calendar.env;
    fs::write(env.path("hold"), "").unwrap();
    let runner = Runner::start(env, 0);
    for starts in 1..=3 {
        eventually("the job starts", || marks(env, "start").len() >= starts);
        // With the clock key, the runner takes this for a deletion, and does not reclaim its lock.
        calendar.server.ask(&["EVAL", "redis.call('FLUSHALL') redis.call('SET', 'leasehold:clock', 0)", "0"]);
    }
    runner.awaits("times without a result");
    assert_eq!(job(env, "a")["trouble"], true);
}

#[test]
#[ignore = "needs redis"]
fn start_within_overrides_catch_up_and_a_missed_tick_is_overdue() {
    let crontab = "# leasehold: --start-within 10m a\n@hourly sh job\n# leasehold: --start-within 50m b\n@hourly sh job";
    let calendar = owing(&["a", "b"], crontab);
    let env = &calendar.env;
    calendar.go_to(80);
    for catch_up in ["0", "1h"] {
        let mut runner = Runner::of(env.leasehold(["cron", "--catch-up", catch_up, "crontab"]), env, 0);
        runner.awaits("a has missed the tick of Thu 2084-12-28 01:00:00, because it cannot start within 10m");
        eventually("the other job succeeds", || job(env, "b")["last_success"].is_object());
        runner.stop();
    }
    assert_eq!(marks(env, "start").len(), 1);
    assert_trouble(env, "overdue", 0);
}

#[test]
#[ignore = "needs redis"]
fn crashed_run_is_not_repeated_after_its_deadline_and_stays_failed() {
    let calendar = after_crashes("--start-within 10m", &[1]);
    calendar.go_to(11);
    let mut runner = Runner::start(&calendar.env, 1);
    runner.awaits("a has missed the tick of Thu 2084-12-28 00:00:00");
    runner.stop();
    assert_eq!(marks(&calendar.env, "start").len(), 1);
    assert_trouble(&calendar.env, "failed", 1);
}
