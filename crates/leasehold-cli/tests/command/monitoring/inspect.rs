//! The read-only subcommands: `ls`, `show`, `check`, `wait` and `doctor`.

use std::process::Command;

use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{LEASEHOLD, TestEnv, closed_port, eventually, expect_line, parse_json, text};

#[test]
fn ls_and_show_report_the_holder() {
    let env = TestEnv::new();
    assert_eq!(text(&env.run(["ls"]).stdout), format!("no Leasehold locks found in {}\n", env.url()));
    assert_eq!(text(&env.run(["ls", "--json"]).stdout), "");
    let flags = &["--label", "nightly\x1b[31m", "--meta", "ticket=42", "--ttl", "100s"];
    let running = env.start(flags, "echo $LEASEHOLD_TOKEN $LEASEHOLD_OWNER; exec sleep 100");
    let first = running.first_line.clone();
    let (token, owner) = first.split_once(' ').unwrap();

    let list = env.run(["ls", "-l"]);
    let lines: Vec<&str> = text(&list.stdout).lines().collect();
    let [heading, line] = lines[..] else { panic!("{lines:?}") };
    assert_eq!(heading.split_whitespace().next(), Some("NAME"));
    assert_eq!(heading.find("TOKEN"), line.find(token), "{lines:?}");
    assert_eq!(heading.find("LABEL"), line.find("nightly\\u{1b}[31m"), "{lines:?}");
    assert!(line.contains(&format!(":{}", running.pid())), "{line}");

    let json = parse_json(&env.run(["ls", "--json", "x"]).stdout);
    assert_eq!((&json["name"], &json["held"]), (&"x".into(), &true.into()));
    assert_eq!(json["holder"]["token"].to_string(), token);
    assert_eq!(json["holder"]["pid"], running.pid());
    assert_eq!(text(&env.run(["ls", "--json", "other"]).stdout), "");

    let show = env.run(["show", "x"]);
    for part in ["held", token, owner, "nightly\\u{1b}[31m", "ticket=42"] {
        assert!(text(&show.stdout).contains(part), "{part}: {}", text(&show.stdout));
    }
    assert!(!text(&show.stdout).contains('\x1b'));
    running.terminate();
    let free = text(&env.run(["show", "x"]).stdout).to_owned();
    assert!(free.contains("free") && free.contains(token), "{free}");
    env.exits(64, ["show", ""]);
}

#[test]
fn owner_is_shown_and_the_command_still_gets_its_claim_id() {
    let env = TestEnv::new();
    let running = env.start(&["--owner", "nightly 17"], "echo $LEASEHOLD_OWNER; exec sleep 100");
    let holder = &env.show()["holder"];
    assert_eq!(
        (&holder["owner"], &holder["claim"]),
        (&"nightly 17".into(), &running.first_line.clone().into())
    );
    let show = env.run(["show", "x", "y"]);
    let process = format!("holder      nightly 17\nprocess     {}:", holder["host"].as_str().unwrap());
    assert!(text(&show.stdout).contains(&process), "{}", text(&show.stdout));
    assert!(
        text(&show.stdout)
            .contains(&format!("\n\nname        y\nstore       {}\nstate       free\n", env.url())),
        "{}",
        text(&show.stdout)
    );
    for names in [&[][..], &["x"]] {
        let graph = env.run([&["show", "--graph"], names].concat());
        assert_eq!(text(&graph.stdout), "no waiters\n");
        let graph = env.run([&["show", "--graph", "--json"], names].concat());
        assert_eq!(text(&graph.stdout), "{\"edges\":[],\"nodes\":[]}\n");
    }
    running.terminate();
    for invalid in [
        &["show"][..],
        &["run", "--owner", "", "x", "--", "true"],
        &["run", "--owner", "a\nb", "x", "--", "true"],
    ] {
        env.exits(64, invalid);
    }
}

#[test]
fn relative_home_is_rejected() {
    let env = TestEnv::new();
    let mut command = env.leasehold(["ls"]);
    let output = command.env_remove("LEASEHOLD_STORE").env("HOME", "here").output().unwrap();
    assert_eq!(output.status.code(), Some(125), "{output:?}");
    assert!(text(&output.stderr).contains("HOME"), "{output:?}");
    assert!(!env.path("here").exists());
}

#[test]
fn c1_and_bidi_controls_in_a_label_are_escaped() {
    let env = TestEnv::new();
    let running = env.start(&["--label", "a\u{9b}31m\u{202e}b"], "echo; exec sleep 100");
    for arguments in [&["ls"][..], &["ls", "--json"], &["show", "x"], &["show", "--json", "x"]] {
        let output = env.run(arguments);
        assert!(!text(&output.stdout).contains(['\u{9b}', '\u{202e}']), "{arguments:?}");
    }
    let busy = env.run(["run", "--json", "-n", "x", "--", "true"]);
    assert!(!text(&busy.stderr).contains(['\u{9b}', '\u{202e}']));
    assert_eq!(env.show()["holder"]["label"], "a\u{9b}31m\u{202e}b");
    running.terminate();
}

