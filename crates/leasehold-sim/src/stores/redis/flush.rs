//! Flushes, deletions and evictions on a master, and what the checks are told about them.

use leasehold::store::Name;

use super::reply::Reply;
use super::server::Server;
use super::{Redis, Snapshot, locks};
use crate::checks;
use crate::machine::Machine;
use crate::plan::{Feature, Setting, plan, setting_of};
use crate::random::{chance, ms, pick};
use crate::{backend, trace};

const CLOCK_KEY: &[u8] = b"leasehold:clock";

impl Redis {
    /// `FLUSHALL`.
    pub fn flush(&self) {
        checks::flushing(self.0.machine);
        self.go_back_to(Snapshot::default());
    }

    /// `DEL` of a lock's key.
    pub fn delete(&self, name: &Name) {
        trace!("{:?} deletes {name}", self.0.machine);
        let delete =
            || checks::losing_holds(|| drop(self.0.keyspace.borrow_mut().put(&locks::key(name), None)));
        if self.0.has_clock_key() { checks::ending_holds(false, delete) } else { delete() }
    }

    /// `DEL` of the key whose absence shows a flush.
    pub fn delete_clock_key(&self) {
        self.0.keyspace.borrow_mut().put(&CLOCK_KEY.into(), None);
    }

    /// Makes it a full cache that evicts any key, beginning with that one.
    pub fn evict_clock_key(&self) {
        self.0.is_evicting.set(true);
        self.delete_clock_key();
    }

    /// In some runs of a single master with default clients, flushes it or deletes a lock. Returns whether it has.
    pub(super) fn may_erase(&self) -> bool {
        let strikes = plan().has(Feature::Periods) && backend::backends().len() == 1 && chance(0.35);
        if strikes && chance(0.25) {
            self.delete(&pick(&checks::names()));
        } else if strikes {
            self.flush();
        }
        strikes
    }
}

impl Server {
    /// Without it, the period of a flush may be running.
    pub(super) fn has_clock_key(&self) -> bool {
        self.keyspace.borrow().entries.contains_key(CLOCK_KEY)
    }

    /// The channels on which clients listen for a flush, once for each.
    pub fn flush_channels(&self) -> Vec<String> {
        let all = self.subscribers.borrow().channels().into_iter().flat_map(String::from_utf8);
        all.filter(|it| it.starts_with("leasehold:held:")).collect()
    }

    /// Runs a script of `client`, and reports the holds that it restores or revokes, and its refusal after a flush.
    pub(super) fn watching(&self, client: Machine, script: &str, run: impl FnOnce() -> Reply) -> Reply {
        if script == "index" && setting_of(client) != Setting::Default {
            checks::ignoring_flush(self.machine);
        }
        let reply = match script {
            "reclaim" => checks::reclaiming(client, run),
            "revoke" if self.has_clock_key() && !self.past.borrow().is_deposed => {
                checks::ending_holds(setting_of(client) == Setting::Default, run)
            }
            _ => run(),
        };
        if let Reply::Error(text) = &reply
            && let Some(left) = text.strip_prefix("FLUSHED ")
        {
            checks::flush_reported(self.machine, ms(left.parse().expect("a number")));
        }
        reply
    }
}
