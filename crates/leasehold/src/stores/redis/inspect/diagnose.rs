//! The checks of `leasehold doctor` for one server.

use std::sync::Arc;

use redis::{Cmd, Pipeline, Value};

use super::{cache, flush, masters};
use crate::clock;
use crate::store::grace::Protection;
use crate::store::grace::default::Obstacle;
use crate::stores::common::round_trip;
use crate::stores::redis::client::Client;
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::error::{Rejection, server_is_sentinel};
use crate::stores::redis::client::guarantees::{CHECK_AS_ADMIN, ServerInfo};
use crate::stores::redis::client::sentinel::diagnose::check_sentinels;
use crate::stores::redis::config::RedisConfig;
use crate::stores::redis::format::keys::{SLOTS, slot_tag};
use crate::stores::redis::format::reply::{self, server_time};
use crate::stores::redis::grace;
use crate::types::{Check, Error, Escaped, Finding, Name, Persistence, Result, Severity};

const SAMPLED_SLOTS: usize = 256;
/// The largest `maxmemory` for which `keep_tokens` is suggested.
const SMALL_MEMORY: u64 = 256 << 20;
/// What one new name a second takes by default: the bytes of a last token, for 80 minutes.
const BYTES_PER_NAME_RATE: u64 = 184 * 80 * 60;
pub(crate) const ASYNCHRONOUS: &str = "replication is asynchronous: a failover can lose the last grants, unless their \
    holders reclaim them in a grace period; let the resource check tokens";
const PROBE_KEYS: &str = "leasehold-probe-*";
const SET_LOCK: &str = "SET on the lock's key";
const SET_SIDE: &str = "SET on the keys leasehold:*";
const PUBLISH: &str = "PUBLISH on the channels leasehold:*";

pub(crate) async fn findings(client: &Client) -> Vec<Finding> {
    if client.context.is_sentinel() {
        return vec![Check("role").failure(server_is_sentinel(), "a sentinel stores no locks")];
    }
    let (mut findings, master) = match check_server(client).await {
        Ok((findings, connection, info)) => (findings, Some((connection, info))),
        Err(error) => (round_trip::unreachable(error), None),
    };
    if let Some((_, info)) = &master {
        findings.extend(server_id(info, &client.context.config));
        findings.extend(masters::findings(&client.context).await);
    }
    findings.extend(check_sentinels(&client.context, master).await);
    findings
}

/// What tells this server from the other nodes of its quorum.
pub(crate) fn server_id(info: &ServerInfo, config: &RedisConfig) -> Option<Finding> {
    info.master_id().filter(|_| config.setup.is_in_quorum).map(Finding::server_id)
}

async fn check_server(client: &Client) -> Result<(Vec<Finding>, Arc<Connection>, ServerInfo)> {
    let deadline = client.deadline(None);
    let connection = client.connector.connection(deadline).await?;
    let mut findings = vec![Check("reach").good(&*client.context.location, "the server responds")];
    findings.push(login(client, &connection).await?);
    let info = ServerInfo::fetch(&client.connector).await?;
    findings.extend([version(&info), role(&info)]);
    let unread = |error: Error| Protection::Lacking(Obstacle::Server(error.brief()));
    let protection = client.connector.protection().await.unwrap_or_else(unread);
    findings.extend(storage(&info, &client.context.config, &protection));
    findings.extend(grace::findings(client, &info, &protection).await);
    findings.extend(slots(client, &connection, &info).await?);
    findings.extend(proxy(&info));
    findings.push(clock_skew(client, &connection).await?);
    let ping = redis::cmd("PING");
    findings.push(round_trip::check(|| connection.send(&ping, client.deadline(None))).await?);
    let id = clock::claim_id();
    let name = Name::new(format!("leasehold-probe-{id}"))?;
    let index = [client.keyspace.index(), b":probe-", id.to_string().as_bytes()].concat();
    findings.extend(permissions(client, &connection, &name, &index).await?);
    findings.push(extras(client, &connection).await?);
    findings.push(flush::finding(client, &connection).await);
    findings.push(cache::finding(client, &connection).await);
    Ok((findings, connection, info))
}

