//! The read-only subcommands: `ls`, `show`, `check`, `wait` and `doctor`.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::process::Command;

use rustix::process::Signal;

use crate::common;
use crate::common::{LEASEHOLD, Place, text};

#[test]
fn ls_and_show_report_the_holder() {
    let place = Place::new();
    assert_eq!(text(&place.run(["ls"]).stdout), format!("no Leasehold locks found in {}\n", place.url()));
    assert_eq!(text(&place.run(["ls", "--json"]).stdout), "");
    let flags = &["--label", "nightly\x1b[31m", "--meta", "ticket=42", "--ttl", "100s"];
    let running = place.start(flags, "echo $LEASEHOLD_TOKEN $LEASEHOLD_OWNER; exec sleep 100");
    let first = running.first.clone();
    let (token, owner) = first.split_once(' ').unwrap();

    let list = place.run(["ls", "-l"]);
    let lines: Vec<&str> = text(&list.stdout).lines().collect();
    let [heading, line] = lines[..] else { panic!("{lines:?}") };
    assert_eq!(heading.split_whitespace().next(), Some("NAME"));
    assert_eq!(heading.find("TOKEN"), line.find(token), "{lines:?}");
    assert_eq!(heading.find("LABEL"), line.find("nightly\\u{1b}[31m"), "{lines:?}");
    assert!(line.contains(&format!(":{}", running.pid())), "{line}");

    let json: serde_json::Value = serde_json::from_slice(&place.run(["ls", "--json", "x"]).stdout).unwrap();
    assert_eq!((&json["name"], &json["held"]), (&"x".into(), &true.into()));
    assert_eq!(json["holder"]["token"].to_string(), token);
    assert_eq!(json["holder"]["pid"], running.pid());
    assert_eq!(text(&place.run(["ls", "--json", "other"]).stdout), "");

    let show = place.run(["show", "x"]);
    for part in ["held", token, owner, "nightly\\u{1b}[31m", "ticket=42"] {
        assert!(text(&show.stdout).contains(part), "{part}: {}", text(&show.stdout));
    }
    assert!(!text(&show.stdout).contains('\x1b'));
    running.signal(Signal::TERM);
    running.end();
    let free = text(&place.run(["show", "x"]).stdout).to_owned();
    assert!(free.contains("free") && free.contains(token), "{free}");
    assert_eq!(place.run(["show", ""]).status.code(), Some(64));
}

#[test]
fn owner_is_shown_and_the_command_still_gets_its_claim_id() {
    let place = Place::new();
    let running = place.start(&["--owner", "nightly 17"], "echo $LEASEHOLD_OWNER; exec sleep 100");
    let holder = &place.show()["holder"];
    assert_eq!((&holder["owner"], &holder["claim"]), (&"nightly 17".into(), &running.first.clone().into()));
    let show = place.run(["show", "x", "y"]);
    let process = format!("holder      nightly 17\nprocess     {}:", holder["host"].as_str().unwrap());
    assert!(text(&show.stdout).contains(&process), "{}", text(&show.stdout));
    assert!(
        text(&show.stdout)
            .contains(&format!("\n\nname        y\nstore       {}\nstate       free\n", place.url())),
        "{}",
        text(&show.stdout)
    );
    for names in [&[][..], &["x"]] {
        let graph = place.run([&["show", "--graph"], names].concat());
        assert_eq!(text(&graph.stdout), "nobody waits\n");
        let graph = place.run([&["show", "--graph", "--json"], names].concat());
        assert_eq!(text(&graph.stdout), "{\"edges\":[],\"nodes\":[]}\n");
    }
    running.signal(Signal::TERM);
    running.end();
    for wrong in [
        &["show"][..],
        &["run", "--owner", "", "x", "--", "true"],
        &["run", "--owner", "a\nb", "x", "--", "true"],
    ] {
        assert_eq!(place.run(wrong).status.code(), Some(64), "{wrong:?}");
    }
}

#[test]
fn relative_home_is_rejected() {
    let place = Place::new();
    let mut command = place.leasehold(["ls"]);
    let output = command.env_remove("LEASEHOLD_STORE").env("HOME", "here").output().unwrap();
    assert_eq!(output.status.code(), Some(125), "{output:?}");
    assert!(text(&output.stderr).contains("HOME"), "{output:?}");
    assert!(!place.path("here").exists());
}

