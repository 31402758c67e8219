//! The documented exit codes of every subcommand.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use crate::common;
use crate::common::{LEASEHOLD, Place, Running, text};

/// (exit code, arguments, expected text on stderr). Another process holds the lock `held`.
type Row = (i32, &'static [&'static str], &'static str);

/// Success. For `run` this means by default that the command exited 0 and was reaped under the lock.
const DONE: &[Row] = &[
    (0, &["run", "x", "--", "true"], ""),
    (0, &["run", "x", "y", "-c", "true"], ""),
    (0, &["run", "-n", "--quiet-if-busy", "held", "--", "touch", "ran"], ""),
    (0, &["hold", "-n", "--quiet-if-busy", "held"], ""),
    (0, &["acquire", "-n", "--quiet-if-busy", "held"], ""),
    (0, &["ask", "free", "--why", "stuck"], ""),
    (0, &["run", "--once-per", "300days", "hourly", "--", "true"], ""),
    (
        0,
        &["run", "--once-per", "300days", "hourly", "--", "touch", "ran"],
        "hourly already ran in the period",
    ),
    (0, &["ls"], ""),
    (0, &["once", "ls"], ""),
    (0, &["show", "held"], ""),
    (0, &["show", "--graph"], ""),
    (0, &["wait", "held", "--token-above", "0"], ""),
    (0, &["wait", "x", "--free"], ""),
    (0, &["doctor"], ""),
    (0, &["config", "show"], ""),
    (0, &["config", "path"], ""),
    (0, &["completions", "bash"], ""),
    (0, &["man"], ""),
    (0, &["help"], ""),
    (0, &["--version"], ""),
];

/// The command's exit code, or 128 plus the signal that killed it.
const OF_THE_COMMAND: &[Row] = &[
    (1, &["run", "x", "-c", "exit 1"], ""),
    (7, &["run", "x", "--", "sh", "-c", "exit 7"], ""),
    (124, &["run", "x", "-c", "exit 124"], ""),
    (255, &["run", "x", "-c", "exit 255"], ""),
    (129, &["run", "x", "-c", "kill -HUP $$"], ""),
    (137, &["run", "x", "-c", "kill -KILL $$"], ""),
    (143, &["run", "x", "-c", "kill -TERM $$"], ""),
    (162, &["run", "x", "-c", "kill -34 $$"], ""),
];

/// The checked condition is false.
const NOT_SO: &[Row] = &[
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
    (124, &["acquire", "-n", "held"], "held is held by"),
    (9, &["acquire", "-w", "20ms", "-E", "9", "held"], "gave up after 20ms"),
    (124, &["ask", "held", "--why", "a test", "-w", "20ms"], "waiting for the release"),
    (9, &["hold", "-w", "20ms", "--conflict-exit-code", "9", "held"], "gave up after 20ms"),
    (124, &["wait", "held", "--free", "-w", "20ms"], ""),
    (9, &["wait", "held", "--held-by", "nobody", "-w", "20ms", "-E", "9"], ""),
];

/// The command is missing or not executable. The lookup happens before the lock is requested.
const NO_COMMAND: &[Row] = &[
    (126, &["run", "held", "--", "/etc/passwd"], "not executable"),
    (126, &["run", "held", "--", "/"], "not executable"),
    (126, &["run", "x", "--", "./no-rights"], "permission denied"),
    (127, &["run", "held", "--", "no-such-command"], "command not found"),
    (127, &["run", "held", "--", "/no/such/file"], "command not found"),
    (127, &["run", "x", "--", "./bad-interpreter"], "not found"),
];

/// Wrong arguments.
const USAGE: &[Row] = &[
    (64, &["once", "clear", ""], "empty"),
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
    (64, &["run", "--status-fd", "99", "x", "--", "touch", "ran"], "--status-fd 99"),
    (64, &["--store", "nonsense:", "run", "x", "--", "touch", "ran"], "nonsense"),
    (64, &["hold"], "required"),
    (64, &["hold", ""], "name is empty"),
    (64, &["--store", "nonsense:", "hold", "x"], "nonsense"),
    (64, &["acquire"], "required"),
    (64, &["acquire", ""], "name is empty"),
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
    (64, &["config"], "Usage"),
    (64, &["--config", "/no/such", "config", "show"], "/no/such"),
    (64, &["completions", "tcsh"], "tcsh"),
    (64, &["man", "a", "b"], "unexpected"),
];

