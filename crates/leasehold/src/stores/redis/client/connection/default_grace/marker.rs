//! Remembers a period in the server's script cache, so that the loss of its record neither repeats nor shortens it.

use std::sync::Arc;

use futures_util::future::try_join;
use redis::Value;

use super::record::{Place, Report, Verb, is_local};
use crate::clock::task::locked;
use crate::store::grace::default::Cause;
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::connection::missing::Missing;
use crate::types::Result;

/// Unlike a refused `SCRIPT LOAD`, this leaves nothing in the server's `ACL LOG`.
const MAY_LOAD: &str = "return redis.acl_check_cmd and redis.acl_check_cmd('SCRIPT', 'LOAD', '') and 1";
/// Stands for the record of an earlier incarnation.
const ANOTHER_INCARNATION: &str = "another";

impl Connection {
    /// Reads the record. If a period seems due, the script cache may know that it is over. Otherwise `Ask` starts it.
    pub(super) async fn report(self: &Arc<Self>, place: &Place, verb: Verb) -> Result<Report> {
        let known = locked(&self.context.grace_record).clone();
        let report = self.run_grace_script(place, verb, &known).await?;
        if let Report::Forbidden(Missing::Key(key)) = report {
            return self.report_without_key(key).await;
        }
        let Report::Due { incarnation, cause } = &report else { return Ok(report) };
        let marker = self.marker(incarnation);
        if verb != Verb::Ask {
            let is_over = self.is_cached(place, &marker).await?;
            let over = || Report::Over { record: incarnation.clone(), is_restored: true };
            return Ok(if is_over { over() } else { report });
        }
        let has_past = *cause != Cause::Empty || !known.is_empty();
        let (is_over, has_past) =
            try_join(self.is_cached(place, &marker), self.share_past(place, incarnation, has_past)).await?;
        let known = match known.as_str() {
            _ if is_over => incarnation,
            "" if has_past => ANOTHER_INCARNATION,
            known => known,
        };
        self.run_grace_script(place, Verb::Start, known).await
    }

    /// Returns whether any local client knows that the server is not new, as this one does if it `has_past`. After a
    /// flush, a new client would otherwise start the shorter period of an empty server on its own host.
    async fn share_past(self: &Arc<Self>, place: &Place, incarnation: &str, has_past: bool) -> Result<bool> {
        if !is_local(&self.address) {
            return Ok(has_past);
        }
        let database = self.context.config.database;
        let marker = format!("return 1 -- leasehold: database {database} of {incarnation} is not new");
        if !has_past {
            return self.is_cached(place, &marker).await;
        }
        self.send(redis::cmd("EVAL").arg(marker).arg(1).arg(&place.key), self.context.deadline()).await?;
        Ok(true)
    }

    async fn is_cached(self: &Arc<Self>, place: &Place, marker: &str) -> Result<bool> {
        let marker = redis::Script::new(marker);
        let call = redis::cmd("EVALSHA").arg(marker.get_hash()).arg(1).arg(&place.key).to_owned();
        Ok(self.send(&call, self.context.deadline()).await? == Value::Int(1))
    }

    /// A script that does nothing, and is cached once the period is over. The cache survives a flush, an eviction of
    /// keys and a resharding.
    fn marker(&self, incarnation: &str) -> String {
        let database = self.context.config.database;
        format!("return 1 -- leasehold: database {database} of {incarnation} has had its grace period")
    }

    /// Redis 7.4 and Valkey 8 evict the scripts of `EVAL`, but keep those that were loaded first.
    pub(super) async fn cache_marker(self: &Arc<Self>, place: &Place, incarnation: &str) -> Result<()> {
        let (marker, deadline) = (self.marker(incarnation), self.context.deadline());
        let eval = |text: &str| redis::cmd("EVAL").arg(text).arg(1).arg(&place.key).to_owned();
        // A proxy may close the connection at a command that it does not know.
        if !self.may_be_proxy() && self.send(&eval(MAY_LOAD), deadline).await? == Value::Int(1) {
            self.send(redis::cmd("SCRIPT").arg("LOAD").arg(&marker), deadline).await?;
        }
        self.send(&eval(&marker), deadline).await.map(drop)
    }
}
