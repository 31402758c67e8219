//! Reads the state of the period, and starts none.

use std::sync::Arc;
use std::time::Duration;

use super::record::{Report, Verb};
use crate::clock;
use crate::clock::task::locked;
use crate::store::grace::Protection;
use crate::store::grace::default::Obstacle;
use crate::stores::redis::client::connection::connector::Connector;
use crate::types::Result;

impl Connector {
    /// What protects this user now. It starts and writes nothing.
    pub(crate) async fn protection(self: &Arc<Self>) -> Result<Protection> {
        if !self.context.config.grace.is_default() {
            return Ok(Protection::Off);
        }
        let connection = self.connection(clock::now().plus(self.timeout())).await?;
        Ok(match connection.report(&self.place(0), Verb::Look).await? {
            Report::Started { period, .. } if !period.left().is_zero() => Protection::Running(period.left()),
            Report::Over { .. } | Report::Started { .. } => Protection::Ready,
            Report::Due { cause, .. } => Protection::Due(cause),
            Report::Forbidden(missing) if self.context.may_refuse() => {
                Protection::Refused(missing.refusal(self.context.user().as_deref()))
            }
            Report::Forbidden(missing) => Protection::Lacking(missing.obstacle()),
            Report::Lacking(obstacle) => Protection::Lacking(obstacle),
            Report::Unreachable | Report::Moved(_) => {
                Protection::Lacking(Obstacle::Server("its record cannot be reached just now".into()))
            }
        })
    }

    /// Returns the rest of a running period, and starts none.
    pub(crate) async fn default_grace_left(self: &Arc<Self>, is_read_only: bool) -> Result<Duration> {
        let connection = self.connection(clock::now().plus(self.timeout())).await?;
        if connection.is_past_default_grace() || connection.has_silent_shard() {
            return Ok(Duration::ZERO);
        }
        let known = locked(&self.context.grace_record).clone();
        let verb = if is_read_only { Verb::Read } else { Verb::Look };
        Ok(match connection.run_grace_script(&self.place(0), verb, &known).await? {
            Report::Started { period, .. } => period.left(),
            _ => Duration::ZERO,
        })
    }
}
