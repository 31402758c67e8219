//! Looks for a cache's entries in a sample of the database, for `doctor`. Names can be secrets too, as those of
//! sessions are, so the finding quotes neither a key nor a value.

use std::collections::BTreeSet;
use std::sync::Arc;

use redis::{Pipeline, Value};

use crate::stores::redis::client::Client;
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::error::Rejection;
use crate::types::{Check, Finding};

/// About how many keys the one `SCAN` returns.
const SAMPLE: usize = 200;
/// How much of each value is read.
const HEAD_BYTES: usize = 32;

/// Never a failure, whatever the server answers.
pub(crate) async fn finding(client: &Client, connection: &Arc<Connection>) -> Finding {
    let check = Check("cache");
    let advice = "give the locks a database of their own, or a server if the cache uses FLUSHALL";
    match sample(client, connection).await {
        Ok(caches) if caches.is_empty() => {
            check.good("none recognised in a sample of the keys", "keep the locks apart from any cache")
        }
        Ok(caches) => check.warning(
            format!(
                "the database also has keys that look like those of {}",
                Vec::from_iter(caches).join(" and ")
            ),
            format!(
                "clearing the cache can erase the records of jobs, and give a lock two holders: {advice}"
            ),
        ),
        Err(why) => {
            check.note(format!("not checked: {why}"), format!("if a cache uses this database, {advice}"))
        }
    }
}

/// Returns the caches that it has recognised, or why it could not look.
async fn sample(
    client: &Client,
    connection: &Arc<Connection>,
) -> Result<BTreeSet<&'static str>, &'static str> {
    const NO_REPLY: &str = "the server did not answer";
    // A proxy may close the connection at a command that it does not know.
    if connection.may_be_proxy() {
        return Err("the endpoint may be a proxy");
    }
    let scan = redis::cmd("SCAN").arg(0).arg("COUNT").arg(SAMPLE).to_owned();
    let reply = connection.send(&scan, client.deadline(None)).await.map_err(|_| NO_REPLY)?;
    let Some([_, Value::Array(keys)]) = reply.as_sequence() else { return Err("the user cannot call SCAN") };
    let mut foreign = Vec::new();
    let mut reads = Pipeline::new();
    // COUNT is only a hint.
    for key in keys.iter().take(2 * SAMPLE) {
        if let Value::BulkString(key) = key
            && !key.starts_with(b"leasehold:")
        {
            reads.cmd("GETRANGE").arg(key).arg(0).arg(HEAD_BYTES - 1);
            foreign.push(key);
        }
    }
    let mut caches = BTreeSet::new();
    if foreign.is_empty() {
        return Ok(caches);
    }
    let heads = connection.send_all(&reads, client.deadline(None)).await.map_err(|_| NO_REPLY)?;
    let prefix = client.keyspace.prefix();
    let mut has_unread = false;
    for (key, head) in foreign.into_iter().zip(&heads) {
        let name = String::from_utf8_lossy(key).to_lowercase();
        let is_ours = !prefix.is_empty() && key.starts_with(prefix);
        if let Value::BulkString(head) = head {
            caches.extend(by_value(&name, head));
        } else if !is_ours && !Rejection::matches(head, |it| it.code == "WRONGTYPE") {
            has_unread = true;
            caches.extend(by_name(&name));
        }
    }
    if caches.is_empty() && has_unread { Err("the user cannot read the other keys") } else { Ok(caches) }
}

/// A cache's entry is a serialised object, whereas a lock has a token, whatever its name.
fn by_value(name: &str, head: &[u8]) -> Option<&'static str> {
    let says_cache = name.contains("cache") && !name.contains("lock");
    match head {
        // Pickle, under `PREFIX:VERSION:KEY`.
        [0x80, 2..=5, ..] if name.split(':').skip(1).any(is_number) => Some("Django's cache"),
        // The formats of Rails 7.1 and 7.0, and the earlier one.
        [0, 0x11, ..] | [0, 4, 8, ..] => Some("Rails' cache"),
        _ if head.starts_with(b"\x04\x08o: ActiveSupport::Cache") => Some("Rails' cache"),
        // PHP's `serialize`, under `APP_database_`.
        [b'a' | b's' | b'O' | b'b', b':', b'0'..=b'9', ..] if has_laravels_prefix(name) => {
            Some("Laravel's cache")
        }
        // Java's serialisation or Jackson's, under `CACHE::KEY`.
        [0xac, 0xed, ..] | [b'{', b'"', b'@', ..] if name.contains("::") => Some("Spring's cache"),
        // Other pickles, including those of Flask-Caching, and JSON.
        [0x80, 2..=5, ..] | [b'!', 0x80, ..] | [b'{' | b'[', b'"' | b'{', ..] if says_cache => {
            Some("a cache")
        }
        _ => None,
    }
}

/// For a key that the user may list, but not read.
fn by_name(name: &str) -> Option<&'static str> {
    if name.contains("lock") {
        None
    } else if name.starts_with(":1:") {
        Some("Django's cache")
    } else if name.starts_with("views/") {
        Some("Rails' cache")
    } else if has_laravels_prefix(name) && name.contains("cache") {
        Some("Laravel's cache")
    } else {
        None
    }
}

fn has_laravels_prefix(name: &str) -> bool {
    name.contains("_database_") || name.contains("-database-")
}

fn is_number(text: &str) -> bool {
    text.parse::<u32>().is_ok()
}
