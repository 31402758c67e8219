//! `cron --run`.

use super::rules::owing;
use super::{Runner, marks, write_crontab};
use crate::common::{TestEnv, eventually, json_lines};
use crate::stores::servers::assert_has;

const RUN: &str = "$L cron crontab --run report";

/// A store and a crontab whose job has had its last tick long ago.
fn with_job(options: &str, command: &str) -> TestEnv {
    let env = TestEnv::new();
    let head = "SHELL=/bin/bash\nTARGET=eu\n# leasehold: other\n@daily echo other";
    write_crontab(&env, &format!("{head}\n# leasehold: {options} report\n@yearly {command}\nTARGET=later"));
    env
}

#[test]
fn failed_tick_runs_again_with_the_files_variables_until_it_succeeds() {
    let env =
        with_job("--start-within 1s --ttl 40s", "echo $0 $TARGET $OWN $LEASEHOLD_TTL_MS; test -e fixed");
    let run = format!("OWN=mine TARGET=wrong {RUN}");
    let said = env.expect(&run, 1, "/bin/bash eu mine 40000\n");
    assert!(said.starts_with("leasehold: calling report as ") && said.lines().count() == 1, "{said}");
    env.expect(&format!("touch fixed; {run}"), 0, "/bin/bash eu mine 40000\n");
    assert_has(&env.expect(&run, 0, ""), "report already ran for the tick of");
    env.expect("$L jobs --json | grep -c 'off_schedule_unix_ms.:null.*state.:.ok'", 0, "1\n");
}

#[test]
fn tick_that_may_have_finished_runs_again_only_by_hand() {
    let env = with_job("--retry-failed", "echo ran; test -e fixed || sh work");
    std::fs::write(env.path("work"), "sleep 120 &").unwrap();
    assert_has(&env.expect(RUN, 121, "ran\n"), "`leasehold cron FILE --run report`");
    env.expect("$L run --cron @yearly --time-zone UTC --retry-failed report -- echo ran", 121, "");
    env.expect(&format!("touch fixed; {RUN} && {RUN}"), 0, "ran\n");
}

#[test]
fn busy_lock_pause_and_stop_each_fail_without_a_run() {
    let env = with_job("--retry-failed", "echo ran; exec sleep 600");
    let holder = env.hold(&["report"]);
    env.expect(RUN, 124, "");
    holder.terminate();
    let first = env.launch(["cron", "crontab", "--run", "report"]);
    env.expect(RUN, 124, "");
    env.exits(0, ["jobs", "stop", "report"]);
    first.exits(123);
    assert_has(&env.expect(RUN, 123, ""), "was stopped");
    env.exits(0, ["jobs", "clear", "report"]);
    env.exits(0, ["jobs", "pause", "report", "--for", "1h"]);
    assert_has(&env.expect(RUN, 125, ""), "it was paused");
}

#[test]
fn mistakes_are_refused_with_their_causes() {
    let env = with_job("", "echo ran");
    assert_has(&env.expect("$L cron crontab --run reprot", 64, ""), "its jobs are: other, report");
    assert_has(&env.expect("cat crontab | $L cron /dev/stdin --run report", 64, ""), "regular file");
    assert_has(&env.expect(&format!("unset LEASEHOLD_STORE; HOME=$PWD {RUN}"), 64, ""), "LEASEHOLD_STORE");
    env.expect(&format!("sed -i /CRON_TZ/d crontab; TZ=UTC {RUN}"), 0, "ran\n");
    assert_has(&env.expect(&format!("TZ=Asia/Tokyo {RUN}"), 64, ""), "Asia/Tokyo");
    let stale = format!("sed -i s/@yearly/@hourly/ crontab; TZ=UTC {RUN}");
    assert_has(&env.expect(&stale, 64, ""), "nothing was run");
    env.expect("$L jobs --json | grep -c @yearly", 0, "1\n");
}

#[test]
#[ignore = "needs script"]
fn job_runs_once_on_a_terminal() {
    let env = with_job("", "echo $TARGET >>ran");
    env.expect(&format!("script -qec '{RUN}' /dev/null | grep -c calling; cat ran"), 0, "1\neu\n");
}

/// Both read the store before they start the runner.
#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
#[cfg_attr(not(leasehold_posix), ignore = "needs script")]
fn signal_is_forwarded_on_a_terminal_by_this_and_by_a_reentrant_run() {
    let env = with_job("", "exec bash job");
    let job = "trap 'exit 7' USR1; kill -USR1 $FRONT; for _ in {1..300}; do sleep 0.1; done";
    std::fs::write(env.path("job"), job).unwrap();
    std::fs::write(env.path("front"), "FRONT=$$ exec $L \"$@\"").unwrap();
    for call in
        ["bash front cron crontab --run report", "$L run x -- bash front run --reentrant y -- bash job"]
    {
        env.expect(&format!("script -qec '{call}' /dev/null >/dev/null"), 7, "");
    }
}

#[test]
#[ignore = "needs redis"]
fn tick_of_the_runner_is_neither_joined_nor_repeated() {
    let calendar = owing(&["report"], "# leasehold: report\n@hourly sh job");
    let env = &calendar.env;
    std::fs::write(env.path("hold"), "").unwrap();
    let mut runner = Runner::start(env, 0);
    eventually("the job has started", || marks(env, "start").len() == 1);
    env.expect(RUN, 124, "");
    std::fs::remove_file(env.path("hold")).unwrap();
    runner.awaits("report has succeeded");
    runner.stop();
    assert_has(&env.expect(RUN, 0, ""), "already ran");
    assert_eq!(marks(env, "start").len(), 1);
}

/// A scheduled call within the window would wait for the next tick, and count as its run.
#[test]
#[ignore = "needs redis"]
fn call_just_before_a_tick_is_for_the_previous_one() {
    let calendar = owing(&["report"], "# leasehold: report\n@hourly sh job");
    let env = &calendar.env;
    calendar.go_to_second(2 * 3600 - 4);
    env.expect(&format!("HOST=0 {RUN}"), 0, "");
    let run = &json_lines(&env.exits(0, ["jobs", "history", "--json", "report"]).stdout)[0];
    // The token is the store's time of the grant, which on a slow machine can be after the next tick.
    let tick = marks(env, "start")[0].tick;
    assert!(tick.as_microsecond() <= run["token"].as_i64().unwrap(), "{tick}: {run}");
}
