//! What each page shows. The markup is in `templates`, which escapes every value.

use askama::Template;
use leasehold::admin::LockView;
use leasehold::once::{DamagedJob, JobStatus, State};
use leasehold::store::{MAX_NAME_BYTES, Name};
use wildmatch::WildMatch;

use super::format;
use super::poll::News;
use super::snapshot::Snapshot;
use crate::inspect::notes;
use crate::lock::process_info::ProcessInfo;
use crate::once::history;
use crate::output::{group, shell, text};

const PAGE_SIZE: usize = 100;

#[derive(Template)]
#[template(path = "overview.html")]
pub(super) struct Overview<'a> {
    news: &'a News,
    filter: &'a str,
    jobs: Paged<'a, JobStatus>,
    locks: Paged<'a, LockView>,
}

impl<'a> Overview<'a> {
    pub(super) fn new(news: &'a News, filter: &'a str, jobs_page: usize, locks_page: usize) -> Self {
        let glob = WildMatch::new_case_insensitive(&format!("*{filter}*"));
        let matches = |name: &Name| {
            filter.is_empty()
                || filter.len() <= MAX_NAME_BYTES && glob.matches(&String::from_utf8_lossy(name.as_bytes()))
        };
        let jobs = news.last.iter().flat_map(|it| &it.jobs.jobs).filter(|job| matches(&job.name));
        let locks = news.last.iter().flat_map(|it| &it.locks).filter(|lock| matches(&lock.name));
        Self { news, filter, jobs: Paged::new(jobs, jobs_page), locks: Paged::new(locks, locks_page) }
    }
}

/// The headline. It is about all jobs, so that no filter hides trouble.
struct Verdict {
    class: &'static str,
    headline: String,
    /// Such as `2 failed · 28 ok`.
    counts: String,
}

impl Verdict {
    fn of(snapshot: &Snapshot, news: &News) -> Self {
        let list = &snapshot.jobs;
        let trouble = list.jobs.iter().filter(|job| job.is_trouble()).count() + list.damaged.len();
        let (class, headline) = match trouble {
            0 if list.incomplete.is_some() => ("doubt", "Jobs may be missing".into()),
            0 if news.losses.count() > 0 => ("doubt", "Failures may be missing".into()),
            0 if list.jobs.is_empty() => ("idle", "No jobs".into()),
            0 => ("ok", "No job is in trouble".into()),
            1 => ("failed", "1 job needs attention".into()),
            _ => ("failed", format!("{trouble} jobs need attention")),
        };
        let states = list.jobs.chunk_by(|a, b| format::state(a) == format::state(b));
        let mut counts: Vec<_> =
            states.map(|alike| format!("{} {}", alike.len(), format::state(&alike[0]))).collect();
        let off_schedule = list.jobs.iter().filter(|job| job.off_schedule.is_some()).count();
        counts.extend((off_schedule > 0).then(|| format!("{off_schedule} off schedule")));
        Self { class, headline, counts: counts.join(" · ") }
    }
}

struct Paged<'a, T> {
    items: Vec<&'a T>,
    total: usize,
    /// Counted from 1.
    number: usize,
    pages: usize,
}

impl<'a, T> Paged<'a, T> {
    /// A list can shrink under its reader, who then gets the last page.
    fn new(all: impl Iterator<Item = &'a T>, number: usize) -> Self {
        let all: Vec<_> = all.collect();
        let pages = all.len().div_ceil(PAGE_SIZE).max(1);
        let number = number.clamp(1, pages);
        Self {
            items: all.chunks(PAGE_SIZE).nth(number - 1).unwrap_or_default().to_vec(),
            total: all.len(),
            number,
            pages,
        }
    }
}

#[derive(Template)]
#[template(path = "detail.html")]
pub(super) struct Detail<'a> {
    news: &'a News,
    name: &'a Name,
    job: Option<&'a JobStatus>,
    damaged: Option<&'a DamagedJob>,
    lock: Option<&'a LockView>,
}

impl<'a> Detail<'a> {
    pub(super) fn new(news: &'a News, name: &'a Name) -> Self {
        let last = news.last.as_ref();
        Self {
            news,
            name,
            job: last.and_then(|it| it.jobs.jobs.iter().find(|job| job.name == *name)),
            damaged: last.and_then(|it| it.jobs.damaged.iter().find(|job| job.name == *name)),
            lock: last.and_then(|it| it.locks.iter().find(|lock| lock.name == *name)),
        }
    }

    /// What an operator can do in this state, and the command for it, without the name.
    fn commands(&self) -> Vec<(&'static str, String)> {
        let (is_job, is_paused) = (self.job.is_some(), self.job.is_some_and(|job| job.pause.is_some()));
        let last_run = self.job.and_then(|job| job.history.runs().first());
        let is_running = last_run.is_some_and(|run| run.state == State::Running);
        // A run is stopped instead, or another host would repeat it.
        let holders = || self.lock.into_iter().flat_map(LockView::holders).filter(|_| !is_running);
        let listens = holders().any(|holder| ProcessInfo::holder(holder).listens == Some(true));
        // Of several holders, only the operator knows which is stuck.
        let only = holders().next().filter(|_| holders().count() == 1);
        let token = only.filter(|it| notes::describe_break(it).is_none()).and_then(|holder| holder.token);
        let breaking = token.map_or_default(|token| format!("break --expect-token {token} --reason stuck"));
        let all = [
            (is_job && !is_paused, "Pause it on all hosts", "jobs pause --for 2h --reason maintenance"),
            (is_paused, "End the pause", "jobs resume"),
            (is_running, "Stop this run, so that no host repeats it", "jobs stop"),
            (self.damaged.is_some() && self.lock.is_none(), "Delete what the store has of it", "jobs forget"),
            (listens, "Ask the holder to release it", "ask --why maintenance"),
            (token.is_some(), "Take it from a holder that is stuck, and wait out its lease", &breaking),
            (true, "See its lock and the whole queue", "show"),
        ];
        all.into_iter()
            .filter(|(applies, ..)| *applies)
            .map(|(_, what, command)| (what, command.into()))
            .collect()
    }
}

/// The page for an address that shows nothing.
#[derive(Template)]
#[template(path = "missing.html")]
pub(super) struct Missing<'a> {
    /// The dashboard's address, relative to this one, because a proxy can serve it below any path.
    root: String,
    why: &'a str,
}

impl<'a> Missing<'a> {
    pub(super) fn new(path: &str, why: &'a str) -> Self {
        Self { root: "./".to_owned() + &"../".repeat(path.matches('/').count().saturating_sub(1)), why }
    }
}
