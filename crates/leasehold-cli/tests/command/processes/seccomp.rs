//! Restricted containers. Runtimes from before 2021 deny `pidfd_open`, and custom seccomp profiles may deny
//! any system call.

use std::collections::BTreeMap;
use std::process::{Child, Command, Stdio};

use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::servers::RedisServer;
use nix::libc;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    apply_filter,
};

use crate::common::{Running, TestEnv, eventually, is_alive, json_lines, parse_pid, text};
use crate::stores::users::root_command;

/// Starts a process in which these system calls fail with EPERM. Its descendants inherit the filter.
fn start_without(calls: &[libc::c_long], command: Command) -> Child {
    start_denying(calls.iter().map(|&call| (call, Vec::new())).collect(), command)
}

pub(crate) fn start_denying(rules: BTreeMap<i64, Vec<SeccompRule>>, command: Command) -> Child {
    start_filtered(rules, SeccompAction::Errno(libc::EPERM.cast_unsigned()), command)
}

fn start_filtered(
    rules: BTreeMap<i64, Vec<SeccompRule>>,
    forbidden: SeccompAction,
    mut command: Command,
) -> Child {
    let this = std::env::consts::ARCH.try_into().unwrap();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, forbidden, this).unwrap();
    let program = BpfProgram::try_from(filter).unwrap();
    // A filter applies to the calling thread and its children, so use a throwaway thread.
    let start = move || {
        apply_filter(&program).unwrap();
        command.spawn().unwrap()
    };
    std::thread::spawn(start).join().unwrap()
}

