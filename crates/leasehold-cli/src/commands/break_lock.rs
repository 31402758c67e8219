//! `leasehold break`: takes a lock away from a stuck holder.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgGroup, Args};
use leasehold::admin::{Break, Broken, Handle, Holder, LockView, RENEWALS_PER_TTL};
use leasehold::store::Name;
use leasehold::{FencingToken, Locks, Result, internal};
use serde_json::{Value, json};

use crate::inspect::pattern::Pattern;
use crate::inspect::poll::show_reclaimed;
use crate::lock::grace::after_grace;
use crate::lock::process_info::operator;
use crate::output::json::{self, millis};
use crate::output::reminder::reminding;
use crate::output::{group, log, print, shell, stray, text};
use crate::{exit, parse};

#[derive(Args, Debug)]
#[command(after_help = BREAK_HELP, group = ArgGroup::new("expected").required(true))]
pub(crate) struct BreakArgs {
    /// The lock's exact name
    pub(crate) name: OsString,

    /// The holder's fencing token, as `show` prints it; any other holder is left alone
    #[arg(long, value_name = "N", group = "expected")]
    pub(crate) expect_token: Option<u64>,

    /// The holder's --owner, such as the id of a cancelled job; any other holder is left alone
    #[arg(long, value_name = "TEXT", group = "expected")]
    pub(crate) expect_owner: Option<String>,

    /// The reason, shown to the holder and kept for up to thirty days
    #[arg(long, value_name = "TEXT", value_parser = parse::reason)]
    pub(crate) reason: String,

    /// How long the holder has to stop before the lock passes on [default: the rest of its lease, at least
    /// 15s; less for leases over a minute]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) delay: Option<Duration>,