#[test]
fn exit_codes_match_the_table() {
    let place = Place::new();
    fs::write(place.path("bad-interpreter"), "#!/no/such/shell\n").unwrap();
    fs::set_permissions(place.path("bad-interpreter"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(place.path("no-rights"), "#!/bin/sh\n").unwrap();
    let holder = place.leasehold(["hold", "held"]).stdout(Stdio::piped()).spawn();
    let holder = Running::of(holder.unwrap());
    for (code, arguments, says) in [DONE, OF_THE_COMMAND, NOT_SO, LOST, BUSY, NO_COMMAND, USAGE].concat() {
        let output = place.run(arguments);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
        assert!(stderr.contains(says) && says.is_empty() == stderr.is_empty(), "{arguments:?}: {stderr}");
        assert!(!place.path("ran").exists(), "{arguments:?} ran the command");
    }
    assert!(place.is_free());
    let token = holder.first.rsplit('\t').next().unwrap().to_owned();
    assert_eq!(place.run(["check", "held", "--token", &token]).status.code(), Some(0));
    holder.signal(Signal::TERM);
    assert_eq!(holder.end().0, Some(0), "hold exits 0 on TERM");
}

#[test]
fn table_covers_every_subcommand() {
    let help = Command::new(LEASEHOLD).arg("--help").output().unwrap();
    let listed = text(&help.stdout).split("Commands:").nth(1).unwrap().split("Options:").next().unwrap();
    let mut commands: Vec<&str> = listed
        .lines()
        .filter(|line| line.starts_with("  ") && !line.starts_with("   "))
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    commands.retain(|command| *command != "help");
    assert!(commands.len() >= 10, "{commands:?}");
    let needs_store = |command: &str| !matches!(command, "config" | "completions" | "man");
    for command in commands {
        let in_table = |rows: &[Row]| rows.iter().any(|(_, arguments, _)| arguments.contains(&command));
        assert!(in_table(USAGE), "{command} has no row for wrong arguments");
        let does = [DONE, NOT_SO, LOST].into_iter().any(in_table);
        // These two run until interrupted and are tested separately.
        let goes_on = matches!(command, "watch" | "top");
        assert!(does || goes_on, "{command} has no row for normal use");
        let asks = ASKING.iter().any(|arguments| arguments[0] == command) || command == "top";
        assert!(asks == needs_store(command), "{command} has no row for a store that fails");
    }
}

/// Every subcommand that uses the store.
const ASKING: &[&[&str]] = &[
    &["once", "ls"],
    &["run", "x", "--", "touch", "ran"],
    &["hold", "x"],
    &["acquire", "x"],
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
fn unusable_store_exits_125_and_runs_nothing() {
    let server = RedisServer::builder().user("weak on >any ~* &* +@connection +ping +info +time").start();
    let place = Place::new();
    fs::write(place.path("letter"), "Dear Sir or Madam, this is no database. ".repeat(100)).unwrap();
    let stores = [
        ("connection refused", "redis://127.0.0.1:1".to_owned()),
        ("missing directory", "sqlite:/proc/none/locks.db".to_owned()),
        ("no database", format!("sqlite:{}", place.path("letter").display())),
        ("a server of another kind", format!("consul://127.0.0.1:{}", server.port())),
        ("no permissions", format!("redis://weak:any@127.0.0.1:{}", server.port())),
        ("a wrong password", format!("redis://weaker:hunter2@127.0.0.1:{}", server.port())),
    ];
    for (what, store) in stores {
        for arguments in ASKING {
            let output = place.run([&["--store", &store], *arguments].concat());
            let code = if arguments[0] == "doctor" { 1 } else { 125 };
            assert_eq!(output.status.code(), Some(code), "{what}, {arguments:?}: {output:?}");
            let said = if code == 1 { text(&output.stdout) } else { text(&output.stderr) };
            assert!(said.contains(if code == 1 { "Locks do not work" } else { "leasehold: " }), "{output:?}");
            assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
        }
    }
    assert!(!place.path("ran").exists());
    let unwritable = Command::new(LEASEHOLD).args(["man", "/proc/none"]).output().unwrap();
    assert_eq!(unwritable.status.code(), Some(125), "{unwritable:?}");
}

#[test]
fn lost_lock_exits_123_regardless_of_the_commands_status() {
    for (what, arguments) in [
        ("it was stopped", &["run", "--ttl", "2s", "x", "-c", "echo; exec sleep 1000"][..]),
        (
            "it said 0",
            &["run", "--ttl", "2s", "x", "-c", "trap 'exit 0' TERM; echo; while :; do sleep 0.02; done"],
        ),
        (
            "ignored, and it said 0",
            &[
                "run",
                "--ttl",
                "2s",
                "--on-lost",
                "ignore",
                "x",
                "-c",
                "echo; read a <&$LEASEHOLD_LOST_FD; exit 0",
            ],
        ),
        (
            "ignored, and it said 5",
            &[
                "run",
                "--ttl",
                "2s",
                "--on-lost",
                "ignore",
                "x",
                "-c",
                "echo; read a <&$LEASEHOLD_LOST_FD; exit 5",
            ],
        ),
        ("nothing was run", &["hold", "--ttl", "2s", "x"]),
    ] {
        let place = Place::new();
        let mut command = place.leasehold(arguments);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        let mut stdout = std::io::BufReader::new(child.stdout.take().unwrap());
        std::io::BufRead::read_line(&mut stdout, &mut line).unwrap();
        place.steal();
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(123), "{what}: {output:?}");
        assert!(text(&output.stderr).contains("the lock x is lost"), "{what}: {output:?}");
    }
}

#[test]
fn signal_while_waiting_exits_128_plus_its_number() {
    let place = Place::new();
    let holder = place.start(&[], "echo; exec sleep 1000");
    for arguments in [&["run", "x", "--", "touch", "ran"][..], &["hold", "x"]] {
        for (signal, code) in
            [(Signal::TERM, 143), (Signal::INT, 130), (Signal::HUP, 129), (Signal::QUIT, 131)]
        {
            let mut waiter = place.leasehold(arguments).stderr(Stdio::piped()).spawn().unwrap();
            let mut said = String::new();
            let mut errors = std::io::BufReader::new(waiter.stderr.take().unwrap());
            std::io::BufRead::read_line(&mut errors, &mut said).unwrap();
            assert!(said.contains("waiting for x"), "{said}");
            common::send(i32::try_from(waiter.id()).unwrap(), signal);
            assert_eq!(crate::common::shell_code(waiter.wait().unwrap()), Some(code), "{arguments:?}");
        }
    }
    holder.signal(Signal::TERM);
    assert_eq!(holder.end().0, Some(143));
    assert!(!place.path("ran").exists() && place.is_free());
}
