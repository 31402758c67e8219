//! The documented exit codes of every subcommand.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use crate::common::{LEASEHOLD, Running, TestEnv, closed_port, expect_line, send, shell_code, text};

/// (exit code, arguments, expected text on stderr). Another process holds the lock `held`.
type Row = (i32, &'static [&'static str], &'static str);

/// Success. For `run` this means by default that the command exited 0 and was reaped under the lock.
const SUCCESS: &[Row] = &[
    (0, &["run", "x", "--", "true"], ""),
    (0, &["run", "x", "y", "-c", "true"], ""),
    (0, &["run", "-n", "--quiet-if-busy", "held", "--", "touch", "ran"], ""),
    (0, &["hold", "-n", "--quiet-if-busy", "held"], ""),
    (0, &["acquire", "--ttl=30s", "-n", "--quiet-if-busy", "held"], ""),
    (0, &["ask", "free", "--why", "stuck"], ""),
    (0, &["run", "--once-per", "300days", "hourly", "--", "true"], ""),
    (
        0,
        &["run", "--once-per", "300days", "hourly", "--", "touch", "ran"],
        "hourly already ran in the period",
    ),
    (0, &["ls"], ""),
    (0, &["jobs", "records"], ""),
    (0, &["jobs", "ls"], ""),
    (0, &["cron", "--check", "/dev/null"], "has no jobs"),
    (0, &["show", "held"], ""),
    (0, &["show", "--graph"], ""),
    (0, &["wait", "held", "--token-above", "0"], ""),
    (0, &["wait", "x", "--free"], ""),
    (0, &["doctor"], ""),
    (0, &["--store", "postgres://app@127.0.0.1:1/shop", "schema"], ""),
    (0, &["config", "show"], ""),
    (0, &["config", "path"], ""),
    (0, &["completions", "bash"], ""),
    (0, &["man"], ""),
    (0, &["help"], ""),
    (0, &["--version"], ""),
    (0, &["run", "held", "-n", "--quiet-if-busy", "--", "true"], ""),
    (0, &["run", "held", "-w", "50ms", "--quiet-if-busy", "--json", "--", "true"], ""),
    (0, &["--help"], ""),
    (0, &["run", "--help"], ""),
];

/// The command's exit code, or 128 plus the signal that killed it.
const FORWARDED: &[Row] = &[
    (1, &["run", "x", "-c", "exit 1"], ""),
    (7, &["run", "x", "--", "sh", "-c", "exit 7"], ""),
    (124, &["run", "x", "-c", "exit 124"], ""),
    (255, &["run", "x", "-c", "exit 255"], ""),
    (129, &["run", "x", "-c", "kill -HUP $$"], ""),
    (137, &["run", "x", "-c", "kill -KILL $$"], ""),
    (143, &["run", "x", "-c", "kill -TERM $$"], ""),
    (162, &["run", "x", "-c", "kill -34 $$"], ""),
    (7, &["run", "x", "y", "x", "--", "sh", "-c", "exit 7"], ""),
];

/// The checked condition is false.
const NEGATIVE: &[Row] = &[
    (1, &["check", "held", "--token", "1"], ""),
    (1, &["check", "never", "--token", "1"], ""),
    (1, &["break", "held", "--expect-token", "1", "--reason", "a test"], ""),
    (1, &["break", "free", "--expect-token", "1", "--reason", "a test"], ""),
];

/// The handle does not hold its lock.
const LOST: &[Row] = &[
    (123, &["renew", HANDLE], "this handle no longer holds it"),
    (123, &["release", HANDLE], "no longer held"),
];

/// A well-formed handle that holds nothing.
const HANDLE: &str = "lh1.aeeca373b493a1d2bdde61e314a2214b.1795295223219634.deploy.97f66a5e";

/// Not acquired in time, and nothing was run.
const BUSY: &[Row] = &[
    (124, &["run", "-n", "held", "--", "touch", "ran"], "held is held by"),
    (124, &["run", "-w", "20ms", "held", "--", "touch", "ran"], "gave up after 20ms"),
    (124, &["run", "-n", "x", "held", "--", "touch", "ran"], "held is held by"),
    (9, &["run", "-n", "-E", "9", "held", "--", "touch", "ran"], "held is held by"),
    (0, &["run", "-n", "-E", "0", "held", "--", "touch", "ran"], "held is held by"),
    (124, &["hold", "-n", "held"], "held is held by"),
    (124, &["acquire", "--ttl=30s", "-n", "held"], "held is held by"),
    (9, &["acquire", "--ttl=30s", "-w", "20ms", "-E", "9", "held"], "gave up after 20ms"),
    (124, &["ask", "held", "--why", "a test", "-w", "20ms"], "waiting for the release"),
    (9, &["hold", "-w", "20ms", "--conflict-exit-code", "9", "held"], "gave up after 20ms"),
    (124, &["wait", "held", "--free", "-w", "20ms"], ""),
    (9, &["wait", "held", "--held-by", "nobody", "-w", "20ms", "-E", "9"], ""),
    (124, &["run", "a", "held", "z", "-n", "--", "true"], "held is held by"),
    (124, &["run", "z", "held", "a", "-w", "50ms", "--", "true"], "gave up after 50ms"),
    (9, &["run", "held", "-n", "-E", "9", "--", "true"], "locks.db)"),
];

