//! What a server tells the checks about its default grace period, and the traces of a period before the run.

use std::time::Duration;

use super::keyspace::Data;
use super::locks;
use super::reply::{Bytes, Reply};
use super::server::{Duty, Server};
use super::slots::{Transfer, slot_of};
use crate::checks::{self, Start};
use crate::machine::Machine;

/// The scripts that can grant a lock to their caller.
const CLAIMS: [&str; 4] = ["acquire", "refresh", "withdraw", "revoke"];

/// What a server knows beyond its keys.
#[derive(Debug, Default)]
pub(super) struct Past {
    /// Whether it has had a period before the run, whose record it has yet to be given.
    pub(super) owes_record: bool,
    /// Whether it is a master that has been replaced.
    pub(super) is_deposed: bool,
    /// Whether its users lack the permission for `INFO`.
    pub(super) forbids_info: bool,
    /// The key in which a client has last looked for its record.
    pub(super) key: Option<Bytes>,
    /// When it last stopped being a master.
    pub(super) demoted: Option<Duration>,
}

impl Server {
    /// Takes the permission for `INFO` from its users, who then have no default grace period.
    pub fn forbid_info(&self) {
        self.past.borrow_mut().forbids_info = true;
    }

    /// `SCRIPT FLUSH`, which costs another period if the record is gone too.
    pub fn flush_scripts(&self) {
        self.cached.take();
        let start = if self.history.borrow().is_continued() {
            self.start_of_a_continued_history()
        } else {
            Start::Empty
        };
        checks::losing_all_traces(self.machine, start);
    }

    /// Why a server that has a former replication id owes a period. A node of a cluster always looks promoted.
    pub(super) fn start_of_a_continued_history(&self) -> Start {
        let looks_promoted = self.view.borrow().is_some() || self.history.borrow().has_been_a_replica();
        if looks_promoted { Start::LikePromotion } else { Start::Restart }
    }

    /// Whether any script is in its cache.
    pub fn has_scripts(&self) -> bool {
        !self.cached.borrow().is_empty()
    }

    /// Caches what a client leaves behind after a period.
    pub(super) fn cache_marker(&self) {
        let incarnation = self.history.borrow().first_incarnation();
        let marker = format!("return 1 -- leasehold: database 0 of {incarnation} has had its grace period");
        self.load(marker.as_bytes());
    }

    /// Writes the record of a period before the run. On a cluster, only a client knows its key.
    pub(super) fn supply_record(&self, script: &str, keys: &[Bytes]) {
        let is_due = script == "default_grace" && self.duty.get() == Duty::Master;
        if is_due && std::mem::take(&mut self.past.borrow_mut().owes_record) {
            let record = Data::Text(self.history.borrow().first_incarnation().into());
            self.keyspace.borrow_mut().put(&keys[0], Some((record, None)));
        }
    }

    /// Whether a key's slot is on its way from or to this node, whose period then need not cover it.
    fn is_transferring(&self, key: &[u8]) -> bool {
        let transfer = self.view.borrow().as_ref().and_then(|view| view.transfer);
        matches!(transfer, Some(Transfer::Importing(slot) | Transfer::To(slot, _)) if slot == slot_of(key))
    }

    /// Reports a script's call to the checks.
    pub(super) fn report_call(&self, client: Machine, script: &str, keys: &[Bytes], reply: &Reply) {
        let mut past = self.past.borrow_mut();
        if self.duty.get() != Duty::Master || past.forbids_info {
            return;
        }
        if past.is_deposed {
            checks::misleading(client);
        }
        if script == "marker" {
            checks::marker_cached(self.machine);
        }
        // On a cluster, clients whose maps differ use different keys.
        if script == "default_grace" && past.key.replace(keys[0].clone()).is_some_and(|key| key != keys[0]) {
            checks::losing_record(self.machine);
        }
        if let ("default_grace", Reply::Array(items)) = (script, reply)
            && let [.., Reply::Int(length), Reply::Int(passed)] = items[..]
        {
            checks::period_reported(
                self.machine,
                Duration::from_millis((length - passed).try_into().unwrap_or(0)),
            );
        }
        if CLAIMS.contains(&script) && checks::names().iter().any(|name| keys.contains(&locks::key(name))) {
            // A connection need not notice that its server has been a replica, and it vouches for its direct sockets.
            let connections = self.connections.borrow();
            let mut in_use = connections.iter().filter(|(it, _)| it.client() == client && !it.is_abandoned());
            if in_use.any(|(_, opened)| past.demoted >= Some(*opened)) {
                checks::exposing_holds_of(self.machine);
            } else if !self.is_transferring(&keys[0]) {
                checks::claim_arrives(self.machine, client);
            }
        }
    }
}

pub(super) fn is_record(key: &[u8]) -> bool {
    key.starts_with(b"leasehold:") && key.ends_with(b":restart")
}
