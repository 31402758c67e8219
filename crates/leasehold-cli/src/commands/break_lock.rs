//! `leasehold break`: takes a lock away from a stuck holder.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgGroup, Args};
use leasehold::admin::{Break, Broken, Handle, Holder, LockView};
use leasehold::store::Name;
use leasehold::{Error, FencingToken, Locks, Result, internal};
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

    /// How long the holder has to stop before the lock passes on [default: the rest of its lease, or on Consul
    /// its TTL; at least 15s]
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

The default delay also covers a holder that is frozen or cut off, which stops only when its lease expires. Pass a \
shorter one only if you know that the holder has stopped.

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
    // The store compares the token again, so a lock that changes hands in between is left alone. A holder that the view
    // lacks has an unknown lease, and needs --delay.
    let given = args.expect_token.filter(|_| args.delay.is_some()).map(FencingToken::new);
    let token = given.or_else(|| expected?.token);
    let holder = expected.or(view.holder.as_ref()).cloned();
    let lease = expected.and_then(internal::longest_lease_left);
    let delay = match (args.delay, lease) {
        (Some(delay), _) => delay,
        (None, Some(lease)) => lease.max(MIN_DELAY),
        (None, None) if expected.is_some() => {
            let unknown =
                Error::invalid("nothing was done, because the store does not report when this lease ends");
            return Err(unknown
                .for_name(&name)
                .advise("pass the holder's TTL as the delay, such as --delay 30s"));
        }
        (None, None) => MIN_DELAY,
    };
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
            let warning = short_delay_warning(delay, lease);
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

/// A warning if the holder may trust its `lease` for longer than the delay.
fn short_delay_warning(delay: Duration, lease: Option<Duration>) -> Option<String> {
    let why = match lease {
        Some(lease) if delay >= lease => return None,
        Some(lease) => format!("its lease can last another {}", text::duration(lease)),
        None => "this store does not report when its lease expires".to_owned(),
    };
    Some(format!("{} from now the holder may not have stopped: {why}", text::duration(delay)))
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
