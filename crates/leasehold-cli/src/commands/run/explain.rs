//! `leasehold run --explain`: describes the plan without connecting or running anything.

use std::time::UNIX_EPOCH;

use leasehold::admin::RENEWALS_PER_TTL;
use leasehold::once::Schedule;
use leasehold::{Connector, Result};
use serde_json::json;

use super::args::OnAsk;
use super::plan::RunPlan;
use crate::child::{self, OnLost, StopPolicy};
use crate::lock::request::WaitLimit;
use crate::once::next_ticks;
use crate::output::json::{self, millis};
use crate::output::style::{HEADING, styled};
use crate::output::text::{self, escaped};

pub(crate) fn run(store: &str, plan: &RunPlan) -> Result<String> {
    let RunPlan { args, lock, policy, .. } = plan;
    let every = lock.ttl / RENEWALS_PER_TTL;
    let command: Vec<String> = plan.command.iter().map(|word| escaped(&word.to_string_lossy())).collect();
    if args.json {
        return Ok(as_json(&Connector::new(store).location()?, plan, &command));
    }
    let found = match child::find_program(&plan.command[0]) {
        Ok(()) => String::new(),
        Err((code, why)) => format!(" ({why}: exit code {code})"),
    };
    let wait = match lock.wait_limit {
        WaitLimit::None => format!("not at all; if it is held, exit code {}", lock.busy_code),
        WaitLimit::For(span) => format!("for {}, then exit code {}", text::duration(span), lock.busy_code),
        WaitLimit::Forever => "forever".to_owned(),
    };
    let mut rows = vec![
        ("store", leasehold::internal::describe_url(store)?),
        (if lock.names.len() > 1 { "locks" } else { "lock" }, text::names(&lock.names)),
        ("wait", wait),
        ("lease", format!("{}, renewed every {}", text::duration(lock.ttl), text::duration(every))),
        ("on loss", on_loss(policy)),
        ("crash", format!("others wait up to {}, plus the store's own delay", text::duration(lock.ttl))),
    ];
    if let Some(limit) = lock.max_queue {
        let full =
            if limit == 0 { "it would have to wait".into() } else { format!("{limit} or more are waiting") };
        rows.push((
            "queue",
            format!("exit code {} if {full}; ignored by a store without a queue", lock.busy_code),
        ));
    }
    rows.extend((!lock.mode.is_exclusive()).then(|| ("mode", lock.mode.to_string())));
    if let Some(span) = args.hold_at_least.filter(|span| !span.is_zero()) {
        rows.push(("hold", format!("{} at least, even if the command ends sooner", text::duration(span))));
    }
    rows.extend(
        args.max_time.map(|span| ("max time", format!("{}, then TERM; exit code 122", text::duration(span)))),
    );
    rows.extend(args.leave_running.then(|| ("services", "left running when the command exits".into())));
    rows.extend(args.wait_for_children.then(|| ("children", "the lock is held until they exit".into())));
    rows.extend(args.kill_leftovers.then(|| ("leftovers", "stopping them does not fail the run".into())));
    rows.extend(args.reentrant.then(|| ("nested", "runs under the locks of an enclosing run".into())));
    rows.extend(args.numbered.then(|| ("numbers", "one for each permit, in LEASEHOLD_PERMIT_NUMBER".into())));
    rows.extend(
        args.campaign.then(|| ("campaign", "instead of exit code 123, waits and starts again".into())),
    );
    if let Some(once) = &plan.once {
        rows.push(("once", crate::once::plan(once)));
        rows.extend(next_ticks(once).into_iter().map(|tick| ("next tick", once.local_time(tick))));
    }
    rows.extend(args.on_ask.as_ref().map(|on_ask| {
        let then = match on_ask {
            OnAsk::Tell => "print the request".to_owned(),
            OnAsk::Signal(_) => format!("print the request and send the command {}", on_ask_name(on_ask)),
            OnAsk::Exec(text) => format!("print the request and run: {}", escaped(text)),
        };
        ("on ask", format!("{then}; checked every {}", text::duration(every)))
    }));
    if let Some(address) = args.metrics.metrics_listen {
        rows.push(("metrics", format!("at http://{address}/metrics during the run")));
    }
    if let Some(path) = &args.metrics.metrics_file {
        rows.push(("metrics", format!("to {} at the start and the end", escaped(&path.to_string_lossy()))));
    }
    rows.push(("command", format!("{}{found}", command.join(" "))));
    let line =
        |(key, value): (&str, String)| format!("{}{:2$}{value}\n", styled(HEADING, key), "", 10 - key.len());
    Ok(rows.into_iter().map(line).collect())
}

