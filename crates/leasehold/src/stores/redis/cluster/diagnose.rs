//! The checks of `leasehold doctor` for a cluster.

use std::time::Duration;

use redis::Value;

use super::ClusterStore;
use super::nodes::Node;
use super::seeds;
use crate::clock;
use crate::clock::task::join_all;
use crate::store::grace::Protection;
use crate::store::grace::default::Obstacle;
use crate::stores::common::round_trip;
use crate::stores::redis::client::connection::subscription::PushSupport;
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::client::guarantees::{CHECK_AS_ADMIN, ServerInfo, setting};
use crate::stores::redis::format::keys::{SLOTS, slot_tag};
use crate::stores::redis::format::reply;
use crate::stores::redis::grace;
use crate::stores::redis::inspect::{cache, diagnose, flush};
use crate::types::{Check, Finding, Name, Result, Severity};

impl ClusterStore {
    pub(super) async fn findings(&self) -> Vec<Finding> {
        if let Err(error) = self.nodes.refresh().await {
            return round_trip::unreachable(error);
        }
        let masters = self.nodes.masters();
        let mut findings = vec![self.state(&masters).await, self.slots(masters.len())];
        let timeout = self.node_timeout(&masters).await;
        // With a hash tag in the prefix, the other masters have no locks, and would redirect every probe.
        let probed = match self.keyspace.only_slot() {
            Some(slot) => self.nodes.owner(slot).map(|node| (node, slot)).into_iter().collect(),
            None => masters,
        };
        let protection = weakest_protection(&probed).await;
        findings.extend(grace::judge(
            &self.nodes.config.node,
            self.read_grace(false).await,
            &protection,
            true,
        ));
        findings.extend(flush::by_config(&self.nodes.config.node, true));
        findings.extend(timeout);
        for (node, slot) in &probed {
            match self.node(node, *slot, &protection).await {
                Ok(found) => findings.extend(found),
                Err(error) => findings.push(Check(&format!("node {}", node.endpoint)).failure(
                    error,
                    "locks in its slots are unavailable until it returns or a replica takes over",
                )),
            }
        }
        findings.extend(seeds::findings(&self.nodes).await);
        findings
    }

    /// The cluster's state, according to the first master that replies.
    async fn state(&self, masters: &[(Node, u16)]) -> Finding {
        let check = Check("cluster state");
        for (node, _) in masters {
            let connector = &node.store.client.connector;
            let deadline = self.deadline(None);
            let Ok(connection) = connector.connection(deadline).await else { continue };
            let Ok(reply) = connection.send(redis::cmd("CLUSTER").arg("INFO"), deadline).await else {
                continue;
            };
            let text = reply::text(&reply).unwrap_or_default();
            let state = text.lines().find_map(|line| line.strip_prefix("cluster_state:")).map(str::trim);
            return match state {
                Some("ok") => check.good("ok", "every slot is served"),
                Some(state) => {
                    check.failure(state, "locks cannot be acquired: run `redis-cli --cluster check`")
                }
                None => check.note(
                    "not reported by the node (CLUSTER INFO)",
                    "grant it to check the cluster's health",
                ),
            };
        }
        check.failure("no master responds", "locks cannot be acquired or renewed")
    }

    /// Whether leases outlast a failover, which can take one and a half times this setting and then an election.
    async fn node_timeout(&self, masters: &[(Node, u16)]) -> Option<Finding> {
        let check @ Check(name) = Check("cluster-node-timeout");
        let mut slowest: Option<u64> = None;
        for (node, _) in masters {
            let client = &node.store.client;
            let Some(connection) = client.connector.current() else { continue };
            let millis = setting(&client.context, &connection, name).await;
            slowest = slowest.max(millis.and_then(|millis| millis.parse().ok()));
        }
        let Some(millis) = slowest else {
            return Some(check.note("not reported by any master", CHECK_AS_ADMIN));
        };
        let ttl = self.nodes.config.node.expected_ttl();
        (Duration::from_millis(millis) > ttl / 3).then(|| {
            let risk = "if a master dies, jobs can be stopped before it is replaced";
            check.warning(
                format!("{millis}, which is more than a third of the TTL of {ttl:?}"),
                format!("{risk}: set it to {} on every node, or raise the TTL", (ttl / 6).as_millis()),
            )
        })
    }

    fn slots(&self, masters: usize) -> Finding {
        let covered = self.nodes.covered();
        let found = format!("{covered} of {SLOTS}, on {masters} masters");
        if covered == usize::from(SLOTS) {
            Check("slots").good(found, "every name has a node")
        } else {
            Check("slots").failure(found, "names in unassigned slots cannot be locked")
        }
    }

