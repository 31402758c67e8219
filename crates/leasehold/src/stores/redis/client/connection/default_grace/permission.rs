//! Refuses the claims of a new client whose user lacks a permission that the period needs.
//!
//! A client is new until a server has given it another answer, or it has sent a claim. After that, a missing permission
//! only causes a warning: a program that has been working must not stop because it has reconnected.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use redis::Value;

use super::record::Report;
use crate::clock::task::{catch_panic, locked};
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::connection::context::ServerContext;
use crate::stores::redis::client::connection::missing::Missing;
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::format::reply;
use crate::types::{Check, Finding, Result};

/// Names no key, so that a user who may not use the record can run it.
const READ_INFO: &str = "return redis.pcall('INFO', 'server')";

impl Connection {
    /// Completes the report for a user who may not use the record's `key`, which the server checks before the script
    /// can try `INFO`. If the server can have no period, no permission would help.
    pub(super) async fn report_without_key(self: &Arc<Self>, key: String) -> Result<Report> {
        let reply = self.send(redis::cmd("EVAL").arg(READ_INFO).arg(0), self.context.deadline()).await?;
        if let Value::ServerError(error) = &reply {
            let rejection = Rejection::of(error);
            if rejection.is_missing_permission() {
                return Ok(Report::Forbidden(Missing::InfoAndKey(key)));
            }
            let error = rejection.into_error(self.context.user().as_deref());
            if error.is_transient() || error.has_passing_cause() {
                return Err(error.on_store(&self.context.location));
            }
        }
        let has_id = reply::text(&reply).is_some_and(|info| info.contains("run_id:"));
        Ok(if has_id { Report::Forbidden(Missing::Key(key)) } else { Report::without_info() })
    }
}

impl ServerContext {
    /// Whether this server's last answer has made the client refuse its claims.
    fn is_refusing(&self) -> bool {
        locked(&self.missing_permission).is_some()
    }

    /// Whether a missing permission on this server is a reason to refuse claims.
    pub(super) fn may_refuse(&self) -> bool {
        self.is_refusing() || !self.shared.is_established.load(Ordering::Acquire)
    }

    /// Refuses claims on this server, until it gives another answer.
    pub(super) fn refuse(&self, missing: &Missing) {
        let is_first = locked(&self.missing_permission).replace(missing.clone()).is_none();
        let setup = &self.config.setup;
        if !is_first || setup.is_deferred {
            return;
        }
        let (check, refusal) = (Check(Finding::GRACE_FORBIDDEN), missing.refusal(self.user().as_deref()));
        if setup.is_in_quorum {
            // The other nodes may outvote this one, so that no call shows the error until one of them fails.
            let found = format!("the node {} grants no locks", self.location);
            catch_panic(|| tracing::warn!(store = %self.location, "{found}; {refusal}"));
            setup.report(check.warning(found, refusal.to_string()));
        } else {
            // A scheduler makes no claim until its first tick.
            setup.report(check.failure(refusal.on_store(&self.location), "no locks can be acquired"));
        }
    }

    /// Stops refusing claims on this server, for good.
    pub(super) fn establish(&self) {
        self.shared.is_established.store(true, Ordering::Release);
        *locked(&self.missing_permission) = None;
    }

    /// The last check before a claim, on a connection that has not been told that the period is over.
    pub(super) fn check_permission(&self) -> Result<()> {
        if let Some(missing) = &*locked(&self.missing_permission) {
            return Err(missing.refusal(self.user().as_deref()).on_store(&self.location));
        }
        self.shared.is_established.store(true, Ordering::Release);
        Ok(())
    }
}
