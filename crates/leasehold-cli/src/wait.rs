//! `leasehold wait`: waits until a lock stands as asked for. It looks again and again: nothing is taken, and nobody is in line.

use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::{Connector, Holder, LockView, Locks, Name, Result};
use serde_json::json;

use crate::args::WaitArgs;
use crate::connect::connect;
use crate::status::say;
use crate::view;

/// From one look to the next: at first, and when nothing has changed for long.
const SOON: Duration = Duration::from_millis(50);
const LATE: Duration = Duration::from_secs(1);

/// What to print, and the exit code.
pub(crate) async fn run(store: &str, args: &WaitArgs) -> Result<(String, u8)> {
    // A bad name is told before anything is connected.
    let name = Name::new(args.name.as_encoded_bytes())?;
    let deadline = args.wait.map_or(Instant::FAR, |span| clock::now().plus(span));
    let locks = connect(Connector::new(store), args.wait.map(|_| deadline), say).await?;
    let knows_waiters = locks.guarantees().knows_waiters;
    let (view, is_so) = until(&locks, &name, deadline, |view| is_so(args, view)).await?;
    let code = if is_so { 0 } else { args.conflict_exit_code };
    Ok((told(args, &view, knows_waiters, is_so), code))
}

/// Looks at a lock until it stands so, or until the deadline, and whether it does; once at least.
pub(crate) async fn until(
    locks: &Locks,
    name: &Name,
    deadline: Instant,
    is_so: impl Fn(&LockView) -> bool,
) -> Result<(LockView, bool)> {
    let mut view = locks.show(name.as_bytes()).await?;
    let (mut pause, mut is_out) = (SOON, false);
    while !is_so(&view) {
        if clock::now() >= deadline {
            return Ok((view, false));
        }
        // A hold that nobody renews is over then.
        let ends = view.holder.as_ref().and_then(|holder| holder.remaining).unwrap_or(LATE);
        let again = clock::now().plus((pause / 2 + clock::jitter(pause / 2)).min(ends.max(SOON)));
        clock::sleep_until(again.min(deadline)).await;
        pause = (pause * 2).min(LATE);
        match locks.show(name.as_bytes()).await {
            Ok(now) => (view, is_out) = (now, false),
            // Whoever waits for a lock bears that its store is away for a while; the time set is the limit.
            Err(error) if error.is_transient() => {
                if !std::mem::replace(&mut is_out, true) {
                    say(&format!("still waiting: {error}"));
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok((view, true))
}

fn is_so(args: &WaitArgs, view: &LockView) -> bool {
    let holder = view.holder.as_ref();
    if args.free {
        return holder.is_none();
    }
    if let Some(who) = &args.held_by {
        return holder.is_some_and(|holder| is_by(holder, who));
    }
    // What comes after the holder's own may be spare: it passes the lock on within its process.
    let newest = holder.and_then(|holder| holder.token).or(view.last_token);
    newest.map(leasehold::FencingToken::get) > args.token_above
}

/// By the name that others see: its owner, its process, or its host; or by its claim.
fn is_by(holder: &Holder, who: &str) -> bool {
    let record = holder.record.as_ref();
    record.and_then(|record| record.owner.as_deref()) == Some(who)
        || record.is_some_and(|record| record.host == who || format!("{}:{}", record.host, record.pid) == who)
        || view::who(holder) == who
        || holder.id.is_some_and(|id| id.to_string() == who)
}

fn told(args: &WaitArgs, view: &LockView, knows_waiters: bool, is_so: bool) -> String {
    if args.json {
        let mut object = view::lock_json(view, knows_waiters);
        object["reached"] = json!(is_so);
        return view::json_line(&object);
    }
    match &view.holder {
        None => format!("{} is free\n", view.name),
        Some(holder) => {
            let token = holder.token.map_or_else(String::new, |token| format!(" with token {token}"));
            format!("{} is held by {}{token}\n", view.name, view::who(holder))
        }
    }
}
