//! Consul's semaphores count sessions, so a claim needs an extra one for each permit after its first.
//!
//! The extra sessions are created after the claim's own session and renewed at every renewal, so they last as
//! long as the reported lease. The member key lists them, which lets any process renew and destroy them.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::leases::{Purpose, Session, Sessions};
use crate::stores::consul::client::connection::Client;
use crate::stores::consul::format::keys::Value;
use crate::stores::consul::format::messages::Entry;
use crate::types::{Mode, Result};

/// New sessions for one claim, destroyed on drop unless they may hold permits.
#[derive(Debug)]
pub(crate) struct ExtraSessions<'a> {
    pool: &'a Arc<Sessions>,
    sessions: Vec<Arc<Session>>,
    pub(crate) may_hold: bool,
}

impl<'a> ExtraSessions<'a> {
    pub(crate) fn new(pool: &'a Arc<Sessions>) -> Self {
        Self { pool, sessions: Vec::new(), may_hold: false }
    }

    /// Creates the missing sessions concurrently.
    pub(crate) async fn fill(&mut self, client: &Client, mode: Mode, ttl: Duration) -> Result<()> {
        let (pool, missing) = (self.pool, self.sessions.len() + 1..mode.permits() as usize);
        let create = |_| pool.create(client, ttl, Purpose::OneLock, client.timeout_for(ttl));
        for session in join_all(missing.map(create)).await {
            self.sessions.push(session?);
        }
        Ok(())
    }

    pub(crate) fn ids(&self) -> Vec<&str> {
        self.sessions.iter().map(|session| &*session.id).collect()
    }
}

impl Drop for ExtraSessions<'_> {
    fn drop(&mut self) {
        if !self.may_hold {
            self.sessions.iter().for_each(|session| self.pool.destroy_in_background(&session.id));
        }
    }
}

/// Returns false if one of the sessions no longer exists.
pub(crate) async fn renew_extra(client: &Client, ids: &[String], timeout: Duration) -> Result<bool> {
    let replies = join_all(ids.iter().map(|id| client.renew_session(id, timeout))).await;
    replies.into_iter().try_fold(true, |all, exists| Ok(exists? && all))
}

pub(crate) fn destroy_extra(pool: &Sessions, member: &Entry) {
    for id in Value::of(member).into_iter().flat_map(|value| value.extra_sessions) {
        pool.destroy_in_background(&id);
    }
}
