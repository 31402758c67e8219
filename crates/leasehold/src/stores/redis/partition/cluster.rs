//! Finds out whether a cluster's master is cut off, and which leases its replicas have.

use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::Value;

use super::replicas::{Answer, ask, ask_for_replicas};
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::stores::redis::client::connection::connector::Connector;
use crate::stores::redis::format::reply;
use crate::stores::redis::state::replicas::Replicas;

/// A lag is in whole seconds, and can be 1 on a healthy network. So a report is known to follow a renewal only 2 s
/// after it.
const READ_AFTER: Duration = Duration::from_millis(2500);

/// Has the master's replicas read a little later, when they have had a renewal that it has just made.
pub(super) fn follow_renewal(connector: &Arc<Connector>) {
    let mut reports = locked(&connector.context.partition.reports);
    reports.is_outdated = true;
    if !std::mem::replace(&mut reports.is_reading, true) {
        drop(reports);
        spawn_boxed(&connector.context.runtime, keep_reading(Arc::downgrade(connector)));
    }
}

async fn keep_reading(connector: Weak<Connector>) {
    let is_due = |connector: Arc<Connector>| {
        let mut reports = locked(&connector.context.partition.reports);
        reports.is_reading = std::mem::take(&mut reports.is_outdated);
        reports.is_reading
    };
    while connector.upgrade().is_some_and(is_due) {
        clock::sleep(READ_AFTER).await;
        let Some(connector) = connector.upgrade() else { return };
        read_replicas(&connector, connector.context.deadline()).await;
    }
}

async fn read_replicas(connector: &Connector, deadline: Instant) -> Option<Replicas> {
    let (connection, sent) = (connector.in_use()?, clock::now());
    let reports = || locked(&connector.context.partition.reports);
    if reports().withheld_on == Some(connection.generation) {
        return None;
    }
    match ask_for_replicas(&connection, deadline).await {
        Answer::Told(replicas) => {
            reports().record(&replicas, sent);
            return Some(replicas);
        }
        Answer::Withheld => reports().withheld_on = Some(connection.generation),
        Answer::Silent => {}
    }
    None
}

/// A master that lacks a replica, and finds itself in a minority.
pub(super) struct Isolated {
    /// When it last had all its replicas.
    pub(super) copied_at: Option<Instant>,
}

pub(super) async fn find_isolation(connector: &Connector, deadline: Instant) -> Option<Isolated> {
    let connection = connector.in_use()?;
    if !is_in_minority(&reply::text(&ask(&connection, &["CLUSTER", "INFO"], deadline).await?)?) {
        return None;
    }
    let replicas = read_replicas(connector, deadline).await?;
    let map = ask(&connection, &["CLUSTER", "SLOTS"], deadline).await?;
    // The map also omits a new replica, until that has told the cluster of its first write.
    let listed = replicas_of(&map, connector.channel_slot()?)?.max(replicas.0.len());
    if replicas.following() >= listed {
        return None;
    }
    let copied_at = locked(&connector.context.partition.reports).times.get(listed - 1).copied().flatten();
    Some(Isolated { copied_at })
}

/// Reads a reply to `CLUSTER INFO`. A minority suspects the other masters, but cannot declare them failed.
fn is_in_minority(info: &str) -> bool {
    let has = |line| info.lines().any(|it| it == line);
    has("cluster_state:fail") && has("cluster_slots_fail:0") && !has("cluster_slots_pfail:0")
}

/// How many replicas a reply to `CLUSTER SLOTS` lists. It omits one once most masters have declared it failed.
fn replicas_of(map: &Value, slot: u16) -> Option<usize> {
    map.as_sequence()?.iter().find_map(|range| match range.as_sequence()? {
        [Value::Int(first), Value::Int(last), _master, replicas @ ..] => {
            (*first..=*last).contains(&slot.into()).then_some(replicas.len())
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_master_that_suspects_the_others_in_vain_is_in_a_minority() {
        let cases = [
            ("a healthy cluster", "ok", 0, 0, false),
            ("another master is late", "ok", 5461, 0, false),
            ("another shard fails over", "fail", 0, 5461, false),
            ("and a third master is late", "fail", 5461, 5461, false),
            ("a slot has no master, or this one has just restarted", "fail", 0, 0, false),
            ("a minority", "fail", 10_923, 0, true),
        ];
        for (name, state, suspected, failed, expected) in cases {
            let info = format!(
                "cluster_state:{state}\r\ncluster_slots_pfail:{suspected}\r\ncluster_slots_fail:{failed}\r\n"
            );
            assert_eq!(is_in_minority(&info), expected, "{name}");
        }
    }
}
