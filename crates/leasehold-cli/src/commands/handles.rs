//! `leasehold renew` and `release`: operate on the handles that `acquire` prints.

use std::ffi::OsString;
use std::io::Read as _;
use std::time::Duration;

use clap::Args;
use leasehold::admin::{DEFAULT_TTL, Handle};
use leasehold::store::{Name, Renewal};
use leasehold::{Connector, Error, ErrorKind, Locks, Result, clock};
use serde_json::json;

use crate::lock::acquire::long_ttl_warning;
use crate::lock::connect::connect;
use crate::lock::process_info::ProcessInfo;
use crate::lock::release::{RETRY_LIMIT, describe_release, release_handle};
use crate::output::json::{self, millis};
use crate::output::{log, text};
use crate::{exit, parse};

#[derive(Args, Debug)]
#[command(after_help = RENEW_HELP)]
pub(crate) struct RenewArgs {
    /// A handle from the third column of `acquire`, or - to read one per line from standard input
    #[arg(required = true, value_name = "HANDLE")]
    pub(crate) handles: Vec<OsString>,

    /// The new TTL, counted from now; a lease is never shortened [default: the TTL that `acquire` was given]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) ttl: Option<Duration>,

    /// Allow a --ttl above the grace in the store's URL. After a restart or failover, the lock can then get a second holder
    #[arg(long)]
    beyond_grace: bool,

    /// Print a JSON object for each lock
    #[arg(long)]
    pub(crate) json: bool,
}

const RENEW_HELP: &str = "\
Prints the name and the remaining lease of each lock that is still held, separated by a tab.

Exit codes:
  0     all locks were renewed
  64    invalid arguments
  123   a lock was lost
  125   Leasehold failed: the state of a lock is unknown

Examples:
  leasehold renew --ttl 10m --beyond-grace \"$handle\"
  cut -f3 handles | leasehold renew -";

#[derive(Args, Debug)]
#[command(after_help = RELEASE_HELP)]
pub(crate) struct ReleaseArgs {
    /// A handle from the third column of `acquire`, or - to read one per line from standard input
    #[arg(required = true, value_name = "HANDLE")]
    pub(crate) handles: Vec<OsString>,

    /// Print a JSON object for each lock
    #[arg(long)]
    pub(crate) json: bool,
}

const RELEASE_HELP: &str = "\
Releases all the locks, even if one of them was already lost. Waits up to 30s for a store that is down.

Exit codes:
  0     all locks were released
  64    invalid arguments
  123   a lock had already been lost
  125   Leasehold failed: a lock may stay held until its TTL expires

Examples:
  leasehold release \"$handle\"
  cut -f3 handles | leasehold release -";

/// The result for one handle.
struct HandleResult {
    line: Option<String>,
    object: serde_json::Value,
    code: u8,
}

pub(crate) async fn renew(store: &str, args: &RenewArgs) -> Result<(String, u8)> {
    let handles = handles(&args.handles)?;
    let locks = crate::inspect::connect(store).await?;
    let mut ttls = Vec::new();
    for handle in &handles {
        ttls.push(match args.ttl {
            Some(ttl) => Ok(Some(ttl)),
            None => unless_invalid(original_ttl(&locks, handle).await)?,
        });
    }
    let longest = ttls.iter().flatten().flatten().max();
    if let Some(warning) = longest.and_then(|ttl| long_ttl_warning(&locks, *ttl)) {
        log(&warning);
    }
    // `acquire` has already accepted the lock's own TTL.
    let is_beyond_grace = args.beyond_grace || args.ttl.is_none();
    let mut outcomes = Vec::new();
    for (handle, ttl) in handles.iter().zip(ttls) {
        let result = unless_invalid(match ttl {
            Ok(Some(ttl)) if is_beyond_grace => locks.renew_beyond_grace(handle, ttl).await,
            Ok(Some(ttl)) => locks.renew(handle, ttl).await,
            Ok(None) => Ok(Renewal::Lost),
            Err(error) => Err(error),
        })?;
        let name = handle.name();
        outcomes.push(match result {
            Ok(Renewal::Renewed(left)) => HandleResult {
                line: Some(format!("{name}\t{}\n", text::duration(left))),
                object: json!({ "held": true, "remaining_ms": millis(left) }),
                code: 0,
            },
            Ok(Renewal::Lost) => lost(name, "is lost: this handle no longer holds it"),
            Err(error) => failed(name, &error),
        });
    }
    Ok(summarise(&handles, outcomes, args.json))
}