#[test]
fn lost_lock_stops_all_processes_without_pidfds() {
    for forbidden in [libc::SYS_pidfd_open, libc::SYS_pidfd_send_signal] {
        let env = TestEnv::new();
        let script = "sleep 100 & echo $!; wait";
        let mut command = env.leasehold(["run", "--ttl", "10s", "x", "-c", script]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let running = Running::of(start_without(&[forbidden], command));
        let worker = parse_pid(&running.first_line);
        env.remove_lock();
        eventually("the worker is stopped", || !is_alive(worker));
        running.exits(123);
    }
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn hold_ends_with_its_parent_without_pidfds() {
    let env = TestEnv::new();
    let mut parent = Command::new("sleep").arg("1000").spawn().unwrap();
    let mut command = env.leasehold(["hold", "x", "--parent", &parent.id().to_string()]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let holding = Running::of(start_without(&[libc::SYS_pidfd_open], command));
    // The parent is not reaped yet: a zombie must count as exited.
    parent.kill().unwrap();
    assert_eq!(holding.finish().0, Some(0));
    assert!(env.is_free());
    parent.wait().unwrap();
}

#[test]
fn file_size_limit_is_reported_and_the_command_still_gets_sigxfsz() {
    let env = TestEnv::new();
    let limited = |limit: &str| {
        let script = "head -c 3000000 /dev/zero > zeros; echo $?";
        env.shell(&format!("ulimit -f {limit}; exec \"$L\" run x -c '{script}'")).output().unwrap()
    };
    let output = limited("1");
    let errors = text(&output.stderr);
    assert_eq!(output.status.code(), Some(125), "{output:?}");
    assert!(errors.contains("file size limit") && errors.contains("locks.db"), "{errors}");
    let output = limited("2000");
    let ended_by_xfsz = (128 + libc::SIGXFSZ).to_string();
    assert_eq!(text(&output.stdout).trim(), ended_by_xfsz, "{output:?}");
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn run_takes_no_lock_if_an_essential_system_call_is_denied() {
    for (forbidden, name) in [
        (libc::SYS_prctl, "prctl"),
        (libc::SYS_wait4, "wait4"),
        (libc::SYS_signalfd4, "signalfd"),
        (libc::SYS_timerfd_create, "timerfd_create"),
    ] {
        let env = TestEnv::new();
        let mut command = env.leasehold(["run", "x", "--", "touch", "ran"]);
        command.stderr(Stdio::piped());
        let output = start_without(&[forbidden], command).wait_with_output().unwrap();
        let errors = text(&output.stderr);
        assert_eq!(output.status.code(), Some(125), "{name}: {errors}");
        assert!(errors.contains(name) && errors.contains("not permitted"), "{name}: {errors}");
        assert!(
            !env.path("ran").exists() && !env.path("locks.db").exists(),
            "{name}: unexpected side effects"
        );
    }
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn emulator_without_subreapers_is_named_and_doctor_warns_of_it() {
    let env = TestEnv::new();
    std::fs::write(env.path("crontab"), "# leasehold: x\n0 3 * * * true\n").unwrap();
    // This is how QEMU's user mode answers.
    let emulated = |arguments: &[&str]| {
        let option = libc::PR_SET_CHILD_SUBREAPER.cast_unsigned().into();
        let is_option = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, option).unwrap();
        let rules = [(libc::SYS_prctl, vec![SeccompRule::new(vec![is_option]).unwrap()])].into();
        let mut command = env.leasehold(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let invalid = SeccompAction::Errno(libc::EINVAL.cast_unsigned());
        start_filtered(rules, invalid, command).wait_with_output().unwrap()
    };
    for arguments in [&["run", "x", "--", "true"][..], &["cron", "crontab"]] {
        let output = emulated(arguments);
        let errors = text(&output.stderr);
        assert_eq!(output.status.code(), Some(125), "{output:?}");
        assert!(errors.contains("QEMU") && !errors.contains("seccomp"), "{errors}");
    }
    let output = emulated(&["doctor", "--json"]);
    let findings = json_lines(&output.stdout);
    let found = findings.iter().find(|finding| finding["check"] == "processes");
    assert!(
        found.is_some_and(|it| it["severity"] == "warning" && it.to_string().contains("QEMU")),
        "{output:?}"
    );
    assert_eq!(output.status.code(), Some(0));
    assert!(!text(&env.exits(0, ["doctor"]).stdout).contains("QEMU"));
}

#[test]
#[ignore = "needs users"]
fn second_user_of_a_file_survives_a_filter_that_kills_for_fchown() {
    // A filter rules out the set-user-ID programs that map subordinate ids.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let env = TestEnv::new();
    // Root's own runs are left out, because SQLite calls `fchown` for root.
    let script = "mkdir shared; chgrp 41020 shared; chmod 2770 shared
        export LEASEHOLD_STORE=sqlite:$PWD/shared/locks.db
        for user in 41021 41022 41021; do as $user 41020 $L run -n x -- echo ran; done";
    let rules = [(libc::SYS_fchown, Vec::new())].into();
    let shell = start_filtered(rules, SeccompAction::KillProcess, env.shell(&root_command(&env, script)));
    let output = shell.wait_with_output().unwrap();
    assert_eq!(text(&output.stdout), "ran\nran\nran\n", "{output:?}");
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn missing_exit_status_is_an_error() {
    let env = TestEnv::new();
    let mut command = env.leasehold(["run", "x", "--", "true"]);
    command.stderr(Stdio::piped());
    // Only a wait for any child fails, so that the check before the start passes.
    let any_child =
        SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, u32::MAX.into()).unwrap();
    let rule = SeccompRule::new(vec![any_child]).unwrap();
    let output = start_denying([(libc::SYS_wait4, vec![rule])].into(), command).wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(125), "{output:?}");
    assert!(text(&output.stderr).contains("did not report the exit status"), "{output:?}");
}

/// Expects a run on this store to succeed while the kernel refuses this TCP option.
fn runs_without_option(url: String, option: libc::c_int) {
    let argument_is = |index, value: libc::c_int| {
        let value = value.cast_unsigned().into();
        SeccompCondition::new(index, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value).unwrap()
    };
    let env = TestEnv::with_store(url);
    let mut command = env.leasehold(["run", "-n", "x", "--", "true"]);
    command.stderr(Stdio::piped());
    let rule = SeccompRule::new(vec![argument_is(1, libc::IPPROTO_TCP), argument_is(2, option)]).unwrap();
    let child = start_denying([(libc::SYS_setsockopt, vec![rule])].into(), command);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "option {option}: {output:?}");
}

#[test]
#[ignore = "needs redis"]
fn store_is_reached_although_a_tcp_option_is_refused() {
    let server = RedisServer::start();
    for option in [libc::TCP_USER_TIMEOUT, libc::TCP_KEEPIDLE, libc::TCP_NODELAY] {
        runs_without_option(server.url(), option);
    }
}

#[test]
#[ignore = "needs etcd"]
fn etcd_is_reached_although_the_user_timeout_is_refused() {
    let server = EtcdServer::start();
    runs_without_option(server.url(), libc::TCP_USER_TIMEOUT);
}
