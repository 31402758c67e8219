//! What `doctor` says about a flush: whether this client's locks outlast one. See `lua/server/flush.lua`.

use std::sync::Arc;

use redis::{Pipeline, Value};

use crate::clock;
use crate::stores::redis::client::Client;
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::config::RedisConfig;
use crate::types::{Check, Finding, Result};

const CHECK: Check<'static> = Check("flush");
const OWN_DATABASE: &str = "keep the locks in a database that nobody flushes";
/// Runs one command as the scripts for locks would, with a key that is not declared.
const IN_SCRIPT: &str = "--!df flags=allow-undeclared-keys\nreturn redis.pcall(unpack(ARGV))";

/// The finding for a cluster, and for any server whose URL settles the question.
pub(crate) fn by_config(config: &RedisConfig, is_cluster: bool) -> Option<Finding> {
    if let Some(length) = config.grace.length() {
        let meaning = "a flush still erases the records of jobs, so those need a database of their own";
        return Some(CHECK.good(format!("protected: a flush starts the grace of {length:?}"), meaning));
    }
    let why = if config.is_node {
        "the server is a node of a quorum or ring"
    } else if is_cluster {
        "the store is a cluster"
    } else if !config.grace.is_default() {
        "the URL has grace=off"
    } else if config.keep_tokens.is_some() && config.database != 0 {
        "the URL has keep_tokens, and a database other than 0"
    } else {
        return None;
    };
    Some(unprotected(why, OWN_DATABASE))
}

/// Never a failure: locks work without this protection.
pub(super) async fn finding(client: &Client, connection: &Arc<Connection>) -> Finding {
    if let Some(finding) = by_config(&client.context.config, false) {
        return finding;
    }
    let why = if !connection.can_push {
        "the server does not speak RESP3"
    } else if client.context.shared.has_unmarked_messages() {
        "the server's messages cannot be told from its replies"
    } else if !connection.can_hear_of_flush() || client.keyspace.has_slots() {
        "the endpoint may be a proxy or a cluster"
    } else {
        return try_commands(client, connection).await.unwrap_or_else(|error| unchecked(&error.brief()));
    };
    unprotected(why, OWN_DATABASE)
}

/// Tries what holders and scripts do around a flush, but changes no key and wakes no holder.
async fn try_commands(client: &Client, connection: &Arc<Connection>) -> Result<Finding> {
    // A listener on the holders' own channel could cause a period, and leaving that channel would end the protection
    // of this process's locks. The script's PUBLISH tests the permission for it.
    for command in ["SUBSCRIBE", "UNSUBSCRIBE"] {
        let probe = redis::cmd(command).arg("leasehold:push:probe").to_owned();
        let reply = connection.send(&probe, client.deadline(None)).await?;
        if command == "SUBSCRIBE" && Rejection::matches(&reply, |it| !it.is_missing_pattern()) {
            return Ok(unprotected(
                "the user cannot call SUBSCRIBE",
                &format!("allow it, or {OWN_DATABASE}"),
            ));
        }
    }
    let channel = format!("leasehold:held:{}", client.context.config.database);
    // Holders ignore a message about a claim that is not theirs.
    let nobody = clock::claim_id().to_string();
    let probes: [(&[&str], &str); 5] = [
        (&["PUBLISH", &channel, &nobody], "PUBLISH on the channels leasehold:*"),
        (&["EXISTS", "leasehold:clock"], "EXISTS on the key leasehold:clock"),
        (&["PTTL", "leasehold:flushed"], "PTTL on the key leasehold:flushed"),
        // Writing no bytes needs the permission, but creates no key.
        (&["SETRANGE", "leasehold:clock", "0", ""], "SETRANGE on the key leasehold:clock"),
        (&["SETRANGE", "leasehold:flushed", "0", ""], "SETRANGE on the key leasehold:flushed"),
    ];
    let mut calls = Pipeline::new();
    for (command, _) in probes {
        calls.cmd("EVAL").arg(IN_SCRIPT).arg(1).arg("leasehold:probe").arg(command);
    }
    let replies = connection.send_all(&calls, client.deadline(None)).await?;
    for ((_, what), reply) in probes.iter().zip(&replies) {
        let Value::ServerError(error) = reply else { continue };
        let rejection = Rejection::of(error);
        if rejection.suggests_replacement() || matches!(rejection.code.as_str(), "OOM" | "MISCONF") {
            return Ok(unchecked("the server rejects all writes"));
        }
        let why = format!("the user's scripts cannot call {what}");
        return Ok(unprotected(&why, &format!("allow it, or {OWN_DATABASE}")));
    }
    Ok(CHECK.good(
        "protected, once a running holder has renewed its lock",
        "short locks, locks from `acquire` and the records of jobs still need a database that nobody flushes",
    ))
}

fn unprotected(why: &str, advice: &str) -> Finding {
    CHECK.note(
        format!("not protected: {why}"),
        format!("a flush can give a held lock to a second holder: {advice}"),
    )
}

fn unchecked(why: &str) -> Finding {
    CHECK.note(format!("not checked: {why}"), OWN_DATABASE)
}
