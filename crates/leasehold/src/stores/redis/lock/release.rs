//! Releases a lock, or leaves its queue.

use std::io::Write;

use redis::Value;

use super::heartbeat::finish_hand_off;
use crate::stores::redis::client::error;
use crate::stores::redis::client::job::{Job, SendOptions};
use crate::stores::redis::client::{Client, Resend};
use crate::stores::redis::format::keys::{Keys, value_prefix};
use crate::stores::redis::state::waiting::HANDED_OFF;
use crate::types::{Held, Released, Result};

// The replies of `lua/release/outcome.lua`.
pub(crate) const NOT_HELD: i64 = 0;
const RELEASED: i64 = 1;
pub(crate) const HELD_BY_OTHER: i64 = 2;
const HAND_OFF_UNFINISHED: i64 = 3;
pub(crate) const LEFT_UNFINISHED: i64 = 4;

pub(crate) async fn release(client: &Client, held: &Held, asking: bool) -> Result<Released> {
    let recent = &client.context.shared.recent_releases;
    let term = client.context.can_fail_over().then(|| {
        recent.begin(held);
        client.connector.term()
    });
    let reply = release_and_leave(client, held, asking).await;
    if let Some(term) = term {
        end_recent_release(client, held, term);
    }
    if held.waiting {
        // Not earlier: this release also passed on any grant that arrived in the meantime.
        client.context.waiting.forget(held.id);
    }
    reply
}

/// Has a claim released again on any later master. Its request was sent in `term`.
pub(crate) fn end_recent_release(client: &Client, held: &Held, term: u64) {
    if client.context.shared.recent_releases.end(held.id) && term != client.connector.term() {
        // A former master may have replied after the new one was checked for recent releases.
        client.connector.repeat_term();
    }
}

/// A waiter can lose its grant and queue again before the news of that grant reaches it.
async fn release_and_leave(client: &Client, held: &Held, asking: bool) -> Result<Released> {
    let released = send_release(client, held, true, asking).await?;
    if released != Released::Released && held.session & HANDED_OFF != 0 && !held.waiting {
        Box::pin(send_release(client, &Held { waiting: true, ..held.clone() }, false, asking)).await?;
    }
    Ok(released)
}

/// Sends one release. `may_tombstone` blocks the claim if one of its requests may still be in flight.
pub(crate) async fn send_release(
    client: &Client,
    held: &Held,
    may_tombstone: bool,
    asking: bool,
) -> Result<Released> {
    let keys = client.keyspace.keys(&held.name)?;
    let deadline = client.deadline(None);
    // A request that got a reply cannot arrive late, on any connection.
    let tombstone = may_tombstone && held.suspect;
    let mut resend = Resend::default();
    let reply = loop {
        let connection = client.connector.holder_connection(deadline).await?;
        let mut job = Box::new(release_job(&keys, client.keyspace.slot_of(&keys), held, tombstone));
        job.variant = client.keyspace.variant_of(&keys);
        job.is_contended = held.session & HANDED_OFF != 0;
        job.is_unattended = held.is_unattended;
        let options = SendOptions { deadline, is_short: false, asking, is_ordered: held.waiting };
        let reply = client.check_reply(connection.release(&held.name, job, options).await?);
        if !resend.is_due(&connection, &reply) {
            break reply.inspect(|_| connection.note_release_script())?;
        }
    };
    match reply {
        Value::Int(RELEASED) => Ok(Released::Released),
        Value::Int(code @ (HAND_OFF_UNFINISHED | LEFT_UNFINISHED)) => {
            // Finish before returning, because the process may be about to exit.
            Box::pin(finish_hand_off(client, &held.name)).await;
            Ok(if code == LEFT_UNFINISHED { Released::HeldByOther } else { Released::Released })
        }
        Value::Int(NOT_HELD) => Ok(Released::NotHeld),
        Value::Int(HELD_BY_OTHER) => Ok(Released::HeldByOther),
        other => Err(error::unexpected(&other)),
    }
}

fn release_job(keys: &Keys<'_>, slot: u16, held: &Held, tombstone: bool) -> Job {
    let mut job = Job::new(keys.is_plain(), slot, 2 * keys.max_len() + 40);
    job.push(|out| keys.write_lock(out));
    job.push(|out| keys.write_fence(out));
    job.push(|out| {
        out.write_all(&value_prefix(held.id))?;
        let (waiting, handed_off) = (held.waiting, held.session & HANDED_OFF != 0);
        if waiting || handed_off || tombstone {
            write!(out, r#"{{"waiting":{waiting},"handed_off":{handed_off},"tombstone":{tombstone}}}"#)?;
        }
        Ok(())
    });
    job
}
