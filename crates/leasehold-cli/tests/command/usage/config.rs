//! Defaults from configuration files and the environment.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};

use crate::common::{LEASEHOLD, Running, TestEnv, json_lines, text};

/// (option, field of `--explain --json`, values for file, environment and flag, the resulting fields)
fn cases() -> Vec<(&'static str, &'static str, [&'static str; 3], Value)> {
    vec![
        ("ttl", "ttl_ms", ["'10s'", "20s", "40s"], json!([10_000, 20_000, 40_000])),
        ("wait", "wait_ms", ["'1s'", "2s", "3s"], json!([1000, 2000, 3000])),
        ("kill-after", "kill_after_ms", ["'1s'", "2s", "3s"], json!([1000, 2000, 3000])),
        ("hold-at-least", "hold_at_least_ms", ["'1s'", "2s", "3s"], json!([1000, 2000, 3000])),
        ("on-lost", "on_lost", ["'INT'", "USR1", "kill"], json!(["INT", "USR1", "KILL"])),
        (
            "metrics-listen",
            "metrics_listen",
            ["'1'", "2", "[::1]:3"],
            json!(["127.0.0.1:1", "127.0.0.1:2", "[::1]:3"]),
        ),
        (
            "metrics-file",
            "metrics_file",
            ["'a.prom'", "b.prom", "c.prom"],
            json!(["a.prom", "b.prom", "c.prom"]),
        ),
        ("conflict-exit-code", "busy_code", ["0x0b", "12", "13"], json!([11, 12, 13])),
    ]
}

/// Builds a `leasehold` command that uses `file` as its configuration.
fn leasehold(env: &TestEnv, file: impl AsRef<[u8]>, variables: &[&str], arguments: &[&str]) -> Command {
    fs::write(env.path("c.toml"), file).unwrap();
    fs::set_permissions(env.path("c.toml"), fs::Permissions::from_mode(0o644)).unwrap();
    let mut command = env.leasehold(arguments);
    command.env("LEASEHOLD_CONFIG", env.path("c.toml"));
    for variable in variables {
        let (name, value) = variable.split_once('=').unwrap();
        command.env(name, value);
    }
    command
}

fn json_of(output: &Output) -> Vec<Value> {
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    json_lines(&output.stdout)
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let env = TestEnv::new();
    for (option, explained, [in_file, in_variable, in_flag], results) in cases() {
        let setting = format!("run.{option}");
        let file = format!("# one\n[run]\n{option} = {in_file}\n");
        let variable: &str = &format!("LEASEHOLD_{}={in_variable}", option.to_uppercase().replace('-', "_"));
        let flag: &str = &format!("--{option}={in_flag}");
        for (level, expected) in results.as_array().unwrap().iter().enumerate() {
            let variables = if level > 0 { &[variable][..] } else { &[] };
            let flags = if level > 1 { &[flag][..] } else { &[] };
            let arguments = [&["run", "--explain", "--json"], flags, &["x", "--", "true"]].concat();
            let output = leasehold(&env, &file, variables, &arguments).output().unwrap();
            assert_eq!(json_of(&output)[0][explained], *expected, "{setting}, {level}");
        }
        for (level, from) in ["file", "environment"].into_iter().enumerate() {
            let variables = if level > 0 { &[variable][..] } else { &[] };
            let shown =
                json_of(&leasehold(&env, &file, variables, &["config", "show", "--json"]).output().unwrap());
            let shown = shown.iter().find(|shown| shown["setting"] == setting).unwrap();
            assert_eq!((&shown["from"], shown["line"] == 3), (&json!(from), level == 0), "{shown}");
        }
    }
}

#[test]
fn label_and_metadata_come_from_the_highest_priority_source() {
    let env = TestEnv::new();
    let file = "run.label = \"of the file\"\nrun.meta = { a = '1', b = 'x = y' }\n";
    for (variables, flags, label, meta) in [
        (&[][..], &[][..], "of the file", json!({ "a": "1", "b": "x = y" })),
        (&["LEASEHOLD_META=c=3\nd=4"], &["--label", "typed"], "typed", json!({ "c": "3", "d": "4" })),
        (&["LEASEHOLD_LABEL=set"], &["--meta", "e=5"], "set", json!({ "e": "5" })),
    ] {
        let arguments = [&["hold", "x", "--ttl", "60s"], flags].concat();
        let mut command = leasehold(&env, file, variables, &arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let holding = Running::start(command);
        let holder = &env.show()["holder"];
        assert_eq!((&holder["label"], &holder["meta"]), (&json!(label), &meta));
        assert_eq!(holding.terminate().0, Some(0));
    }
    let shown = json_of(&leasehold(&env, file, &[], &["config", "show", "--json"]).output().unwrap());
    let meta = shown.iter().find(|shown| shown["setting"] == "run.meta").unwrap();
    assert_eq!((&meta["value"], &meta["line"]), (&json!({ "a": "1", "b": "x = y" }), &json!(2)));
}

#[test]
fn configured_store_is_used_and_shown_without_its_password() {
    let env = TestEnv::new();
    let other = env.path("other.db");
    let file = format!("store = 'sqlite:{}'\n", other.display());
    let run = |variables: &[&str], arguments: &[&str]| {
        let mut command = leasehold(&env, &file, variables, arguments);
        command
            .env_remove("LEASEHOLD_STORE")
            .envs(variables.iter().filter_map(|variable| variable.split_once('=')));
        command.output().unwrap()
    };
    assert_eq!(run(&[], &["run", "x", "--", "true"]).status.code(), Some(0));
    assert!(other.exists());
    fs::remove_file(&other).unwrap();
    let variable = format!("LEASEHOLD_STORE={}", env.url());
    assert_eq!(run(&[&variable], &["run", "x", "--", "true"]).status.code(), Some(0));
    for arguments in [["--store", &env.url(), "ls"], ["ls", "--store", &env.url()]] {
        let output = run(&["LEASEHOLD_STORE=nonsense:"], &arguments);
        assert_eq!(output.status.code(), Some(0), "{output:?}");
    }
    assert!(!other.exists() && env.path("locks.db").exists());

    let secret = "redis://me:hunter2@db.example:6379/1";
    for (variables, flags, from) in [
        (&[][..], &[][..], "c.toml:2"),
        (&["LEASEHOLD_STORE=redis://me:hunter2@db.example:6379/1"], &[], "LEASEHOLD_STORE"),
        (&[], &["--store", secret], "command line"),
    ] {
        for how in [&[][..], &["--json"]] {
            let arguments = [flags, &["config", "show"], how].concat();
            let file = format!("\nstore = '{secret}'\n");
            let mut command = leasehold(&env, &file, &[], &arguments);
            command
                .env_remove("LEASEHOLD_STORE")
                .envs(variables.iter().filter_map(|one| one.split_once('=')));
            let output = command.output().unwrap();
            assert_eq!(output.status.code(), Some(0), "{output:?}");
            assert!(text(&output.stdout).contains("redis://db.example:6379/1"), "{output:?}");
            assert_ne!(how.is_empty(), text(&output.stdout).lines().any(|line| line.starts_with('{')));
            assert!(
                !how.is_empty() || text(&output.stdout).lines().nth(1).unwrap().ends_with(from),
                "{output:?}"
            );
            assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
        }
    }
}

#[test]
fn sqlite_paths_expand_the_tilde_and_are_shown_as_absolute() {
    let env = TestEnv::new();
    let home = env.path("home");
    for dir in ["home", "one", "two"] {
        fs::create_dir(env.path(dir)).unwrap();
    }
    let from = |dir: &str, how: &[&str], arguments: &[&str]| {
        let mut command = leasehold(&env, how[0], &[], &[&how[1..], arguments].concat());
        command.env_remove("LEASEHOLD_STORE").env("HOME", &home).current_dir(env.path(dir));
        command.output().unwrap()
    };
    let below_home = [&["", "--store", "sqlite:~/a.db"][..], &["store = 'sqlite:~/a.db'"]];
    for how in below_home {
        let tokens = ["one", "two"].map(|dir| {
            let ran = from(dir, how, &["run", "-n", "x", "-c", "echo $LEASEHOLD_TOKEN"]);
            assert_eq!(ran.status.code(), Some(0), "{ran:?}");
            text(&ran.stdout).trim().parse::<u64>().unwrap()
        });
        assert!(tokens[0] < tokens[1] && home.join("a.db").exists());
    }
    let shown = from("one", &["", "--store", "sqlite:b.db"], &["run", "--explain", "x", "--", "true"]);
    let whole = format!("sqlite:{}", env.path("one/b.db").display());
    assert!(text(&shown.stdout).contains(&whole), "{shown:?}");
    let health = from("one", &["", "--store", "sqlite:b.db"], &["doctor"]);
    assert!(text(&health.stdout).contains(&*env.path("one/b.db").to_string_lossy()), "{health:?}");
    let left = |dir: &str| fs::read_dir(env.path(dir)).unwrap().flatten().map(|it| it.file_name());
    assert_eq!(left("two").count(), 0, "stray files in the working directory");
    assert!(left("one").all(|name| name.to_string_lossy().starts_with("b.db")));
}

#[test]
fn world_readable_password_causes_a_warning() {
    let env = TestEnv::new();
    for (file, mode, warns) in [
        ("store = 'redis://:hunter2@127.0.0.1:1'", 0o644, true),
        ("store = 'redis://:hunter2@127.0.0.1:1'", 0o640, false),
        ("store = 'redis://:hunter2@127.0.0.1:1'", 0o600, false),
        ("store = 'redis://127.0.0.1:1'", 0o644, false),
    ] {
        let mut command = leasehold(&env, file, &[], &["config", "show"]);
        fs::set_permissions(env.path("c.toml"), fs::Permissions::from_mode(mode)).unwrap();
        let output = command.env_remove("LEASEHOLD_STORE").output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert_eq!(
            text(&output.stderr).contains("c.toml:1: the store has a password"),
            warns,
            "{mode:o} {output:?}"
        );
        assert_eq!(text(&output.stderr).lines().count(), usize::from(warns), "{output:?}");
        assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
    }
}

/// (file contents, expected error after the file name)
const INVALID_FILES: &[(&str, &str)] = &[
    ("\nstore = 'sqlite:jobs.db'", ":2: store: the path jobs.db of the lock database is relative"),
    ("stroe = 'memory:'", ":1: there is no setting stroe; the settings are store, run.ttl"),
    ("\n[run]\n\nttl = '10s'\ntl = '10s'", ":5: there is no setting run.tl;"),
    ("run = 3", ":1: run must be a section"),
    ("[runs]\nttl = '10s'", ":1: there is no setting runs;"),
    ("store = 5", ":1: store is an integer; expected something like store = \"redis"),
    ("[run]\nttl = 30", ":2: run.ttl is an integer; expected something like ttl = \"30s\""),
    ("[run]\nconflict-exit-code = '9'", ":2: run.conflict-exit-code is a string"),
    ("[run]\nlabel = ['a']", ":2: run.label is an array"),
    ("[run]\nmeta = { 'a=b' = 'c' }", ":2: run.meta is an unexpected table"),
    ("[run]\nmeta = { a = 1 }", ":2: run.meta is an unexpected table"),
    ("[run]\nttl = '30M'", ":2: run.ttl: \"30M\" is invalid: M means months"),
    ("[run]\nwait = 'never'", ":2: run.wait: \"never\" is invalid"),
    ("[run]\non-lost = \"no\\u001bpe\"", ":2: run.on-lost: \"no\\u{1b}pe\" is invalid"),
    ("[run]\nconflict-exit-code = 0", ":2: run.conflict-exit-code: \"0\" is invalid: every skipped run"),
    ("[run]\nconflict-exit-code = 256", ":2: run.conflict-exit-code: \"256\" is invalid"),
    ("store = 'redis://:hunter2@db:port'", ":1: store: "),
    ("store = 'http://:hunter2@db'", ":1: store: "),
    ("store = 'redis://:hunter2@db", ":1: "),
    ("store = 'memory:'\nstore = 'redis://:hunter2@db'", ":2: duplicate key"),
    ("[run]\nttl", ":2: "),
];

#[test]
fn invalid_file_is_reported_with_its_line_and_nothing_runs() {
    let env = TestEnv::new();
    for (file, expected) in INVALID_FILES {
        for arguments in [&["run", "x", "--", "touch", "ran"][..], &["ls"], &["doctor"], &["config", "show"]]
        {
            let output = leasehold(&env, file, &[], arguments).output().unwrap();
            let stderr = text(&output.stderr);
            assert_eq!(output.status.code(), Some(64), "{file}: {output:?}");
            let expected = format!("leasehold: {}{expected}", env.path("c.toml").display());
            assert!(stderr.starts_with(&expected) && stderr.lines().count() == 1, "{file}: {stderr}");
            assert!(!stderr.contains("hunter2") && !stderr.contains('\x1b'), "{stderr}");
        }
        for harmless in [&["completions", "bash"][..], &["man"], &["config", "path"], &["--help"]] {
            let output = leasehold(&env, file, &[], harmless).output().unwrap();
            assert_eq!(output.status.code(), Some(0), "{harmless:?}: {output:?}");
        }
    }
    assert!(!env.path("ran").exists() && !env.path("locks.db").exists(), "unexpected side effects");
}

#[test]
fn file_that_is_not_utf_8_is_rejected() {
    let env = TestEnv::new();
    let utf_16: Vec<u8> = "\u{feff}[run]\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for file in [&utf_16, &b"[run]\nlabel = 'f\xfcr alle'\n"[..]] {
        let output = leasehold(&env, file, &[], &["config", "show"]).output().unwrap();
        assert_eq!(output.status.code(), Some(64), "{output:?}");
        assert!(text(&output.stderr).contains("c.toml: the file is not in UTF-8; save it"), "{output:?}");
    }
}

#[test]
fn invalid_variable_is_reported_by_name() {
    let env = TestEnv::new();
    for (variable, expected) in [
        ("LEASEHOLD_TTL=30M", "LEASEHOLD_TTL: \"30M\" is invalid"),
        ("LEASEHOLD_TTL=", "LEASEHOLD_TTL is empty"),
        ("LEASEHOLD_META=a=b\nc", "LEASEHOLD_META: \"c\" is invalid: expected KEY=VALUE"),
        ("LEASEHOLD_ON_LOST=TERMINATE", "LEASEHOLD_ON_LOST: "),
        (
            "LEASEHOLD_CONFLICT_EXIT_CODE=+00",
            "LEASEHOLD_CONFLICT_EXIT_CODE: \"+00\" is invalid: every skipped run",
        ),
        ("LEASEHOLD_STORE=redis://:hunter2@db:port", "LEASEHOLD_STORE: "),
        (
            "LEASEHOLD_STORE=sqlite:jobs.db",
            "LEASEHOLD_STORE: the path jobs.db of the lock database is relative",
        ),
        ("LEASEHOLD_STORE=ring:?node=sqlite:jobs.db", "LEASEHOLD_STORE: the path jobs.db"),
        ("LEASEHOLD_STORE=sqlite:$HOME/jobs.db", "LEASEHOLD_STORE: there is a $ in the path"),
        ("LEASEHOLD_STORE=sqlite:~me/jobs.db", "LEASEHOLD_STORE: the path of a sqlite: URL starts with ~"),
        ("LEASEHOLD_CONFIG=", "LEASEHOLD_CONFIG is empty"),
        ("LEASEHOLD_CONFIG=/no/such/file", "/no/such/file: No such file"),
        ("LEASEHOLD_CONFIG=/", "/: Is a directory"),
    ] {
        let (name, value) = variable.split_once('=').unwrap();
        let mut command = env.leasehold(["run", "x", "--", "touch", "ran"]);
        let output = command.env(name, value).output().unwrap();
        assert_eq!(output.status.code(), Some(64), "{variable}: {output:?}");
        assert!(
            text(&output.stderr).starts_with(&format!("leasehold: {expected}")),
            "{variable}: {output:?}"
        );
        assert!(!text(&output.stderr).contains("hunter2"), "{output:?}");
    }
    assert!(!env.path("ran").exists() && !env.path("locks.db").exists(), "unexpected side effects");
    // A variable that a flag overrides is not validated.
    let mut command = env.leasehold(["run", "--ttl", "9s", "x", "--", "true"]);
    assert_eq!(command.env("LEASEHOLD_TTL", "30M").output().unwrap().status.code(), Some(0));
}

#[test]
fn conflict_between_a_flag_and_a_setting_names_the_source() {
    let env = TestEnv::new();
    let file = "[run]\nkill-after = '10s'\nwait = '1h'\n";
    let output = leasehold(&env, file, &[], &["run", "--ttl", "5s", "x", "--", "true"]).output().unwrap();
    assert_eq!(output.status.code(), Some(64), "{output:?}");
    let expected = format!("2s 500ms at most; --kill-after is set by {}:2\n", env.path("c.toml").display());
    assert!(text(&output.stderr).ends_with(&expected), "{output:?}");
    // These flags conflict with an explicit `--wait`, but override a configured one.
    for (flags, wait) in [("--nonblock", json!(0)), ("--wait=forever", Value::Null)] {
        let output = leasehold(&env, file, &[], &["run", "--explain", "--json", flags, "x", "--", "true"])
            .output()
            .unwrap();
        assert_eq!(json_of(&output)[0]["wait_ms"], wait);
    }
    // Settings under `run` do not apply to unrelated options of the same name.
    let arguments = ["wait", "x", "--token-above", "17", "-w", "1ms"];
    let output = leasehold(&env, "run.conflict-exit-code = 9\n", &[], &arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(124), "{output:?}");
}

#[test]
fn variables_set_by_an_outer_run_are_not_defaults_for_an_inner_one() {
    let env = TestEnv::new();
    let inner = [LEASEHOLD, "run", "--explain", "--json", "inner", "--", "true"];
    let outer =
        ["run", "--ttl", "7s", "--label", "l", "--meta", "a=b", "-w", "5s", "-k", "1s", "outer", "--"];
    let output = leasehold(&env, "", &[], &[&outer[..], &inner].concat()).output().unwrap();
    let plan = &json_of(&output)[0];
    assert_eq!(
        (&plan["ttl_ms"], &plan["wait_ms"], &plan["names"]),
        (&json!(30_000), &Value::Null, &json!(["inner"]))
    );
    let show = [LEASEHOLD, "config", "show", "--json"];
    let output = leasehold(&env, "", &["LEASEHOLD_WAIT=9s"], &[&outer[..], &show].concat()).output().unwrap();
    for shown in json_of(&output) {
        let from = match shown["setting"].as_str().unwrap() {
            // The user's own variables apply to both runs.
            "store" | "run.wait" => "environment",
            _ => "default",
        };
        assert_eq!(shown["from"], from, "{shown}");
    }
}

#[test]
fn file_is_located_by_flag_environment_or_home() {
    let env = TestEnv::new();
    let home = env.path("home");
    let xdg = env.path("xdg");
    for dir in [home.join(".config"), xdg.clone()] {
        fs::create_dir_all(dir.join("leasehold")).unwrap();
        let label = dir.file_name().unwrap().to_string_lossy().into_owned();
        fs::write(dir.join("leasehold/config.toml"), format!("[run]\nlabel = '{label}'\n")).unwrap();
    }
    for name in ["named", "flag"] {
        fs::write(env.path(name), format!("[run]\nlabel = '{name}'\n")).unwrap();
    }
    let named = env.path("named");
    for (flags, variables, label) in [
        (&[][..], &[("HOME", &home)][..], ".config"),
        (&[], &[("HOME", &home), ("XDG_CONFIG_HOME", &xdg)], "xdg"),
        (&[], &[("HOME", &home), ("XDG_CONFIG_HOME", &xdg), ("LEASEHOLD_CONFIG", &named)], "named"),
        (&["--config", "flag"], &[("HOME", &home), ("LEASEHOLD_CONFIG", &named)], "flag"),
    ] {
        let config = |verb| {
            let mut command = env.leasehold([flags, &["config", verb, "--json"]].concat());
            command.env_remove("LEASEHOLD_CONFIG").env_remove("XDG_CONFIG_HOME");
            json_of(&command.envs(variables.iter().copied()).output().unwrap())
        };
        let paths = config("path");
        assert_eq!(paths[0]["exists"], true);
        assert!(fs::read_to_string(env.path(paths[0]["path"].as_str().unwrap())).unwrap().contains(label));
        // Otherwise it would read the system's file too.
        if matches!(label, "named" | "flag") {
            let shown = config("show").into_iter().find(|shown| shown["setting"] == "run.label").unwrap();
            assert_eq!(shown["value"], label);
            assert!(shown["file"].as_str().unwrap().ends_with(label));
        }
        let last = paths.last().unwrap()["path"].as_str().unwrap();
        assert_eq!(last == "/etc/leasehold/config.toml", matches!(label, ".config" | "xdg"), "{paths:?}");
    }
    let output = env.run(["--config", "absent", "config", "path"]);
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), "absent  (not found)\n"));
    env.exits(64, ["--config", "absent", "ls"]);
}