/// The command is missing or not executable. The lookup happens before the lock is requested.
const NO_COMMAND: &[Row] = &[
    (126, &["run", "held", "--", "/etc/passwd"], "not executable"),
    (126, &["run", "held", "--", "/"], "not executable"),
    (126, &["run", "x", "--", "./no-rights"], "permission denied"),
    (127, &["run", "held", "--", "no-such-command"], "no-such-command: command not found"),
    (127, &["run", "held", "--", "/no/such/file"], "command not found"),
    (127, &["run", "x", "--", "./bad-interpreter"], "not found"),
];

/// The store cannot be opened.
const NO_STORE: &[Row] =
    &[(125, &["--store", "sqlite:/proc/none/x.db", "run", "x", "--", "true"], "/proc/none")];

/// Invalid arguments.
const USAGE: &[Row] = &[
    (64, &["cron", "no-such-file"], "cannot read no-such-file"),
    (64, &["cron", "/dev/zero"], "larger than 1 MiB"),
    (64, &["jobs", "clear", ""], "empty"),
    (64, &["jobs", "stop", ""], "empty"),
    (64, &["once", "ls"], "leasehold jobs records"),
    (64, &["dashboard", "--listen", "nowhere"], "[ADDRESS:]PORT"),
    (64, &[], "Usage"),
    (64, &["frobnicate"], "unrecognized"),
    (64, &["run"], "required"),
    (64, &["run", "x"], "no command; put -- before it"),
    (64, &["run", "x", "touch", "ran"], "no command; put -- before it"),
    (64, &["run", "", "--", "touch", "ran"], "name is empty"),
    (64, &["run", "-k", "1m", "x", "--", "touch", "ran"], "17s at most"),
    (64, &["run", "--on-lost", "ignore", "-k", "1m", "x", "--", "touch", "ran"], "17s at most"),
    (64, &["run", "-n", "-w", "1s", "x", "--", "touch", "ran"], "cannot be used with"),
    (64, &["run", "--quiet-if-busy", "-E", "1", "x", "--", "touch", "ran"], "cannot be used with"),
    // No process can have this descriptor, so the test cannot inherit it.
    (64, &["run", "--status-fd", "2147483647", "x", "--", "touch", "ran"], "--status-fd 2147483647: "),
    (64, &["--store", "nonsense:", "run", "x", "--", "touch", "ran"], "nonsense"),
    (64, &["hold"], "required"),
    (64, &["hold", ""], "name is empty"),
    (64, &["--store", "nonsense:", "hold", "x"], "nonsense"),
    (64, &["acquire"], "required"),
    (64, &["acquire", "--ttl=30s", ""], "name is empty"),
    (64, &["renew"], "required"),
    (64, &["renew", "lh1.no.handle"], "handle"),
    (64, &["release", "lh1.no.handle"], "handle"),
    (64, &["ask", "x"], "required"),
    (64, &["ask", "x", "--why", " "], "give a reason"),
    (64, &["break", "x", "--reason", "a test"], "required"),
    (64, &["break", "x", "--expect-token", "1"], "required"),
    (64, &["run", "--once-per", "1h", "x", "y", "--", "touch", "ran"], "once-per"),
    (64, &["watch", "--interval", "1ms"], "interval"),
    (64, &["top"], "terminal"),
    (64, &["ls", "--bogus"], "--bogus"),
    (64, &["--store", "nonsense:", "ls"], "nonsense"),
    (64, &["show"], "required"),
    (64, &["show", ""], "name is empty"),
    (64, &["wait", "x"], "required"),
    (64, &["wait", "", "--free"], "name is empty"),
    (64, &["check", "x"], "required"),
    (64, &["check", "", "--token", "1"], "name is empty"),
    (64, &["doctor", "x"], "unexpected"),
    (64, &["schema", "x"], "unexpected"),
    (64, &["config"], "Usage"),
    (64, &["--config", "/no/such", "config", "show"], "/no/such"),
    (64, &["completions", "tcsh"], "tcsh"),
    (64, &["man", "a", "b"], "unexpected"),
    (64, &["run", "x", "-c", "true", "--", "true"], "cannot be used with"),
    (64, &["run", "leasehold:x", "--", "true"], "begins with leasehold:"),
    (64, &["run", "x", "", "--", "true"], "name is empty"),
    (64, &["run", "x", "y\nz", "--", "true"], "line break"),
    (64, &["run", "--bogus", "x", "--", "true"], "--bogus"),
    (64, &["run", "-k", "18s", "x", "--", "true"], "17s at most"),
    (64, &["run", "--ttl", "0s", "x", "--", "true"], "too short"),
    (64, &["run", "--ttl", "1ms", "x", "--", "true"], "too short"),
    (64, &["run", "--ttl", "2years", "x", "--", "true"], "is more than"),
    (64, &["run", "--ttl", "30x", "x", "--", "true"], "30s, 250ms"),
    (64, &["run", "--on-lost", "nonsense", "x", "--", "true"], "SIGUSR1"),
    (64, &["run", "--meta", "novalue", "x", "--", "true"], "KEY=VALUE"),
    (64, &["run", "--status-fd", "2147483647", "x", "--", "true"], "--status-fd 2147483647: "),
    (64, &["--store", "nonsense://x", "run", "x", "--", "true"], "nonsense"),
];

