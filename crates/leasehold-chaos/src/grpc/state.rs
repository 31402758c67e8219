//! The recorded traffic and fault rules, shared by the test and the forwarding tasks.

use std::collections::HashMap;
use std::net::{Shutdown, TcpStream};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::watch;

use super::gate;
use crate::WAIT_TIMEOUT;
use crate::proxy::Fault;

/// A gRPC message in either direction.
#[derive(Clone, Debug)]
pub struct Message {
    /// The connection's number, starting at 1.
    pub connection: u64,
    /// The last part of the call's path: `Txn`, `Watch`.
    pub method: String,
    /// The encoded protobuf message.
    pub body: Bytes,
}

impl Message {
    /// Whether the body contains these bytes. Protobuf encodes keys and values verbatim.
    pub fn has(&self, bytes: impl AsRef<[u8]>) -> bool {
        let bytes = bytes.as_ref();
        self.body.windows(bytes.len()).any(|window| window == bytes)
    }
}

pub(super) type Matcher = Box<dyn Fn(&Message) -> bool + Send>;

pub(super) struct Rule {
    pub(super) id: u64,
    pub(super) matches: Matcher,
    pub(super) fault: Fault,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The fault has happened. For a reply fault, this means that the reply has arrived.
    pub(super) hit: bool,
    pub(super) connection: u64,
    pub(super) released: bool,
    /// The server has replied to the held request, or the held reply has been forwarded.
    pub(super) forwarded: bool,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) upstream: u16,
    pub(super) closed: bool,
    pub(super) refusing: bool,
    pub(super) log: Vec<Message>,
    pub(super) accepted: u64,
    pub(super) next_id: u64,
    pub(super) clients: HashMap<u64, TcpStream>,
    pub(super) rules: Vec<Rule>,
    pub(super) progress: HashMap<u64, Progress>,
    /// Matches the server messages to drop.
    pub(super) losing: Option<Matcher>,
    pub(super) rewrite: Option<fn(&Message) -> Vec<u8>>,
    /// The path that the server gets in place of a method's own.
    pub(super) rerouted: HashMap<String, &'static str>,
    pub(super) lost: usize,
    /// The methods whose server messages are held.
    pub(super) muted: Vec<String>,
}

pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// Wakes the test's threads.
    pub(super) changed: Condvar,
    /// Wakes the proxy's tasks.
    pub(super) version: watch::Sender<u64>,
    pub(super) gate: gate::Switch,
}

impl Shared {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the state and wakes all waiting threads and tasks.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let out = change(&mut self.state());
        self.changed.notify_all();
        self.version.send_modify(|version| *version += 1);
        out
    }

    /// Waits until `done` or until the proxy is dropped. There is no timeout, because the test is in control.
    pub(super) async fn until(&self, mut done: impl FnMut(&State) -> bool) {
        let mut version = self.version.subscribe();
        while !{
            let state = self.state();
            state.closed || done(&state)
        } {
            if version.changed().await.is_err() {
                return;
            }
        }
    }

    /// Blocks the test until `done`. Panics after [`WAIT_TIMEOUT`].
    #[track_caller]
    pub(super) fn wait_until(&self, what: &str, mut done: impl FnMut(&State) -> bool) {
        let (state, timeout) = self
            .changed
            .wait_timeout_while(self.state(), WAIT_TIMEOUT, |state| !done(state))
            .unwrap_or_else(PoisonError::into_inner);
        if timeout.timed_out() {
            let last: Vec<_> = state.log.iter().rev().take(10).map(|message| &message.method).collect();
            panic!(
                "the proxy waited {WAIT_TIMEOUT:?} for {what}; of {} messages the last were {last:?}",
                state.log.len()
            );
        }
    }

    pub(super) fn mark(&self, rule: u64, mark: impl FnOnce(&mut Progress)) {
        self.change(|state| state.progress.get_mut(&rule).map(mark));
    }

    pub(super) fn cut(&self, connection: u64) {
        if let Some(client) = self.state().clients.get(&connection) {
            let _ = client.shutdown(Shutdown::Both);
        }
    }
}