#[test]
fn c1_and_bidi_controls_in_a_label_are_escaped() {
    let place = Place::new();
    let running = place.start(&["--label", "a\u{9b}31m\u{202e}b"], "echo; exec sleep 100");
    for arguments in [&["ls"][..], &["ls", "--json"], &["show", "x"], &["show", "--json", "x"]] {
        let output = place.run(arguments);
        assert!(!text(&output.stdout).contains(['\u{9b}', '\u{202e}']), "{arguments:?}");
    }
    let busy = place.run(["run", "--json", "-n", "x", "--", "true"]);
    assert!(!text(&busy.stderr).contains(['\u{9b}', '\u{202e}']));
    assert_eq!(place.show()["holder"]["label"], "a\u{9b}31m\u{202e}b");
    running.signal(Signal::TERM);
    running.end();
}

#[test]
fn ls_returns_all_pages_and_shows_binary_names_in_hex() {
    use std::os::unix::ffi::OsStrExt as _;
    let place = Place::new();
    let url = place.url();
    let locks = leasehold::blocking::connect(&url).unwrap();
    let held: Vec<_> = (0..1203).map(|n| locks.mutex(format!("n{n:04}")).lock().unwrap()).collect();
    let strange = locks.mutex(b"z\xff\n").lock().unwrap();
    let list = place.run(["ls", "--json", "n"]);
    let names: Vec<String> = text(&list.stdout)
        .lines()
        .map(|line| {
            serde_json::from_str::<serde_json::Value>(line).unwrap()["name"].as_str().unwrap().to_owned()
        })
        .collect();
    assert_eq!(names, (0..1203).map(|n| format!("n{n:04}")).collect::<Vec<_>>());
    let list =
        place.run([std::ffi::OsStr::new("ls"), "--json".as_ref(), std::ffi::OsStr::from_bytes(b"z\xff")]);
    let json: serde_json::Value = serde_json::from_slice(&list.stdout).unwrap();
    assert_eq!((&json["name"], &json["name_hex"]), (&"z\\xff\\u{a}".into(), &"7aff0a".into()));
    drop((held, strange));
}

#[test]
fn doctor_reports_whether_locks_work() {
    let place = Place::new();
    let output = place.run(["doctor"]);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(text(&output.stdout).contains("As it should be"), "{}", text(&output.stdout));
    for line in text(&place.run(["doctor", "--json"]).stdout).lines() {
        let finding: serde_json::Value = serde_json::from_str(line).unwrap();
        assert!(
            finding["check"].is_string() && finding["severity"].is_string() && finding["meaning"].is_string()
        );
    }
    for store in ["sqlite:/proc/none/x.db", "redis://me:s3cr3t@127.0.0.1:1/", "nonsense:"] {
        let output = place.run(["--store", store, "doctor"]);
        assert_eq!(output.status.code(), Some(1), "{store}");
        assert!(text(&output.stdout).contains("Locks do not work"), "{store}");
        assert!(!text(&output.stdout).contains("s3cr3t"), "{store}");
    }
}

