//! Records a run's commands, so that a test can send them to a real etcd and compare the replies.
//!
//! A real server's clock cannot be controlled. So its leases are given a long TTL, and are revoked where the
//! model's expired. It starts at the same revision and is told the lease IDs, so all else must be identical.

use std::cell::RefCell;

use prost::Message;
use prost::encoding::{int64, uint64};

use super::keyspace::Version;
use super::messages::{
    Header, LeaseGrantResponse, LeaseId, LeaseTtl, Response, TxnResponse, WatchCancel, WatchOp, WatchRequest,
    WatchResponse,
};
use super::model::{Command, Reply};
use super::refusal::Refusal;

/// Added to the TTL of a real lease, in seconds.
const EXTRA_TTL: i64 = 100_000;

/// The server that a recording imitates.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// Its version.
    pub version: Version,
    /// Its revision, at which it has no keys.
    pub revision: i64,
}

/// A command and what the model made of it.
#[derive(Debug)]
pub struct Step {
    command: Command,
    reply: Result<Reply, Refusal>,
    events: Vec<WatchResponse>,
}

thread_local! {
    static RECORDING: RefCell<Option<(Origin, Vec<Step>)>> = RefCell::default();
}

/// Records the commands of the simulation in `run`.
pub fn record(origin: Origin, run: impl FnOnce()) -> Vec<Step> {
    RECORDING.set(Some((origin, Vec::new())));
    run();
    RECORDING.take().map_or_default(|(_, steps)| steps)
}

pub(super) fn origin() -> Option<Origin> {
    RECORDING.with_borrow(|recording| recording.as_ref().map(|(origin, _)| *origin))
}

pub(super) fn add(command: &Command, reply: &Result<Reply, Refusal>, events: &[WatchResponse]) {
    RECORDING.with_borrow_mut(|recording| {
        if let Some((_, steps)) = recording {
            steps.push(Step { command: command.clone(), reply: reply.clone(), events: events.to_vec() });
        }
    });
}

/// The commands that undo what `steps` leave behind on a server.
pub fn clean_up(steps: &[Step]) -> Vec<(&'static str, Vec<u8>)> {
    let undo = steps.iter().filter_map(|step| match step.command {
        Command::Grant { id, .. } => Some(Command::Revoke(id)),
        Command::Alarm(true) => Some(Command::Alarm(false)),
        _ => None,
    });
    undo.map(|command| request(&command)).collect()
}

fn request(command: &Command) -> (&'static str, Vec<u8>) {
    let watch = |operation| ("Watch/Watch", WatchRequest { request: Some(operation) }.encode_to_vec());
    let mut fields = Vec::new();
    match *command {
        Command::Range(ref range) => ("KV/Range", range.encode_to_vec()),
        Command::Txn(ref txn) => ("KV/Txn", txn.encode_to_vec()),
        Command::Grant { id, ttl } => {
            int64::encode(1, &(ttl + EXTRA_TTL), &mut fields);
            int64::encode(2, &id, &mut fields);
            ("Lease/LeaseGrant", fields)
        }
        Command::Revoke(id) => ("Lease/LeaseRevoke", LeaseId { id }.encode_to_vec()),
        Command::KeepAlive(id) => ("Lease/LeaseKeepAlive", LeaseId { id }.encode_to_vec()),
        Command::TimeToLive(id) => ("Lease/LeaseTimeToLive", LeaseId { id }.encode_to_vec()),
        Command::Watch(ref create) => watch(WatchOp::Create(create.clone())),
        Command::Unwatch(watch_id) => watch(WatchOp::Cancel(WatchCancel { watch_id })),
        Command::Compact(revision) => {
            int64::encode(1, &revision, &mut fields);
            ("KV/Compact", fields)
        }
        Command::Alarm(is_full) => {
            // The action, any member, and the alarm NOSPACE.
            for (tag, value) in [(1, if is_full { 1 } else { 2 }), (2, 1), (3, 1)] {
                uint64::encode(tag, &value, &mut fields);
            }
            ("Maintenance/Alarm", fields)
        }
    }
}

fn decode<M: Message + Default>(bytes: &[u8]) -> M {
    M::decode(bytes).expect("a valid reply")
}

