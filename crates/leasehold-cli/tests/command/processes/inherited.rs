//! What `run` and `hold` inherit from an unusual parent.

use std::process::Command;

use rustix::process::Signal;

use super::terminal::Terminal;
use crate::common::{CLOSE_INHERITED, Running, TestEnv, eventually, is_alive, parse_pid, send, text};

/// Shell code that executes the words after it.
pub(crate) const PARENTS: [&str; 7] = [
    "exec env --ignore-signal=CHLD",
    "exec env --ignore-signal --default-signal=TERM",
    // macOS cannot tell a blocked signal from an ignored one.
    if cfg!(leasehold_posix) { "exec env --block-signal=CHLD" } else { "exec env --block-signal" },
    "exec <&- >&- 2>&-",
    "umask 077; exec",
    "mkdir gone; cd gone; rmdir ../gone; exec",
    "ulimit -n 64; exec",
];

/// Runs `leasehold` under one of the `PARENTS`, with the test's directory in `$DIR`.
pub(crate) fn under(env: &TestEnv, parent: &str, arguments: &str) -> Command {
    env.script("bash", &format!("{CLOSE_INHERITED}; export DIR=$PWD; {parent} $L {arguments}"))
}

#[test]
fn run_is_silent_and_has_the_exit_code_of_its_command() {
    for parent in PARENTS {
        let env = TestEnv::new();
        for (program, code) in [("true", 0), ("false", 1)] {
            let output = under(&env, parent, &format!("run -q x -- {program}")).output().unwrap();
            assert_eq!((output.status.code(), text(&output.stderr)), (Some(code), ""), "{parent}");
        }
    }
}

#[test]
fn successful_job_is_not_repeated_if_sigchld_is_ignored() {
    let job = "env --ignore-signal=CHLD $L run -q --once-per 1d --slot a --retry-failed x -- echo ran";
    TestEnv::new().expect(&format!("{job}; {job}"), 0, "ran\n");
}

#[test]
fn term_ends_a_hold_and_a_wait() {
    for parent in PARENTS {
        let env = TestEnv::new();
        let holder = under(&env, parent, &format!("hold x --parent {}", std::process::id())).spawn().unwrap();
        eventually("the lock is held", || {
            text(&env.run(["ls"]).stdout).contains(&format!(":{}", holder.id()))
        });
        let waiter = under(&env, parent, "run x -- true").spawn().unwrap();
        env.await_waiters(1);
        for mut process in [waiter, holder] {
            send(process.id().cast_signed(), Signal::TERM);
            eventually(&format!("it exits under `{parent}`"), || process.try_wait().unwrap().is_some());
        }
        assert!(env.is_free());
    }
}

#[test]
fn detached_hold_reports_a_busy_lock() {
    let env = TestEnv::new();
    let holder = env.hold(&["x"]);
    for parent in PARENTS {
        let output = under(&env, parent, "hold -n x --detach --parent $PPID").output().unwrap();
        assert_eq!(output.status.code(), Some(124), "{parent}: {output:?}");
    }
    holder.terminate();
}

#[test]
fn lost_lock_kills_every_descendant() {
    let job = r#"run --ttl 20s -k 100ms x -c 'trap "" TERM; sleep 150 & echo $! > "$DIR/pid"; wait'"#;
    let runs = PARENTS.map(|parent| {
        let env = TestEnv::new();
        let run = under(&env, parent, job).spawn().unwrap();
        let pid = parse_pid(&env.await_file("pid"));
        env.remove_lock();
        (parent, env, run, pid)
    });
    for (parent, _env, mut run, pid) in runs {
        assert_eq!(run.wait().unwrap().code(), Some(123), "{parent}");
        assert!(!is_alive(pid), "{parent}");
    }
}

#[test]
fn command_inherits_all_but_an_ignored_sigchld() {
    let script = "umask 027; env --ignore-signal=HUP,CHLD --block-signal=USR1 $L run x -- cat /proc/self/status \
                  | grep -Ec '^(Umask:.0027|SigBlk:.*00200|SigIgn:.*00001)$'";
    TestEnv::new().expect(script, 0, "3\n");
}

#[test]
fn too_few_descriptors_are_reported_before_the_job_starts() {
    let env = TestEnv::new();
    let works = |limit: &u32| {
        let output = under(&env, &format!("ulimit -n {limit}; exec"), "run x -- echo ran").output().unwrap();
        let errors = text(&output.stderr);
        if !output.status.success() {
            assert_eq!((output.status.code(), text(&output.stdout)), (Some(125), ""), "{limit}: {errors}");
            let misleads =
                ["internal error", "seccomp", "another path", "mounted"].iter().any(|it| errors.contains(it));
            assert!(errors.contains("Too many open files") && !misleads, "{limit}: {errors}");
        }
        output.status.success()
    };
    let least = (6..64).find(works).unwrap();
    // Close to that limit, the runner can still find the descendants.
    let job = "run x -c 'sleep 150 & echo $!; wait'";
    let run = Running::start(under(&env, &format!("ulimit -n {}; exec", least + 2), job));
    let pid = parse_pid(&run.first_line);
    send(run.guardian(), Signal::KILL);
    eventually("the descendant is killed", || !is_alive(pid));
    run.finish();
}

#[test]
fn exit_code_on_a_terminal_is_reported_if_sigchld_is_ignored_or_blocked() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    for how in ["ignore", "block"] {
        terminal.type_text(&format!("env --{how}-signal=CHLD $L run x -c 'exit 3'; echo code $?\n"));
        terminal.wait_for("code 3");
    }
}

#[test]
fn run_under_nohup_survives_a_hang_up_while_it_waits_and_while_it_works() {
    let env = TestEnv::new();
    let holder = env.hold(&["x"]);
    let mut terminal = Terminal::new(&env);
    let job = "echo > began; until [ -e end ]; do sleep 0.05; done";
    let run =
        terminal.pid_after(&format!("nohup $L run --wait-for-children x -c '{job}' &> log & echo pid $!\n"));
    env.await_waiters(1);
    send(run, Signal::HUP);
    holder.terminate();
    env.await_file("began");
    send(run, Signal::HUP);
    terminal.type_text("touch end; wait $!; echo code $?\n");
    terminal.wait_for("code 0");
}

#[test]
fn service_is_left_running_after_a_hang_up_under_nohup() {
    let env = TestEnv::new();
    let job = "sleep 150 > /dev/null 2>&1 & echo $! > pid; kill -HUP $PPID";
    assert_eq!(env.expect(&format!("nohup $L run --leave-running x -c '{job}'"), 0, ""), "");
    let service = parse_pid(&env.await_file("pid"));
    assert!(is_alive(service));
    send(service, Signal::KILL);
}
