//! A waiting claim of this process.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::{Instant, Now};
use crate::store::alive_for;
use crate::types::{Grant, Ticket};

#[derive(Debug)]
pub(super) struct Place {
    pub(super) ticket: Ticket,
    pub(super) ttl: Duration,
    pub(super) bell: Arc<Notify>,
    pub(super) listeners: u32,
    /// When its caller last submitted or awaited it.
    pub(super) heard: Instant,
    pub(super) news: Option<News>,
    /// Its join time in microseconds on the server's clock, or 0 if unknown. Restores its position if the
    /// server loses the entry.
    pub(super) since: u64,
    /// The channel it was last submitted with.
    pub(super) channel: Option<Arc<str>>,
    /// Whether it was submitted more than once.
    pub(super) again: bool,
    /// Whether it seems abandoned. It may still be queued, so it must not join twice if its caller returns.
    pub(super) dormant: bool,
}

#[derive(Debug)]
pub(super) enum News {
    Granted(Grant, Now),
    Moved,
    Look,
}

impl Place {
    pub(super) fn tell(&mut self, news: News) {
        // Precedence: `Granted`, then `Resubmit`, then `Moved`.
        let is_less = match (&self.news, &news) {
            (Some(News::Granted(..)), News::Moved | News::Look) => true,
            (held, news) => matches!((held, news), (Some(News::Look), News::Moved)),
        };
        if !is_less {
            self.news = Some(news);
        }
        self.bell.notify_one();
    }

    pub(super) fn is_wanted(&self, now: Instant) -> bool {
        self.listeners > 0 || self.heard.plus(alive_for(self.ttl)) > now
    }
}
