//! Fuzz checks of the parsers for Redis. Each panics if a property does not hold.

use redis::Value;

use super::client::error::{Rejection, unexpected};
use super::client::guarantees::ServerInfo;
use super::client::sentinel::client::parse_host;
use super::cluster::fuzz::check_routing;
use super::format::reply;
use super::format::values::{GrantMessage, LockValue, parse_token, parse_waiter};
use super::inspect::{list, members};
use super::lock::{heartbeat, replicate};
use crate::store::check_mode;
use crate::store::fuzz::{assert_valid_error, assert_valid_holder, encoded};
use crate::types::{FencingToken, Holder, Name};

/// Reads `bytes` as a lock's value, a fence and a queue entry.
pub fn stored(bytes: &[u8]) {
    let value = LockValue::parse(bytes);
    check_holder(&value.clone().into_holder(1));
    if let LockValue::Claim { id, token, mode, record, .. } = &value {
        assert!(bytes.starts_with(format!("lh1:{id}").as_bytes()));
        let again =
            format!(r#"lh1:{id}!{token}:{{"lh-mode":"{}"}}{}"#, mode.encode(), encoded(record.as_ref()));
        assert_eq!(LockValue::parse(again.as_bytes()), value);
    }
    if let Some(token) = parse_token(bytes) {
        check_token(token);
    }
    if let Some(waiter) = parse_waiter(&Value::BulkString(bytes.into())) {
        assert!(bytes.starts_with(format!("1 {} ", waiter.id).as_bytes()));
        assert!(check_mode(waiter.mode).is_ok(), "{waiter:?}");
    }
}

/// Reads `bytes` as a grant message, and as a list of replies whose items are separated by `|`.
pub fn replies(bytes: &[u8]) {
    if let Some(message) = GrantMessage::parse(b"p:", bytes) {
        let GrantMessage { id, token, ttl, attempt, name } = &message;
        check_token(*token);
        let head = format!("1 {id} {token} {} {attempt} p:", ttl.as_millis());
        assert_eq!(GrantMessage::parse(b"p:", &[head.as_bytes(), name.as_bytes()].concat()), Some(message));
    }
    let parts = values(&mut bytes.split(|byte| *byte == b'|'));
    parts.iter().for_each(check_error);
    check_info(&parts);
    for (_, left) in members::parse_leases(&parts).unwrap_or_default() {
        assert!(left >= 0);
    }
    let name = Name::new("x").expect("a valid name");
    if let Some((view, holders)) = list::parse_view(&name, &parts, 1) {
        view.last_token.into_iter().for_each(check_token);
        holders.iter().flatten().for_each(check_holder);
    }
    let whole = Value::Array(parts);
    if let Some(refreshed) = heartbeat::parse_reply(&whole, 0) {
        refreshed.members.iter().for_each(check_holder);
    }
    if let Err(error) = replicate::parse_count(&whole) {
        assert_valid_error(&error);
    }
    if let Some(master) = parse_host(&whole) {
        let again = [master.host.clone(), master.port.to_string()].map(Value::SimpleString);
        assert_eq!(parse_host(&Value::Array(again.into())), Some(master));
    }
    check_routing(&whole);
}

/// Builds replies from a notation that survives mutation better than RESP, whose parser is not ours: `[` or
/// `{` opens a list or a map, `]` closes it, `_` is nil, `:` starts an integer and `-` an error.
fn values(items: &mut dyn Iterator<Item = &[u8]>) -> Vec<Value> {
    let mut found = Vec::new();
    while let Some(item) = items.next() {
        let value = match item {
            b"]" => break,
            b"[" => Some(Value::Array(values(items))),
            b"{" => {
                let mut parts = values(items).into_iter();
                Some(Value::Map(std::iter::from_fn(|| parts.next().zip(parts.next())).collect()))
            }
            b"_" => Some(Value::Nil),
            [b':', digits @ ..] => String::from_utf8_lossy(digits).parse().ok().map(Value::Int),
            [b'-', ..] => redis::parse_redis_value(&[item, b"\r\n"].concat()).ok(),
            _ => None,
        };
        found.push(value.unwrap_or_else(|| Value::BulkString(item.into())));
    }
    found
}

fn check_token(token: FencingToken) {
    assert!((1..=FencingToken::MAX).contains(&token.get()), "{token}");
}

fn check_holder(holder: &Holder) {
    assert_valid_holder(holder);
    holder.token.into_iter().for_each(check_token);
}

fn check_error(reply: &Value) {
    let Value::ServerError(error) = reply else { return };
    let rejection = Rejection::of(error);
    assert!(!(rejection.is_unknown_command() && rejection.is_unknown_subcommand()));
    assert_valid_error(&rejection.into_error(Some("user")));
    assert!(unexpected(reply).to_string().len() < 4096);
}

/// A server is trusted not to evict only if it says so.
fn check_info(replies: &[Value]) {
    let info = ServerInfo::parse(replies);
    let _ = (info.server(), info.persistence(), info.is_replica(), info.replicas());
    let mentions = |word| {
        let keys = replies.iter().flat_map(|reply| reply::fields(reply).into_keys());
        keys.chain(replies.first().and_then(reply::text)).any(|text| text.contains(word))
    };
    assert!(info.may_evict() || mentions("maxmemory"), "{info:?}");
}

#[cfg(test)]
mod tests {
    #[test]
    fn seeds_pass() {
        crate::store::fuzz::replay("lock_values", super::stored);
        crate::store::fuzz::replay("server_replies", super::replies);
    }
}
