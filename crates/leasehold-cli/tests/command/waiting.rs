//! Waiting for a store that is down.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use leasehold_chaos::servers::RedisServer;

use crate::common::{LEASEHOLD, Place, text};

#[test]
fn explicit_wait_covers_a_store_that_is_down_at_the_start() {
    let (place, mut server) = (Place::new(), RedisServer::start());
    let store = server.url();
    server.kill9();
    for command in [&["run", "x", "--", "true"][..], &["acquire", "x"], &["hold", "x"]] {
        let output = place.run([&["--store", &store], command].concat());
        assert_eq!(output.status.code(), Some(125), "without --wait: {output:?}");
        assert!(!text(&output.stderr).contains("waiting"), "{output:?}");
        let wait = [&["--store", &store, command[0], "-w", "300ms"], &command[1..]].concat();
        let output = place.run(wait);
        assert_eq!(output.status.code(), Some(125), "{output:?}");
        assert!(text(&output.stderr).contains("waiting for the store"), "{output:?}");
    }
    let mut command = place.leasehold(["--store", &store, "run", "-w", "60s", "x", "--", "echo", "ran"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = String::new();
    BufReader::new(child.stderr.take().unwrap()).read_line(&mut said).unwrap();
    assert!(said.contains("waiting for the store"), "{said}");
    server.restart();
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), "ran\n"), "{output:?}");
}

#[test]
fn nested_run_of_the_same_lock_fails_at_once() {
    let place = Place::new();
    for inner in [
        &["run", "-w", "5s", "x", "--", "true"][..],
        &["hold", "-w", "5s", "x"],
        &["acquire", "-w", "5s", "x"],
    ] {
        let output = place.run([&["run", "x", "--", LEASEHOLD], inner].concat());
        assert_eq!(output.status.code(), Some(125), "{output:?}");
        let said = text(&output.stderr);
        assert!(said.contains("x is held by the run that started this command"), "{said}");
    }
    let other = place.run(["run", "x", "--", LEASEHOLD, "run", "y", "--", "echo", "ran"]);
    assert_eq!((other.status.code(), text(&other.stdout)), (Some(0), "ran\n"), "{other:?}");
}
