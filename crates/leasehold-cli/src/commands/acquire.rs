//! `leasehold acquire`: acquires locks and leaves them held, to be renewed and released by handle.

use std::io::Write as _;
use std::time::Duration;

use clap::Args;
use leasehold::{Error, GuardSet, Handle, Locks, clock};
use serde_json::json;

use crate::child::Signals;
use crate::config::settings::Settings;
use crate::exit::{self, ExitStatus};
use crate::lock::acquire::{acquire_locks, unless_terminated};
use crate::lock::process_info::{ACQUIRE, ProcessInfo};
use crate::lock::reporter::Reporter;
use crate::lock::request::{LockArgs, LockRequest};
use crate::output::json::{self, millis};
use crate::output::log;

#[derive(Args, Debug)]
#[command(after_help = ACQUIRE_HELP)]
pub(crate) struct AcquireArgs {
    #[command(flatten)]
    pub(crate) lock: LockArgs,

    /// Print one JSON object per lock, and write messages to standard error as JSON lines
    #[arg(long)]
    pub(crate) json: bool,
}

const ACQUIRE_HELP: &str = "\
Prints one line per lock with three tab-separated columns: name, fencing token and handle. Any process can \
pass the handle to `leasehold renew` or `leasehold release`. Nothing renews the lock in the background, so \
it expires after --ttl. If the handle cannot be printed, the lock is released.

Exit codes:
  0     the lock is held
  64    invalid arguments
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed; any lock that could not be released expires after --ttl

Examples:
  handle=$(leasehold acquire deploy --ttl 10m | cut -f3)
  leasehold renew --ttl 10m \"$handle\" && make deploy; leasehold release \"$handle\"";

/// The time limit for releasing locks after a failed hand-over.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes what the arguments name, in the store at `store`, and leaves it held; returns the exit code.
pub(crate) async fn acquire(store: &str, settings: &Settings, args: AcquireArgs) -> ExitStatus {
    let lock = match LockRequest::check(args.lock, ProcessInfo::this_process(ACQUIRE, false)) {
        Ok(lock) => lock,
        Err(problem) => {
            log(&settings.explain(&problem));
            return exit::USAGE.into();
        }
    };
    let reporter = Reporter::new(&lock, args.json);
    let mut signals = match Signals::listen(None) {
        Ok(signals) => signals,
        Err(error) => return reporter.failed(&format!("cannot listen for signals: {error}"), exit::FAILURE),
    };
    match unless_terminated(&mut signals, acquire_locks(store, &lock, &reporter)).await {
        Ok(Ok((locks, Some(guards)))) => {
            let handed = hand_over(&locks, &mut signals, guards).await;
            let handles = match handed {
                Ok(Ok(handles)) => handles,
                Ok(Err((error, is_released))) => {
                    // The store may be away for longer than this process waits for it at its end.
                    let released = clock::timeout_at(clock::now().plus(RELEASE_TIMEOUT), locks.close());
                    let what = match unless_terminated(&mut signals, released).await {
                        Ok(Some(())) if is_released => "nothing is held",
                        _ => "could not release the locks; they expire after their TTL",
                    };
                    return reporter.failed(&format!("{what}: {error}"), exit::FAILURE);
                }
                Err(code) => return code,
            };
            if let Err(error) = print(&handles, &lock, args.json) {
                // Nobody would know how to release it.
                release_all(&locks, &handles).await;
                return reporter.failed(&format!("the handle could not be written: {error}"), exit::FAILURE);
            }
            ExitStatus::Code(0)
        }
        Ok(Ok((_, None))) => lock.busy_code.into(),
        Ok(Err(error)) => reporter.failed(&error.to_string(), exit::for_error(&error)),
        Err(code) => code,
    }
}

/// Hands all of them over, or none: what is held already when one fails, or a signal comes, is released. With
/// the error comes whether that was answered for all that had been handed over.
async fn hand_over(
    locks: &Locks,
    signals: &mut Signals,
    guards: GuardSet,
) -> std::result::Result<std::result::Result<Vec<Handle>, (Error, bool)>, ExitStatus> {
    let mut handles = Vec::new();
    for guard in guards.into_guards() {
        match unless_terminated(signals, guard.hand_over()).await {
            Ok(Ok(handle)) => handles.push(handle),
            failed => {
                let is_released = release_all(locks, &handles).await;
                return failed.map(|result| result.map(|_| Vec::new()).map_err(|error| (error, is_released)));
            }
        }
    }
    Ok(Ok(handles))
}

/// Returns whether the store replied to every release.
async fn release_all(locks: &Locks, handles: &[Handle]) -> bool {
    let mut all_replied = true;
    for handle in handles {
        if let Err(error) = locks.release(handle).await {
            all_replied = false;
            log(&format!("could not release the lock {}; it expires after its TTL: {error}", handle.name()));
        }
    }
    all_replied
}

fn print(handles: &[Handle], lock: &LockRequest, json: bool) -> std::io::Result<()> {
    let lines = handles.iter().map(|handle| {
        if json {
            let mut object = json::named(handle.name(), "name");
            object["token"] = json!(handle.fencing_token());
            object["handle"] = handle.to_string().into();
            object["ttl_ms"] = millis(lock.ttl).into();
            return json::line(&object);
        }
        format!("{}\t{}\t{handle}\n", handle.name(), handle.fencing_token())
    });
    let mut out = std::io::stdout();
    out.write_all(lines.collect::<String>().as_bytes())?;
    out.flush()
}