/// The TTL that `acquire` has left in the lock's record, or `None` if the lock is lost.
async fn original_ttl(locks: &Locks, handle: &Handle) -> Result<Option<Duration>> {
    let view = locks.show(handle.name().as_bytes()).await?;
    match view.holders().find(|holder| holder.has_claim(handle.claim_id())).map(ProcessInfo::holder) {
        Some(ProcessInfo { ttl: Some(ttl), .. }) => return Ok(Some(ttl)),
        Some(_) => {}
        // A view can miss a holder, as on a quorum with nodes down. Only a renewal can tell that it is lost.
        None => {
            // The request's timeout follows its TTL.
            let store = locks.guarantees();
            let ttl = DEFAULT_TTL.min(store.most_ttl).max(store.least_ttl);
            if locks.renew(handle, ttl).await? == Renewal::Lost {
                return Ok(None);
            }
        }
    }
    let unknown = Error::invalid("the lock's record does not show a TTL from `leasehold acquire`");
    Err(unknown.for_name(handle.name()).advise("say how long to renew it for, such as --ttl 30m"))
}

/// An invalid argument ends the command, whereas any other error concerns only one handle.
fn unless_invalid<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::Invalid => Err(error),
        other => Ok(other),
    }
}

pub(crate) async fn release(store: &str, args: &ReleaseArgs) -> Result<(String, u8)> {
    let handles = handles(&args.handles)?;
    let deadline = clock::now().plus(RETRY_LIMIT);
    let locks = connect(Connector::new(store).defer_setup(), Some(deadline), log).await?;
    let mut outcomes = Vec::new();
    for handle in &handles {
        let name = handle.name();
        outcomes.push(match release_handle(&locks, handle, deadline, log).await {
            Ok(reply) => {
                if reply.is_none() {
                    log(&format!("the lock {name} was released by an unanswered try, or lost before"));
                }
                let (word, problem) = describe_release(reply);
                let code = problem.map_or(0, |problem| lost(name, problem).code);
                HandleResult { line: None, object: json!({ "answer": word }), code }
            }
            Err(error) => failed(name, &error),
        });
    }
    Ok(summarise(&handles, outcomes, args.json))
}

fn lost(name: &Name, what: &str) -> HandleResult {
    log(&format!("the lock {name} {what}"));
    HandleResult { line: None, object: json!({ "held": false }), code: exit::LOST }
}

fn failed(name: &Name, error: &Error) -> HandleResult {
    log(&format!("the lock {name}: {error}"));
    HandleResult { line: None, object: json!({ "error": error.to_string() }), code: exit::FAILURE }
}

/// The output and exit code. A lost lock takes precedence over a failure, which a retry may resolve.
fn summarise(handles: &[Handle], outcomes: Vec<HandleResult>, json: bool) -> (String, u8) {
    let codes: Vec<u8> = outcomes.iter().map(|outcome| outcome.code).collect();
    let worst = [exit::LOST, exit::FAILURE].into_iter().find(|code| codes.contains(code));
    let lines = handles.iter().zip(outcomes).map(|(handle, outcome)| {
        if !json {
            return outcome.line.unwrap_or_default();
        }
        let mut object = json::named(handle.name(), "name");
        object["token"] = json!(handle.fencing_token());
        json::line(&json::merged(object, outcome.object))
    });
    (lines.collect(), worst.unwrap_or(0))
}

/// Parses and deduplicates handles; `-` reads standard input. Whole output lines of `acquire` are accepted
/// too.
fn handles(given: &[OsString]) -> Result<Vec<Handle>> {
    let mut handles: Vec<Handle> = Vec::new();
    let mut seen = std::collections::HashSet::new();
    let mut add = |text: &str| -> Result<()> {
        let handle: Handle = text.rsplit('\t').next().unwrap_or_default().parse().map_err(|error| {
            Error::from(error).advise("a name is not enough; `leasehold break` takes a lock from its holder")
        })?;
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