    /// Print the result as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const BREAK_HELP: &str = "\
Use this only for a stuck holder; try `leasehold ask` first. The holder notices at its next renewal, and \
`leasehold run` then stops its command. `break` waits for the delay and passes the lock on. If interrupted, \
the lock passes on two seconds after the delay (later on Consul).

A holder that is frozen or cut off stops only when its lease expires. If that is more than a minute away, \
pass it as --delay. Consul does not report when a lease expires, so the default there is 1m. If the TTL is \
longer, pass the TTL, even for a healthy holder.

To repair before the queue goes on, pass a long --delay, and interrupt `break`. It prints a handle, except on \
a quorum: `leasehold renew` extends the delay, and `leasehold release` ends it. Release it only once the \
broken holder has stopped.

Of several readers or permit holders, only the expected one loses the lock.

Exit codes:
  0     the lock was taken from that holder
  1     nothing was done: the lock is free, has a different holder, or several of that owner
  64    invalid arguments
  125   Leasehold failed

Examples:
  leasehold break deploy --expect-owner job-4711 --reason cancelled
  leasehold break deploy --expect-token 1795273921472126 --reason 'runner-3 hangs, see OPS-42'";

/// The lower bound of the default `--delay`.
const MIN_DELAY: Duration = Duration::from_secs(15);
/// Leases up to this length are waited out in full, so that even a frozen or partitioned holder has stopped.
const MAX_FULL_WAIT: Duration = Duration::from_secs(60);
/// How long a notified holder needs to stop: the default `--kill-after`, plus slack for a slow machine.
const STOP_TIME: Duration = Duration::from_secs(7);

/// Prints the result right away, then waits out the delay.
pub(crate) async fn run(store: &str, args: &BreakArgs) -> Result<(std::io::Result<()>, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    stray::warn(std::slice::from_ref(&name));
    let locks = crate::inspect::connect(store).await?;
    let view = show_reclaimed(&locks, &name).await?;
    let matches: Vec<_> = view.holders().filter(|holder| is_expected(args, holder)).collect();
    if matches.len() > 1 {
        return Ok((print_ambiguity(args, &name, &matches), exit::MISMATCH));
    }
    let expected = matches.first().copied();
    // The store compares the token again, so a lock that changes hands in between is left alone.
    let token = args.expect_token.map(FencingToken::new).or_else(|| expected?.token);
    let holder = expected.or(view.holder.as_ref()).cloned();
    let remaining = holder.as_ref().and_then(|holder| holder.remaining);
    let delay = args.delay.unwrap_or_else(|| safe_delay(remaining).max(MIN_DELAY));
    let reply = match (token, holder) {
        (Some(token), _) => {
            let user = operator();
            after_grace(&locks, || internal::break_as(&locks, &user, &name, token, &args.reason, delay))
                .await?
        }
        (None, Some(other)) => Broken::HolderChanged(other),
        (None, None) => Broken::NotHeld,
    };
    let (other, refusal) = match reply {
        Broken::Broken(broken) => {
            let warning = (delay < safe_delay(remaining)).then(|| short_delay_warning(delay, remaining));
            return Ok((finish(args, &view, broken, warning).await, 0));
        }
        Broken::NotHeld => (None, format!("nobody holds {name}")),
        Broken::HolderChanged(holder) => {
            let is_other_group = expected.is_none() && group::holds(&view);
            let who = if is_other_group {
                group::describe(&view.without_values())
            } else {
                text::holder_with_token(&holder.without_value())
            };
            (Some(holder), format!("{name} is held by {who}"))
        }
    };
    let written =
        print_result(args, &name, other.as_ref(), &format!("nothing was done: {refusal}"), json!({}));
    if let Some(hint) = hint(&locks, args, &view) {
        log(&hint);
    }
    Ok((written, exit::MISMATCH))
}

/// Reports a break, waits out its delay, and passes the lock on. `view` is from before the break.
async fn finish(
    args: &BreakArgs,
    view: &LockView,
    broken: Break,
    warning: Option<String>,
) -> std::io::Result<()> {
    let name = &view.name;
    if let Some(error) = &broken.unwritten {
        log(&format!("could not record that {name} was broken: {error}"));
    }
    let handle = find_handle(&broken).await;
    let free_in = broken.free_in();
    let more = json!({
        "broken": true,
        "reason": args.reason,
        "free_in_ms": millis(free_in),
        "written_down": broken.unwritten.is_none(),
        "handle": handle,
    });
    let text = format!("{name} was taken from {}", text::holder_with_token(&broken.holder.without_value()));
    let written = print_result(args, name, Some(&broken.holder), &text, more);
    if view.waiters > 0 {
        log(&format!(
            "{name} goes to the first of {} waiting, which may start the same work again; `leasehold jobs stop` \
             ends a job's tick on all hosts",
            view.waiters
        ));
    }
    if let Some(warning) = warning {
        log(&warning);
    }
    if !free_in.is_zero() {
        let left = text::duration(free_in);
        let share = if broken.holder.mode.is_exclusive() { "" } else { "its share of " };
        log(&format!("nobody gets {share}{name} for {left}, so that the holder can stop; ^C is safe"));
    }
    if let Some(handle) = handle {
        log(&format!("end the delay early {}: leasehold release {handle}", text::BREAK_HANDLE_WARNING));
    }
    // Finish the break even if the result could not be printed.
    if let Err(error) = reminding("the end of the delay", log, broken.pass_on()).await {
        log(&format!("could not pass {name} on; it becomes free shortly: {error}"));
    }
    written
}

async fn find_handle(broken: &Break) -> Option<Handle> {
    if broken.free_in().is_zero() {
        return None;
    }
    internal::handle_of_break(broken).await.unwrap_or_else(|error| {
        log(&format!("could not look up the handle of this break; try `leasehold show`: {error}"));
        None
    })
}

/// Explains a refusal that is probably a misunderstanding. It never suggests breaking a holder that was not named.
fn hint(locks: &Locks, args: &BreakArgs, view: &LockView) -> Option<String> {
    let name = shell::argument(&view.name);
    if view.holder.is_none() && Pattern::new(&args.name).has_wildcards() {
        return Some(format!(
            "`break` takes an exact name, not a pattern; to list the matches: leasehold ls {name}"
        ));
    }
    let is_break = |holder| internal::handle_of_breaker(locks, &view.name, holder).is_some();
    if view.holder.is_some() && view.holders().all(is_break) {
        return Some(format!(
            "an earlier break is still in its delay; to see how to end it: leasehold show {name}"
        ));
    }
    let given = args.expect_owner.as_ref()?;
    let named = view.holders().find(|holder| {
        holder
            .record
            .as_ref()
            .is_some_and(|it| text::process(it) == *given || text::holding_process(it) == *given)
    });
    Some(format!(
        "{} is a process, not an owner; to break its lock, replace --expect-owner with --expect-token {}",
        text::escaped(given),
        named?.token?
    ))
}

fn is_expected(args: &BreakArgs, holder: &Holder) -> bool {
    match args.expect_token {
        Some(token) => holder.token == Some(FencingToken::new(token)),
        None => holder.record.as_ref().is_some_and(|record| record.owner == args.expect_owner),
    }
}

fn print_ambiguity(args: &BreakArgs, name: &Name, matches: &[&Holder]) -> std::io::Result<()> {
    const SHOWN: usize = 5;
    let tokens: Vec<_> = matches.iter().filter_map(|holder| holder.token).collect();
    let text = format!(
        "nothing was done: {} holders of {name} have that owner; choose one with --expect-token: {}",
        matches.len(),
        text::list(tokens.iter().map(ToString::to_string), SHOWN)
    );
    print_result(args, name, matches.first().copied(), &text, json!({ "tokens": tokens }))
}

/// How long a holder with `remaining` left on its lease (`None` if unknown) may need to notice a break and
/// stop.
fn safe_delay(remaining: Option<Duration>) -> Duration {
    remaining.map_or(MAX_FULL_WAIT, |remaining| {
        remaining.min(MAX_FULL_WAIT.max(time_to_notice(remaining).saturating_add(STOP_TIME)))
    })
}

/// An upper bound on the time until a connected holder next renews. That is at most 1.1 intervals, and a lease
/// renewed this often has nearly its full TTL left. Counting 70 % of the renewals adds about a third as slack.
fn time_to_notice(remaining: Duration) -> Duration {
    remaining / (RENEWALS_PER_TTL * 7 / 10)
}

fn short_delay_warning(delay: Duration, remaining: Option<Duration>) -> String {
    let lease = remaining.map_or_else(
        || "this store does not report when its lease expires".to_owned(),
        |remaining| {
            format!(
                "it notices within {}, or within {} if it is cut off; consider a longer --delay",
                text::duration(time_to_notice(remaining)),
                text::duration(remaining)
            )
        },
    );
    format!("{} from now the holder may not have stopped: {lease}", text::duration(delay))
}

fn print_result(
    args: &BreakArgs,
    name: &Name,
    holder: Option<&Holder>,
    text: &str,
    more: Value,
) -> std::io::Result<()> {
    let line = if args.json {
        let mut object = json::named(name, "name");
        object["broken"] = false.into();
        object["holder"] = holder.map(json::holder).into();
        json::line(&json::merged(object, more))
    } else {
        format!("{text}\n")
    };
    print(&line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_delay_covers_a_short_lease_or_the_time_to_notice_and_stop() {
        let seconds = Duration::from_secs;
        for (remaining, delay) in
            [(0, 0), (20, 20), (60, 60), (61, 60), (120, 60), (371, 60), (700, 107), (3600, 514 + 7 + 1)]
        {
            let safe = safe_delay(Some(seconds(remaining)));
            assert!(safe <= seconds(delay) && safe + seconds(1) > seconds(delay), "{remaining}: {safe:?}");
            // The longest renewal interval of a lease with that much left.
            assert!(
                time_to_notice(seconds(remaining)) >= seconds(remaining) / (RENEWALS_PER_TTL - 1) * 11 / 10,
                "{remaining}"
            );
        }
        assert_eq!(safe_delay(None), seconds(60));
        assert_eq!(safe_delay(Some(Duration::MAX)), Duration::MAX / 7 + STOP_TIME);
        assert!(
            short_delay_warning(Duration::ZERO, None)
                .starts_with("0s from now the holder may not have stopped: ")
        );
    }
}
