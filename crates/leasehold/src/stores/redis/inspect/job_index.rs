//! The index of the names of jobs, with which their notes are listed without a scan.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join;
use redis::RedisWrite;

use super::index::read_index;
use crate::clock;
use crate::stores::redis::client::Client;
use crate::stores::redis::format::script;
use crate::types::{Claim, JOB_KINDS, NOTE_PREFIX, Name, Result, note_prefix};

/// In a cluster the index has a master of its own, which must not hold up the jobs of the others.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The job, if this is one of its indexed notes.
pub(crate) fn job_of(name: &Name) -> Option<Name> {
    name.note_parts().filter(|(kind, _)| JOB_KINDS.contains(&kind.as_str())).map(|(_, job)| job)
}

/// The kind, if a listing of this prefix has only indexed notes.
pub(crate) fn kind_under(prefix: &[u8]) -> Option<&'static str> {
    JOB_KINDS.into_iter().find(|kind| prefix.starts_with(&note_prefix(kind, b"")))
}

/// Writes a note and its entry in one round trip. A run writes several notes, so a failed entry fails nothing.
pub(crate) async fn beside<T>(entry: impl Future<Output = Result<()>>, write: impl Future<Output = T>) -> T {
    let (indexed, written) = join(clock::timeout_at(clock::now().plus(MAX_WAIT), entry), write).await;
    if let Some(Err(error)) = indexed {
        tracing::debug!(%error, "could not update the index of jobs");
    }
    written
}

pub(crate) async fn add(client: &Client, job: &Name, note: &Claim, asking: bool) -> Result<()> {
    let index = client.keyspace.jobs();
    let notes = [client.keyspace.prefix(), NOTE_PREFIX].concat();
    let call = |by| {
        let mut call = script::JOB_INDEX.call(by, 1, 3, index.len() + job.as_bytes().len() + 20);
        call.write_arg(&index);
        call.write_arg(job.as_bytes());
        call.write_arg_fmt(note.ttl.as_millis());
        call.write_arg(if client.keyspace.has_slots() { &[] } else { &notes });
        call
    };
    client.run(asking, call).await.map(drop)
}

/// The first `limit + 1` names that notes of this kind may have, under `prefix` and after `after`.
pub(crate) async fn notes(
    client: &Client,
    kind: &str,
    prefix: &[u8],
    after: Option<&Name>,
    limit: usize,
    asking: bool,
) -> Result<BTreeSet<Name>> {
    let mut jobs = read_index(client, &client.keyspace.jobs(), asking).await?;
    let mut note = note_prefix(kind, b"");
    let start = note.len();
    jobs.retain(|job| {
        note.truncate(start);
        note.extend_from_slice(job);
        note.starts_with(prefix) && after.is_none_or(|after| after.as_bytes() < &*note)
    });
    jobs.sort_unstable();
    let notes = jobs.into_iter().filter_map(|job| Name::of_note(kind, &Name::new(job).ok()?).ok());
    Ok(notes.take(limit.saturating_add(1)).collect())
}
