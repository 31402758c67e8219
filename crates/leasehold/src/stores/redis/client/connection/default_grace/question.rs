//! Asks the server whether its period is over, and lets a connection's claims pass once it is.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::record::{Place, Report, Verb};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::connect::flight::Flight;
use crate::store::grace::default::{Obstacle, Running};
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::connection::connector::Connector;
use crate::stores::redis::client::connection::gate::Answer;
use crate::types::Result;

impl Connection {
    /// Whether claims may be sent without asking first.
    pub(crate) fn is_past_default_grace(&self) -> bool {
        self.gate.passed.load(Ordering::Acquire) > self.doubts() || !self.context.config.grace.is_default()
    }

    /// Makes the next claim ask again, because the server may have been a replica while this connection was open.
    pub(crate) fn doubt_incarnation(&self) {
        self.gate.doubts.fetch_add(1, Ordering::AcqRel);
    }

    fn doubts(&self) -> u64 {
        self.gate.doubts.load(Ordering::Acquire)
    }

    /// Starts a period that is due, and lets claims pass if none is running.
    async fn ask_about_grace(self: Arc<Self>, mut place: Place, slot: u16) -> Result<Answer> {
        let doubts = self.doubts();
        let mut report = self.report(&place, Verb::Ask).await?;
        if place.is_on_map && matches!(report, Report::Unreachable) {
            // The record's slot is migrating, which must not unprotect the node's other slots.
            place = Place::in_slot(slot, false);
            report = self.report(&place, Verb::Ask).await?;
        }
        let is_unreachable =
            self.context.shared.is_cluster && matches!(report, Report::Unreachable | Report::Due { .. });
        let answer = self.conclude(&place, report, doubts).await?;
        Ok(Answer { unreachable: is_unreachable.then_some(slot), ..answer })
    }

    async fn conclude(self: &Arc<Self>, place: &Place, report: Report, doubts: u64) -> Result<Answer> {
        let context = &self.context;
        let answer = |running, is_protected| {
            Ok(Answer { running, is_protected, moved: None, unreachable: None, doubts })
        };
        let (record, period, needs_marker) = match report {
            Report::Over { record, is_restored } => (record, None, is_restored),
            Report::Started { record, period } => (record, Some(period), true),
            // The next claim asks again, so the client needs no restart once its user has the permission.
            Report::Forbidden(missing) if context.may_refuse() => {
                context.refuse(&missing);
                return answer(None, false);
            }
            Report::Forbidden(missing) => {
                self.go_on_unprotected(&missing.obstacle(), doubts);
                return answer(None, false);
            }
            Report::Lacking(obstacle) => {
                self.go_on_unprotected(&obstacle, doubts);
                return answer(None, false);
            }
            // The next claim asks again.
            Report::Unreachable | Report::Due { .. } => return answer(None, false),
            Report::Moved(error) => {
                return Ok(Answer {
                    running: None,
                    is_protected: false,
                    moved: Some(error),
                    unreachable: None,
                    doubts,
                });
            }
        };
        context.establish();
        locked(&context.grace_record).clone_from(&record);
        if let Some(running) = context.acquaintance.meet(period) {
            self.gate.passed.store(0, Ordering::Release);
            return answer(Some(running), true);
        }
        if needs_marker {
            self.cache_marker(place, record.split(' ').next().unwrap_or_default()).await?;
        }
        self.gate.passed.store(doubts + 1, Ordering::Release);
        answer(None, true)
    }

    fn go_on_unprotected(&self, obstacle: &Obstacle, doubts: u64) {
        let context = &self.context;
        context.establish();
        context.acquaintance.warn(obstacle, &context.location, &context.config.setup);
        self.gate.passed.store(doubts + 1, Ordering::Release);
    }
}

