//! A process that is short of file descriptors gets an error or working locks, never locks without renewal.

use std::fs::File;
use std::process::Stdio;
use std::time::Duration;

use leasehold::{ErrorKind, Status};
use pollster::block_on;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::common::{ms, this_test};
use crate::support::own_process::{self};

const LEFT: &str = "LEASEHOLD_TEST_DESCRIPTORS_LEFT";
const TTL: Duration = ms(1500);
/// More than connecting needs.
const MAX_DESCRIPTORS: u64 = 12;

const KEPT: i32 = 40;
const REJECTED: i32 = 41;

/// Holds a lock with only `left` descriptors available, and returns the outcome as an exit code.
fn hold_with_descriptors(left: u64) -> i32 {
    use std::os::fd::AsRawFd;
    // The free numbers need not be consecutive, because the tests may inherit descriptors.
    let free: Vec<_> = (0..=left).map(|_| File::open("/dev/null").unwrap()).collect();
    let first_too_many = u64::try_from(free.last().unwrap().as_raw_fd()).unwrap();
    drop(free);
    let limit = Rlimit { current: Some(first_too_many), ..getrlimit(Resource::Nofile) };
    setrlimit(Resource::Nofile, limit).unwrap();
    let locks = match block_on(leasehold::connect("memory:")) {
        Ok(locks) => locks,
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            return REJECTED;
        }
    };
    let guard = block_on(locks.mutex("a").ttl(TTL).lock()).unwrap();
    #[expect(clippy::disallowed_methods, reason = "the library's timers are under test")]
    std::thread::sleep(2 * TTL);
    assert_ne!(guard.status(), Status::Lost, "with {left} descriptors left");
    drop(guard);
    block_on(locks.close());
    KEPT
}

#[test]
fn connect_fails_without_enough_descriptors_to_renew() {
    if let Some(left) = std::env::var_os(LEFT) {
        std::process::exit(hold_with_descriptors(left.to_str().unwrap().parse().unwrap()));
    }
    let children = (0..MAX_DESCRIPTORS).map(|left| {
        let mut command = own_process::rerun(this_test!());
        command.env(LEFT, left.to_string());
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    });
    let children: Vec<_> = children.collect();
    let mut codes = Vec::new();
    for child in children {
        let output = child.wait_with_output().unwrap();
        // Tokio panics for lack of descriptors. This way, that is shown only if the test fails.
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        codes.push(output.status.code());
    }
    let first_kept = codes.iter().position(|code| *code == Some(KEPT)).expect("no limit was sufficient");
    assert!(first_kept > 2, "connecting needs some descriptors: {codes:?}");
    let (rejected, kept) = codes.split_at(first_kept);
    assert!(rejected.iter().all(|code| *code == Some(REJECTED)), "{codes:?}");
    assert!(kept.iter().all(|code| *code == Some(KEPT)), "{codes:?}");
}
