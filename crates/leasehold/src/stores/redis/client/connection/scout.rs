//! Finds out whether leaving a master whose replica has been promoted, and marks the master that it has replaced.
//!
//! One key serves as the scout's turn and as the mark. It is named after the address, because only the clients of that
//! address are concerned: a replica may be promoted to split one application off.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::join;
use redis::{Cmd, Value};

use super::Connection;
use super::context::FormerMaster;
use super::dial::OwnedConnection;
use crate::clock::task::{catch_panic, locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::stores::redis::config::address::Endpoint;
use crate::stores::redis::format::reply;
use crate::stores::redis::state::succession::{Lineage, NO_SUCCESSOR, POLL, SCOUTING};

/// The least time between two scouts of one address, whatever their process.
const TURN_MS: u64 = 1000;
/// A switch can be called off, so the mark lasts only while the successor's clients renew it.
const MARK_MS: u64 = 6000;

impl Connection {
    pub(super) fn mark_key(&self) -> String {
        format!("leasehold:scout:{}", Endpoint::of(&self.address).map_or_default(|it| it.to_string()))
    }

    fn marking(&self, id: &str) -> Cmd {
        redis::cmd("SET").arg(self.mark_key()).arg(id).arg("PX").arg(MARK_MS).to_owned()
    }

    /// Returns whether this client got the turn.
    pub(super) async fn scout(self: &Arc<Self>) -> bool {
        let set = |mark| redis::cmd("SET").arg(self.mark_key()).arg(mark).to_owned();
        if !write(&self.inner, set(SCOUTING).arg("PX").arg(TURN_MS).arg("NX"), self.context.deadline()).await
        {
            return false;
        }
        self.follow_address().await;
        if self.trust.replaced.get().is_none()
            && self.mark(self.context.deadline()).await.as_deref() == Some(SCOUTING)
        {
            write(&self.inner, set(NO_SUCCESSOR).arg("KEEPTTL").arg("XX"), self.context.deadline()).await;
        }
        true
    }

    /// Waits until another client's scout has returned, and leaves the master with this `id` if it is marked then.
    pub(super) async fn await_scout(&self, id: &str, limit: Instant) {
        loop {
            match self.mark(limit).await.as_deref() {
                Some(SCOUTING) if clock::now() < limit => clock::sleep(POLL).await,
                Some(mark) if mark == id => return self.leave(id),
                _ => return,
            }
        }
    }

    async fn mark(&self, deadline: Instant) -> Option<String> {
        reply::text(&send(&self.inner, redis::cmd("GET").arg(self.mark_key()), deadline).await?)
    }

    /// Dials the address afresh, and marks whichever master has been replaced. Any failure ends the attempt in silence.
    async fn follow_address(self: &Arc<Self>) {
        let context = &self.context;
        let dial = Self::open(context, &self.address, None);
        let Some(Ok(fresh)) = clock::timeout_at(context.dial_deadline(context.timeout()), dial).await else {
            return;
        };
        let deadline = context.deadline();
        let (Some(ours), Some(theirs)) =
            join(lineage(&self.inner, deadline), lineage(&fresh.inner, deadline)).await
        else {
            return;
        };
        if theirs.has_replaced(&ours.id) {
            self.leave(&ours.id);
            write(&self.inner, &self.marking(&ours.id), context.deadline()).await;
        } else if ours.has_replaced(&theirs.id) {
            // The address is stale, or has been moved back. New clients must not take the locks that are held here.
            write(&fresh.inner, &self.marking(&theirs.id), context.deadline()).await;
        }
    }

    /// Gives up this connection, whose master has been replaced and has this `id`. Holders then reclaim on the next.
    pub(super) fn leave(&self, id: &str) {
        let context = &self.context;
        self.trust.replaced.get_or_init(|| id.into());
        // A client whose address is stale comes here with each dial.
        if self.trust.until.load(Ordering::Acquire) > 0 {
            catch_panic(
                || tracing::info!(store = %context.location, "leaving a master whose replica has been promoted"),
            );
        }
        *locked(&context.former_master) =
            Some(FormerMaster { connection: self.inner.clone(), id: id.into() });
        context.dialler.resolver.forget();
        self.abandon();
    }

    /// Keeps the former master marked while this client uses its successor, which has just answered as `master`.
    /// Otherwise:
    /// 1. the holders move to the successor, and the mark lapses;
    /// 2. the switch is called off, so the address leads to the old master again;
    /// 3. before any scout notices, a new client gets a held lock there.
    pub(super) fn renew_mark(&self, master: &Lineage) {
        let mut former = locked(&self.context.former_master);
        former.take_if(|former| !master.has_replaced(&former.id));
        let Some(FormerMaster { connection, id }) = former.clone() else { return };
        drop(former);
        let (context, marking) = (self.context.clone(), self.marking(&id));
        spawn_boxed(&self.context.runtime, async move {
            if !write(&connection, &marking, context.deadline()).await {
                locked(&context.former_master).take_if(|former| former.id == id);
            }
        });
    }
}

/// Unlike a lock's request, this leaves the connection open if it times out.
async fn send(connection: &OwnedConnection, command: &Cmd, deadline: Instant) -> Option<Value> {
    clock::timeout_at(deadline, connection.clone().send_packed_command(command)).await?.ok()
}

/// Returns whether the key was written.
async fn write(connection: &OwnedConnection, set: &Cmd, deadline: Instant) -> bool {
    send(connection, set, deadline).await == Some(Value::Okay)
}

async fn lineage(connection: &OwnedConnection, deadline: Instant) -> Option<Lineage> {
    Lineage::parse(&reply::text(&send(connection, redis::cmd("INFO").arg("replication"), deadline).await?)?)
}