impl Connector {
    /// Joins the question that is under way, or the answer that a period is still running. Otherwise asks.
    fn question(&self, connection: &Arc<Connection>, slot: u16) -> Flight<Answer> {
        let is_current = |answer: &Answer| {
            answer.doubts == connection.doubts() && answer.running.is_some_and(|it| clock::now() < it.ends)
        };
        connection.gate.question.join(
            |outcome| outcome.as_ref().is_ok_and(is_current),
            || {
                Flight::start(
                    &self.context.runtime,
                    connection.clone().ask_about_grace(self.place(slot), slot),
                )
            },
        )
    }

    /// Starts a period that is due, in the background.
    pub(crate) fn start_default_grace(&self, connection: &Arc<Connection>, slot: u16) {
        if !connection.is_past_default_grace() {
            self.question(connection, slot);
        }
    }

    /// Returns the running period, and starts one that is due. It asks even if the last one was over.
    pub(crate) async fn default_grace(
        &self,
        connection: &Arc<Connection>,
        slot: u16,
        deadline: Instant,
    ) -> Result<Option<Running>> {
        Ok(self.answer(connection, slot, deadline).await?.running)
    }

    /// Fails unless a claim may be sent now. `asking` if it is to follow `ASKING`.
    pub(crate) async fn admit_claim(
        &self,
        connection: &Arc<Connection>,
        slot: u16,
        asking: bool,
        deadline: Instant,
    ) -> Result<()> {
        if connection.has_silent_shard() {
            return self.context.check_permission();
        }
        match self.answer(connection, slot, deadline).await? {
            Answer { running: Some(running), .. } => Err(running.refusal().on_store(&self.context.location)),
            // The claim would get the same redirect, unless this replica were promoted just before it arrives.
            Answer { moved: Some(error), .. } if !asking => Err(error),
            _ => self.context.check_permission(),
        }
    }

    /// Decides on connecting whether this server gets claims, whatever the other masters of a cluster have answered.
    fn judge_permission(&self, report: &Report) {
        match report {
            Report::Forbidden(missing) => self.context.refuse(missing),
            Report::Unreachable | Report::Moved(_) => {}
            Report::Over { .. } | Report::Due { .. } | Report::Started { .. } | Report::Lacking(_) => {
                self.context.establish();
            }
        }
    }

    async fn answer(&self, connection: &Arc<Connection>, slot: u16, deadline: Instant) -> Result<Answer> {
        let doubts = connection.doubts();
        loop {
            let answer = clock::timeout_at(deadline, self.question(connection, slot).outcome()).await;
            let answer = answer.ok_or_else(|| connection.no_reply(None))??;
            // A question that was already under way may have been answered by the previous incarnation.
            let is_current = answer.doubts >= doubts;
            // Or it may have been for another slot, whose migration must not unprotect this one.
            if is_current && answer.unreachable.is_none_or(|other| other == slot) {
                return Ok(answer);
            }
        }
    }

    /// Returns whether the user is protected, as part of connecting. On a single server, it starts a period that is
    /// due. A cluster node gets no record yet, because any key would make it refuse `CLUSTER RESET`.
    pub(crate) async fn greet_default_grace(&self, connection: &Arc<Connection>) -> Result<bool> {
        let is_deferred = self.context.config.setup.is_deferred;
        if !is_deferred && !self.context.shared.is_cluster {
            // Not as a task, which could start too late to share a round trip.
            return Ok(connection.clone().ask_about_grace(self.place(0), 0).await?.is_protected);
        }
        let (place, doubts) = (self.place(0), connection.doubts());
        let report = connection.report(&place, Verb::Look).await?;
        self.judge_permission(&report);
        Ok(match report {
            // A program that only looks needs no warning.
            Report::Lacking(_) if is_deferred => false,
            // These write nothing, and spare the first claim its question.
            report @ (Report::Over { is_restored: false, .. }
            | Report::Lacking(_)
            | Report::Unreachable
            | Report::Moved(_)) => connection.conclude(&place, report, doubts).await?.is_protected,
            Report::Forbidden(_) => false,
            Report::Over { .. } | Report::Due { .. } | Report::Started { .. } => true,
        })
    }
}
