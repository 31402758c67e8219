//! Processes that SIGKILL does not end are named.
//!
//! A seccomp filter refuses the signal, as the kernel does for another user's process.
#![cfg(not(leasehold_posix))]

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};

use nix::libc;
use rustix::process::Signal;
use seccompiler::{SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompRule};

use super::seccomp::start_denying;
use crate::common::{TestEnv, eventually, parse_pid, send};

/// Starts a process that cannot send SIGKILL. Neither can its descendants.
pub(crate) fn start_without_sigkill(command: Command) -> Child {
    let rule = || {
        let number = libc::SIGKILL.cast_unsigned().into();
        let is_kill = SeccompCondition::new(1, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, number).unwrap();
        vec![SeccompRule::new(vec![is_kill]).unwrap()]
    };
    start_denying([(libc::SYS_kill, rule()), (libc::SYS_pidfd_send_signal, rule())].into(), command)
}

/// A quiet run whose job has a `cat` that ignores SIGTERM, and ends with the run's standard input.
struct Job {
    env: TestEnv,
    run: Child,
    cat: i32,
}

impl Job {
    /// The shell ends with the command `last`. The `cat` has a child that is dead, but never reaped.
    fn start(flags: &[&str], last: &str) -> Self {
        let env = TestEnv::new();
        let script = format!(
            "trap '' TERM; exec 8<&0; (: & exec cat <&8) & echo $PPID > guardian; echo $! > cat; {last}"
        );
        let mut command = env.leasehold([&["run", "-q"], flags, &["x", "-c", &script]].concat());
        command.stdin(Stdio::piped()).stderr(File::create(env.path("log")).unwrap());
        let run = start_without_sigkill(command);
        Self { cat: parse_pid(&env.await_file("cat")), env, run }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.env.path("log")).unwrap()
    }

    fn await_warning(&self) {
        eventually("the survivor is named", || self.log().contains("SIGKILL"));
    }

    /// Ends the `cat`, and returns the only warning. One line follows it, which must contain `last`.
    #[track_caller]
    fn finish(mut self, code: i32, last: &str) -> String {
        drop(self.run.stdin.take());
        assert_eq!(self.run.wait().unwrap().code(), Some(code), "{}", self.log());
        let log = self.log();
        let warnings: Vec<_> = log.lines().filter(|line| line.contains("SIGKILL")).collect();
        assert!(warnings.len() == 1 && warnings[0].contains(&format!("\"cat\" (pid {})", self.cat)), "{log}");
        let after: Vec<_> = log.lines().skip_while(|&line| line != warnings[0]).skip(1).collect();
        assert!(after.len() == 1 && after[0].contains(last), "{log}");
        assert!(
            !log.contains("leasehold: stopped")
                && !log.contains("was stopped")
                && !log.contains("was killed"),
            "{log}"
        );
        warnings[0].to_owned()
    }
}

#[test]
fn survivors_of_max_time_are_named_once_and_keep_the_lock() {
    let job = Job::start(&["--max-time", "2s", "-k", "100ms", "--ttl", "10s"], "wait");
    job.await_warning();
    job.env.await_renewals(1);
    assert!(!job.env.is_free());
    let warning = job.finish(122, "tried to stop the command after 2s (--max-time)");
    assert!(warning.contains("\"sh\" (pid ") && warning.matches("(pid ").count() == 2, "{warning}");
}

#[test]
fn leftover_that_survives_is_named() {
    let job = Job::start(&["-k", "100ms"], "true");
    job.await_warning();
    job.finish(121, "tried to stop \"cat\"");
}

#[test]
fn survivor_is_named_after_the_runner_has_taken_over_from_the_guardian() {
    let job = Job::start(&[], "wait");
    send(parse_pid(&job.env.await_file("guardian")), Signal::KILL);
    job.await_warning();
    job.finish(137, "died; the job may have run to its end");
}

#[test]
fn survivor_of_a_lost_lock_is_not_reported_as_killed() {
    let job = Job::start(&["--ttl", "4s"], "wait");
    job.env.remove_lock();
    job.await_warning();
    job.finish(123, "in time; the job may have run to its end");
}
