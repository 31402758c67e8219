//! Commands and replies in a few words, for traces.

use super::messages::{KeyValue, Operand, RangeRequest, RangeResponse, Request, RequestOp, Response};
use super::model::{Command, Reply};
use super::refusal::Refusal;

/// A key without its prefix. A long last segment is cut to its first and last digits.
fn key(key: &[u8]) -> String {
    let text = String::from_utf8_lossy(key);
    let text = text.trim_start_matches("locks/").trim_start_matches("leasehold:");
    match text.rsplit_once('/') {
        Some((name, last)) if last.len() > 8 => format!("{name}/{}.{}", &last[..4], &last[last.len() - 2..]),
        _ => text.to_owned(),
    }
}

fn lease(id: i64) -> String {
    format!("L{:04x}", id >> 48)
}

/// The start of the claim ID in a value.
fn claim(value: &[u8]) -> String {
    String::from_utf8_lossy(value.strip_prefix(b"lh1:").and_then(|id| id.get(..6)).unwrap_or_default()).into()
}

fn list<T>(items: &[T], show: impl Fn(&T) -> String) -> String {
    format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(", "))
}

fn read(range: &RangeRequest) -> String {
    format!("get {}{}", key(&range.key), if range.range_end.is_empty() { "" } else { "*" })
}

fn found(range: &RangeResponse) -> String {
    let show = |kv: &KeyValue| {
        format!("{}@{} {} {}", key(&kv.key), kv.create_revision, claim(&kv.value), lease(kv.lease))
    };
    list(&range.kvs, show)
}

fn operation(operation: &RequestOp) -> String {
    match &operation.request {
        Some(Request::Range(range)) => read(range),
        Some(Request::Put(put)) => {
            format!("put {} {} {}", key(&put.key), claim(&put.value), lease(put.lease))
        }
        Some(Request::Delete(delete)) => format!("delete {}", key(&delete.key)),
        Some(Request::Txn(txn)) => {
            let [success, failure] = [&txn.success, &txn.failure].map(|it| list(it, self::operation));
            format!("if {} {success} else {failure}", list(&txn.compare, |compare| key(&compare.key)))
        }
        None => String::new(),
    }
}

pub(super) fn summary(command: &Command, reply: &Result<Reply, Refusal>) -> String {
    let request = match command {
        Command::Range(range) => read(range),
        Command::Txn(txn) => {
            let conditions = list(&txn.compare, |compare| match &compare.operand {
                Some(Operand::Value(value)) => format!("{} is {}", key(&compare.key), claim(value)),
                Some(Operand::CreateRevision(at) | Operand::ModRevision(at)) => {
                    format!("{}@{at}", key(&compare.key))
                }
                None => String::new(),
            });
            format!("if {conditions} {}", list(&txn.success, operation))
        }
        Command::Grant { id, .. } => format!("grant {}", lease(*id)),
        Command::Revoke(id) => format!("revoke {}", lease(*id)),
        Command::KeepAlive(id) => format!("keep alive {}", lease(*id)),
        Command::TimeToLive(id) => format!("time to live {}", lease(*id)),
        Command::Watch(watch) => format!("watch {} as {}", key(&watch.key), watch.watch_id),
        other => format!("{other:?}"),
    };
    let reply = match reply {
        Ok(Reply::Range(range)) => found(range),
        Ok(Reply::Txn(txn)) => {
            let reads = list(&txn.responses, |it| match &it.response {
                Some(Response::Range(range)) => found(range),
                Some(Response::Txn(nested)) => list(&nested.clone().into_keys(), |kv| key(&kv.key)),
                _ => "ok".into(),
            });
            format!("{} at {} {reads}", txn.succeeded, txn.revision())
        }
        Ok(Reply::Grant(grant)) => format!("{} s", grant.ttl),
        Ok(Reply::Ttl(lease)) => format!("{} s", lease.ttl),
        Ok(Reply::Watch(_) | Reply::Done) => "ok".into(),
        Err(refusal) => format!("{refusal:?}"),
    };
    format!("{request} = {reply}")
}
