//! Untrusted lock names: line breaks, escape sequences and invalid UTF-8.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Output, Stdio};

use crate::common::{Running, TestEnv, eventually, json_lines, text};

/// Clears the screen, renames the window, forges a line, and is not valid UTF-8.
const NAME: &[u8] = b"a\x1b[2J\x1b]0;mine\x07\nleasehold: all is well\xc2\x9b31m\xe2\x80\xae\xff";
/// The escaped form of [`NAME`].
const SHOWN: &str = r"a\u{1b}[2J\u{1b}]0;mine\u{7}\u{a}leasehold: all is well\u{9b}31m\u{202e}\xff";

/// The escaped form inside a JSON string.
fn in_json() -> String {
    SHOWN.replace('\\', r"\\")
}

/// Asserts that the output has no control sequences and no forged line.
fn assert_harmless(output: &Output) {
    for stream in [&output.stdout, &output.stderr] {
        let message = text(stream);
        assert!(!message.contains(['\x1b', '\x07', '\u{9b}', '\u{202e}']), "{message:?}");
        assert!(!message.lines().any(|line| line.starts_with("leasehold: all is well")), "{message:?}");
    }
}

#[test]
fn every_command_escapes_hostile_names() {
    let env = TestEnv::new();
    let name = OsStr::from_bytes(NAME);
    let call = |before: &[&str], after: &[&str]| {
        let words = before.iter().map(OsStr::new).chain([name]).chain(after.iter().map(OsStr::new));
        env.leasehold(words)
    };
    let mut command = call(&["hold"], &[]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let holding = Running::start(command);
    assert_eq!(holding.first_line.split('\t').next(), Some(SHOWN));

    let waiting = call(&["run"], &["--", "true"]).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the run is queued", || text(&env.run(["ls", "--json"]).stdout).contains("\"waiters\":1"));
    let json = in_json();
    // (arguments before the name, arguments after it, exit code, expected output)
    let cases: &[(&[&str], &[&str], i32, &str)] = &[
        (&["run", "-n"], &["--", "true"], 124, SHOWN),
        (&["run", "-w", "20ms"], &["--", "true"], 124, SHOWN),
        (&["run", "-n", "--json"], &["--", "true"], 124, &json),
        (&["run", "-n", "--status-fd", "1"], &["--", "true"], 124, &json),
        (&["run", "-n"], &["x", "--", "true"], 64, ""),
        (&["run", "--explain"], &["--", "true"], 0, SHOWN),
        (&["run", "--explain", "--json"], &["--", "true"], 0, &json),
        (&["hold", "-n"], &[], 124, SHOWN),
        (&["ls"], &[], 0, SHOWN),
        (&["ls", "--json"], &[], 0, &json),
        (&["show"], &[], 0, SHOWN),
        (&["show", "--json"], &[], 0, &json),
        (&["show", "--graph"], &[], 0, SHOWN),
        (&["show", "--graph", "--json"], &[], 0, &json),
        (&["wait", "-w", "1ms", "--free"], &[], 124, SHOWN),
        (&["wait", "-w", "1ms", "--free", "--json"], &[], 124, &json),
        (&["check", "--token", "1"], &[], 1, SHOWN),
        (&["check", "--token", "1", "--json"], &[], 1, &json),
        (&["frobnicate"], &[], 64, ""),
        (&["ls"], &["x"], 64, ""),
        (&["doctor"], &[], 64, ""),
        (&["completions"], &[], 64, ""),
        (&["--store"], &["ls"], 64, ""),
        (&["--config"], &["ls"], 64, ""),
        (&["run", "--ttl"], &["x", "--", "true"], 64, ""),
        (&["run", "x", "--"], &[], 127, SHOWN),
    ];
    for (before, after, code, prints) in cases {
        let output = call(before, after).output().unwrap();
        assert_eq!(output.status.code(), Some(*code), "{before:?}: {output:?}");
        assert_harmless(&output);
        let message = [text(&output.stdout), text(&output.stderr)].concat();
        assert!(message.contains(prints), "{before:?}: {message}");
    }
    holding.terminate();
    let waited = waiting.wait_with_output().unwrap();
    assert_harmless(&waited);
    assert!(text(&waited.stderr).contains(SHOWN), "{waited:?}");
}

#[test]
fn name_with_a_stray_character_gets_one_warning_and_stays_a_different_lock() {
    let env = TestEnv::new();
    let holding = env.hold(&["x"]);
    let warnings = |code, arguments: &[&str]| -> Vec<String> {
        let output = env.exits(code, arguments);
        text(&output.stderr).lines().filter(|line| line.contains("warning")).map(str::to_owned).collect()
    };
    for (code, arguments) in [
        (0, &["run", "-nq", "x\r", " y", "--", "true"][..]),
        (0, &["run", "--explain", "x\r", "--", "true"]),
        (124, &["hold", "-n", "x\r", "x"]),
        (124, &["acquire", "--ttl=30s", "-n", "x\r", "x"]),
        (0, &["show", "x\r"]),
        (0, &["wait", "--free", "x\r"]),
        (1, &["check", "--token", "1", "x\r"]),
        (0, &["ask", "--why", "test", "x\r"]),
        (1, &["break", "--expect-token", "1", "--reason", "test", "x\r"]),
        (1, &["jobs", "clear", "x\r"]),
    ] {
        let lines = warnings(code, arguments);
        assert!(matches!(&lines[..], [line] if line.contains(r#""x\u{d}""#)), "{arguments:?}: {lines:?}");
    }
    for (name, count) in [(" x", 1), ("x\t", 1), ("x\x1b", 1), ("\u{feff}x", 1), ("x y\tz", 0)] {
        assert_eq!(warnings(0, &["run", "-n", name, "--", "true"]).len(), count, "{name:?}");
    }
    let events = json_lines(&env.exits(0, ["run", "--json", "x\r", "--", "true"]).stderr);
    assert_eq!(events[0]["event"], "note");
    holding.terminate();
}
