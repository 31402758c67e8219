//! `jobs ls` and `jobs check`.

use std::ffi::OsString;

use clap::Args;
use leasehold::once::{DamagedJob, Entry, JobList, JobState, JobStatus};
use leasehold::{Locks, Result};
use serde_json::json;

use crate::exit;
use crate::inspect::connect;
use crate::inspect::pattern::Pattern;
use crate::once::history::{self, ago, describe, outcome};
use crate::output::style::{BAD, GOOD, WARN, styled, table};
use crate::output::text::{self, escaped};
use crate::output::{json, log, password};

const HEADINGS: [&str; 8] =
    ["NAME", "STATE", "SCHEDULE", "LAST RUN", "HOST", "LAST SUCCESS", "FAILURES", "NEXT"];

#[derive(Args, Debug, Default)]
pub(super) struct ListArgs {
    /// A name prefix, or a pattern with * or ?
    #[arg(default_value = "")]
    pattern: OsString,

    /// On Redis, scan all keys instead of reading the index. This also finds jobs that are missing from it
    #[arg(long)]
    scan: bool,
}

/// The matching jobs. Warns if there may be more.
pub(super) async fn find(locks: &Locks, pattern: &Pattern, scan: bool) -> Result<JobList> {
    let mut list = locks.find_jobs(pattern.prefix(), scan).await?;
    list.jobs.retain(|job| pattern.is_match(&job.name));
    list.damaged.retain(|job| pattern.is_match(&job.name));
    if let Some(why) = &list.incomplete {
        log(&format!("warning: the list may be incomplete: {why}"));
    }
    Ok(list)
}

pub(super) async fn ls(store: &str, args: &ListArgs, json: bool) -> Result<(String, u8)> {
    let locks = connect(store).await?;
    let JobList { jobs, damaged, incomplete, .. } =
        find(&locks, &Pattern::new(&args.pattern), args.scan).await?;
    let text = if json {
        as_json(&damaged, jobs, incomplete.as_deref())
    } else if jobs.is_empty() && damaged.is_empty() {
        none_found(&locks, args)
    } else {
        let pauses = jobs.iter().filter_map(|job| Some(format!("{} is {}\n", job.name, job.pause.as_ref()?)));
        let notes: String =
            damaged.iter().map(damage).chain(pauses).chain(jobs.iter().filter_map(off_schedule)).collect();
        let rows: Vec<_> =
            damaged.iter().map(damaged_row).chain(jobs.into_iter().map(|job| row(&job))).collect();
        table(&HEADINGS, &rows) + &notes
    };
    Ok((text, 0))
}

pub(super) async fn check(store: &str, args: &ListArgs, json: bool) -> Result<(String, u8)> {
    let locks = connect(store).await?;
    let JobList { mut jobs, damaged, incomplete, .. } =
        find(&locks, &Pattern::new(&args.pattern), args.scan).await?;
    let count = jobs.len() + damaged.len();
    let remarks: String = jobs.iter().filter_map(off_schedule).collect();
    jobs.retain(JobStatus::is_trouble);
    let is_ok = count > 0 && jobs.is_empty() && damaged.is_empty();
    let text = if json {
        if count == 0 {
            log(none_found(&locks, args).trim_end());
        }
        // Standard output lists only the jobs in trouble.
        remarks.lines().for_each(log);
        as_json(&damaged, jobs, incomplete.as_deref())
    } else if count == 0 {
        none_found(&locks, args)
    } else if is_ok {
        format!("no trouble in {count} job{}\n{remarks}", if count == 1 { "" } else { "s" })
    } else {
        damaged.iter().map(damage).chain(jobs.iter().map(trouble)).chain([remarks]).collect()
    };
    Ok((text, if is_ok { 0 } else { exit::MISMATCH }))
}

fn none_found(locks: &Locks, args: &ListArgs) -> String {
    if !args.pattern.is_empty() {
        let pattern = password::hidden(&escaped(&args.pattern.to_string_lossy()));
        return format!("no jobs found that match \"{pattern}\" in {}\n", text::store(locks));
    }
    format!(
        "no jobs found in {}; `jobs declare`, or `run` with --cron, --once-per or --record, adds one\n",
        text::store(locks)
    )
}

fn as_json(damaged: &[DamagedJob], jobs: Vec<JobStatus>, incomplete: Option<&str>) -> String {
    let damaged = damaged.iter().map(|job| {
        json::merged(json::named(&job.name, "name"), json!({ "state": "damaged", "problem": job.problem }))
    });
    let jobs = jobs.into_iter().map(|job| json::merged(json!(job), json::named(&job.name, "name")));
    json::lines(damaged.chain(jobs).map(|job| json::merged(job, json!({ "incomplete": incomplete }))))
}

fn damage(job: &DamagedJob) -> String {
    format!("{} is damaged: {}\n", job.name, escaped(&job.problem))
}

fn trouble(job: &JobStatus) -> String {
    let JobStatus { name, history, failures, .. } = job;
    let (state, run, skipped) = match job.state {
        JobState::Overdue => ("is overdue", "its last run", 0),
        JobState::Running => ("has failed, and is running again", "the run before", 1),
        _ => ("has failed", "its last run", 0),
    };
    let last = match history.runs().get(skipped) {
        Some(entry) => format!("{run} {}", describe(history, entry)),
        None => "it never ran".into(),
    };
    let streak = if *failures > 1 { format!("; {failures} failures in a row") } else { String::new() };
    let is_misdated = job.state == JobState::Overdue && job.overdue_at > Some(history.read_at());
    let cause = if is_misdated { "; it was run or declared on a clock that was far ahead" } else { "" };
    format!("{name} {state}: {last}{streak}{cause}\n")
}

fn off_schedule(job: &JobStatus) -> Option<String> {
    Some(format!("{} is off schedule: {}\n", job.name, history::off_schedule(job)?))
}

fn damaged_row(job: &DamagedJob) -> Vec<String> {
    let mut row = vec![job.name.to_string(), styled(BAD, "damaged")];
    row.resize(HEADINGS.len(), "-".into());
    row
}

fn row(job: &JobStatus) -> Vec<String> {
    let (history, last) = (&job.history, job.history.runs().first());
    let style = match job.state {
        _ if job.is_trouble() => BAD,
        JobState::Ok | JobState::Running if job.off_schedule.is_none() => GOOD,
        _ => WARN,
    };
    let next = job.next_tick.map(|tick| tick.duration_since(history.read_at()).unwrap_or_default());
    let cells = [
        Some(job.name.to_string()),
        Some(styled(style, job.state)),
        job.schedule.as_deref().map(escaped),
        Some(
            last.map_or("never ran".into(), |run| format!("{}, {}", ago(history, run.started), outcome(run))),
        ),
        last.map(|run| escaped(&run.host)),
        history.last_success().and_then(Entry::ended).map(|ended| ago(history, ended)),
        Some(job.failures.to_string()),
        next.map(|span| format!("in {}", text::brief(span))),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".into())).into()
}
