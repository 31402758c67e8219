//! What a run reads first, once it has the lock: the time, the job's card, and the operators' orders.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::try_join3;

use super::job::Job;
use super::store_time::StoreTime;
use crate::once::format::card::Card;
use crate::once::format::orders::Orders;
use crate::store::note::{self, Reading};
use crate::types::{CARD_KIND, ClaimId, Error, ORDERS_KIND, Query, Result};

pub(crate) struct JobSnapshot {
    pub(crate) time: StoreTime,
    /// The label of the lock.
    pub(crate) label: Option<String>,
    pub(crate) card: Option<Card>,
    pub(crate) card_id: Option<ClaimId>,
    pub(crate) card_kept_until: Option<SystemTime>,
    pub(crate) orders: Orders,
}

impl JobSnapshot {
    /// One round trip. An outage is retried for one lease.
    pub(crate) async fn read(job: &Job) -> Result<Self> {
        let time = job.retry(job.lock.valid_until(), Error::is_transient, || read_time(job));
        let ((time, label), card, orders) = try_join3(time, read(job, CARD_KIND), read_orders(job)).await?;
        Ok(Self {
            time,
            label,
            card: card.record().and_then(Card::decode),
            card_id: card.id(),
            card_kept_until: card.record().and_then(|record| UNIX_EPOCH.checked_add(record.kept_until()?)),
            orders,
        })
    }
}

pub(crate) async fn read_orders(job: &Job) -> Result<Orders> {
    Orders::of(&read(job, ORDERS_KIND).await?).map_err(|error| job.located(error))
}

async fn read(job: &Job, kind: &str) -> Result<Reading> {
    job.retry(job.lock.valid_until(), Error::is_transient, || note::look(&*job.store, kind, job.name())).await
}

/// Also returns the label of the lock.
async fn read_time(job: &Job) -> Result<(StoreTime, Option<String>)> {
    let sent = job.clock().now();
    let view = job.store.inspect(&Query::One(job.name().clone())).await?.items.into_iter().next();
    let received = job.clock().read();
    let label = view.as_ref().and_then(|view| view.holder.as_ref()?.record.as_ref()?.label.clone());
    // Use the local clock if the store has none, or had to issue a token ahead of it.
    let view = view.filter(|view| view.holders().any(|holder| holder.since_unix_micros.is_some()));
    let stamp = view.and_then(|view| view.now_unix_micros).map(Duration::from_micros);
    Ok((StoreTime::new(stamp, sent, received), label))
}
