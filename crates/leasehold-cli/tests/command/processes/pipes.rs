//! Output to full or closed pipes.

use std::fs::File;
use std::io::{PipeReader, PipeWriter, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command, Stdio};

use leasehold_chaos::servers::RedisServer;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::process::Signal;

use crate::common::{Running, TestEnv, eventually, is_alive, parse_pid, send, shell_code, state, text};

/// A full pipe, on which any write blocks.
fn full() -> (PipeReader, PipeWriter) {
    let (reader, writer) = std::io::pipe().unwrap();
    let flags = fcntl_getfl(&writer).unwrap();
    fcntl_setfl(&writer, flags | OFlags::NONBLOCK).unwrap();
    for size in [4096, 1] {
        while rustix::io::write(&writer, &vec![b'x'; size]).is_ok() {}
    }
    fcntl_setfl(&writer, flags).unwrap();
    (reader, writer)
}

#[test]
fn blocked_stderr_does_not_keep_the_lock() {
    // The message about the loss would block.
    let env = TestEnv::new();
    let (_unread, stderr) = full();
    let mut command = env.leasehold(["run", "--ttl", "10s", "x", "-c", "echo $$; exec sleep 1000"]);
    let running = Running::start({
        command.stdout(Stdio::piped()).stderr(stderr);
        command
    });
    let pid = parse_pid(&running.first_line);
    env.remove_lock();
    assert_eq!(running.finish().0, Some(123));
    assert!(!is_alive(pid));

    // The message about a leftover process would block before the release.
    let (_unread, stderr) = full();
    // On macOS, a daemon would escape.
    let detach = if cfg!(leasehold_posix) { "" } else { "setsid" };
    let script = &format!("{detach} sleep 1000 > /dev/null 2>&1 & exit 6");
    let mut command = env.leasehold(["run", "-k", "100ms", "x", "-c", script]);
    let mut running = command.stdout(Stdio::null()).stderr(stderr).spawn().unwrap();
    drop(command);
    assert_eq!(running.wait().unwrap().code(), Some(6));
    assert!(env.is_free());
}

/// Starts `leasehold` with both outputs blocked, and waits until it has the lock `x`.
fn holding_with_blocked_output(env: &TestEnv, arguments: &[&str]) -> (Child, PipeReader) {
    let (unread, output) = full();
    let mut command = env.leasehold(arguments);
    command.stdin(Stdio::piped()).stdout(output.try_clone().unwrap()).stderr(output);
    let child = command.spawn().unwrap();
    eventually("the lock is held", || !env.show()["holder"].is_null());
    (child, unread)
}

fn exit_code(mut child: Child) -> Option<i32> {
    eventually("the process exits", || child.try_wait().unwrap().is_some());
    shell_code(child.wait().unwrap())
}

#[test]
fn blocked_output_does_not_keep_the_lock_after_a_signal() {
    for (verb, code) in [("hold", 0), ("acquire", 128 + 15)] {
        let env = TestEnv::new();
        let (child, _unread) = holding_with_blocked_output(&env, &[verb, "x", "--ttl", "10m", "--json"]);
        send(child.id().cast_signed(), Signal::TERM);
        // `hold` also exits with the signal's code if the signal precedes the store's reply.
        assert!([Some(code), Some(128 + 15)].contains(&exit_code(child)), "{verb}");
        assert!(env.is_free(), "{verb}");
    }
}

#[test]
fn hold_with_blocked_output_releases_when_its_caller_is_gone() {
    let env = TestEnv::new();
    let mut parent = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let pid = parent.id().to_string();
    for flags in [&["--stdin"][..], &["--parent", &pid]] {
        let (mut child, _unread) =
            holding_with_blocked_output(&env, &[&["hold", "x", "--ttl", "10s"], flags].concat());
        env.await_renewals(1);
        if flags == ["--stdin"] {
            drop(child.stdin.take());
        } else {
            // This closes its input.
            parent.wait().unwrap();
        }
        assert_eq!(exit_code(child), Some(0), "{flags:?}");
        assert!(env.is_free(), "{flags:?}");
    }
    parent.wait().unwrap();
}

#[test]
#[ignore = "needs redis"]
fn blocked_stderr_does_not_delay_renewals() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let (_unread, stderr) = full();
    let shell = "exec \"$0\" run --ttl 20s --status-fd 5 x -c 'echo ready; until grep -q held events; do sleep 0.05; done' 5> events";
    let mut command = env.script("sh", shell);
    command.stdout(Stdio::piped()).stderr(stderr);
    let running = Running::start(command);
    let has_event = |what: &str| env.await_file("events").contains(what);
    eventually("the command starts", || has_event("started"));
    server.pause();
    // This warning blocks, but the next renewal must still reach the guardian.
    eventually("the failed renewal is reported", || has_event("unsure"));
    server.resume();
    assert_eq!(running.finish().0, Some(0));
    assert!(has_event("released") && !has_event("\"event\":\"lost\""));
}

#[test]
fn command_blocked_on_its_pipe_is_stopped_when_the_lock_is_lost() {
    let env = TestEnv::new();
    let (unread, stdout) = std::io::pipe().unwrap();
    let script = "echo $$ > pid; exec cat /dev/zero";
    let mut command = env.leasehold(["run", "--ttl", "10s", "x", "-c", script]);
    let mut running = command.stdout(stdout).stderr(Stdio::null()).spawn().unwrap();
    drop(command);
    let pid = parse_pid(&env.await_file("pid"));
    // Wait until the command is blocked in a write.
    eventually("the pipe is full", || {
        std::fs::read_to_string(format!("/proc/{pid}/syscall")).is_ok_and(|call| !call.contains("running"))
            && state(pid) == Some('S')
    });
    env.remove_lock();
    assert_eq!(running.wait().unwrap().code(), Some(123));
    assert!(!is_alive(pid));
    drop(unread);
}

