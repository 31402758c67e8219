//! `leasehold run`: options, environment, standard streams, signals and events.
#![allow(clippy::disallowed_methods, reason = "these tests use real time")]

use std::ffi::OsStr;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::common::{
    CLOSE_INHERITED, LEASEHOLD, Running, TestEnv, children, closed_port, event_names, events, eventually,
    is_alive, json_lines, parse_json, parse_pid, send, state, text,
};

/// A hand-off grants an initial lease of only 30 s.
#[test]
fn run_that_waited_gets_a_lease_long_enough_for_kill_after() {
    let env = TestEnv::new();
    let mut holder = env.launch_with_stdin(["run", "held", "--", "sh", "-c", "echo ready; cat"]);
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| env.run(["run", "--ttl", "5m", "-k", "1m", "held", "--", "true"]));
        while !text(&env.run(["show", "--json", "held"]).stdout).contains("\"waiters\":1") {}
        drop(holder.child.stdin.take());
        let output = waiter.join().unwrap();
        assert_eq!(output.status.code(), Some(0), "{output:?}");
    });
    assert_eq!(holder.finish().0, Some(0));
}

#[test]
fn runs_never_overlap() {
    let env = TestEnv::new();
    fs::write(env.path("counter"), "0").unwrap();
    let script =
        "mkdir inside || exit 1; n=$(cat counter); sleep 0.01; echo $((n + 1)) > counter; rmdir inside";
    std::thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                for _ in 0..4 {
                    env.exits(0, ["run", "x", "-c", script]);
                }
            });
        }
    });
    assert_eq!(fs::read_to_string(env.path("counter")).unwrap().trim(), "24");
}

#[test]
fn command_gets_its_lock_in_the_environment_and_tokens_grow() {
    let env = TestEnv::new();
    let script = "echo $LEASEHOLD_NAME $LEASEHOLD_TOKEN $LEASEHOLD_OWNER $LEASEHOLD_TTL_MS $LEASEHOLD_LOST_FD \
                  $LEASEHOLD_STORE; test -p /dev/fd/$LEASEHOLD_LOST_FD";
    let mut last = 0;
    for _ in 0..3 {
        let output = env.exits(0, ["run", "--ttl", "7s", "x", "-c", script]);
        let words: Vec<&str> = text(&output.stdout).split_whitespace().collect();
        let [name, token, owner, ttl, lost, store] = words[..] else { panic!("{words:?}") };
        assert_eq!((name, ttl, store), ("x", "7000", env.url().as_str()));
        assert!(leasehold::store::ClaimId::parse(owner).is_some(), "{owner}");
        assert!(lost.parse::<u32>().unwrap() > 2);
        let token: u64 = token.parse().unwrap();
        assert!(token > last, "{token} after {last}");
        last = token;
    }
    for bad in [std::ffi::OsStr::new(""), std::os::unix::ffi::OsStrExt::from_bytes(b"sqlite:\xff")] {
        let mut command = env.leasehold(["run", "x", "--", "touch", "ran"]);
        let output = command.env("LEASEHOLD_STORE", bad).output().unwrap();
        assert_eq!(output.status.code(), Some(64), "{output:?}");
        assert!(text(&output.stderr).contains("LEASEHOLD_STORE is"), "{output:?}");
    }
    assert!(!env.path("ran").exists());
    let mut without =
        env.leasehold(["--store", &env.url(), "run", "x", "-c", "echo ${LEASEHOLD_STORE-unset}"]);
    assert_eq!(text(&without.env_remove("LEASEHOLD_STORE").output().unwrap().stdout), "unset\n");
}

#[test]
fn several_locks_appear_one_per_line_in_the_environment() {
    let env = TestEnv::new();
    let script = "echo \"$LEASEHOLD_NAMES\"; echo \"$LEASEHOLD_TOKENS\"; echo \"$LEASEHOLD_OWNERS\"; \
                  echo ${LEASEHOLD_NAME-none} ${LEASEHOLD_TOKEN-none} ${LEASEHOLD_OWNER-none}";
    let command = env.leasehold(["run", "z", "x", "z", "-c", script]);
    // Nested in another run, whose variables must not leak through.
    let output = env.exits(
        0,
        ["run", "outer", "--"]
            .map(OsStr::new)
            .into_iter()
            .chain([command.get_program()])
            .chain(command.get_args()),
    );
    let lines: Vec<&str> = text(&output.stdout).lines().collect();
    let [z, x, token_of_z, token_of_x, owner_of_z, owner_of_x, single] = lines[..] else {
        panic!("{lines:?}")
    };
    assert_eq!((z, x, single), ("z", "x", "none none none"));
    assert_ne!(token_of_z.parse::<u64>().unwrap(), token_of_x.parse::<u64>().unwrap());
    assert!(
        [owner_of_z, owner_of_x].iter().all(|owner| leasehold::store::ClaimId::parse(owner).is_some()),
        "{lines:?}"
    );
    let shown = env.show_lock("z");
    assert_eq!((shown["held"].as_bool(), env.is_free()), (Some(false), true));
}

