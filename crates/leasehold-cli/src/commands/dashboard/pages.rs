//! What each page shows. The markup is in `templates`, which escapes every value.

use askama::Template;
use leasehold::admin::LockView;
use leasehold::once::{DamagedJob, JobStatus};
use leasehold::store::{MAX_NAME_BYTES, Name};
use wildmatch::WildMatch;

use super::format;
use super::poll::News;
use super::snapshot::Snapshot;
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
    fn of(snapshot: &Snapshot) -> Self {
        let list = &snapshot.jobs;
        let trouble = list.jobs.iter().filter(|job| job.is_trouble()).count() + list.damaged.len();
        let (class, headline) = match trouble {
            0 if list.incomplete.is_some() => ("doubt", "Jobs may be missing".into()),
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

    /// What an operator may want to do, and the command for it, without the name.
    fn commands(&self) -> Vec<(&'static str, &'static str)> {
        let (is_job, is_paused) = (self.job.is_some(), self.job.is_some_and(|job| job.pause.is_some()));
        let all = [
            (is_job && !is_paused, "Pause it on all hosts", "jobs pause --for 2h --reason maintenance"),
            (is_paused, "End the pause", "jobs resume"),
            (is_job, "Stop a run, so that no host repeats it", "jobs stop"),
            (self.damaged.is_some(), "Delete what the store has of it", "jobs forget"),
            (!is_job && self.lock.is_some(), "Ask the holder to release it", "ask --why maintenance"),
            (true, "See its lock and the whole queue", "show"),
        ];
        all.into_iter().filter_map(|(applies, what, command)| applies.then_some((what, command))).collect()
    }
}