#[test]
fn closed_stdout_is_not_an_error() {
    let env = TestEnv::new();
    let locks = leasehold::blocking::connect(&env.url()).unwrap();
    // More than fits into a pipe.
    let held = locks.all((0..600).map(|n| format!("{n:0>200}"))).lock().unwrap();
    for arguments in [
        &["ls"][..],
        &["ls", "--json"],
        &["show", "x"],
        &["show", "--json", "x"],
        &["show", "--graph", "--json"],
        &["wait", "x", "--free", "--json"],
        &["doctor", "--json"],
        &["config", "show", "--json"],
        &["completions", "bash"],
        &["man"],
        &["run", "--explain", "--json", "x", "--", "true"],
    ] {
        let (mut reader, stdout) = std::io::pipe().unwrap();
        let mut command = env.leasehold(arguments);
        let child = command.stdout(stdout).stderr(Stdio::piped()).spawn().unwrap();
        drop(command);
        if arguments[0] == "ls" {
            let mut first = [0; 100];
            reader.read_exact(&mut first).unwrap();
        }
        drop(reader);
        let output = child.wait_with_output().unwrap();
        assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), ""), "{arguments:?}");
    }
    drop(held);
}

#[test]
fn closed_event_and_message_pipes_do_not_affect_the_lock() {
    let env = TestEnv::new();
    let closed = || {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        writer
    };
    for flags in [&["--status-fd", "1"][..], &["--json"]] {
        let arguments =
            [&["run"], flags, &["x", "-c", "sleep 1000 > /dev/null 2>&1 & echo > ran; exit 4"]].concat();
        let mut command = env.leasehold(arguments);
        let status = command.stdout(closed()).stderr(closed()).status().unwrap();
        assert_eq!(status.code(), Some(4), "{flags:?}");
        assert!(env.is_free());
        std::fs::remove_file(env.path("ran")).unwrap();
    }
    // The command itself dies of SIGPIPE as usual.
    let mut command = env.leasehold(["run", "x", "--", "yes"]);
    assert_eq!(command.stdout(closed()).stderr(Stdio::null()).status().unwrap().code(), Some(128 + 13));
    // `hold` keeps the lock without a reader.
    let mut command = env.leasehold(["hold", "x"]);
    let mut holding =
        command.stdout(closed()).stderr(File::create(env.path("said")).unwrap()).spawn().unwrap();
    drop(command);
    eventually("the lock is held", || !env.is_free());
    send(holding.id().cast_signed(), Signal::TERM);
    assert_eq!(holding.wait().unwrap().code(), Some(0));
    assert_eq!(std::fs::read_to_string(env.path("said")).unwrap(), "");
}

#[test]
fn closed_stdout_does_not_change_the_exit_code() {
    let env = TestEnv::new();
    let handle = |name: &str| {
        let taken = env.exits(0, ["acquire", name, "--ttl", "10m"]);
        text(&taken.stdout).trim().split('\t').nth(2).unwrap().to_owned()
    };
    let lost = handle("x");
    env.remove_lock();
    let _held = handle("held");
    for (arguments, code) in [
        (&["break", "free", "--expect-token", "1", "--reason", "why"][..], 1),
        (&["break", "held", "--expect-token", "1", "--reason", "why", "--json"], 1),
        (&["ask", "held", "--why", "why", "-w", "1ms"], 124),
        (&["ask", "held", "--why", "why", "-w", "1ms", "-E", "9", "--json"], 9),
        (&["wait", "held", "--free", "-w", "1ms"], 124),
        (&["check", "held", "--token", "1"], 1),
        (&["renew", &lost, "--json"], 123),
        (&["release", &lost, "--json"], 123),
    ] {
        let (reader, stdout) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = env.leasehold(arguments);
        assert_eq!(
            command.stdout(stdout).stderr(Stdio::null()).status().unwrap().code(),
            Some(code),
            "{arguments:?}"
        );
    }
}

#[test]
fn unwritable_stderr_does_not_change_the_exit_code() {
    let env = TestEnv::new();
    let script = env.path("odd");
    std::fs::write(&script, "#!/no/such/interpreter\n").unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    let full = || File::options().write(true).open("/dev/full").unwrap();
    for (program, code) in [("./odd", 127), ("/no/such/file", 127), ("/etc/passwd", 126)] {
        let mut command = env.leasehold(["run", "x", "--", program]);
        assert_eq!(command.stderr(full()).status().unwrap().code(), Some(code), "{program}");
    }
}

#[test]
fn blocked_event_pipe_does_not_block_the_run() {
    let env = TestEnv::new();
    let (_unread, writer) = full();
    let mut command = env.leasehold(["run", "--status-fd", "1", "x", "-c", "echo > ran; exit 4"]);
    let mut running = command.stdout(writer).spawn().unwrap();
    drop(command);
    eventually("the command starts", || env.path("ran").exists());
    assert_eq!(running.wait().unwrap().code(), Some(4));
    assert!(env.is_free());
}
