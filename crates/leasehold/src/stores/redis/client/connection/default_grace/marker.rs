//! Remembers a finished period in the server's script cache, so that the loss of its record starts no other.

use std::sync::Arc;

use redis::Value;

use super::record::{Place, Report, Verb};
use crate::clock::task::locked;
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::connection::missing::Missing;
use crate::types::Result;

/// Unlike a refused `SCRIPT LOAD`, this leaves nothing in the server's `ACL LOG`.
const MAY_LOAD: &str = "return redis.acl_check_cmd and redis.acl_check_cmd('SCRIPT', 'LOAD', '') and 1";

impl Connection {
    /// Reads the record. If a period seems due, the script cache may know that it is over. Otherwise `Ask` starts it.
    pub(super) async fn report(self: &Arc<Self>, place: &Place, verb: Verb) -> Result<Report> {
        let known = locked(&self.context.grace_record).clone();
        let report = self.run_grace_script(place, verb, &known).await?;
        if let Report::Forbidden(Missing::Key(key)) = report {
            return self.report_without_key(key).await;
        }
        let Report::Due { incarnation, .. } = &report else { return Ok(report) };
        let marker = redis::Script::new(&self.marker(incarnation));
        let call = redis::cmd("EVALSHA").arg(marker.get_hash()).arg(1).arg(&place.key).to_owned();
        let is_over = self.send(&call, self.context.deadline()).await? == Value::Int(1);
        match verb {
            Verb::Ask => {
                self.run_grace_script(place, Verb::Start, if is_over { incarnation } else { &known }).await
            }
            _ if is_over => Ok(Report::Over { record: incarnation.clone(), is_restored: true }),
            _ => Ok(report),
        }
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