/// If the endpoint is a cluster node, checks that it serves every slot. A probe lock tries only one.
async fn slots(client: &Client, connection: &Arc<Connection>, info: &ServerInfo) -> Result<Option<Finding>> {
    if info.field("cluster_enabled") == Some("0") {
        return Ok(None);
    }
    let mut reads = Pipeline::new();
    for slot in (0..SLOTS).step_by(usize::from(SLOTS) / SAMPLED_SLOTS) {
        reads.cmd("EXISTS").arg(format!("leasehold:{{{}}}:probe", slot_tag(slot)));
    }
    let replies = connection.send_all(&reads, client.deadline(None)).await?;
    let is_elsewhere = |reply| Rejection::matches(reply, |rejection| rejection.code == "MOVED");
    Ok(replies.iter().any(is_elsewhere).then(|| {
        let meaning = "most names cannot be locked here: connect to the cluster with redis+cluster://";
        Check("slots").failure("this cluster node serves only some of them", meaning)
    }))
}

fn proxy(info: &ServerInfo) -> Option<Finding> {
    if !info.may_be_proxy {
        return None;
    }
    let found = "the endpoint does not identify itself as a Redis server, so each lock gets its own command";
    let meaning =
        "if it is a sharding proxy, listings that scan (`jobs records`, `jobs ls --scan`) may be incomplete";
    Some(if info.is_standalone() {
        // Probably a server on which HELLO is disabled.
        Check("proxy").note(found, meaning)
    } else {
        Check("proxy").warning(found, meaning)
    })
}

async fn login(client: &Client, connection: &Arc<Connection>) -> Result<Finding> {
    let reply = connection.send(redis::cmd("ACL").arg("WHOAMI"), client.deadline(None)).await?;
    let user = reply::text(&reply).or_else(|| client.context.user()).unwrap_or_else(|| "default".into());
    Ok(Check("login").good(format!("user {user}"), "the server accepted the login"))
}

/// Reports optional commands. Version numbers are not comparable across Redis variants, so the server is
/// asked.
async fn extras(client: &Client, connection: &Arc<Connection>) -> Result<Finding> {
    let reply =
        connection.send(redis::cmd("COMMAND").arg("INFO").arg(&EXTRAS[..]), client.deadline(None)).await?;
    let Value::Array(replies) = reply else {
        let meaning = "grant COMMAND INFO to see which; no lock needs any of these commands";
        return Ok(Check("extras").note("not reported by the server", meaning));
    };
    let is_known = |reply: &Value| matches!(reply, Value::Array(about) if !about.is_empty());
    let mut found = Vec::new();
    if connection.can_push && !client.context.shared.has_unmarked_messages() {
        found.push("messages on the command connection (RESP3)");
    }
    found.extend(EXTRAS.into_iter().zip(&replies).filter(|(_, reply)| is_known(reply)).map(|(name, _)| name));
    let found = if found.is_empty() { "none".into() } else { found.join(", ") };
    Ok(Check("extras").note(found, "no lock needs any of these commands"))
}

async fn clock_skew(client: &Client, connection: &Arc<Connection>) -> Result<Finding> {
    let before = clock::wall();
    let reply = connection.send(&redis::cmd("TIME"), client.deadline(None)).await?;
    let after = clock::wall();
    let Some(server) = server_time(&reply) else {
        return Ok(Check("clock").note(
            "not reported by the server",
            "the clocks were not compared; locks do not depend on that",
        ));
    };
    let here = before + after.saturating_sub(before) / 2;
    let direction = if server > here { "ahead of" } else { "behind" };
    Ok(Check("clock").note(
        format!("the server's clock is {} ms {direction} this machine's", server.abs_diff(here).as_millis()),
        "locks do not compare the two, but a jump of the server's clock makes leases expire early or late",
    ))
}