#[test]
fn one_lost_lock_of_several_stops_the_command() {
    let env = TestEnv::new();
    let mut command = env.leasehold(["run", "--ttl", "10s", "--status-fd", "2", "a", "x", "z", "-c"]);
    command.arg("echo ready; exec sleep 1000").stdout(Stdio::piped()).stderr(Stdio::piped());
    let running = Running::start(command);
    env.remove_lock();
    let stderr = running.exits(123);
    assert!(stderr.contains("the lock x is lost"), "{stderr}");
    let reported =
        |event: &str| stderr.lines().filter(|line| line.contains(&format!("\"event\":\"{event}\""))).count();
    assert_eq!((reported("acquired"), reported("lost"), reported("released")), (3, 1, 3), "{stderr}");
    assert!(stderr.contains("\"name\":\"x\",\"names\":[\"a\",\"x\",\"z\"]"), "{stderr}");
    for name in ["a", "z"] {
        let shown = env.show_lock(name);
        assert_eq!(shown["held"], false, "{name}");
    }
}

#[test]
fn stdin_and_stdout_belong_to_the_command() {
    let env = TestEnv::new();
    let mut command = env.leasehold(["run", "x", "--", "sh", "-c", "exec cat; exit 9"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"through").unwrap();
    assert_eq!(child.wait_with_output().unwrap().stdout, b"through");

    // When the command closes stdout the reader sees EOF, although runner and guardian are still alive.
    let mut command = env.leasehold(["run", "x", "-c", "echo said; exec >&-; cat > /dev/null"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut message = String::new();
    child.stdout.take().unwrap().read_to_string(&mut message).unwrap();
    assert_eq!(message, "said\n");
    assert!(child.try_wait().unwrap().is_none());
    drop(child.stdin.take());
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

#[test]
fn signals_reach_the_command() {
    let env = TestEnv::new();
    for (name, signal) in [
        ("HUP", Signal::HUP),
        ("INT", Signal::INT),
        ("QUIT", Signal::QUIT),
        ("TERM", Signal::TERM),
        ("USR1", Signal::USR1),
        ("USR2", Signal::USR2),
        ("WINCH", Signal::WINCH),
    ] {
        let script =
            format!("trap 'echo got {name}; exit 5' {name}; echo ready; while :; do sleep 0.02; done");
        let running = env.start(&[], &script);
        running.signal(signal);
        let (code, out, _) = running.finish();
        assert_eq!((code, out.trim()), (Some(5), format!("got {name}").as_str()));
    }
    let running = env.start(&[], "echo ready; exec sleep 100");
    assert_eq!(running.terminate().0, Some(143));
}

#[test]
fn stopped_command_can_be_terminated() {
    let env = TestEnv::new();
    let running = env.start(&[], "echo $$; exec sleep 100");
    let command = parse_pid(&running.first_line);
    send(command, Signal::STOP);
    eventually("the command is stopped", || state(command) == Some('T'));
    assert_eq!(running.terminate().0, Some(143));
}

#[test]
fn ignored_signal_stays_ignored_in_the_command() {
    let env = TestEnv::new();
    let script = "trap '' HUP; exec \"$0\" run x -c 'kill -HUP $$; echo alive'";
    assert_eq!(text(&env.script("sh", script).output().unwrap().stdout), "alive\n");
}

#[test]
fn stopped_command_keeps_its_lease() {
    let env = TestEnv::new();
    assert!(std::process::Command::new("mkfifo").arg(env.path("go")).status().unwrap().success());
    let running = env.start(&["--ttl", "2s"], "echo $$; read go < go");
    let command = parse_pid(&running.first_line);
    running.signal(Signal::TSTP);
    eventually("the command is stopped", || state(command) == Some('T'));
    // For longer than a lease.
    env.await_renewals(12);
    assert_eq!(env.show()["held"], true);
    assert_eq!(state(command), Some('T'));
    running.signal(Signal::CONT);
    fs::write(env.path("go"), "go\n").unwrap();
    assert_eq!(running.finish().0, Some(0));
}

#[test]
fn signal_interrupts_the_wait_for_the_lock() {
    let env = TestEnv::new();
    let holder = env.start(&[], "echo ready; exec sleep 100");
    let mut waiter = env.spawn(["run", "x", "--", "touch", "ran"]);
    let mut message = [0; 32];
    waiter.stderr.as_mut().unwrap().read_exact(&mut message).unwrap();
    assert!(text(&message).starts_with("leasehold: waiting for x, held b"), "{}", text(&message));
    send(waiter.id().cast_signed(), Signal::INT);
    assert_eq!(waiter.wait().unwrap().signal(), Some(2));
    holder.terminate();
    assert!(env.is_free() && !env.path("ran").exists());
}

#[test]
fn hold_at_least_keeps_others_out_after_a_fast_command() {
    let env = TestEnv::new();
    let started = Instant::now();
    let running = env.start(&["--hold-at-least", "900ms"], "echo $$");
    assert_eq!(running.finish().0, Some(0));
    assert!(started.elapsed() >= Duration::from_millis(900));
    assert!(env.is_free());

    let running = env.start(&["--hold-at-least", "100s"], "echo $$");
    let command = parse_pid(&running.first_line);
    eventually("the command has ended", || !is_alive(command));
    eventually("the guardian has exited", || children(running.pid()).is_empty());
    env.exits(124, ["run", "-n", "x", "--", "true"]);
    assert_eq!(running.terminate().0, Some(143));
    assert!(env.is_free());
}

#[test]
fn events_cover_successful_and_busy_runs() {
    let env = TestEnv::new();
    let shell = "\"$0\" run --status-fd 5 --label why --meta k=v x -c 'echo $LEASEHOLD_TOKEN' 5> events";
    let output = env.script("sh", shell).output().unwrap();
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), ""));
    let reported = events(&env.path("events"));
    assert_eq!(event_names(&reported), ["acquired", "started", "exited", "released"]);
    assert_eq!(reported[0]["token"].to_string(), text(&output.stdout).trim());
    assert_eq!((&reported[2]["code"], &reported[2]["lost"]), (&0.into(), &false.into()));
    assert_eq!(reported[3]["answer"], "released");

    let holder = env.start(&["--label", "why", "--meta", "k=v"], "echo ready; exec sleep 100");
    let output = env.run(["run", "--json", "-w", "50ms", "x", "--", "true"]);
    let reported = json_lines(&output.stderr);
    assert_eq!(event_names(&reported), ["waiting", "busy"]);
    for event in reported {
        assert_eq!((&event["holder"]["label"], &event["holder"]["meta"]["k"]), (&"why".into(), &"v".into()));
        assert!(event["holder"]["token"].is_u64());
    }
    holder.terminate();
}

#[test]
fn store_url_does_not_leak_into_errors_or_child_processes() {
    let env = TestEnv::new();
    let output = env.exits(
        125,
        ["--store", &format!("redis://me:s3cr3t@127.0.0.1:{}/", closed_port()), "run", "x", "--", "true"],
    );
    assert!(!text(&output.stderr).contains("s3cr3t"), "{}", text(&output.stderr));

    let url = format!("sqlite:{}", env.path("s3cr3t.db").display());
    let mut command = env.leasehold(["--store", &url, "run", "x", "-c", "echo ready; exec sleep 100"]);
    command.env_remove("LEASEHOLD_STORE").stdout(Stdio::piped());
    let running = Running::start(command);
    let guardian = running.guardian();
    for pid in children(guardian).into_iter().chain([guardian]) {
        for list in ["cmdline", "environ"] {
            let seen = fs::read(format!("/proc/{pid}/{list}")).unwrap();
            assert!(!String::from_utf8_lossy(&seen).contains("s3cr3t"), "{list} of {pid}");
        }
    }
    running.terminate();
}

#[test]
fn explain_prints_the_plan_and_does_nothing() {
    let env = TestEnv::new();
    let flags = ["run", "--explain", "x", "y", "--ttl", "20s", "-w", "1m", "--on-lost", "INT", "-k", "2s"];
    let output =
        env.exits(0, flags.iter().copied().chain(["--hold-at-least", "5s", "--", "touch", "made\x1b"]));
    let message = text(&output.stdout);
    for line in [
        format!("store     {}", env.url()),
        "locks     x, y".into(),
        "wait      for 1m, then exit code 124".into(),
        "lease     20s, renewed every 2s".into(),
        "on loss   the command gets INT, 3s before the lease ends at the latest, and is killed 2s later; exit code 123".into(),
        "crash     others wait up to 20s, plus the store's own delay".into(),
        "hold      5s at least, even if the command ends sooner".into(),
        "command   touch made\\u{1b}".into(),
    ] {
        assert!(message.contains(&format!("{line}\n")), "{line}: {message}");
    }
    assert!(!env.path("made\x1b").exists() && !env.path("locks.db").exists(), "unexpected side effects");
    let secret = [
        "--store",
        &format!("redis://user:hunter2@127.0.0.1:{}", closed_port()),
        "run",
        "--explain",
        "--json",
        "x",
        "-n",
        "--",
        "no-such",
    ];
    let output = env.exits(0, secret);
    assert!(!text(&output.stdout).contains("hunter2"), "{output:?}");
    let json = parse_json(&output.stdout);
    assert_eq!(
        (&json["ttl_ms"], &json["wait_ms"], &json["on_lost"]),
        (&30_000.into(), &0.into(), &"TERM".into())
    );
    for invalid in [
        &["--store", "what://", "run", "--explain", "x", "--", "true"][..],
        &["run", "--explain", "-k", "1m", "x", "--", "true"],
    ] {
        env.exits(64, invalid);
    }
}

#[test]
fn unopened_status_fd_is_rejected() {
    let env = TestEnv::new();
    let closed = format!("{CLOSE_INHERITED}; exec \"$@\"");
    for number in (3..=20).chain([0]) {
        let arguments = [LEASEHOLD, "run", "--status-fd", &number.to_string(), "x", "--", "touch", "ran"];
        let output = env.script("bash", &closed).args(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(64), "{number}: {output:?}");
        assert!(text(&output.stderr).contains("--status-fd"), "{number}: {output:?}");
    }
    assert!(!env.path("ran").exists() && env.is_free());
}
