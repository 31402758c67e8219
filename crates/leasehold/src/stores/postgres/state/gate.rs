//! Asks the server about its [default grace period](super::default_grace), for requests and on behalf of holders.

use std::sync::Arc;

use futures_util::future::join;

use super::default_grace::{Answer, DefaultGrace, Gate, Known, LENGTH};
use super::shared::{Access, StoreContext};
use crate::store::grace::default::Obstacle;
use crate::stores::postgres::client::Connection;
use crate::stores::postgres::format::rows::malformed;
use crate::stores::postgres::schema::{self, blocks};
use crate::types::{Held, Result};

impl StoreContext {
    /// Call this before any request that can grant a lock, or hand one on. It starts a period that is due, except for
    /// `Access::Read`.
    pub(crate) async fn gate(&self, access: Access) -> Result<Gate> {
        let (mut gate, config) = (self.open_gate().await?, &self.connector.config);
        if !config.grace.is_default() {
            return Ok(gate);
        }
        let known = match self.default_grace.recall(&gate.connection) {
            Some(known) => known,
            None => Box::pin(self.learn(access, &gate.connection)).await?,
        };
        if let Answer::Lacking(obstacle) = &known.answer
            && access != Access::Read
        {
            self.default_grace.acquaintance.warn(obstacle, &self.connector.location, &config.setup);
        }
        gate.known = Some(known);
        Ok(gate)
    }

    /// The gate for names that skip the period.
    pub(crate) async fn open_gate(&self) -> Result<Gate> {
        Ok(Gate { connection: self.checked_connection().await?, known: None })
    }

    async fn learn(&self, access: Access, connection: &Connection) -> Result<Arc<Known>> {
        let mut answer = self.ask(access, connection).await?;
        let lacks_schema = Answer::Unrecorded { is_due: true };
        // The standby was promoted before it had received the schema.
        if access == Access::Claim && answer == lacks_schema {
            self.has_schema_for(access, connection).await?;
            answer = self.ask(access, connection).await?;
            if answer == lacks_schema {
                return Err(schema::incomplete(&self.connector.config));
            }
        }
        Ok(self.default_grace.learn(answer, connection, &self.connector.config.schema))
    }

    async fn ask(&self, access: Access, connection: &Connection) -> Result<Answer> {
        if !connection.has_plpgsql {
            let needs = "the role needs USAGE on the language plpgsql";
            return Ok(Answer::Lacking(Obstacle::Permission(needs.into())));
        }
        let config = &self.connector.config;
        match blocks::default_grace(connection, config, LENGTH, access != Access::Read).await {
            Ok(text) => Answer::parse(&text).ok_or_else(malformed),
            Err(error) if error.is_transient() || error.has_passing_cause() => Err(error),
            // Whatever works without the period must go on working.
            Err(error) => Ok(Answer::Lacking(Obstacle::Server(error.to_string()))),
        }
    }

    /// Runs `renewal`. A period that is due then starts, instead of with the first claim.
    pub(crate) async fn renewing<T>(
        &self,
        held: &[&Held],
        renewal: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let applies =
            self.connector.config.grace.is_default() && held.iter().any(|it| !it.name.skips_default_grace());
        if applies {
            self.connector.hurry();
            if self.default_grace.watched.add(held.iter().copied()) {
                self.default_grace.watch_needed.notify_one();
            }
        }
        let reply = renewal.await?;
        if applies && held.iter().all(|it| it.tenure.is_none()) {
            // The caller may read the lock next, and must then find the period running.
            drop(self.gate(Access::Update).await);
        } else if applies {
            self.default_grace.renewed.notify_one();
        }
        Ok(reply)
    }
}

/// Asks the server on behalf of the holders.
pub(crate) async fn run(shared: Arc<StoreContext>) {
    let DefaultGrace { watched, watch_needed, renewed, .. } = &shared.default_grace;
    let start = async {
        loop {
            renewed.notified().await;
            // The next claim asks again, and reports the error.
            drop(shared.gate(Access::Update).await);
        }
    };
    let watch = async {
        loop {
            watch_needed.notified().await;
            while watched.next().await {
                shared.connector.hurry();
                shared.default_grace.doubt();
                if !shared.gate(Access::Update).await.is_ok_and(|gate| gate.running().is_none()) {
                    shared.revalidation_needed.notify_one();
                }
            }
        }
    };
    join(start, watch).await;
}