/// Reports anything that prevents queueing.
async fn push_messages(client: &Client, connection: &Arc<Connection>) -> Result<Vec<Finding>> {
    if !client.context.config.queue {
        let meaning = "waiters poll according to their retry policy, so other libraries are not starved";
        return Ok(vec![Check("waiting").note("no queue: the URL has line=no", meaning)]);
    }
    if !connection.can_push || client.context.shared.has_unmarked_messages() {
        let meaning = "there is no queue: waiters poll according to their retry policy";
        let found = if connection.can_push {
            "the server's messages cannot be told from its replies"
        } else {
            "the server does not speak RESP3"
        };
        return Ok(vec![Check("waiting").note(found, meaning)]);
    }
    let mut findings = Vec::new();
    if client.connector.may_miscount(connection) {
        findings.push(Check("waiting").warning(
            "scripts may not call PUBSUB NUMSUB, and the endpoint may be a cluster",
            "waiters poll: grant +pubsub|numsub, or add line=no to every client's URL",
        ));
    }
    for (command, scope) in [("SUBSCRIBE", " on the channels leasehold:*"), ("UNSUBSCRIBE", "")] {
        let probe = redis::cmd(command).arg("leasehold:push:probe").to_owned();
        let reply = connection.send(&probe, client.deadline(None)).await?;
        // The probe of `PUBLISH` reports missing channels.
        if Rejection::matches(&reply, |rejection| !rejection.is_missing_pattern()) {
            let found = format!("missing permission: {command}{scope}");
            let meaning = "there is no queue without it: waiters poll according to their retry policy";
            findings.push(Check("rights").failure(found, meaning));
        }
    }
    Ok(findings)
}

/// Tests each permission on temporary keys.
pub(crate) async fn permissions(
    client: &Client,
    connection: &Arc<Connection>,
    name: &Name,
    index: &[u8],
) -> Result<Vec<Finding>> {
    let keys = client.keyspace.keys(name)?;
    let probes = probes(&keys.lock(), &keys.fence(), index);
    let mut calls = Pipeline::with_capacity(probes.len());
    for (_, call) in &probes {
        calls.add_command(call.clone());
    }
    let replies = connection.send_all(&calls, client.deadline(None)).await?;
    let mut findings = push_messages(client, connection).await?;
    let mut refusal = None;
    let mut outside_patterns = Vec::new();
    for ((permission, _), reply) in probes.iter().zip(&replies) {
        let Value::ServerError(error) = reply else { continue };
        let rejection = Rejection::of(error);
        if rejection.suggests_replacement() {
            refusal = Some(rejection);
        } else if rejection.is_missing_pattern() {
            outside_patterns.push(*permission);
        } else if let Some((_, meaning)) =
            OPTIONAL_PERMISSIONS.iter().find(|(optional, _)| optional == permission)
        {
            let found = format!("missing permission: {permission}");
            findings.push(Check("rights").note(found, *meaning));
        } else if rejection.is_missing_permission() {
            findings.push(Check("rights").failure(format!("missing permission: {permission}"), "it is needed to acquire, renew or show locks: grant it with ACL SETUSER; see \"Redis and Valkey\" in the manual"));
        } else if rejection.is_unknown_command() {
            findings.push(Check("rights").failure(
                format!("the server lacks the command: {permission}"),
                "it is needed to acquire, renew or show locks: is it renamed or disabled?",
            ));
        } else if !rejection.is_unknown_script() {
            findings.push(
                Check("rights")
                    .warning(format!("{permission}: {rejection}"), "the permission could not be verified"),
            );
        }
    }
    findings.extend(missing_patterns(client, &outside_patterns));
    if let Some(refusal) = refusal {
        let meaning = "the server rejects all writes, so the permissions for them could not be verified";
        findings.push(Check("rights").warning(refusal.to_string(), meaning));
    }
    if findings.is_empty() {
        let permissions = probes.iter().map(|(permission, _)| *permission).collect::<Vec<_>>().join(", ");
        findings.push(Check("rights").good(permissions, "each was tested on temporary keys"));
    }
    Ok(findings)
}

