//! `leasehold wait`: polls a lock until a condition holds, without acquiring it or joining its queue.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgGroup, Args};
use leasehold::admin::{Holder, LockView};
use leasehold::clock::{self, Instant};
use leasehold::store::{Fencing, Guarantees, Name};
use leasehold::{Connector, Result};
use serde_json::json;

use crate::inspect::poll::poll_until;
use crate::lock::connect::connect;
use crate::output::reminder::reminding;
use crate::output::{group, json, log, stray, text};
use crate::{exit, parse};

#[derive(Args, Debug)]
#[command(
    after_help = WAIT_HELP,
    group = ArgGroup::new("until").required(true).args(["free", "held_by", "token_above"])
)]
pub(crate) struct WaitArgs {
    /// The lock
    pub(crate) name: OsString,

    /// Until nobody holds it
    #[arg(long)]
    pub(crate) free: bool,

    /// Until it is held by this owner, process (HOST:PID), host or claim, as `show` prints them
    #[arg(long, value_name = "WHO")]
    pub(crate) held_by: Option<String>,

    /// Until a larger token has been granted. Can miss a holder that has left, notably on etcd and Consul
    #[arg(long, value_name = "N")]
    pub(crate) token_above: Option<u64>,

    /// Give up after this long, or never with "forever". Also waits for a store that is down at the start
    #[arg(short, long, alias = "timeout", value_name = "DURATION", value_parser = parse::wait_limit)]
    pub(crate) wait: Option<Duration>,

    /// Exit code on timeout
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = exit::BUSY)]
    pub(crate) conflict_exit_code: u8,

    /// Do not print a line for every minute of waiting
    #[arg(short, long)]
    quiet: bool,

    /// Print the state of the lock as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const WAIT_HELP: &str = "\
Polls about once a second and does not queue, so the lock may be held again by the time this exits. For \
mutual exclusion, use `leasehold run`.

etcd and Consul forget a token when its holder leaves, so they cannot tell --token-above about a holder that \
came and went before the wait or between two polls. Other stores forget it later: PostgreSQL after ten seconds \
at the earliest, Redis and Kubernetes after an hour or more.

Exit codes:
  0     the condition is met
  64    invalid arguments
  124   timed out (see -E)
  125   Leasehold failed

Examples:
  leasehold wait deploy --free && echo 'no deployment running'
  leasehold wait nightly-backup --token-above 17 -w 1h    until it has been locked again";

pub(crate) async fn run(store: &str, args: &WaitArgs) -> Result<(String, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    stray::warn(std::slice::from_ref(&name));
    let deadline = args.wait.map_or(Instant::FAR, |span| clock::now().plus(span));
    let wait = async {
        let locks = connect(Connector::new(store).defer_setup(), args.wait.map(|_| deadline), log).await?;
        let (view, is_met) = poll_until(&locks, &name, deadline, |view| is_met(args, view)).await?;
        let code = if is_met { 0 } else { args.conflict_exit_code };
        Ok((render(args, &view, &locks.guarantees(), is_met), code))
    };
    if args.quiet { Box::pin(wait).await } else { reminding(&name.to_string(), log, wait).await }
}

fn is_met(args: &WaitArgs, view: &LockView) -> bool {
    let holder = view.holder.as_ref();
    if args.free {
        return holder.is_none() && view.grace_left.is_none();
    }
    if let Some(who) = &args.held_by {
        return view.holders().any(|holder| is_held_by(holder, who));
    }
    let newest = if group::holds(view) {
        view.holders().filter_map(|holder| holder.token).max().max(view.last_token)
    } else {
        // Prefer the holder's token: later ones may only be reserved for hand-offs within its process.
        holder.and_then(|holder| holder.token).or(view.last_token)
    };
    newest.map(leasehold::FencingToken::get) > args.token_above
}

/// Matches the holder's owner, process, host or claim id.
fn is_held_by(holder: &Holder, who: &str) -> bool {
    let record = holder.record.as_ref();
    record.and_then(|record| record.owner.as_deref()) == Some(who)
        || record.is_some_and(|record| record.host == who || format!("{}:{}", record.host, record.pid) == who)
        || text::holder_name(holder) == who
        || holder.id.is_some_and(|id| id.to_string() == who)
}

/// Whether a later holder can have come and gone without a trace in this view.
fn may_hide_a_grant(view: &LockView, store: &Guarantees) -> bool {
    // Strict tokens are the revisions of the holders' keys, so a member that leaves a group takes its token along.
    let forgets_members = store.fencing == Fencing::Strict && group::holds(view);
    forgets_members || (view.last_token.is_none() && view.holders().all(|holder| holder.token.is_none()))
}

fn render(args: &WaitArgs, view: &LockView, store: &Guarantees, is_met: bool) -> String {
    if args.json {
        let mut object = json::lock(view, store.knows_waiters);
        object["reached"] = json!(is_met);
        return json::line(&object);
    }
    let state = describe(&view.without_values());
    match args.token_above {
        Some(token) if !is_met && may_hide_a_grant(view, store) => {
            format!(
                "{state}; the store cannot tell whether a holder with a token above {token} has come and gone\n"
            )
        }
        _ => state + "\n",
    }
}

fn describe(view: &LockView) -> String {
    match &view.holder {
        None if view.grace_left.is_some() => {
            format!("{} may be held: the store is in its grace period", view.name)
        }
        None => format!("{} is free", view.name),
        Some(_) if group::holds(view) => format!("{} is held by {}", view.name, group::describe(view)),
        Some(holder) => {
            let token = holder.token.map_or_else(String::new, |token| format!(" with token {token}"));
            format!("{} is held by {}{token}", view.name, text::holder_name(holder))
        }
    }
}
