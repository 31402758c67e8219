//! Health and configuration checks for `leasehold doctor`.

use super::clusters;
use crate::clock;
use crate::stores::common::round_trip;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::connection::{Effect, MAX_OPERATIONS, STATUS};
use crate::stores::etcd::client::error::{CallError, TOO_MANY_OPERATIONS};
use crate::stores::etcd::format::messages::{
    AlarmMember, AlarmResponse, Compare, Empty, MemberListResponse, RangeRequest, RequestOp, StatusResponse,
    TxnRequest,
};
use crate::stores::etcd::startup::least_ttl;
use crate::types::{Check, Finding, Name, Result, Severity};

const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
const MEMBERS: &str = "/etcdserverpb.Cluster/MemberList";

const NOSPACE: i32 = 1;
const DEFAULT_QUOTA: i64 = 2 << 30;

impl EtcdStore {
    pub(crate) async fn findings(&self) -> Vec<Finding> {
        let mut findings = vec![self.reach()];
        match self.client.call(STATUS, Empty {}, Effect::Reads, self.client.deadline(None)).await {
            Ok(status) => findings.extend(Self::read_status(&status)),
            Err(CallError::Denied(_)) => findings.push(Check("version").note(
                "this etcd shows its status only to root",
                "run doctor as root to check the version and the database's size; locks do not need that",
            )),
            Err(error) => return round_trip::unreachable(error.into()),
        }
        let unread = "the member list could not be read; locks do not need it";
        findings.push(self.members().await.unwrap_or_else(|error| Check("members").note(error, unread)));
        let unread = "the alarms could not be read";
        findings.push(self.alarms().await.unwrap_or_else(|error| Check("alarms").note(error, unread)));
        let unread = "locks cannot be inspected";
        findings
            .push(self.round_trip().await.unwrap_or_else(|error| Check("reading").failure(error, unread)));
        findings.push(match self.check_permissions().await {
            Ok(()) => Check("rights").good(
                "created, read and deleted a leased key under the prefix",
                "locks can be acquired and released",
            ),
            Err(error) => Check("rights").failure(error, "locks cannot be acquired"),
        });
        findings.extend(self.transactions().await);
        findings.extend(clusters::findings(&self.client, self.turns.clone()).await);
        // Measured again, because a store that connected to a full database has only assumed its minimum.
        if let Ok(min_ttl) = least_ttl(&self.leases, self.client.deadline(None)).await {
            findings.push(Check("least TTL").note(
                format!("{} s", min_ttl.as_secs()),
                "leases are counted in whole seconds and last at least 1.5 election timeouts",
            ));
        }
        findings
    }

    fn reach(&self) -> Finding {
        let user =
            self.client.user().map_or_else(|| "without a user".to_owned(), |user| format!("as user {user}"));
        Check("reach").good(format!("{}, {user}", self.client.location), "a member responds")
    }

    fn read_status(status: &StatusResponse) -> Vec<Finding> {
        let mut findings =
            vec![Check("version").rated(version_severity(&status.version), &*status.version, VERSIONS)];
        findings.push(if status.leader == 0 {
            let meaning =
                "locks cannot be acquired or renewed until a majority of the members is up and connected";
            Check("leader").failure("this member has no leader", meaning)
        } else {
            Check("leader").good(format!("member {:x}", status.leader), "the cluster has one")
        });
        let (size, used) = (status.db_size >> 20, status.db_size_in_use >> 20);
        let found = format!("{size} MiB on disk, {used} MiB in use");
        findings.push(if status.db_size > DEFAULT_QUOTA / 10 * 8 {
            let meaning = "near the default quota of 2 GiB, at which locking stops: compact and defragment, \
                           or raise the quota";
            Check("database").warning(found, meaning)
        } else {
            let meaning = "locking stops at the quota, which is 2 GiB by default";
            Check("database").good(found, meaning)
        });
        findings.extend(
            status.errors.iter().map(|error| Check("member").warning(error, "the member reports this error")),
        );
        findings
    }

    async fn members(&self) -> Result<Finding> {
        let deadline = self.client.deadline(None);
        let list: MemberListResponse = self.client.call(MEMBERS, Empty {}, Effect::Reads, deadline).await?;
        let voters = list.members.iter().filter(|member| !member.is_learner).count();
        let names: Vec<&str> = list.members.iter().map(|member| member.name.as_str()).collect();
        let found =
            format!("{voters} voting ({}); the URL names {}", names.join(", "), self.client.names.join(", "));
        let (severity, meaning) = match voters {
            0..=2 => (Severity::Warning, "losing one member stops all locking: run three or five".to_owned()),
            _ if self.client.names.len() == 1 => (
                Severity::Warning,
                "the URL names one member, so locking stops while it is down: list all of them".to_owned(),
            ),
            _ => (Severity::Good, format!("locking works while {} members are up", voters / 2 + 1)),
        };
        Ok(Check("members").rated(severity, found, meaning))
    }