#[test]
fn ls_returns_all_pages_and_shows_binary_names_in_hex() {
    use std::os::unix::ffi::OsStrExt as _;
    let env = TestEnv::new();
    let url = env.url();
    let locks = leasehold::blocking::connect(&url).unwrap();
    let held: Vec<_> = (0..1203).map(|n| locks.mutex(format!("n{n:04}")).lock().unwrap()).collect();
    let strange = locks.mutex(b"z\xff\n").lock().unwrap();
    let list = env.run(["ls", "--json", "n"]);
    let names: Vec<String> = text(&list.stdout)
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap()["name"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(names, (0..1203).map(|n| format!("n{n:04}")).collect::<Vec<_>>());
    let list =
        env.run([std::ffi::OsStr::new("ls"), "--json".as_ref(), std::ffi::OsStr::from_bytes(b"z\xff")]);
    let json = parse_json(&list.stdout);
    assert_eq!((&json["name"], &json["name_hex"]), (&"z\\xff\\u{a}".into(), &"7aff0a".into()));
    drop((held, strange));
}

#[test]
fn doctor_reports_whether_locks_work() {
    let env = TestEnv::new();
    let output = env.exits(0, ["doctor"]);
    assert!(text(&output.stdout).contains("Passed"), "{}", text(&output.stdout));
    for line in text(&env.run(["doctor", "--json"]).stdout).lines() {
        let finding: Value = serde_json::from_str(line).unwrap();
        assert!(
            finding["check"].is_string() && finding["severity"].is_string() && finding["meaning"].is_string()
        );
    }
    for store in
        ["sqlite:/proc/none/x.db", &format!("redis://me:s3cr3t@127.0.0.1:{}/", closed_port()), "nonsense:"]
    {
        let output = env.exits(1, ["--store", store, "doctor"]);
        assert!(text(&output.stdout).contains("Locks do not work"), "{store}");
        assert!(!text(&output.stdout).contains("s3cr3t"), "{store}");
    }
}

#[test]
fn check_reports_whether_a_token_is_the_newest() {
    let env = TestEnv::new();
    let check = |token: u64| env.run(["check", "x", "--token", &token.to_string()]);
    let unknown = check(1);
    assert_eq!(unknown.status.code(), Some(1), "{unknown:?}");
    assert!(text(&unknown.stdout).contains("does not know the last token of x"), "{unknown:?}");
    let running = env.start(&[], "echo $LEASEHOLD_TOKEN; exec sleep 100");
    let first: u64 = running.first_line.parse().unwrap();
    for (token, code, words) in [
        (first, 0, format!("holds x with token {first}")),
        (first - 1, 1, format!("is stale: {first} has since been granted")),
        (first + 1, 1, format!("was never granted: the newest is {first}")),
    ] {
        let output = check(token);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(text(&output.stdout).contains(&words), "{output:?}");
    }
    running.terminate();
    let over = check(first);
    assert_eq!(over.status.code(), Some(0));
    assert!(text(&over.stdout).contains("which nobody holds now"), "{over:?}");
    // In a script, `check` blocks a late write.
    let script = "leasehold check x --token $OLD && echo written";
    let late = env.start(&[], "echo $LEASEHOLD_TOKEN; exec sleep 100");
    let dir = std::path::Path::new(LEASEHOLD).parent().unwrap();
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).env("PATH", path).env("LEASEHOLD_STORE", env.url());
    let output = shell.env("LEASEHOLD_CONFIG", "/dev/null").env("OLD", first.to_string()).output().unwrap();
    assert!(!text(&output.stdout).contains("written"), "{output:?}");
    let json = env.run(["check", "x", "--json", "--token", &late.first_line]);
    let json = parse_json(&json.stdout);
    assert_eq!((&json["newest"], &json["held"]), (&true.into(), &true.into()));
    assert_eq!(json["token"].to_string(), late.first_line);
    late.terminate();
    for invalid in [&["check", "x"][..], &["check", "x", "--token", "-1"], &["check", "", "--token", "1"]] {
        env.exits(64, invalid);
    }
}