/// Reports the patterns that the user's ACL lacks, given the probes that were `refused` for their keys or channels.
fn missing_patterns(client: &Client, refused: &[&str]) -> Vec<Finding> {
    let user = client.context.user().unwrap_or_else(|| "default".into());
    let user = Escaped(user.as_bytes());
    let mut patterns = Vec::new();
    // A mistyped separator, as in `?prefix=a?password=b`, puts a password into the prefix.
    let prefix = client.keyspace.prefix().split(|byte| *byte == b'=').next().unwrap_or_default();
    if refused.contains(&SET_LOCK) {
        patterns.push(match prefix {
            [] => PROBE_KEYS.to_owned(),
            _ => format!("{}*", Escaped(prefix)),
        });
    }
    if refused.contains(&SET_SIDE) || patterns.is_empty() && refused.iter().any(|probe| *probe != PUBLISH) {
        patterns.push("leasehold:*".to_owned());
    }
    let mut findings = Vec::new();
    if patterns == [PROBE_KEYS] {
        // Such as the manual's user, if the names themselves start with `lock:`.
        findings.push(Check(Finding::LIMITED_NAMES).warning(
            format!("the user may lock only some names, and not {PROBE_KEYS}"),
            format!(
                "the user's patterns must cover your own lock names, which doctor cannot check because the URL has no \
                 prefix. Grant ~{PROBE_KEYS} for a test lock; or, if the user may read and write every key: run ACL \
                 SETUSER {user} ~*"
            ),
        ));
    } else if !patterns.is_empty() {
        let rule = patterns.join(" ~");
        let advice = if prefix.is_empty() && refused.contains(&SET_LOCK) {
            format!(
                "the user's patterns must also cover your own lock names, which doctor cannot check because the URL \
                 has no prefix, so grant ~{rule} and a pattern such as ~lock:*; or, if the user may read and write \
                 every key: run ACL SETUSER {user} ~*"
            )
        } else {
            format!("a lock needs its own key and the keys leasehold:*: run ACL SETUSER {user} ~{rule}")
        };
        let found = format!("missing permission: the keys {}", patterns.join(" and "));
        findings.push(Check("rights").failure(found, advice));
    }
    if refused.contains(&PUBLISH) {
        findings.push(Check("rights").warning(
            "missing permission: PUBLISH and SUBSCRIBE on the channels leasehold:*",
            format!("locks work, but waiters poll instead of queueing: run ACL SETUSER {user} &leasehold:*"),
        ));
    }
    findings
}

/// Optional commands for replication and compare-and-delete.
const EXTRAS: [&str; 4] = ["WAIT", "WAITAOF", "DELIFEQ", "DELEX"];

/// Permissions that exclusive locks can do without, and the consequence.
const OPTIONAL_PERMISSIONS: [(&str, &str); 6] = [
    ("HDEL", "only exclusive locks work: readers and permits need it"),
    ("ZSCORE", "only exclusive locks work: readers and permits need it"),
    ("ZRANGE", "only exclusive locks work: readers and permits need it"),
    ("ZRANK", "queue positions are known up to 1,000"),
    ("ZCARD", "the length of a queue is known up to 10,000"),
    ("PUBSUB NUMSUB", "a waiter that just died is skipped slightly later"),
];

/// One probe for each command that the scripts use. Together they leave no keys behind.
fn probes(lock: &[u8], side: &[u8], index: &[u8]) -> Vec<(&'static str, Cmd)> {
    let call = |args: &[&[u8]]| {
        let mut call = Cmd::new();
        call.arg(args);
        call
    };
    let unknown = b"0000000000000000000000000000000000000000";
    vec![
        ("EVALSHA", call(&[b"EVALSHA", unknown, b"0"])),
        ("EVAL", call(&[b"EVAL", b"return 1", b"0"])),
        ("TIME", call(&[b"TIME"])),
        (SET_LOCK, call(&[b"SET", lock, b"probe", b"NX", b"PX", b"5000"])),
        (SET_SIDE, call(&[b"SET", side, b"0", b"NX", b"PX", b"5000"])),
        ("GET", call(&[b"GET", lock])),
        ("MGET", call(&[b"MGET", lock, side])),
        ("EXISTS", call(&[b"EXISTS", lock])),
        ("TYPE", call(&[b"TYPE", lock])),
        ("PTTL", call(&[b"PTTL", lock])),
        ("PEXPIRE", call(&[b"PEXPIRE", lock, b"5000"])),
        ("DEL", call(&[b"DEL", lock])),
        ("DEL on the keys leasehold:*", call(&[b"DEL", side])),
        ("ZADD", call(&[b"ZADD", index, b"0", b"probe"])),
        ("ZRANGEBYSCORE", call(&[b"ZRANGEBYSCORE", index, b"-inf", b"+inf", b"LIMIT", b"0", b"1"])),
        ("ZREM", call(&[b"ZREM", index, b"probe"])),
        ("ZRANK", call(&[b"ZRANK", index, b"probe"])),
        ("ZSCORE", call(&[b"ZSCORE", index, b"probe"])),
        ("ZRANGE", call(&[b"ZRANGE", index, b"0", b"0"])),
        ("ZCARD", call(&[b"ZCARD", index])),
        ("PUBSUB NUMSUB", call(&[b"PUBSUB", b"NUMSUB", b"leasehold:push:probe"])),
        ("SETRANGE", call(&[b"SETRANGE", side, b"0", b"0"])),
        ("DEL", call(&[b"DEL", side])),
        ("HSET", call(&[b"HSET", side, b"n", b"1"])),
        ("HGET", call(&[b"HGET", side, b"n"])),
        ("HKEYS", call(&[b"HKEYS", side])),
        ("HDEL", call(&[b"HDEL", side, b"n"])),
        ("DEL", call(&[b"DEL", side])),
        ("RPUSH", call(&[b"RPUSH", side, b"0", b"1"])),
        ("LPUSH", call(&[b"LPUSH", side, b"2", b"3"])),
        ("LLEN", call(&[b"LLEN", side])),
        ("LRANGE", call(&[b"LRANGE", side, b"0", b"-1"])),
        ("LREM", call(&[b"LREM", side, b"1", b"0"])),
        ("LPOP", call(&[b"LPOP", side])),
        ("DEL", call(&[b"DEL", side])),
        (PUBLISH, call(&[b"PUBLISH", b"leasehold:push:probe", b"0"])),
    ]
}

