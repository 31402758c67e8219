//! Output to full or closed pipes.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs::File;
use std::io::{PipeReader, PipeWriter, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::process::Signal;

use crate::common;
use crate::common::{Place, Running, eventually, is_alive, pid_in, text};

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
    let place = Place::new();
    let (_unread, stderr) = full();
    let mut command = place.leasehold(["run", "--ttl", "2s", "x", "-c", "echo $$; exec sleep 1000"]);
    let running = Running::start({
        command.stdout(Stdio::piped()).stderr(stderr);
        command
    });
    let pid = pid_in(&running.first);
    place.steal();
    assert_eq!(running.end().0, Some(123));
    assert!(!is_alive(pid));

    // The message about a leftover process would block before the release.
    let (_unread, stderr) = full();
    let script = "setsid sleep 1000 > /dev/null 2>&1 & exit 6";
    let mut command = place.leasehold(["run", "-k", "100ms", "x", "-c", script]);
    let mut running = command.stdout(Stdio::null()).stderr(stderr).spawn().unwrap();
    drop(command);
    assert_eq!(running.wait().unwrap().code(), Some(6));
    assert!(place.is_free());
}

#[test]
fn blocked_stderr_does_not_delay_renewals() {
    let server = leasehold_chaos::servers::RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    let (_unread, stderr) = full();
    let shell = "exec \"$0\" run --ttl 20s --status-fd 5 x -c 'echo ready; until grep -q held events; do sleep 0.05; done' 5> events";
    let mut command = common::own_session();
    command.args(["sh", "-c", shell, common::LEASEHOLD]).current_dir(place.folder.path());
    command.env("LEASEHOLD_STORE", place.url()).stdout(Stdio::piped()).stderr(stderr);
    let running = Running::start(command);
    let told = |what: &str| place.await_file("events").contains(what);
    eventually("the command starts", || told("started"));
    server.pause();
    // This warning blocks, but the next renewal must still reach the guardian.
    eventually("the failed renewal is reported", || told("unsure"));
    server.resume();
    assert_eq!(running.end().0, Some(0));
    assert!(told("released") && !told("\"event\":\"lost\""));
}

#[test]
fn command_blocked_on_its_pipe_is_stopped_when_the_lock_is_lost() {
    let place = Place::new();
    let (unread, stdout) = std::io::pipe().unwrap();
    let script = "echo $$ > pid; exec cat /dev/zero";
    let mut command = place.leasehold(["run", "--ttl", "2s", "x", "-c", script]);
    let mut running = command.stdout(stdout).stderr(Stdio::null()).spawn().unwrap();
    drop(command);
    let pid = pid_in(&place.await_file("pid"));
    // Wait until the command is blocked in a write.
    eventually("the pipe is full", || {
        std::fs::read_to_string(format!("/proc/{pid}/syscall")).is_ok_and(|call| !call.contains("running"))
            && common::state(pid) == Some('S')
    });
    place.steal();
    assert_eq!(running.wait().unwrap().code(), Some(123));
    assert!(!is_alive(pid));
    drop(unread);
}

#[test]
fn closed_stdout_is_not_an_error() {
    let place = Place::new();
    let locks = leasehold::blocking::connect(&place.url()).unwrap();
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
        let mut command = place.leasehold(arguments);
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
    let place = Place::new();
    let closed = || {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        writer
    };
    for flags in [&["--status-fd", "1"][..], &["--json"]] {
        let arguments =
            [&["run"], flags, &["x", "-c", "sleep 1000 > /dev/null 2>&1 & echo > ran; exit 4"]].concat();
        let mut command = place.leasehold(arguments);
        let status = command.stdout(closed()).stderr(closed()).status().unwrap();
        assert_eq!(status.code(), Some(4), "{flags:?}");
        assert!(place.is_free());
        std::fs::remove_file(place.path("ran")).unwrap();
    }
    // The command itself dies of SIGPIPE as usual.
    let mut command = place.leasehold(["run", "x", "--", "yes"]);
    assert_eq!(command.stdout(closed()).stderr(Stdio::null()).status().unwrap().code(), Some(128 + 13));
    // `hold` keeps the lock without a reader.
    let mut command = place.leasehold(["hold", "x"]);
    let mut holding =
        command.stdout(closed()).stderr(File::create(place.path("said")).unwrap()).spawn().unwrap();
    drop(command);
    eventually("the lock is held", || !place.is_free());
    common::send(i32::try_from(holding.id()).unwrap(), Signal::TERM);
    assert_eq!(holding.wait().unwrap().code(), Some(0));
    assert_eq!(std::fs::read_to_string(place.path("said")).unwrap(), "");
}

#[test]
fn closed_stdout_does_not_change_the_exit_code() {
    let place = Place::new();
    let handle = |name: &str| {
        let taken = place.run(["acquire", name, "--ttl", "10m"]);
        assert_eq!(taken.status.code(), Some(0), "{taken:?}");
        text(&taken.stdout).trim().split('\t').nth(2).unwrap().to_owned()
    };
    let lost = handle("x");
    place.steal();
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
        let mut command = place.leasehold(arguments);
        assert_eq!(
            command.stdout(stdout).stderr(Stdio::null()).status().unwrap().code(),
            Some(code),
            "{arguments:?}"
        );
    }
}

#[test]
fn unwritable_stderr_does_not_change_the_exit_code() {
    let place = Place::new();
    let script = place.path("odd");
    std::fs::write(&script, "#!/no/such/interpreter\n").unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    let full = || File::options().write(true).open("/dev/full").unwrap();
    for (program, code) in [("./odd", 127), ("/no/such/file", 127), ("/etc/passwd", 126)] {
        let mut command = place.leasehold(["run", "x", "--", program]);
        assert_eq!(command.stderr(full()).status().unwrap().code(), Some(code), "{program}");
    }
}