#[test]
fn exit_codes_match_the_table() {
    let env = TestEnv::new();
    fs::write(env.path("bad-interpreter"), "#!/no/such/shell\n").unwrap();
    fs::set_permissions(env.path("bad-interpreter"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(env.path("no-rights"), "#!/bin/sh\n").unwrap();
    let holder = env.leasehold(["hold", "held"]).stdout(Stdio::piped()).spawn();
    let holder = Running::of(holder.unwrap());
    for (code, arguments, expected) in
        [SUCCESS, FORWARDED, NEGATIVE, LOST, BUSY, NO_COMMAND, NO_STORE, USAGE].concat()
    {
        let output = env.run(arguments);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
        assert!(
            stderr.contains(expected) && expected.is_empty() == stderr.is_empty(),
            "{arguments:?}: {stderr}"
        );
        assert!(!env.path("ran").exists(), "{arguments:?} ran the command");
        assert!(env.is_free(), "{arguments:?} left the lock held");
    }
    let token = holder.first_line.rsplit('\t').next().unwrap().to_owned();
    env.exits(0, ["check", "held", "--token", &token]);
    assert_eq!(holder.terminate().0, Some(0), "hold exits 0 on TERM");
}

#[test]
fn table_covers_every_subcommand() {
    let help = Command::new(LEASEHOLD).arg("--help").output().unwrap();
    let listed = text(&help.stdout).split("Locking:").nth(1).unwrap().split("Options:").next().unwrap();
    let mut commands: Vec<&str> = listed
        .lines()
        .filter(|line| line.starts_with("  ") && !line.starts_with("   "))
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    commands.retain(|command| *command != "help");
    assert!(commands.len() >= 10, "{commands:?}");
    let needs_store = |command: &str| !matches!(command, "config" | "completions" | "man" | "schema");
    for command in commands {
        let in_table = |rows: &[Row]| rows.iter().any(|(_, arguments, _)| arguments.contains(&command));
        assert!(in_table(USAGE), "{command} has no row for invalid arguments");
        let has_normal_row = [SUCCESS, NEGATIVE, LOST].into_iter().any(in_table);
        // These run until interrupted and are tested separately.
        let is_endless = matches!(command, "watch" | "top" | "dashboard");
        assert!(has_normal_row || is_endless, "{command} has no row for normal use");
        // These outlast a store that is down, and are tested separately.
        let has_store_row = STORE_COMMANDS.iter().any(|arguments| arguments[0] == command)
            || matches!(command, "top" | "dashboard" | "cron");
        assert!(has_store_row == needs_store(command), "{command} has no row for a store that fails");
    }
}

/// Every subcommand that uses the store.
const STORE_COMMANDS: &[&[&str]] = &[
    &["jobs", "records"],
    &["jobs", "check"],
    &["run", "x", "--", "touch", "ran"],
    &["hold", "x"],
    &["acquire", "--ttl=30s", "x"],
    &["renew", HANDLE],
    &["release", HANDLE],
    &["ask", "x", "--why", "a test"],
    &["break", "x", "--expect-token", "1", "--reason", "a test"],
    &["watch"],
    &["ls"],
    &["show", "x"],
    &["show", "--graph"],
    &["wait", "x", "--free"],
    &["check", "x", "--token", "1"],
    &["doctor"],
];

#[test]
#[ignore = "needs redis"]
fn unusable_store_exits_125_and_runs_nothing() {
    let server = RedisServer::builder().user("weak on >any ~* &* +@connection +ping +info +time").start();
    let env = TestEnv::new();
    fs::write(env.path("letter"), "Dear Sir or Madam, this is no database. ".repeat(100)).unwrap();
    let stores = [
        ("connection refused", format!("redis://127.0.0.1:{}", closed_port())),
        ("missing directory", "sqlite:/proc/none/locks.db".to_owned()),
        ("no database", format!("sqlite:{}", env.path("letter").display())),
        ("a server of another kind", format!("consul://127.0.0.1:{}", server.port())),
        ("no permissions", format!("redis://weak:any@127.0.0.1:{}", server.port())),
        ("a wrong password", format!("redis://weaker:hunter2@127.0.0.1:{}", server.port())),
    ];
    for (what, store) in stores {
        for arguments in STORE_COMMANDS {
            let output = env.run([&["--store", &store], *arguments].concat());
            let code = if arguments[0] == "doctor" { 1 } else { 125 };
            assert_eq!(output.status.code(), Some(code), "{what}, {arguments:?}: {output:?}");
            let message = if code == 1 { text(&output.stdout) } else { text(&output.stderr) };
            assert!(
                message.contains(if code == 1 { "Locks do not work" } else { "leasehold: " }),
                "{output:?}"
            );
            assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
        }
    }
    assert!(!env.path("ran").exists());
    let unwritable = Command::new(LEASEHOLD).args(["man", "/proc/none"]).output().unwrap();
    assert_eq!(unwritable.status.code(), Some(125), "{unwritable:?}");
}

#[test]
fn lost_lock_exits_123_regardless_of_the_commands_status() {
    for arguments in [
        &["run", "x", "-c", "echo; exec sleep 1000"][..],
        &["run", "x", "-c", "trap 'exit 0' TERM; echo; while :; do sleep 0.02; done"],
        &["run", "--on-lost", "ignore", "x", "-c", "echo; read a <&$LEASEHOLD_LOST_FD; exit 0"],
        &["run", "--on-lost", "ignore", "x", "-c", "echo; read a <&$LEASEHOLD_LOST_FD; exit 5"],
        &["hold", "x"],
    ] {
        let env = TestEnv::new();
        let running = env.launch([arguments, &["--ttl", "10s"]].concat());
        env.remove_lock();
        let (code, _, errors) = running.finish();
        assert_eq!(code, Some(123), "{arguments:?}: {errors}");
        assert!(errors.contains("the lock x is lost"), "{arguments:?}: {errors}");
    }
}

#[test]
fn signal_while_waiting_exits_128_plus_its_number() {
    let env = TestEnv::new();
    let holder = env.start(&[], "echo; exec sleep 1000");
    for arguments in [&["run", "x", "--", "touch", "ran"][..], &["hold", "x"]] {
        for (signal, code) in
            [(Signal::TERM, 143), (Signal::INT, 130), (Signal::HUP, 129), (Signal::QUIT, 131)]
        {
            let mut waiter = env.spawn(arguments);
            expect_line(&mut waiter, "waiting for x");
            send(waiter.id().cast_signed(), signal);
            assert_eq!(shell_code(waiter.wait().unwrap()), Some(code), "{arguments:?}");
        }
    }
    assert_eq!(holder.terminate().0, Some(143));
    assert!(!env.path("ran").exists() && env.is_free());
}

#[test]
fn program_in_the_current_directory_is_not_run_but_pointed_out() {
    let env = TestEnv::new();
    let errors =
        env.expect("echo 'echo ran' >backup-job; chmod +x backup-job; $L run x -- backup-job", 127, "");
    assert!(errors.contains("write ./backup-job"), "{errors}");
    let errors = env.expect("$L run x -- other-job", 127, "");
    assert!(errors.ends_with("other-job: command not found\n"), "{errors}");
}

#[test]
fn script_whose_interpreter_is_missing_is_not_called_missing_itself() {
    let env = TestEnv::new();
    for first_line in [r"#!/bin/sh\r", "#!/no/such/interpreter"] {
        env.expect(&format!(r"printf '{first_line}\necho ran\n' >job; chmod +x job"), 0, "");
        for call in ["$L run x -- ./job", "PATH=$PWD:$PATH $L run x -- job"] {
            let errors = env.expect(call, 127, "");
            assert!(errors.contains("#! line") && errors.contains("CRLF"), "{errors}");
            assert!(!errors.contains("command not found"), "{errors}");
        }
    }
}