pub(crate) fn version(info: &ServerInfo) -> Finding {
    if info.field("garnet_version").is_some() {
        let meaning = "its scripts are not atomic by default, so a lock can have two holders, and Leasehold is \
                       not tested with --lua-transaction-mode: use Redis or Valkey";
        return Check("version").warning(info.server(), meaning);
    }
    if info.ignores_min_replicas() {
        let meaning = "scripts ignore min-replicas-to-write up to 6.2.6, so a master that is cut off from its \
                       replicas keeps granting locks: upgrade if the server can fail over";
        return Check("version").warning(info.server(), meaning);
    }
    Check("version").good(info.server(), "locks need Redis 6.2 or later, Valkey or Kvrocks")
}

/// Whether the server can lose locks in a restart, or when it is full.
pub(crate) fn storage(info: &ServerInfo, config: &RedisConfig, protection: &Protection) -> Vec<Finding> {
    if info.is_kvrocks() {
        let meaning = "a crash of the machine can lose recent locks unless rocksdb.write_options.sync is yes";
        return vec![Check("persistence").note("RocksDB, which evicts nothing", meaning)];
    }
    let mut findings =
        vec![persistence(info, lost_at_restart(config, protection)), eviction(info), memory(info)];
    findings.extend(released_names(info, config));
    let unknown = info.unknown_settings();
    if !unknown.is_empty() {
        findings.push(Check("settings").note(format!("not checked: {}", unknown.join(", ")), CHECK_AS_ADMIN));
    }
    findings
}

fn role(info: &ServerInfo) -> Finding {
    let check = Check("role");
    match (info.field("role"), info.replicas()) {
        (Some("master"), Some(0)) => check.good(
            "master without replicas",
            "no failover can lose a lock; while the server is down there are no locks",
        ),
        (Some("master"), Some(replicas)) => check.note(
            format!("master with {replicas} replicas"),
            ASYNCHRONOUS,
        ),
        (Some(role), _) if role != "master" => check.failure(
            format!("a replica ({role})"),
            "a replica is read-only and cannot grant locks: connect to the master",
        ),
        _ => check.note(
            "not reported by the server (INFO)",
            "grant INFO for the grace period, to see whether a failover can lose a lock, and to let holders reconnect while DNS is down",
        ),
    }
}

fn lost_at_restart(config: &RedisConfig, protection: &Protection) -> &'static str {
    match protection {
        _ if config.grace.has_length() => "pauses and finished runs of jobs, which a grace does not protect",
        Protection::Off | Protection::Lacking(_) | Protection::Refused(_) => {
            "locks, so two jobs can run at once, and also pauses and finished runs"
        }
        _ => "locks that no running holder reclaims, and also pauses and finished runs of jobs",
    }
}