#[test]
fn reserved_tokens_do_not_count_as_later_grants() {
    let env = TestEnv::new();
    let locks = leasehold::blocking::connect(&env.url()).unwrap();
    // Hand-offs within a process reserve a block of tokens.
    let mutex = locks.mutex("x").fairness(leasehold::Fairness::LocalFirst { max: 100 });
    let guard = mutex.lock().unwrap();
    let token = guard.fencing_token().to_string();
    let check = env.exits(1, ["check", "x", "--token", &token]);
    assert!(text(&check.stdout).contains("does not know which is in use"), "{check:?}");
    env.exits(124, ["wait", "x", "--token-above", &token, "-w", "100ms"]);
    guard.unlock().unwrap();
}

#[test]
fn wait_returns_when_its_condition_is_met() {
    let env = TestEnv::new();
    assert_eq!(text(&env.run(["wait", "x", "--free"]).stdout), "x is free\n");
    let flags = &["--owner", "unit 7"];
    let running = env.start(flags, "echo $LEASEHOLD_TOKEN $LEASEHOLD_OWNER $$; exec sleep 100");
    let [token, claim, _] = running.first_line.split(' ').collect::<Vec<_>>()[..] else { panic!() };
    let holder = &env.show()["holder"];
    let process = format!("{}:{}", holder["host"].as_str().unwrap(), holder["pid"]);
    for who in ["unit 7", claim, holder["host"].as_str().unwrap(), &process] {
        let output = env.exits(0, ["wait", "x", "--held-by", who, "-w", "20s"]);
        assert_eq!(text(&output.stdout), format!("x is held by unit 7 with token {token}\n"));
    }
    // The time limit applies to all three conditions.
    for until in [&["--free"][..], &["--held-by", "unit 8"], &["--token-above", token]] {
        env.exits(124, [&["wait", "x", "-w", "100ms"], until].concat());
        let output = env.exits(9, [&["wait", "x", "--json", "-E", "9", "-w", "1ms"], until].concat());
        let json = parse_json(&output.stdout);
        assert_eq!((&json["reached"], &json["held"]), (&false.into(), &true.into()));
    }
    let mut free = env.spawn(["wait", "x", "--free"]);
    let mut newer = env.spawn(["wait", "x", "--token-above", token]);
    running.terminate();
    assert_eq!(free.wait().unwrap().code(), Some(0));
    assert_eq!(newer.try_wait().unwrap(), None, "there has been no newer grant");
    let next = env.start(&[], "echo $LEASEHOLD_TOKEN; exec sleep 100");
    assert_eq!(newer.wait().unwrap().code(), Some(0));
    next.terminate();
    for invalid in
        [&["wait", "x"][..], &["wait", "x", "--free", "--token-above", "1"], &["wait", "", "--free"]]
    {
        env.exits(64, invalid);
    }
}

#[test]
#[ignore = "needs redis"]
fn wait_survives_an_outage_but_check_fails() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let holding = env.start(&["--ttl", "60s"], "echo; exec sleep 100");
    let mut waiting = env.spawn(["wait", "x", "--free"]);
    // Only inspecting a lock reads the length of its queue.
    let polls = || {
        let stats = server.cli(&["INFO", "commandstats"]);
        stats.lines().find(|line| line.starts_with("cmdstat_zcard")).map(String::from)
    };
    // An outage is an error until the first read has its reply.
    for _ in 0..3 {
        let before = polls();
        eventually("the command polls", || polls() != before);
    }
    server.kill9();
    // A live holder would reclaim its lock after the restart.
    holding.signal(Signal::KILL);
    holding.finish();
    expect_line(&mut waiting, "still waiting");
    env.exits(125, ["check", "x", "--token", "1"]);
    env.exits(125, ["wait", "x", "--free"]);
    // The server restarts without its data, so the lock is free.
    server.restart();
    assert_eq!(waiting.wait().unwrap().code(), Some(0));
}

#[test]
#[ignore = "needs consul"]
fn values_that_consul_lacks_are_shown_as_unknown() {
    let agent = leasehold_chaos::consul::ConsulAgent::start();
    let env = TestEnv::with_store(agent.url());
    let running = env.start(&["--ttl", "30s"], "echo $LEASEHOLD_TOKEN; exec sleep 100");
    let mut waiting = env.spawn(["run", "-w", "60s", "x", "--", "true"]);
    expect_line(&mut waiting, "waiting for x");
    let list = env.run(["ls", "-l"]);
    let row: Vec<_> = text(&list.stdout).lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!((row[0], row[2], row[5]), ("x", &*running.first_line, "-"), "{row:?}");
    let shown = env.run(["show", "x"]);
    for line in ["waiting     unknown\n", "left        unknown\n"] {
        assert!(text(&shown.stdout).contains(line), "{line}: {}", text(&shown.stdout));
    }
    assert_eq!(env.show()["waiters"], Value::Null);
    running.terminate();
    assert_eq!(waiting.wait().unwrap().code(), Some(0));
}
