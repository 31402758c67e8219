//! What `INFO` tells about a server's past.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::machine::{Machine, elapsed};

/// The part of a process's state that a restart resets.
#[derive(Debug)]
pub(super) struct History {
    run_id: u128,
    /// `master_replid` and `master_replid2`.
    replication_ids: [u128; 2],
    /// The start of the process, on its wall clock.
    started: Duration,
    /// Only the commands that matter to a script are counted.
    calls: BTreeMap<&'static str, u32>,
}

impl History {
    pub(super) fn new(machine: Machine, started: Duration) -> Self {
        let id = new_id(machine, started.as_nanos());
        Self { run_id: !id, replication_ids: [id, 0], started, calls: BTreeMap::new() }
    }

    pub(super) fn count(&mut self, command: &'static str) {
        *self.calls.entry(command).or_default() += 1;
    }

    /// A full resynchronisation.
    pub(super) fn follow(&mut self, master: &Self) {
        self.replication_ids = [master.replication_ids[0], 0];
    }

    pub(super) fn promote(&mut self, machine: Machine) {
        self.count("slaveof");
        self.replication_ids = [new_id(machine, self.replication_ids[0]), self.replication_ids[0]];
    }

    pub(super) fn server_section(&self, now: Duration) -> String {
        let uptime = now.as_secs().saturating_sub(self.started.as_secs());
        format!("redis_version:7.0.15\r\nrun_id:{:040x}\r\nuptime_in_seconds:{uptime}\r\n", self.run_id)
    }

    pub(super) fn replication_section(&self, role: &str, replicas: usize) -> String {
        let [id, former] = self.replication_ids;
        format!(
            "role:{role}\r\nconnected_slaves:{replicas}\r\nmaster_replid:{id:040x}\r\n\
             master_replid2:{former:040x}\r\n"
        )
    }

    pub(super) fn commands_section(&self) -> String {
        let lines = self.calls.iter().map(|(command, calls)| format!("cmdstat_{command}:calls={calls}\r\n"));
        lines.collect::<Vec<_>>().concat()
    }
}

/// An id that looks random, but uses none of the seed's numbers.
fn new_id(machine: Machine, salt: u128) -> u128 {
    let digest = sha1_smol::Sha1::from(format!("{machine:?} {:?} {salt}", elapsed())).digest().bytes();
    u128::from_be_bytes(*digest.first_chunk().expect("twenty bytes"))
}
