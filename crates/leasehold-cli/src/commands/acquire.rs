//! `leasehold acquire`: acquires locks and leaves them held, to be renewed and released by handle.

use std::pin::pin;
use std::time::Duration;

use clap::Args;
use leasehold::admin::Handle;
use leasehold::clock::{self, Instant};
use leasehold::{Error, Locks};
use serde_json::json;
use tokio::sync::oneshot;

use crate::exit::{self, ExitStatus, Failure};
use crate::lock::acquire::{acquire_locks, unless_terminated};
use crate::lock::process_info::{ACQUIRE, ProcessInfo};
use crate::lock::release::{RETRY_LIMIT, release_handle};
use crate::lock::reporter::Reporter;
use crate::lock::request::{LockArgs, LockRequest};
use crate::output::json::{self, millis};
use crate::output::{log, print, text};

/// How long writing the handles may still take after a termination signal.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
#[command(after_help = ACQUIRE_HELP, mut_arg("ttl", |ttl| ttl.help(TTL_HELP).hide_default_value(true)))]
pub(crate) struct AcquireArgs {
    #[command(flatten)]
    pub(crate) lock: LockArgs,

    /// Acquire even if Redis can evict the lock when its memory is full, which would admit a second holder
    #[arg(long)]
    allow_eviction: bool,

    /// Print one JSON object per lock, and write messages to standard error as JSON lines
    #[arg(long)]
    pub(crate) json: bool,
}

const TTL_HELP: &str = "How long the lock stays held, unless it is renewed or released. Required, even if a TTL is \
                        configured";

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
  handle=$(leasehold acquire deploy --ttl 10m --beyond-grace | cut -f3)
  leasehold renew \"$handle\" && make deploy; leasehold release \"$handle\"";

pub(crate) async fn run(store: &str, args: &AcquireArgs) -> Result<ExitStatus, Failure> {
    let info = ProcessInfo { ttl: Some(args.lock.ttl), ..ProcessInfo::this_process(ACQUIRE, false) };
    let mut lock = LockRequest::check(&args.lock, info).map_err(Failure::Flags)?;
    lock.refuses_eviction = !args.allow_eviction;
    if !args.lock.has_ttl_flag {
        return Err(Failure::usage(
            "nothing renews a lock from `acquire`, so it needs a TTL that outlasts the work: add one to the \
             command line, such as --ttl 30m",
        ));
    }
    Ok(acquire_and_print(store, &lock, args.json).await.err().unwrap_or(ExitStatus::Code(0)))
}

/// Leaves all the locks held, or none. The error is the status to exit with.
async fn acquire_and_print(store: &str, lock: &LockRequest, json: bool) -> Result<(), ExitStatus> {
    let reporter = Reporter::new(lock, json);
    reporter.warn_about(lock);
    let (mut signals, locks, guards) = acquire_locks(store, lock, &reporter, None).await?;
    let mut handles = Vec::new();
    let hand_over = async {
        for guard in guards.into_guards() {
            handles.push(guard.hand_over().await?);
        }
        Ok::<_, Error>(())
    };
    match unless_terminated(&mut signals, hand_over).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            let deadline = clock::now().plus(RETRY_LIMIT.min(lock.ttl));
            let released = async {
                let is_released = release_all(&locks, &handles, deadline).await;
                // The remaining guards were dropped. An outage may outlast the usual wait for them on exit.
                clock::timeout_at(deadline, locks.close()).await.is_some() && is_released
            };
            let state = match unless_terminated(&mut signals, released).await {
                Ok(true) => "nothing is held",
                _ => "could not release the locks; they expire after their TTL",
            };
            return Err(reporter.failed(&format!("{state}: {error}"), exit::FAILURE));
        }
        Err(status) => {
            release_all(&locks, &handles, clock::now()).await;
            return Err(status);
        }
    }
    let mut printing = pin!(print_on_thread(handle_lines(&handles, lock, json)));
    let printed = match unless_terminated(&mut signals, &mut printing).await {
        Ok(printed) => printed,
        // A caller may have sent the signal after reading its handles, and then relies on the locks.
        Err(status) => {
            let Some(printed) = clock::timeout_at(clock::now().plus(WRITE_TIMEOUT), printing).await else {
                release_all(&locks, &handles, clock::now()).await;
                return Err(status);
            };
            printed
        }
    };
    if let Err(error) = printed {
        // Without the handles, the caller could not release the locks.
        let released = release_all(&locks, &handles, clock::now().plus(RETRY_LIMIT.min(lock.ttl)));
        let _ = unless_terminated(&mut signals, released).await;
        return Err(reporter.failed(&format!("the handle could not be written: {error}"), exit::FAILURE));
    }
    Ok(())
}

/// Retries until `deadline`. Returns whether the store replied to every release.
async fn release_all(locks: &Locks, handles: &[Handle], deadline: Instant) -> bool {
    let mut all_replied = true;
    for handle in handles {
        if let Err(error) = release_handle(locks, handle, deadline, log).await {
            all_replied = false;
            log(&format!(
                "could not release the lock {}; it expires after its TTL: {}",
                handle.name(),
                text::cause(&error)
            ));
        }
    }
    all_replied
}

/// Prints without blocking the runtime, so that signals are still seen while the reader stalls.
async fn print_on_thread(text: String) -> std::io::Result<()> {
    let (copy, (sender, printed)) = (text.clone(), oneshot::channel());
    match std::thread::Builder::new().spawn(move || sender.send(print(&copy))) {
        Ok(_) => printed.await.map_err(std::io::Error::other)?,
        Err(_) => print(&text),
    }
}

fn handle_lines(handles: &[Handle], lock: &LockRequest, json: bool) -> String {
    let lines = handles.iter().map(|handle| {
        if json {
            let mut object = json::named(handle.name(), "name");
            object["token"] = json!(handle.fencing_token());
            object["handle"] = handle.to_string().into();
            object["ttl_ms"] = millis(lock.ttl).into();
            return json::line(&json::with_mode(object, lock.mode));
        }
        format!("{}\t{}\t{handle}\n", handle.name(), handle.fencing_token())
    });
    lines.collect()
}
