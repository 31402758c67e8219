//! What a runner logs on a host that refuses it a thread or a signal.

use super::rules::owing;
use crate::stores::users::as_root;

#[test]
#[ignore = "needs redis, users"]
fn log_names_the_process_limit_wherever_a_runner_or_its_call_reaches_it() {
    let calendar = owing(&["a"], "# leasehold: a\n@hourly true");
    // The limit rises until a call gets far enough to log under the job's name. Zombies count towards the limit, so
    // each runner has a user of its own.
    let script = format!(
        r"install -m 644 '{}' crontab
        for limit in $(seq 30); do
            : > log
            setpriv --reuid $((41100 + limit)) prlimit --nproc=$limit $L --store {} cron crontab 2> log &
            while kill -0 $! && ! grep -q 'no result\|waiting for the store' log; do sleep 0.02; done
            kill $!; wait $!
            grep -q 'ulimit -u' log || cat log
            grep -q '^\[a] ' log && break
        done",
        calendar.env.path("crontab").display(),
        calendar.env.url()
    );
    as_root(&script, "");
}

#[test]
#[cfg(not(leasehold_posix))]
#[ignore = "needs redis"]
fn process_that_survives_sigkill_is_named() {
    let crontab =
        "# leasehold: --kill-after 100ms a\n@hourly trap '' TERM; mkfifo end; cat end & echo $! > cat";
    let calendar = owing(&["a"], crontab);
    let log = calendar.env.path("log");
    let mut command = calendar.env.leasehold(["cron", "crontab"]);
    command.stderr(std::fs::File::create(&log).unwrap());
    let mut runner =
        super::Runner { child: crate::processes::survivors::start_without_sigkill(command), log };
    let cat = calendar.env.await_file("cat");
    // The `cat` ends with this file, even if the test fails.
    let end = std::fs::File::create(calendar.env.path("end")).unwrap();
    runner.awaits(&format!("[a] leasehold: warning: SIGKILL has not ended \"cat\" (pid {cat})"));
    drop(end);
    runner.awaits("a has failed (exit 121)");
    runner.stop();
}