#[test]
fn help_completions_and_manual_list_every_run_option() {
    let options = [
        "--nonblock",
        "--wait",
        "--conflict-exit-code",
        "--ttl",
        "--kill-after",
        "--hold-at-least",
        "--on-lost",
        "--label",
        "--owner",
        "--meta",
        "--quiet-if-busy",
        "--status-fd",
        "--json",
        "--store",
        "-n",
        "-w",
        "-E",
        "-k",
        "-c",
    ];
    let say = |arguments: &[&str]| {
        let output = Command::new(LEASEHOLD).args(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let help = say(&["run", "--help"]);
    for part in options.into_iter().chain(["Exit codes:", "Examples:", "LEASEHOLD_LOST_FD", "123"]) {
        assert!(help.contains(part), "{part}");
    }
    assert!(say(&["--help"]).contains("Examples:"));
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = say(&["completions", shell]);
        assert!(script.contains("hold-at-least") && script.contains("doctor"), "{shell}");
    }
    assert!(say(&["man"]).contains(".TH leasehold 1"));
    let folder = tempfile::tempdir().unwrap();
    say(&["man", folder.path().to_str().unwrap()]);
    let page = fs::read_to_string(folder.path().join("leasehold-run.1")).unwrap().replace('\\', "");
    for option in options {
        assert!(page.contains(option), "{option}");
    }
    for page in ["leasehold.1", "leasehold-ls.1", "leasehold-show.1", "leasehold-doctor.1"] {
        assert!(folder.path().join(page).exists(), "{page}");
    }
}

#[test]
fn check_reports_whether_a_token_is_the_newest() {
    let place = Place::new();
    let check = |token: u64| place.run(["check", "x", "--token", &token.to_string()]);
    let unknown = check(1);
    assert_eq!(unknown.status.code(), Some(1), "{unknown:?}");
    assert!(text(&unknown.stdout).contains("does not know the last token of x"), "{unknown:?}");
    let running = place.start(&[], "echo $LEASEHOLD_TOKEN; exec sleep 100");
    let first: u64 = running.first.parse().unwrap();
    for (token, code, words) in [
        (first, 0, format!("holds x with token {first}")),
        (first - 1, 1, format!("is old: {first} was granted since")),
        (first + 1, 1, format!("was never granted: the newest is {first}")),
    ] {
        let output = check(token);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(text(&output.stdout).contains(&words), "{output:?}");
    }
    running.signal(Signal::TERM);
    running.end();
    let over = check(first);
    assert_eq!(over.status.code(), Some(0));
    assert!(text(&over.stdout).contains("which nobody holds now"), "{over:?}");
    // In a script, `check` blocks a late write.
    let script = "leasehold check x --token $OLD && echo written";
    let late = place.start(&[], "echo $LEASEHOLD_TOKEN; exec sleep 100");
    let folder = std::path::Path::new(LEASEHOLD).parent().unwrap();
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).env("PATH", path).env("LEASEHOLD_STORE", place.url());
    let output = shell.env("OLD", first.to_string()).output().unwrap();
    assert!(!text(&output.stdout).contains("written"), "{output:?}");
    let json = place.run(["check", "x", "--json", "--token", &late.first]);
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!((&json["newest"], &json["held"]), (&true.into(), &true.into()));
    assert_eq!(json["token"].to_string(), late.first);
    late.signal(Signal::TERM);
    late.end();
    for wrong in [&["check", "x"][..], &["check", "x", "--token", "-1"], &["check", "", "--token", "1"]] {
        assert_eq!(place.run(wrong).status.code(), Some(64), "{wrong:?}");
    }
}

#[test]
fn reserved_tokens_do_not_count_as_later_grants() {
    let place = Place::new();
    let locks = leasehold::blocking::connect(&place.url()).unwrap();
    // Hand-offs within a process reserve a block of tokens.
    let mutex = locks.mutex("x").fairness(leasehold::Fairness::LocalFirst { max: 100 });
    let guard = mutex.lock().unwrap();
    let token = guard.fencing_token().to_string();
    let check = place.run(["check", "x", "--token", &token]);
    assert_eq!(check.status.code(), Some(1), "{check:?}");
    assert!(text(&check.stdout).contains("does not know which is in use"), "{check:?}");
    let wait = place.run(["wait", "x", "--token-above", &token, "-w", "100ms"]);
    assert_eq!(wait.status.code(), Some(124), "{wait:?}");
    guard.unlock().unwrap();
}

