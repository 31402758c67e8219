//! Asks a master at intervals whether it may have been replaced. `state/succession.rs` judges the answer.
//!
//! Only a client in use asks: before a claim whose connection has no recent answer, and beside a renewal.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redis::{Pipeline, Value};

use super::Connection;
use super::greeting::Identity;
use crate::clock::task::spawn_boxed;
use crate::clock::{self, Instant};
use crate::store::connect::flight::Flight;
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::config::address::Address;
use crate::stores::redis::format::reply;
use crate::stores::redis::state::succession::{self, Check, Lineage, PATIENCE, POLL, Step};
use crate::types::{Error, Result};

/// A check that takes longer does not count towards the limit of a call.
const NOTABLE: Duration = Duration::from_millis(25);

fn millis(span: Duration) -> u64 {
    span.as_millis().try_into().unwrap_or(u64::MAX)
}

impl Connection {
    fn age(&self) -> Duration {
        clock::now().since(self.opened_at)
    }

    /// Whether this connection checks its master. Sentinels report a successor themselves, a proxy hides its servers, and
    /// the nodes of quorums and rings have rules of their own.
    fn is_checked(&self) -> bool {
        let (context, config) = (&self.context, &self.context.config);
        let has_own_address =
            matches!(config.address, Address::Tcp { .. }) && self.inner.identity == Identity::Standalone;
        let is_node = config.setup.is_in_quorum || context.shared.is_node();
        config.grace.is_default() && !is_node && (has_own_address || context.shared.is_cluster)
    }

    /// Whether claims may be sent without asking or waiting first.
    pub(crate) fn is_trusted(&self) -> bool {
        let [from, until] =
            [&self.trust.paused_until, &self.trust.until].map(|it| it.load(Ordering::Acquire));
        !self.is_checked()
            || (from..until).contains(&millis(self.age())) && self.trust.replaced.get().is_none()
    }

    fn needs_check(&self) -> bool {
        self.is_checked() && millis(self.age()) >= self.trust.until.load(Ordering::Acquire)
    }

    /// Fails unless a claim may be sent now. The error is a [pause](Error::pause) if the claim only has to wait a little.
    pub(crate) async fn confirm_master(self: &Arc<Self>, deadline: Instant) -> Result<()> {
        let began = clock::now();
        self.update_trust(deadline).await?;
        self.refuse_if_replaced()?;
        let paused_until = Duration::from_millis(self.trust.paused_until.load(Ordering::Acquire));
        let left = paused_until.saturating_sub(self.age());
        if self.is_checked() && (!left.is_zero() || clock::now().since(began) > NOTABLE) {
            return Err(Error::pause(left.min(POLL)).on_store(&self.context.location));
        }
        Ok(())
    }

    /// Checks on behalf of a holder, if that is due. A cluster's master tells its holders by itself.
    pub(crate) async fn check_for_holder(self: &Arc<Self>, deadline: Instant) {
        if !self.context.shared.is_cluster {
            // If the server is silent, the holder's own request says so.
            let _ = self.update_trust(deadline).await;
        }
    }

    /// Checks as part of connecting, and so not as a task, which could start too late to share a round trip.
    pub(crate) async fn greet_master(self: &Arc<Self>) {
        if self.needs_check() && !self.context.config.setup.is_deferred {
            // If it fails, the first claim repeats it.
            let _ = self.clone().check().await;
        }
    }

    pub(crate) fn refuse_if_replaced(&self) -> Result<()> {
        let Some(id) = self.trust.replaced.get() else { return Ok(()) };
        let rejection = Rejection { code: "REPLACED".into(), detail: id.clone() };
        Err(rejection.into_error(None).on_store(&self.context.location))
    }

    async fn update_trust(self: &Arc<Self>, deadline: Instant) -> Result<()> {
        if !self.needs_check() || self.trust.replaced.get().is_some() {
            return Ok(());
        }
        let start = || Flight::start(&self.context.runtime, self.clone().check());
        let outcome = clock::timeout_at(deadline, self.trust.check.join(|_| false, start).outcome()).await;
        outcome.ok_or_else(|| self.no_reply(None))?
    }

    /// Returns the master's lineage and its mark, or `None` if it does not report its replication as Redis does.
    async fn ask_master(self: &Arc<Self>) -> Result<Option<(Lineage, Option<String>)>> {
        let context = &self.context;
        let mut question = Pipeline::new();
        question.cmd("INFO").arg("replication");
        if !context.shared.is_cluster {
            question.cmd("GET").arg(self.mark_key());
        }
        let replies = self.send_all(&question, context.deadline()).await?;
        if let Some(Value::ServerError(error)) = replies.first() {
            let error = Rejection::of(error).into_error(context.user().as_deref());
            if error.is_transient() || error.has_passing_cause() {
                return Err(error.on_store(&context.location));
            }
        }
        let master = replies.first().and_then(reply::text).and_then(|info| Lineage::parse(&info));
        Ok(master.map(|master| (master, replies.get(1).and_then(reply::text))))
    }

    async fn check(self: Arc<Self>) -> Result<()> {
        let (trust, is_cluster, sent) = (&self.trust, self.context.shared.is_cluster, self.age());
        let Some((master, mark)) = self.ask_master().await? else {
            trust.until.store(millis(self.age() + succession::trust(0, is_cluster)), Ordering::Release);
            return Ok(());
        };
        let answered = self.age();
        let expected_replicas = master.expected_replicas(trust.most_replicas.load(Ordering::Acquire));
        trust.most_replicas.store(expected_replicas, Ordering::Release);
        if is_cluster {
            let pause = succession::pause_in_cluster(expected_replicas, answered.saturating_sub(sent));
            trust.paused_until.store(millis(answered + pause), Ordering::Release);
        } else {
            let overdue = sent.saturating_sub(Duration::from_millis(trust.until.load(Ordering::Acquire)));
            let check =
                Check { master: &master, mark: mark.as_deref(), expected_replicas, age: sent, overdue };
            match check.step() {
                Step::GoOn => {}
                Step::Scout => self.start_scout(master.id.clone()),
                Step::ScoutFirst => {
                    trust.paused_until.store(millis(answered + PATIENCE), Ordering::Release);
                    self.start_scout(master.id.clone());
                }
                Step::Leave => {
                    self.leave(&master.id);
                    return Ok(());
                }
            }
            self.renew_mark(&master);
        }
        trust
            .until
            .store(millis(answered + succession::trust(expected_replicas, is_cluster)), Ordering::Release);
        Ok(())
    }

    /// Scouts for the master with this `id`, or waits for the scout of another client.
    fn start_scout(self: &Arc<Self>, id: String) {
        let (connection, limit) = (self.clone(), clock::now().plus(PATIENCE));
        spawn_boxed(&self.context.runtime, async move {
            if !connection.scout().await {
                connection.await_scout(&id, limit).await;
            }
            connection.trust.paused_until.store(0, Ordering::Release);
        });
    }
}
