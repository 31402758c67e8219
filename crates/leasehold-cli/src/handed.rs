//! `leasehold renew` and `release`: operate on the handles that `acquire` prints.

use std::ffi::OsString;
use std::io::{Read as _, Write as _};
use std::time::Duration;

use leasehold::clock;
use leasehold::{Error, ErrorKind, GuardSet, Handle, Locks, Name, Released, Renewal, Result};
use serde_json::json;

use crate::about::{self, ProcessInfo};
use crate::acquire::{acquire_locks, unless_terminated};
use crate::args::{AcquireArgs, ReleaseArgs, RenewArgs};
use crate::child::Signals;
use crate::config::Settings;
use crate::exit::{self, ExitStatus};
use crate::plan::{LockRequest, human};
use crate::status::{Reporter, log};
use crate::view::{self, millis};

/// The time limit for releasing locks after a failed hand-over.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes what the arguments name, in the store at `store`, and leaves it held; returns the exit code.
pub(crate) async fn acquire(store: &str, settings: &Settings, args: AcquireArgs) -> ExitStatus {
    let lock = match LockRequest::check(args.lock, ProcessInfo::this_process(about::ACQUIRE, false)) {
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
            let mut object = view::named_json(handle.name(), "name");
            object["token"] = json!(handle.fencing_token());
            object["handle"] = handle.to_string().into();
            object["ttl_ms"] = millis(lock.ttl).into();
            return view::json_line(&object);
        }
        format!("{}\t{}\t{handle}\n", handle.name(), handle.fencing_token())
    });
    let mut out = std::io::stdout();
    out.write_all(lines.collect::<String>().as_bytes())?;
    out.flush()
}

/// The result for one handle.
struct Outcome {
    line: Option<String>,
    object: serde_json::Value,
    code: u8,
}

pub(crate) async fn renew(store: &str, args: &RenewArgs) -> Result<(String, u8)> {
    let handles = handles(&args.handles)?;
    let locks = leasehold::connect(store).await?;
    let mut outcomes = Vec::new();
    for handle in &handles {
        let result = locks.renew(handle, args.ttl).await;
        // This error would repeat for every handle.
        if let Err(error) = &result
            && error.kind() == ErrorKind::Invalid
        {
            return Err(error.clone());
        }
        let name = handle.name();
        outcomes.push(match result {
            Ok(Renewal::Renewed(left)) => Outcome {
                line: Some(format!("{name}\t{}\n", human(left))),
                object: json!({ "held": true, "remaining_ms": millis(left) }),
                code: 0,
            },
            Ok(Renewal::Lost) => lost(name, "is lost: this handle no longer holds it"),
            Err(error) => failed(name, &error),
        });
    }
    Ok(summarise(&handles, outcomes, args.json))
}

pub(crate) async fn release(store: &str, args: &ReleaseArgs) -> Result<(String, u8)> {
    let handles = handles(&args.handles)?;
    let locks = leasehold::connect(store).await?;
    let mut outcomes = Vec::new();
    for handle in &handles {
        let name = handle.name();
        outcomes.push(match locks.release(handle).await {
            Ok(Released::Released) => {
                Outcome { line: None, object: json!({ "answer": "released" }), code: 0 }
            }
            Ok(Released::NotHeld) => {
                Outcome { object: json!({ "answer": "not-held" }), ..lost(name, "was no longer held") }
            }
            Ok(Released::HeldByOther) => Outcome {
                object: json!({ "answer": "held-by-other" }),
                ..lost(name, "had passed to another holder")
            },
            Err(error) => failed(name, &error),
        });
    }
    Ok(summarise(&handles, outcomes, args.json))
}

fn lost(name: &Name, what: &str) -> Outcome {
    log(&format!("the lock {name} {what}"));
    Outcome { line: None, object: json!({ "held": false }), code: exit::LOST }
}

fn failed(name: &Name, error: &Error) -> Outcome {
    log(&format!("the lock {name}: {error}"));
    Outcome { line: None, object: json!({ "error": error.to_string() }), code: exit::FAILURE }
}

/// The output and exit code. A lost lock takes precedence over a failure, which a retry may resolve.
fn summarise(handles: &[Handle], outcomes: Vec<Outcome>, json: bool) -> (String, u8) {
    let codes: Vec<u8> = outcomes.iter().map(|result| result.code).collect();
    let worst = [exit::LOST, exit::FAILURE].into_iter().find(|code| codes.contains(code));
    let lines = handles.iter().zip(outcomes).map(|(handle, result)| {
        if !json {
            return result.line.unwrap_or_default();
        }
        let mut object = view::named_json(handle.name(), "name");
        object["token"] = json!(handle.fencing_token());
        view::json_line(&view::merged(object, result.object))
    });
    (lines.collect(), worst.unwrap_or(0))
}

/// Parses and deduplicates handles; `-` reads standard input. Whole output lines of `acquire` are accepted
/// too.
fn handles(given: &[OsString]) -> Result<Vec<Handle>> {
    let mut handles: Vec<Handle> = Vec::new();
    let mut seen = std::collections::HashSet::new();
    let mut add = |text: &str| -> Result<()> {
        let handle: Handle = text.rsplit('\t').next().unwrap_or_default().parse()?;
        if seen.insert(handle.to_string()) {
            handles.push(handle);
        }
        Ok(())
    };
    for text in given {
        match text.to_str() {
            Some("-") => {
                let mut all = String::new();
                let read = std::io::stdin().read_to_string(&mut all);
                read.map_err(|error| Error::invalid("standard input could not be read").caused_by(error))?;
                all.lines().map(str::trim).filter(|line| !line.is_empty()).try_for_each(&mut add)?;
            }
            Some(lines) if lines.contains('\n') => lines.lines().try_for_each(&mut add)?,
            Some(text) => add(text)?,
            // Not UTF-8: fail with the usual parse error.
            None => add("")?,
        }
    }
    if handles.is_empty() {
        return Err(Error::invalid("no handle on standard input"));
    }
    Ok(handles)
}