/// The revision in a real server's reply to a transaction.
pub fn revision_in(reply: &[u8]) -> i64 {
    decode::<TxnResponse>(reply).revision()
}

fn anonymize(header: &mut Option<Header>) {
    *header = header.take().map(|Header { revision, .. }| Header { revision, ..Header::default() });
}

fn anonymize_all(txn: &mut TxnResponse) {
    anonymize(&mut txn.header);
    for response in &mut txn.responses {
        match &mut response.response {
            Some(Response::Range(range)) => anonymize(&mut range.header),
            Some(Response::Txn(nested)) => anonymize_all(nested),
            _ => {}
        }
    }
}

/// Removes what depends on the server's identity or clock.
fn normalized(mut reply: Reply) -> Reply {
    match &mut reply {
        Reply::Range(range) => anonymize(&mut range.header),
        Reply::Txn(txn) => anonymize_all(txn),
        Reply::Grant(LeaseGrantResponse { header, ttl, .. }) => {
            *header = None;
            *ttl = 0;
        }
        Reply::Ttl(LeaseTtl { ttl, .. }) => *ttl = (*ttl).min(1),
        Reply::Watch(_) | Reply::Done => {}
    }
    reply
}

impl Step {
    /// The service and method to call on a real server, and the message. `None` if it would not reply.
    pub fn request(&self) -> Option<(&'static str, Vec<u8>)> {
        let is_silent = matches!((&self.command, &self.reply), (Command::Unwatch(_), Ok(Reply::Done)));
        (!is_silent).then(|| request(&self.command))
    }

    /// The method, and how it ended.
    pub fn kind(&self) -> String {
        let method = request(&self.command).0;
        match &self.reply {
            Err(refusal) => format!("{method}: {refusal:?}"),
            Ok(_) if self.events.is_empty() => method.into(),
            Ok(_) => format!("{method} with events"),
        }
    }

    /// How many of the reads that have run cover more than one key.
    pub fn searches(&self) -> usize {
        fn searches_in(txn: &TxnResponse) -> usize {
            let count = |response: &Response| match response {
                Response::Range(range) => usize::from(range.count > 1),
                Response::Txn(nested) => searches_in(nested),
                Response::Put(_) | Response::Delete(_) => 0,
            };
            txn.responses.iter().filter_map(|it| it.response.as_ref()).map(count).sum()
        }
        match &self.reply {
            Ok(Reply::Range(range)) => usize::from(range.count > 1),
            Ok(Reply::Txn(txn)) => searches_in(txn),
            _ => 0,
        }
    }

    /// How many messages the watches get.
    pub fn events(&self) -> usize {
        self.events.len()
    }

    /// Compares a real server's reply, or its gRPC code and message, and the messages of its watches.
    ///
    /// # Errors
    /// A description of the difference.
    pub fn compare(
        &self,
        reply: Result<&[u8], (u16, &str)>,
        events: &[impl AsRef<[u8]>],
    ) -> Result<(), String> {
        let real = reply.map(|bytes| match self.command {
            Command::Range(_) => Reply::Range(decode(bytes)),
            Command::Txn(_) => Reply::Txn(decode(bytes)),
            Command::Grant { .. } => Reply::Grant(decode(bytes)),
            Command::KeepAlive(_) | Command::TimeToLive(_) => Reply::Ttl(decode(bytes)),
            Command::Watch(_) | Command::Unwatch(_) => Reply::Watch(decode(bytes)),
            Command::Revoke(_) | Command::Compact(_) | Command::Alarm(_) => Reply::Done,
        });
        let mut modelled = self.reply.clone().map_err(Refusal::status);
        if let (Command::TimeToLive(_), Ok(Reply::Ttl(lease))) = (&self.command, &mut modelled)
            && lease.ttl == 0
        {
            // The lease exists, with less than a second left.
            lease.ttl = 1;
        }
        let mut events: Vec<WatchResponse> = events.iter().map(|event| decode(event.as_ref())).collect();
        events.sort_by_key(|event| event.watch_id);
        let (real, modelled) = ((real.map(normalized), &events), (modelled.map(normalized), &self.events));
        if real == modelled {
            return Ok(());
        }
        Err(format!("{:?}\n etcd: {real:?}\nmodel: {modelled:?}", self.command))
    }
}
