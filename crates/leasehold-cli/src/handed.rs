//! `leasehold renew` and `release`: operate on the handles that `acquire` prints.

use std::ffi::OsString;
use std::io::{Read as _, Write as _};
use std::time::Duration;

use leasehold::clock;
use leasehold::{Error, ErrorKind, GuardSet, Handle, Locks, Name, Released, Renewal, Result};
use serde_json::json;

use crate::about::{self, About};
use crate::acquire::{ask, unless_ended};
use crate::args::{AcquireArgs, ReleaseArgs, RenewArgs};
use crate::child::Signals;
use crate::config::Settings;
use crate::exit::{self, Ended};
use crate::plan::{Wanted, human};
use crate::status::{Reporter, say};
use crate::view::{self, millis};

/// The time limit for releasing locks after a failed hand-over.
const PATIENCE: Duration = Duration::from_secs(5);

/// Takes what the arguments name, in the store at `store`, and leaves it held; returns the exit code.
pub(crate) async fn acquire(store: &str, settings: &Settings, args: AcquireArgs) -> Ended {
    let wanted = match Wanted::check(args.wanted, About::this_process(about::ACQUIRE, false)) {
        Ok(wanted) => wanted,
        Err(wrong) => {
            say(&settings.explain(&wrong));
            return exit::USAGE.into();
        }
    };
    let reporter = Reporter::new(&wanted, args.json);
    let mut signals = match Signals::listen(None) {
        Ok(signals) => signals,
        Err(error) => return reporter.failed(&format!("cannot listen for signals: {error}"), exit::FAILURE),
    };
    match unless_ended(&mut signals, ask(store, &wanted, &reporter)).await {
        Ok(Ok((locks, Some(guards)))) => {
            let handed = hand_over(&locks, &mut signals, guards).await;
            let handles = match handed {
                Ok(Ok(handles)) => handles,
                Ok(Err((error, is_given_back))) => {
                    // The store may be away for longer than this process waits for it at its end.
                    let released = clock::timeout_at(clock::now().plus(PATIENCE), locks.close());
                    let what = match unless_ended(&mut signals, released).await {
                        Ok(Some(())) if is_given_back => "nothing is held",
                        _ => "could not release the locks; they expire after their TTL",
                    };
                    return reporter.failed(&format!("{what}: {error}"), exit::FAILURE);
                }
                Err(code) => return code,
            };
            if let Err(error) = print(&handles, &wanted, args.json) {
                // Nobody would know how to release it.
                give_back(&locks, &handles).await;
                return reporter.failed(&format!("the handle could not be written: {error}"), exit::FAILURE);
            }
            Ended::Code(0)
        }
        Ok(Ok((_, None))) => wanted.busy_code.into(),
        Ok(Err(error)) => reporter.failed(&error.to_string(), exit::of(&error)),
        Err(code) => code,
    }
}

/// Hands all of them over, or none: what is held already when one fails, or a signal comes, is released. With
/// the error comes whether that was answered for all that had been handed over.
async fn hand_over(
    locks: &Locks,
    signals: &mut Signals,
    guards: GuardSet,
) -> std::result::Result<std::result::Result<Vec<Handle>, (Error, bool)>, Ended> {
    let mut handles = Vec::new();
    for guard in guards.into_guards() {
        match unless_ended(signals, guard.hand_over()).await {
            Ok(Ok(handle)) => handles.push(handle),
            failed => {
                let is_given_back = give_back(locks, &handles).await;
                return failed
                    .map(|answer| answer.map(|_| Vec::new()).map_err(|error| (error, is_given_back)));
            }
        }
    }
    Ok(Ok(handles))
}

/// Returns whether the store replied to every release.
async fn give_back(locks: &Locks, handles: &[Handle]) -> bool {
    let mut is_answered = true;
    for handle in handles {
        if let Err(error) = locks.release(handle).await {
            is_answered = false;
            say(&format!("could not release the lock {}; it expires after its TTL: {error}", handle.name()));
        }
    }
    is_answered
}

fn print(handles: &[Handle], wanted: &Wanted, json: bool) -> std::io::Result<()> {
    let lines = handles.iter().map(|handle| {
        if json {
            let mut object = view::named_json(handle.name(), "name");
            object["token"] = json!(handle.fencing_token());
            object["handle"] = handle.to_string().into();
            object["ttl_ms"] = millis(wanted.ttl).into();
            return view::json_line(&object);
        }
        format!("{}\t{}\t{handle}\n", handle.name(), handle.fencing_token())
    });
    let mut out = std::io::stdout();
    out.write_all(lines.collect::<String>().as_bytes())?;
    out.flush()
}

/// The result for one handle.
struct Answer {
    line: Option<String>,
    object: serde_json::Value,
    code: u8,
}

pub(crate) async fn renew(store: &str, args: &RenewArgs) -> Result<(String, u8)> {
    let handles = handles(&args.handles)?;
    let locks = leasehold::connect(store).await?;
    let mut answers = Vec::new();
    for handle in &handles {
        let answer = locks.renew(handle, args.ttl).await;
        // This error would repeat for every handle.
        if let Err(error) = &answer
            && error.kind() == ErrorKind::Invalid
        {
            return Err(error.clone());
        }
        let name = handle.name();
        answers.push(match answer {
            Ok(Renewal::Renewed(left)) => Answer {
                line: Some(format!("{name}\t{}\n", human(left))),
                object: json!({ "held": true, "remaining_ms": millis(left) }),
                code: 0,
            },
            Ok(Renewal::Lost) => lost(name, "is lost: this handle no longer holds it"),
            Err(error) => failed(name, &error),
        });
    }
    Ok(summed_up(&handles, answers, args.json))
}

pub(crate) async fn release(store: &str, args: &ReleaseArgs) -> Result<(String, u8)> {
    let handles = handles(&args.handles)?;
    let locks = leasehold::connect(store).await?;
    let mut answers = Vec::new();
    for handle in &handles {
        let name = handle.name();
        answers.push(match locks.release(handle).await {
            Ok(Released::Released) => Answer { line: None, object: json!({ "answer": "released" }), code: 0 },
            Ok(Released::NotHeld) => {
                Answer { object: json!({ "answer": "not-held" }), ..lost(name, "was no longer held") }
            }
            Ok(Released::HeldByOther) => Answer {
                object: json!({ "answer": "held-by-other" }),
                ..lost(name, "had passed to another holder")
            },
            Err(error) => failed(name, &error),
        });
    }
    Ok(summed_up(&handles, answers, args.json))
}

fn lost(name: &Name, what: &str) -> Answer {
    say(&format!("the lock {name} {what}"));
    Answer { line: None, object: json!({ "held": false }), code: exit::LOST }
}

fn failed(name: &Name, error: &Error) -> Answer {
    say(&format!("the lock {name}: {error}"));
    Answer { line: None, object: json!({ "error": error.to_string() }), code: exit::FAILURE }
}

/// The output and exit code. A lost lock takes precedence over a failure, which a retry may resolve.
fn summed_up(handles: &[Handle], answers: Vec<Answer>, json: bool) -> (String, u8) {
    let codes: Vec<u8> = answers.iter().map(|answer| answer.code).collect();
    let worst = [exit::LOST, exit::FAILURE].into_iter().find(|code| codes.contains(code));
    let lines = handles.iter().zip(answers).map(|(handle, answer)| {
        if !json {
            return answer.line.unwrap_or_default();
        }
        let mut object = view::named_json(handle.name(), "name");
        object["token"] = json!(handle.fencing_token());
        view::json_line(&view::merged(object, answer.object))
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
