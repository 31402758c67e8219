//! Gives each permit a number that no other holder has, for `run --numbered`.
//!
//! Number `i` of `NAME` is the mutex `NAME:permit:i`, held and released with the permit. There are as many
//! numbers as permits, so one is free for each, except while a former holder's is being released or expires.

use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::store::Name;
use leasehold::{Error, ErrorKind, Guard, GuardSet, Locks, Mode, Status};

use super::grace::Deadline;
use super::reporter::Reporter;
use super::request::LockRequest;

/// Each number below a free one costs a request.
const MAX_NUMBERS: u32 = 1_000;
const SEPARATOR: &str = ":permit:";
/// Even a run that does not wait allows this long for a release in flight.
const MIN_WAIT: Duration = Duration::from_secs(1);
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);

fn name_of(lock: &Name, number: u32) -> Vec<u8> {
    [lock.as_bytes(), format!("{SEPARATOR}{number}").as_bytes()].concat()
}

/// The error is a usage message.
pub(crate) fn check(lock: &LockRequest) -> Result<(), String> {
    match (lock.mode, &lock.names[..]) {
        (Mode::Permit { of, .. }, _) if of > MAX_NUMBERS => {
            Err(format!("--numbered allows at most --permits {MAX_NUMBERS}"))
        }
        (Mode::Permit { of, .. }, [name]) => Name::new(name_of(name, of - 1))
            .map(drop)
            .map_err(|_| format!("the name is too long for --numbered, which appends {SEPARATOR}{}", of - 1)),
        (Mode::Permit { .. }, _) => Err("--numbered takes exactly one lock".into()),
        _ => Err("--numbered needs --permits N, and then gives a number from 0 to N-1".into()),
    }
}

/// Adds the lowest free numbers to the guard of the permits. Returns false if too few are free by `deadline`,
/// or if the guard is lost.
pub(super) async fn take(
    locks: &Locks,
    lock: &LockRequest,
    guard: &mut GuardSet,
    reporter: &Reporter,
    deadline: &Deadline,
) -> Result<bool, Error> {
    let (Mode::Permit { count, of }, [name]) = (lock.mode, &lock.names[..]) else { return Ok(true) };
    let mut report_at = clock::now().plus(MIN_WAIT);
    let (mut taken, mut pause, soonest) = (0, MIN_PAUSE, report_at);
    let mut has_reported_grace = false;
    loop {
        for number in 0..of {
            let mutex = locks.mutex(name_of(name, number)).options(lock.options.clone());
            let mut tried = mutex.try_lock().await;
            if let Some(refusal) = tried.as_ref().err().filter(|error| error.grace_left().is_some()) {
                if !std::mem::replace(&mut has_reported_grace, true) {
                    reporter.waiting_for_store(refusal);
                }
                tried = mutex.options(deadline.postponing(lock.options.clone())).try_lock().await;
            }
            match tried {
                Ok(number) => {
                    guard.push(number);
                    taken += 1;
                }
                Err(error) if error.kind() == ErrorKind::Busy => {}
                Err(error) if lock.outlasts(&error) && clock::now() < soonest.max(deadline.at()) => break,
                Err(error) => return Err(error),
            }
            if taken == count {
                return Ok(guard.status() != Status::Lost);
            }
        }
        if clock::now() >= soonest.max(deadline.at()) || guard.status() == Status::Lost {
            return Ok(false);
        }
        if clock::now() >= report_at {
            report_at = Instant::FAR;
            reporter.progress(&format!("waiting for a number of {name}: a former holder still has it"));
        }
        clock::sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// The numbers that these guards stand for, in ascending order.
pub(crate) fn of(guards: &[Guard]) -> Vec<u32> {
    let number =
        |guard: &Guard| String::from_utf8_lossy(guard.name().as_bytes()).rsplit(':').next()?.parse().ok();
    let mut numbers: Vec<u32> = guards.iter().filter_map(number).collect();
    numbers.sort_unstable();
    numbers
}
