//! What a server's `INFO` says about a lock that has disappeared.

use std::time::Duration;

use crate::stores::redis::client::Client;
use crate::stores::redis::client::guarantees::ServerInfo;
use crate::stores::redis::state::identity::FirstSeen;
use crate::types::Escaped;

/// See `Store::explain_removal`.
pub(crate) async fn explain(client: &Client, ttl: Duration) -> Option<String> {
    // A server that has refused `INFO` before is not asked again.
    let first = client.context.first_seen.get()?;
    // Behind a proxy, each reply may be from another server.
    let connection = client.connector.current().filter(|connection| !connection.may_be_proxy())?;
    let reply = connection.send(&redis::cmd("INFO"), client.deadline(None)).await.ok()?;
    compare(first, &ServerInfo::parse(&[reply]), ttl)
}

fn compare(first: &FirstSeen, info: &ServerInfo, ttl: Duration) -> Option<String> {
    let is_same_server = info.field("run_id")? == first.run_id;
    let uptime = info.number("uptime_in_seconds")?;
    let mut found = Vec::new();
    // The lock was renewed within its TTL, so an earlier restart is not to blame. The uptime is rounded.
    if !is_same_server && uptime <= ttl.as_secs() + 1 {
        found.push(format!(
            "the server restarted or was replaced: it has been up for {uptime}s (if the lock was older, see \"The grace period\" in the manual)"
        ));
    }
    let (before, since) =
        if is_same_server { (first.evicted_keys, "this process connected") } else { (0, "it started") };
    let evicted = info.number("evicted_keys").unwrap_or(0).saturating_sub(before);
    if let Some(policy) = info.eviction_policy().filter(|_| evicted > 0) {
        let policy = Escaped(policy.as_bytes());
        found.push(format!(
            "the server has evicted {evicted} keys since {since}; its policy {policy} can evict locks \
             (was this one evicted, or deleted? use noeviction)"
        ));
    }
    (!found.is_empty()).then(|| found.join("; "))
}

#[cfg(test)]
mod tests {
    use redis::Value;

    use super::*;

    #[test]
    fn young_server_old_restart_and_old_evictions_are_not_blamed() {
        let first = FirstSeen { run_id: "a".into(), evicted_keys: 5, is_sentinel: false };
        let found = |id: &str, uptime: u32, evicted: u32| {
            let text = format!(
                "run_id:{id}\nuptime_in_seconds:{uptime}\nevicted_keys:{evicted}\nmaxmemory:9\nmaxmemory_policy:allkeys-lru"
            );
            compare(&first, &ServerInfo::parse(&[Value::BulkString(text.into())]), Duration::from_secs(30))
        };
        assert_eq!(found("a", 1, 5), None);
        assert_eq!(found("b", 600, 0), None);
        assert!(found("b", 2, 0).unwrap().contains("up for 2s"));
        assert!(found("a", 600, 8).unwrap().contains("evicted 3 keys"));
    }
}