#[test]
fn wait_returns_when_its_condition_is_met() {
    let place = Place::new();
    assert_eq!(text(&place.run(["wait", "x", "--free"]).stdout), "x is free\n");
    let flags = &["--owner", "unit 7"];
    let running = place.start(flags, "echo $LEASEHOLD_TOKEN $LEASEHOLD_OWNER $$; exec sleep 100");
    let [token, claim, _] = running.first.split(' ').collect::<Vec<_>>()[..] else { panic!() };
    let holder = &place.show()["holder"];
    let process = format!("{}:{}", holder["host"].as_str().unwrap(), holder["pid"]);
    for who in ["unit 7", claim, holder["host"].as_str().unwrap(), &process] {
        let output = place.run(["wait", "x", "--held-by", who, "-w", "20s"]);
        assert_eq!(output.status.code(), Some(0), "{who}: {output:?}");
        assert_eq!(text(&output.stdout), format!("x is held by unit 7 with token {token}\n"));
    }
    // The time limit applies to all three conditions.
    for until in [&["--free"][..], &["--held-by", "unit 8"], &["--token-above", token]] {
        let output = place.run([&["wait", "x", "-w", "100ms"], until].concat());
        assert_eq!(output.status.code(), Some(124), "{until:?}: {output:?}");
        let output = place.run([&["wait", "x", "--json", "-E", "9", "-w", "1ms"], until].concat());
        assert_eq!(output.status.code(), Some(9));
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!((&json["reached"], &json["held"]), (&false.into(), &true.into()));
    }
    let mut free = place.leasehold(["wait", "x", "--free"]);
    let mut free = free.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut newer = place.leasehold(["wait", "x", "--token-above", token]);
    let mut newer = newer.stdout(std::process::Stdio::piped()).spawn().unwrap();
    running.signal(Signal::TERM);
    running.end();
    assert_eq!(free.wait().unwrap().code(), Some(0));
    assert_eq!(newer.try_wait().unwrap(), None, "there has been no newer grant");
    let next = place.start(&[], "echo $LEASEHOLD_TOKEN; exec sleep 100");
    assert_eq!(newer.wait().unwrap().code(), Some(0));
    next.signal(Signal::TERM);
    next.end();
    for wrong in [&["wait", "x"][..], &["wait", "x", "--free", "--token-above", "1"], &["wait", "", "--free"]]
    {
        assert_eq!(place.run(wrong).status.code(), Some(64), "{wrong:?}");
    }
}

#[test]
fn wait_survives_an_outage_but_check_fails() {
    let mut server = leasehold_chaos::servers::RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    let holding = place.start(&["--ttl", "60s"], "echo; exec sleep 100");
    let mut waiting = place.leasehold(["wait", "x", "--free"]);
    let waiting = waiting.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
    let mut waiting = waiting.spawn().unwrap();
    // Only inspecting a lock reads the length of its queue.
    let looks = || server.cli(&["INFO", "commandstats"]).contains("cmdstat_zcard");
    common::eventually("the command polls", looks);
    server.kill9();
    let mut said = String::new();
    let mut errors = std::io::BufReader::new(waiting.stderr.take().unwrap());
    std::io::BufRead::read_line(&mut errors, &mut said).unwrap();
    assert!(said.contains("still waiting"), "{said}");
    assert_eq!(place.run(["check", "x", "--token", "1"]).status.code(), Some(125));
    assert_eq!(
        place.run(["wait", "x", "--free"]).status.code(),
        Some(125),
        "the first look must be answered"
    );
    // The server restarts without its data, so the lock is free.
    server.restart();
    assert_eq!(waiting.wait().unwrap().code(), Some(0));
    holding.signal(Signal::KILL);
    holding.end();
}

#[test]
fn values_that_consul_lacks_are_shown_as_unknown() {
    let agent = leasehold_chaos::consul::ConsulAgent::start();
    let place = Place { store: Some(agent.url()), ..Place::new() };
    let running = place.start(&["--ttl", "30s"], "echo $LEASEHOLD_TOKEN; exec sleep 100");
    let mut waiting = place.leasehold(["run", "-w", "60s", "x", "--", "true"]);
    let mut waiting = waiting.stderr(std::process::Stdio::piped()).spawn().unwrap();
    let mut said = String::new();
    let mut errors = std::io::BufReader::new(waiting.stderr.take().unwrap());
    std::io::BufRead::read_line(&mut errors, &mut said).unwrap();
    assert!(said.contains("waiting for x"), "{said}");
    let list = place.run(["ls", "-l"]);
    let row: Vec<_> = text(&list.stdout).lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!((row[0], row[2], row[5]), ("x", &*running.first, "-"), "{row:?}");
    let shown = place.run(["show", "x"]);
    for line in ["waiting     unknown\n", "left        unknown\n"] {
        assert!(text(&shown.stdout).contains(line), "{line}: {}", text(&shown.stdout));
    }
    assert_eq!(place.show()["waiters"], serde_json::Value::Null);
    running.signal(Signal::TERM);
    running.end();
    assert_eq!(waiting.wait().unwrap().code(), Some(0));
}