    async fn alarms(&self) -> Result<Finding> {
        let deadline = self.client.deadline(None);
        let reply: AlarmResponse = self.client.call(ALARM, Empty {}, Effect::Reads, deadline).await?;
        let describe = |alarm: &AlarmMember| {
            let message = if alarm.alarm == NOSPACE { "NOSPACE" } else { "CORRUPT" };
            format!("{message} at member {:x}", alarm.member_id)
        };
        let alarms: Vec<String> = reply.alarms.iter().map(describe).collect();
        if alarms.is_empty() {
            return Ok(Check("alarms").good("none", "no alarm blocks locking"));
        }
        let meaning = "locks cannot be acquired: fix the cause, then run `etcdctl alarm disarm`";
        Ok(Check("alarms").failure(alarms.join(", "), meaning))
    }

    async fn round_trip(&self) -> Result<Finding> {
        let name = Name::new("leasehold-probe")?;
        round_trip::check(|| self.read_keys(&name, self.client.deadline(None))).await
    }

    /// Tries the largest transaction that etcd accepts by default. Other checks report why reads fail.
    async fn transactions(&self) -> Option<Finding> {
        let reads = vec![RangeRequest::one(&self.keyspace.absent()).into(); MAX_OPERATIONS];
        let check = Check("transactions");
        match self.client.read_all(reads, self.client.deadline(None)).await {
            Ok(_) => Some(check.good(
                format!("{MAX_OPERATIONS} operations are accepted in one"),
                "locks can be renewed in batches",
            )),
            Err(CallError::Failed(error)) if error.to_string().contains(TOO_MANY_OPERATIONS) => {
                Some(check.warning(
                    format!("--max-txn-ops is below its default of {MAX_OPERATIONS}"),
                    "a process with many locks loses them, and long queues can fail: restore the default",
                ))
            }
            Err(_) => None,
        }
    }

    /// Creates a key the way a lock does, then deletes it.
    async fn check_permissions(&self) -> Result<()> {
        let deadline = self.client.deadline(None);
        let name = Name::new(format!("leasehold-probe-{}", clock::claim_id()))?;
        let lease = self.leases.grant(self.guarantees.least_ttl, deadline).await?;
        let key = self.keyspace.key(&name, lease.id);
        let put = RequestOp::put(key.clone(), Vec::new(), lease.id);
        let compare = vec![Compare::created_at(&self.keyspace.tombstone(clock::claim_id()), 0)];
        let read = RangeRequest::oldest_first(self.keyspace.span(&name)).at_most(1);
        // A transaction cannot both create and delete the same key.
        let create = TxnRequest { compare, success: vec![put, read.into()], failure: Vec::new() };
        let delete = TxnRequest::unconditional(vec![RequestOp::delete(&key)]);
        let result = async {
            self.client.write(create, deadline).await?;
            self.client.write(delete, deadline).await
        };
        let result = result.await;
        self.leases.revoke(&lease);
        Ok(result.map(drop)?)
    }
}

const VERSIONS: &str = "3.4 or later is required. Before 3.4.31 and 3.5.13, a leader that has stalled is more \
                        likely to revoke live leases, which endangers the locks of other clients such as etcdctl";

fn version_severity(version: &str) -> Severity {
    let mut parts = version.split('.').map(|part| part.parse::<u32>().unwrap_or(0));
    let version = (parts.next().unwrap_or(0), parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    match version {
        (3, 4, patch) if patch < 31 => Severity::Note,
        (3, 5, patch) if patch < 13 => Severity::Note,
        version if version < (3, 4, 0) => Severity::Failure,
        _ => Severity::Good,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_rated() {
        for (version, severity) in [
            ("3.3.27", Severity::Failure),
            ("3.4.30", Severity::Note),
            ("3.4.31", Severity::Good),
            ("3.5.12", Severity::Note),
            ("3.5.13", Severity::Good),
            ("3.6.0", Severity::Good),
            ("4.0.0-alpha", Severity::Good),
        ] {
            assert_eq!(version_severity(version), severity, "{version}");
        }
    }
}
