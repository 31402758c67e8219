//! `leasehold wait`: polls a lock until a condition holds, without acquiring it or joining its queue.

use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::{Connector, Holder, LockView, Locks, Name, Result};
use serde_json::json;

use crate::args::WaitArgs;
use crate::connect::connect;
use crate::status::log;
use crate::view;

/// The polling interval backs off between these bounds.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(store: &str, args: &WaitArgs) -> Result<(String, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    let deadline = args.wait.map_or(Instant::FAR, |span| clock::now().plus(span));
    let locks = connect(Connector::new(store), args.wait.map(|_| deadline), log).await?;
    let knows_waiters = locks.guarantees().knows_waiters;
    let (view, is_met) = poll_until(&locks, &name, deadline, |view| is_met(args, view)).await?;
    let code = if is_met { 0 } else { args.conflict_exit_code };
    Ok((render(args, &view, knows_waiters, is_met), code))
}

/// Polls at least once, until the condition holds or the deadline passes. Returns the last view and whether
/// the condition held.
pub(crate) async fn poll_until(
    locks: &Locks,
    name: &Name,
    deadline: Instant,
    is_met: impl Fn(&LockView) -> bool,
) -> Result<(LockView, bool)> {
    let mut view = locks.show(name.as_bytes()).await?;
    let (mut pause, mut is_down) = (MIN_INTERVAL, false);
    while !is_met(&view) {
        if clock::now() >= deadline {
            return Ok((view, false));
        }
        // Poll no later than when the lease would expire.
        let ends = view.holder.as_ref().and_then(|holder| holder.remaining).unwrap_or(MAX_INTERVAL);
        let again = clock::now().plus((pause / 2 + clock::jitter(pause / 2)).min(ends.max(MIN_INTERVAL)));
        clock::sleep_until(again.min(deadline)).await;
        pause = (pause * 2).min(MAX_INTERVAL);
        match locks.show(name.as_bytes()).await {
            Ok(now) => (view, is_down) = (now, false),
            // Tolerate outages until the deadline.
            Err(error) if error.is_transient() => {
                if !std::mem::replace(&mut is_down, true) {
                    log(&format!("still waiting: {error}"));
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok((view, true))
}

fn is_met(args: &WaitArgs, view: &LockView) -> bool {
    let holder = view.holder.as_ref();
    if args.free {
        return holder.is_none();
    }
    if let Some(who) = &args.held_by {
        return holder.is_some_and(|holder| is_held_by(holder, who));
    }
    // Prefer the holder's token: later ones may only be reserved for hand-offs within its process.
    let newest = holder.and_then(|holder| holder.token).or(view.last_token);
    newest.map(leasehold::FencingToken::get) > args.token_above
}

/// Matches the holder's owner, process, host or claim id.
fn is_held_by(holder: &Holder, who: &str) -> bool {
    let record = holder.record.as_ref();
    record.and_then(|record| record.owner.as_deref()) == Some(who)
        || record.is_some_and(|record| record.host == who || format!("{}:{}", record.host, record.pid) == who)
        || view::holder_name(holder) == who
        || holder.id.is_some_and(|id| id.to_string() == who)
}

fn render(args: &WaitArgs, view: &LockView, knows_waiters: bool, is_met: bool) -> String {
    if args.json {
        let mut object = view::lock_json(view, knows_waiters);
        object["reached"] = json!(is_met);
        return view::json_line(&object);
    }
    match &view.holder {
        None => format!("{} is free\n", view.name),
        Some(holder) => {
            let token = holder.token.map_or_else(String::new, |token| format!(" with token {token}"));
            format!("{} is held by {}{token}\n", view.name, view::holder_name(holder))
        }
    }
}
