//! Features for shell scripts: surviving services, detached holds, and clean-up after a cancelled job.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;

use rustix::process::Signal;

use crate::common::{Place, eventually, is_alive, pid_in, send, text};

const SERVICE: &str = "setsid sleep 100 > /dev/null 2>&1 & echo $!";

#[test]
fn run_dies_of_the_interrupt_that_killed_its_command() {
    let place = Place::new();
    for (script, signal, code) in [
        ("kill -INT $$", Some(2), None),
        ("kill -QUIT $$", Some(3), None),
        ("exit 130", None, Some(130)),
        ("kill $$", None, Some(143)),
    ] {
        let status = place.run(["run", "x", "-c", script]).status;
        assert_eq!((status.signal(), status.code(), status.core_dumped()), (signal, code, false), "{script}");
    }
    place.expect("unshare -r --pid --fork --mount-proc $L run x -c 'kill -INT $$'", 130, "");
}

#[test]
fn leave_running_spares_a_service_unless_the_command_was_stopped() {
    let place = Place::new();
    let running = place.start(&["--leave-running"], &format!("{SERVICE}; exit 3"));
    let service = pid_in(&running.first);
    assert_eq!(running.end(), (Some(3), String::new(), String::new()));
    assert!(is_alive(service) && place.is_free());
    send(service, Signal::KILL);
    for is_lost in [false, true] {
        let running =
            place.start(&["--leave-running", "--ttl", "6s"], &format!("trap 'exit 0' TERM; {SERVICE}; wait"));
        let service = pid_in(&running.first);
        if is_lost {
            place.steal();
        } else {
            running.signal(Signal::TERM);
        }
        assert_eq!(running.end().0, Some(if is_lost { 123 } else { 0 }));
        assert!(!is_alive(service));
    }
}

#[test]
fn detached_hold_keeps_the_lock_until_the_script_ends() {
    let place = Place::new();
    let hold = "line=$($L hold x --parent $$ --detach 2>&1 3>&1) || exit";
    place.expect(
        &format!("{hold}; echo ${{line%%[[:space:]]*}}; $L hold -n x --parent $$ --detach; echo $?"),
        0,
        "x\n124\n",
    );
    eventually("the lock is released", || place.is_free());
    place.expect(&format!("LEASEHOLD_STORE=sqlite:$PWD; {hold}; echo unlocked"), 125, "");
    place.expect("$L hold x --parent $$ --detach --quiet-if-busy", 64, "");
    assert_eq!(place.run(["hold", "--detach", "--quiet", "x"]).status.code(), Some(64));
}

#[test]
fn interrupted_detached_hold_leaves_the_queue() {
    let place = Place::new();
    assert!(place.run(["acquire", "--quiet", "x", "--ttl", "5m"]).status.success());
    let mut command = place.leasehold(["hold", "x", "--detach", "--parent", &std::process::id().to_string()]);
    let mut waiting = command.stderr(Stdio::null()).spawn().unwrap();
    place.await_line(1);
    send(waiting.id().cast_signed(), Signal::INT);
    assert_eq!(waiting.wait().unwrap().signal(), Some(2));
    place.await_line(0);
}

#[test]
fn break_by_owner_spares_every_other_holder() {
    let place = Place::new();
    let of =
        |owner| place.run(["break", "x", "--expect-owner", owner, "--reason", "cancelled", "--delay", "0"]);
    assert_eq!(of("job-1").status.code(), Some(1));
    assert!(place.run(["acquire", "x", "--ttl", "5m", "--owner", "job-12"]).status.success());
    let other = of("job-1");
    assert!(other.status.code() == Some(1) && text(&other.stdout).contains("held by job-12"), "{other:?}");
    assert!(!place.is_free() && of("job-12").status.success() && place.is_free());
}

#[test]
fn manual_pages_have_the_usual_sections() {
    let script = "$L man . && ! grep EXTRA *.1 && grep -hcE '^.SH \"?(EXIT STATUS|ENVIRONMENT|EXAMPLES)' leasehold.1 leasehold-run.1";
    Place::new().expect(script, 0, "3\n3\n");
}