#[test]
fn pipes_and_devices_are_rejected_as_configuration() {
    let env = TestEnv::new();
    for script in [
        "exec \"$0\" --config <(echo '[run]') run x -- touch ran",
        "LEASEHOLD_CONFIG=<(echo '[run]') exec \"$0\" run x -- touch ran",
        "echo '[run]' | LEASEHOLD_CONFIG=/dev/stdin exec \"$0\" run x -- touch ran",
        "mkfifo pipe; exec timeout 20 \"$0\" --config pipe run x -- touch ran",
        "exec \"$0\" --config /dev/zero run x -- touch ran",
    ] {
        let output = env.script("bash", script).output().unwrap();
        assert_eq!(output.status.code(), Some(64), "{script}: {output:?}");
        assert!(text(&output.stderr).contains(": not a regular file"), "{script}: {output:?}");
    }
    assert!(!env.path("ran").exists() && !env.path("locks.db").exists(), "unexpected side effects");
    // Symbolic links to a regular file or to `/dev/null` are accepted.
    fs::write(env.path("file"), "[run]\nttl = '10s'\n").unwrap();
    for (target, from) in [("file", "file"), ("/dev/null", "default")] {
        let _ = fs::remove_file(env.path("link"));
        std::os::unix::fs::symlink(target, env.path("link")).unwrap();
        let shown = json_of(&env.run(["--config", "link", "config", "show", "--json"]));
        let shown = shown.iter().find(|shown| shown["setting"] == "run.ttl").unwrap();
        assert_eq!(shown["from"], from);
    }
}

#[test]
fn acquire_gets_the_run_defaults_except_the_ttl_and_renew_gets_none() {
    let env = TestEnv::new();
    let file = "[run]\nttl = '2h'\nlabel = 'of the file'\n";
    for variables in [&[][..], &["LEASEHOLD_TTL=1h"]] {
        let refused = leasehold(&env, file, variables, &["acquire", "x"]).output().unwrap();
        assert_eq!(refused.status.code(), Some(64), "{refused:?}");
        assert!(text(&refused.stderr).contains("--ttl 30m") && env.is_free(), "{refused:?}");
    }
    let taken =
        json_of(&leasehold(&env, file, &[], &["acquire", "x", "--ttl", "10m", "--json"]).output().unwrap());
    assert_eq!(env.show()["holder"]["label"], "of the file");
    let handle = taken[0]["handle"].as_str().unwrap();
    let renewed = json_of(&leasehold(&env, file, &[], &["renew", handle, "--json"]).output().unwrap());
    let left = renewed[0]["remaining_ms"].as_u64().unwrap();
    assert!(left <= 600_000, "{renewed:?}");
}