    async fn node(&self, node: &Node, slot: u16, protection: &Protection) -> Result<Vec<Finding>> {
        let info = ServerInfo::fetch(&node.store.client.connector).await?;
        let mut findings = vec![role(&info)];
        findings.extend(Some(diagnose::version(&info)).filter(|found| found.severity != Severity::Good));
        findings.extend(diagnose::storage(&info, &self.nodes.config.node, protection));
        // Use one of the node's slots, or the probes would be redirected.
        let (tag, id) = (slot_tag(slot), clock::claim_id());
        let name = Name::new(format!("leasehold-probe-{{{tag}}}-{id}"))?;
        let index = [&*self.keyspace.index_in(slot), b":probe-", id.to_string().as_bytes()].concat();
        let connection = node.store.client.connector.connection(self.deadline(None)).await?;
        findings.extend(diagnose::permissions(&node.store.client, &connection, &name, &index).await?);
        findings.extend(self.cluster_permissions(node, &index).await?);
        findings.push(self.push_messages(node, slot).await?);
        findings.push(cache::finding(&node.store.client, &connection).await);
        for finding in &mut findings {
            finding.check = format!("{} of {}", finding.check, node.endpoint);
        }
        findings.extend(diagnose::server_id(&info, &self.nodes.config.node));
        Ok(findings)
    }

    /// Reports which kind of push message the node uses.
    async fn push_messages(&self, node: &Node, first: u16) -> Result<Finding> {
        let (connector, deadline) = (&node.store.client.connector, self.deadline(None));
        let connection = connector.connection(deadline).await?;
        let slot = connector.channel_slot().unwrap_or(first);
        let (found, meaning) = match connector.probe_sharded(&connection, slot, deadline).await {
            PushSupport::Sharded => {
                ("sharded messages".to_owned(), "hand-off messages reach only this node and its replicas")
            }
            // Unsubscribing also sends a `PING`, and the server's error quotes the command that it has refused.
            PushSupport::ShardedWithoutUnsubscribe(reason) if reason.to_lowercase().contains("'ping'") => (
                format!("sharded messages, but unsubscribing fails: {reason}"),
                "their connection is closed after a second without waiters and reopened for the next: grant PING",
            ),
            PushSupport::ShardedWithoutUnsubscribe(reason) => (
                format!("sharded messages, but unsubscribing fails: {reason}"),
                "their connection is closed after a second without waiters and reopened for the next: grant SUNSUBSCRIBE",
            ),
            PushSupport::Plain(reason) => (
                format!("plain messages: {reason}"),
                "each message to a waiter goes to every node of the cluster: grant SSUBSCRIBE, SPUBLISH and PUBSUB SHARDNUMSUB, which Redis 7 and Valkey have",
            ),
        };
        Ok(Check("calls").note(found, meaning))
    }

    /// Reports missing permissions that only a cluster needs.
    async fn cluster_permissions(&self, node: &Node, key: &[u8]) -> Result<Vec<Finding>> {
        let connector = &node.store.client.connector;
        let connection = connector.connection(self.deadline(None)).await?;
        let mut probes = redis::Pipeline::new();
        probes.cmd("CLUSTER").arg("SLOTS").cmd("CLUSTER").arg("INFO").cmd("PUBSUB").arg("NUMSUB");
        // The list does not exist, but the permission is checked first.
        probes.cmd("LSET").arg(key).arg(0).arg("").cmd("ASKING").cmd("PING");
        let replies = connection.send_all(&probes, self.deadline(None)).await?;
        let permissions = ["CLUSTER SLOTS", "CLUSTER INFO", "PUBSUB NUMSUB", "LSET", "ASKING"];
        // A missing key pattern has been reported already.
        let is_missing = |reply: &Value| {
            Rejection::matches(reply, |it| it.is_missing_permission() && !it.is_missing_pattern())
        };
        let missing = permissions.into_iter().zip(replies).filter(|(_, reply)| is_missing(reply));
        let findings = missing.map(|(permission, _)| {
            Check("rights").failure(
                format!("missing permission: {permission}"),
                "grant it with ACL SETUSER, on every node; see \"Redis Cluster\" in the manual",
            )
        });
        Ok(findings.collect())
    }
}

/// The least settled protection of any master that answers.
async fn weakest_protection(masters: &[(Node, u16)]) -> Protection {
    let looks = masters.iter().map(|(node, _)| node.store.client.connector.protection());
    let rank = |protection: &Protection| match protection {
        Protection::Refused(_) => 0,
        Protection::Off | Protection::Lacking(_) => 1,
        Protection::Running(_) => 2,
        Protection::Due(_) => 3,
        Protection::Ready => 4,
    };
    let weakest = join_all(looks.collect()).await.into_iter().flatten().min_by_key(rank);
    weakest.unwrap_or_else(|| Protection::Lacking(Obstacle::Server("no master responds".into())))
}

fn role(info: &ServerInfo) -> Finding {
    let check = Check("role");
    match (info.is_replica(), info.replicas()) {
        (true, _) => check.warning("demoted to replica", "the cluster has just changed: check again in a moment"),
        (false, Some(0)) => check.warning("master without replicas", "if it fails, locks in its slots are unavailable; all locks are, unless cluster-require-full-coverage is no"),
        (false, Some(replicas)) => check.note(format!("master, replicas: {replicas}"), diagnose::ASYNCHRONOUS),
        (false, None) => check.note("not reported by the node (INFO)", "grant INFO to see its replicas"),
    }
}
