//! What `cron --check` prints about a file without errors.

use std::fmt::Write as _;

use leasehold::Connector;
use leasehold::internal::{has_gap_beyond, is_true};
use leasehold::once::DAY;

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
    let is_durable = store.split(['?', '&']).any(|it| it.strip_prefix("durable_jobs=").is_some_and(is_true));
    let forgets_after_a_day = store.starts_with("consul") && !is_durable;
    for job in &crontab.jobs {
        let why = if has_gap_beyond(&job.schedule, MAX_TTL) {
            "366 days apart; schedule it at least once a year, and test the date in its command"
        } else if forgets_after_a_day && has_gap_beyond(&job.schedule, DAY) {
            "24 hours apart; add durable_jobs=yes to Consul's URL on every host"
        } else {
            continue;
        };
        refusals.push(format!("{} will never run, because its runs are more than {why}", job.name));
    }
    refusals
}
