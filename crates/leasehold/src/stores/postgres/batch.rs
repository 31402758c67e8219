//! Sends concurrent requests in one statement, so that they share a commit.
//!
//! One batch is in flight at a time. Renewals and heartbeats bypass this queue, so they wait for at most one.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::request::{Plain, Request};
use super::rows::{Reply, malformed, micros};
use super::shared::{Access, StoreContext};
use crate::clock::host::{self, Branch};
use crate::clock::task::{shielded, spawn_boxed};
use crate::clock::{self, Instant};
use crate::types::{Error, ErrorKind, Result};

/// Bounds how long a batch occupies the connection and its rows.
const MAX_BATCH: usize = 64;

/// Dropping it ends the task after the current batch.
#[derive(Debug)]
pub(super) struct Batcher(mpsc::UnboundedSender<Pending>);

struct Pending {
    request: Request,
    queued_at: Instant,
    caller: oneshot::Sender<Result<Reply>>,
}

impl Batcher {
    pub(super) fn start(shared: &Arc<StoreContext>) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        spawn_boxed(&shared.connector.runtime, run(shared.clone(), receiver));
        Self(sender)
    }

    pub(super) async fn submit(&self, request: Request) -> Result<Reply> {
        let stopped = |kind| Error::new(kind, "the store's runtime has shut down");
        let (caller, reply) = oneshot::channel();
        let pending = Pending { request, queued_at: clock::now(), caller };
        self.0.send(pending).map_err(|_| stopped(ErrorKind::Unavailable))?;
        shielded(reply).await.map_err(|_| stopped(ErrorKind::Unknown))?
    }
}

async fn run(shared: Arc<StoreContext>, mut queue: mpsc::UnboundedReceiver<Pending>) {
    let (mut batch, mut outage) = (Vec::new(), None::<Error>);
    while queue.recv_many(&mut batch, MAX_BATCH).await > 0 {
        batch.retain(|pending| !pending.caller.is_closed());
        // A backlog is served as long as the server replies. In an outage, its timeouts must not add up.
        if let Some(cause) = &outage {
            let overdue = clock::now().minus(shared.connector.config.timeout / 2);
            for pending in batch.extract_if(.., |pending| pending.queued_at < overdue) {
                host::reached(Branch::UnsentRequest);
                let error = Error::unavailable("not sent, because an earlier request failed");
                let _ = pending.caller.send(Err(error.caused_by(cause.clone())));
            }
        }
        if batch.is_empty() {
            continue;
        }
        let result = send(&shared, &mut batch).await;
        if let Err(error) = &result {
            for pending in batch.drain(..) {
                let _ = pending.caller.send(Err(error.clone()));
            }
        }
        outage = result.err().filter(Error::is_transient);
    }
}

/// On success, replies to the callers and empties `batch`.
async fn send(shared: &StoreContext, batch: &mut Vec<Pending>) -> Result<()> {
    // The order in which rows are locked. The requests for one name keep theirs.
    batch.sort_by(|one, other| one.request.name().cmp(other.request.name()));
    batch.iter_mut().enumerate().for_each(|(item, pending)| pending.request.item = item);
    let requests: Vec<_> = batch.iter().map(|pending| &pending.request).collect();
    let rows = call(shared, &requests).await?;
    let mut replies = Reply::decode_all(&rows, batch.len())?;
    if rows.is_empty() {
        // There is no schema.
        replies.fill_with(|| Some(Reply::NotHeld));
    }
    // Any caller without a grant may exit as soon as it has its reply, so the hand-offs go out first.
    let mut deferred = Vec::new();
    for (Pending { caller, .. }, reply) in batch.drain(..).zip(replies) {
        match reply {
            Some(grant @ Reply::Granted(_)) => drop(caller.send(Ok(grant))),
            reply => deferred.push((caller, reply)),
        }
    }
    shared.announce_hand_offs(&rows).await;
    for (caller, reply) in deferred {
        let _ = caller.send(reply.ok_or_else(malformed));
    }
    Ok(())
}

/// Calls `shortcut` if the schema has it, and otherwise `submit`. Both return the same rows.
/// With the option `grace`, the latter is wrapped.
async fn call(shared: &StoreContext, requests: &[&Request]) -> Result<Vec<Row>> {
    let texts: serde_json::Result<Vec<_>> = requests.iter().map(serde_json::to_string).collect();
    let texts = texts.map_err(|error| Error::invalid(error.to_string()))?;
    let grace = shared.connector.config.grace;
    if shared.has_shortcut() && (grace.is_none() || requests.iter().all(|it| it.is_acquire_or_release())) {
        let plain = Plain::of(requests);
        let params = [
            (&texts as _, Type::TEXT_ARRAY),
            (&plain.names as _, Type::BYTEA_ARRAY),
            (&plain.claims as _, Type::BYTEA_ARRAY),
            (&plain.ttls as _, Type::INT8_ARRAY),
            (&plain.records as _, Type::BYTEA_ARRAY),
        ];
        if let Some(rows) = shared.call_shortcut(&params).await? {
            return Ok(rows);
        }
    }
    let access = if requests.iter().any(|it| it.needs_schema()) { Access::Claim } else { Access::Update };
    let (json, (table, shedlock)) = (format!("[{}]", texts.join(",")), shared.shedlock.argument());
    let call = match grace {
        Some(length) => format!("submit_with_grace($1::json, {table}, {})", micros(length)),
        None => format!("submit($1::json, {table})"),
    };
    shared.call(access, &call, &[(&json, Type::TEXT), shedlock]).await
}