fn persistence(info: &ServerInfo, lost: &str) -> Finding {
    let check = Check("persistence");
    let mut finding = match info.persistence() {
        Persistence::Durable => check.good("append-only file, fsync always", "locks survive a restart"),
        Persistence::Log => check
            .good("append-only file, fsync every second", "a crash can lose the locks of the last second"),
        Persistence::Snapshot if info.has_log() == Some(true) => check.warning(
            "append-only file, appendfsync no",
            format!("a crash forgets recent {lost}: set appendfsync everysec"),
        ),
        Persistence::Snapshot => check.warning(
            "snapshots only",
            format!("a crash forgets recent {lost}: set appendonly yes and appendfsync everysec"),
        ),
        Persistence::None => {
            check.warning("none", format!("a restart forgets all {lost}: set appendonly yes"))
        }
        Persistence::Unknown if info.has_log() == Some(true) => check.note(
            "append-only file, fsync policy not reported",
            "locks survive a restart; check that appendfsync is everysec or always to limit what a crash loses",
        ),
        Persistence::Unknown if info.has_log() == Some(false) => check.warning(
            "no append-only file, snapshots not reported",
            format!("a crash forgets recent or all {lost}: set appendonly yes"),
        ),
        Persistence::Unknown => {
            check.note("not reported by the server", "grant INFO to see whether it has an append-only file")
        }
    };
    if finding.severity == Severity::Warning && info.has_log() != Some(true) {
        finding.meaning += ", with CONFIG SET first, because turning it on by a restart erases the data";
    }
    if let Some(error) = &info.config_error {
        finding.found = format!("{} (CONFIG GET: {error})", finding.found);
    }
    finding
}

fn eviction(info: &ServerInfo) -> Finding {
    let policy = info.field("maxmemory_policy").or(info.setting("maxmemory-policy")).unwrap_or("unknown");
    if info.may_evict() {
        Check("eviction policy").warning(policy, "when memory is full the server may delete a lock that is held: set maxmemory-policy noeviction, or use another server")
    } else {
        Check("eviction policy").good(policy, "no held lock is deleted to make room")
    }
}

fn memory(info: &ServerInfo) -> Finding {
    let check = Check("memory");
    match (info.number("used_memory"), info.number("maxmemory")) {
        (Some(used), Some(0)) => {
            check.good(format!("{} KiB, no limit set", used / 1024), "there is room for locks")
        }
        (Some(used), Some(max)) => {
            let percent = used.saturating_mul(100) / max;
            let found = format!("{} of {} KiB ({percent} %)", used / 1024, max / 1024);
            match percent {
                0..90 => check.good(found, "there is room for locks"),
                _ if info.eviction_policy().is_some() => {
                    check.warning(found, "a full server evicts keys, including held locks: raise maxmemory")
                }
                90..100 => check.warning(found, "once it is full, locks cannot be acquired: raise maxmemory"),
                _ => check.failure(found, "locks cannot be acquired: raise maxmemory, or free some"),
            }
        }
        _ => check.note("not reported by the server", "grant INFO to see whether it is nearly full"),
    }
}

/// Suggests `keep_tokens` for a server that a modest rate of new names would fill.
fn released_names(info: &ServerInfo, config: &RedisConfig) -> Option<Finding> {
    let limit = info.number("maxmemory")?;
    if limit == 0 || limit > SMALL_MEMORY || !config.could_add_keep_tokens() {
        return None;
    }
    let rate = limit.div_ceil(BYTES_PER_NAME_RATE);
    Some(Check("released names").note(
        format!("each stays for 80 minutes, so about {rate} new names a second would fill the server"),
        "if you lock many names, such as one for each order, and do not need grace, add keep_tokens=1m to the URL; see \"Redis and Valkey\" in the manual",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garnet_gets_a_warning() {
        let of = |info: &str| version(&ServerInfo::parse(&[Value::BulkString(info.into())]));
        assert_eq!(of("redis_version:7.4.3").severity, Severity::Good);
        let garnet = of("garnet_version:2.1.0\r\nredis_version:7.4.3");
        assert_eq!((garnet.severity, garnet.found.as_str()), (Severity::Warning, "Garnet 2.1.0"));
    }
}
