//! What `cron --check` prints about a file without errors.

use std::fmt::Write as _;

use leasehold::Connector;
use leasehold::internal::has_gap_beyond;

use super::crontab::Crontab;
use crate::lock::request::MAX_TTL;
use crate::once::next_ticks;

pub(super) fn preview(crontab: &Crontab) -> String {
    const SHOWN: usize = 3;
    let mut text = String::new();
    for job in &crontab.jobs {
        let _ = writeln!(text, "{}: {}", job.name, job.schedule);
        for tick in next_ticks(&job.schedule).into_iter().take(SHOWN) {
            let _ = writeln!(text, "  {}", job.schedule.local_time(tick));
        }
    }
    text
}

/// What the runner would refuse with this store, as far as its URL tells.
pub(super) fn refusals(store: &str, crontab: &Crontab) -> Vec<String> {
    let mut refusals = Vec::new();
    if let Err(error) = Connector::new(store).location() {
        refusals.push(format!("the cron runner will not start: {error}"));
    }
    for job in crontab.jobs.iter().filter(|job| has_gap_beyond(&job.schedule, MAX_TTL)) {
        refusals.push(format!(
            "{} will never run, because its runs are more than 366 days apart; schedule it at least once a year, \
             and test the date in its command",
            job.name
        ));
    }
    refusals
}