fn on_loss(policy: &StopPolicy) -> String {
    let stop = text::duration(policy.kill_after + policy.margin);
    match policy.on_lost {
        OnLost::Ignore => "the command keeps running; exit code 123".to_owned(),
        OnLost::Kill => format!(
            "the command is killed, {} before the lease ends at the latest; exit code 123",
            text::duration(policy.margin)
        ),
        OnLost::Signal(_) => format!(
            "the command gets {}, {stop} before the lease ends at the latest, and is killed {} later; exit \
             code 123",
            on_lost_name(policy.on_lost),
            text::duration(policy.kill_after)
        ),
    }
}

fn as_json(store: &str, plan: &RunPlan, command: &[String]) -> String {
    let RunPlan { args, lock, policy, .. } = plan;
    let ticks = plan.once.iter().flat_map(next_ticks).filter_map(|tick| tick.duration_since(UNIX_EPOCH).ok());
    let object = json!({
        "store": store,
        "names": lock.names.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "wait_ms": match lock.wait_limit {
            WaitLimit::None => Some(0),
            WaitLimit::For(span) => Some(millis(span)),
            WaitLimit::Forever => None,
        },
        "max_queue": lock.max_queue,
        "busy_code": lock.busy_code,
        "ttl_ms": millis(lock.ttl),
        "renewed_every_ms": millis(lock.ttl / RENEWALS_PER_TTL),
        "on_lost": on_lost_name(policy.on_lost),
        "kill_after_ms": millis(policy.kill_after),
        "dead_before_the_end_ms": millis(policy.margin),
        "hold_at_least_ms": millis(args.hold_at_least.unwrap_or_default()),
        "once_per_ms": args.once.once_per.map(millis),
        "cron": plan.once.as_ref().and_then(Schedule::cron_line),
        "next_ticks_unix_ms": ticks.map(millis).collect::<Vec<_>>(),
        "overdue_after_ms": args.once.overdue_after.map(millis),
        "time_zone": plan.once.as_ref().map(Schedule::zone_name),
        "max_time_ms": args.max_time.map(millis),
        "leave_running": args.leave_running,
        "wait_for_children": args.wait_for_children,
        "kill_leftovers": args.kill_leftovers,
        "reentrant": args.reentrant,
        "numbered": args.numbered,
        "campaign": args.campaign,
        "slot": plan.once.as_ref().and_then(Schedule::slot_key),
        "retry_failed": plan.once.as_ref().map(Schedule::retries_failed),
        "tick_window_ms": plan.once.as_ref().map(|once| millis(once.window())),
        "record": plan.once.is_some() || args.once.record,
        "signal_to": args.signal_to,
        "on_ask": args.on_ask.as_ref().map(on_ask_name),
        "metrics_listen": args.metrics.metrics_listen.map(|address| address.to_string()),
        "metrics_file": args.metrics.metrics_file.as_ref().map(|path| path.to_string_lossy()),
        "command": command,
    });
    json::line(&json::with_mode(object, lock.mode))
}

fn on_ask_name(on_ask: &OnAsk) -> String {
    match on_ask {
        OnAsk::Tell => "tell".to_owned(),
        OnAsk::Signal(number) => child::signal_name(*number),
        OnAsk::Exec(text) => format!("exec:{text}"),
    }
}

fn on_lost_name(on_lost: OnLost) -> String {
    match on_lost {
        OnLost::Signal(number) => child::signal_name(number),
        OnLost::Kill => "KILL".to_owned(),
        OnLost::Ignore => "nothing".to_owned(),
    }
}
