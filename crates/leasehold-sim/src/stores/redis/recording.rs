//! Records script calls, so that a test can replay them on a real server.

use std::cell::RefCell;

use super::keyspace::{Data, Entry, Keyspace};
use super::reply::Bytes;

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// The command that creates it.
    pub command: Vec<Bytes>,
    /// Its expiry in milliseconds, or -1.
    pub expiry: i64,
}

/// One call of a script on a master.
#[derive(Clone, Debug)]
pub struct Call {
    /// The name of the script's last file.
    pub name: &'static str,
    /// The script.
    pub source: Bytes,
    /// The number of keys, the keys and the arguments.
    pub words: Vec<Bytes>,
    /// The names of the commands that the script ran, each followed by a space.
    pub commands: Bytes,
    /// The server's wall clock.
    pub micros: i64,
    /// Whether the server's memory is full.
    pub is_full: bool,
    /// The channel of each subscription.
    pub channels: Vec<Bytes>,
    /// All sections of `INFO`.
    pub info: String,
    /// The keys before the call, in order.
    pub before: Vec<Key>,
    /// The keys after it.
    pub after: Vec<Key>,
    /// The reply, in version 2 of the protocol.
    pub reply: Bytes,
}

thread_local! {
    static CALLS: RefCell<Option<Vec<Call>>> = RefCell::default();
}

/// Returns the calls that the simulations in `work` make.
pub fn record(work: impl FnOnce()) -> Vec<Call> {
    CALLS.set(Some(Vec::new()));
    work();
    CALLS.take().unwrap_or_default()
}

pub(super) fn is_on() -> bool {
    CALLS.with_borrow(Option::is_some)
}

pub(super) fn add(call: Call) {
    CALLS.with_borrow_mut(|calls| calls.as_mut().map(|calls| calls.push(call)));
}

pub(super) fn dump(keyspace: &Keyspace) -> Vec<Key> {
    let key = |(key, (data, expiry)): (&Bytes, &Entry)| {
        let (verb, words): (&str, Vec<Bytes>) = match data {
            Data::Text(text) => ("SET", vec![text.clone()]),
            Data::List(items) => ("RPUSH", items.clone()),
            Data::Hash(fields) => ("HSET", fields.clone().into_iter().flat_map(<[_; 2]>::from).collect()),
            Data::Sorted(set) => {
                ("ZADD", set.iter().flat_map(|it| [it.1.to_string().into(), it.0.clone()]).collect())
            }
        };
        Key { command: [vec![verb.into(), key.clone()], words].concat(), expiry: expiry.unwrap_or(-1) }
    };
    keyspace.entries.iter().map(key).collect()
}
