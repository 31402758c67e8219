//! The recorded traffic and fault rules, shared by the test and the forwarding threads.

use std::collections::{HashMap, VecDeque};
use std::net::TcpStream;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::protocol::Protocol;
use crate::WAIT_TIMEOUT;

/// A command as a client sent it.
#[derive(Clone, PartialEq, Eq)]
pub struct Command {
    /// The connection's number, starting at 1.
    pub connection: u64,
    /// The command name and its arguments. For HTTP: the method, the path with its query, and the body.
    /// For PostgreSQL: the SQL and its parameters, `STARTUP` or `PREPARE`.
    pub args: Vec<Vec<u8>>,
}

impl std::fmt::Debug for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let words: Vec<_> = self.args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
        write!(f, "{}: {words:?}", self.connection)
    }
}

impl Command {
    /// The name in upper case.
    pub fn name(&self) -> String {
        self.args.first().map_or_default(|name| String::from_utf8_lossy(name).to_uppercase())
    }

    /// Whether it runs a script.
    pub fn is_script(&self) -> bool {
        matches!(self.name().as_str(), "EVAL" | "EVALSHA" | "FCALL")
    }

    /// Whether any argument equals `arg`.
    pub fn mentions(&self, arg: impl AsRef<[u8]>) -> bool {
        self.args.iter().skip(1).any(|found| found == arg.as_ref())
    }

    /// Whether the name or any argument contains `part`.
    pub fn contains(&self, part: &str) -> bool {
        self.args.iter().any(|arg| arg.windows(part.len()).any(|window| window == part.as_bytes()))
    }
}

/// What happens to a matching command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The server runs the command. Its reply is dropped and the connection is closed.
    CutBeforeReply,
    /// The connection is closed before the server sees the command.
    CutBeforeRequest,
    /// The server runs the command. This and all later replies on the connection are held until released.
    HoldReply,
    /// This and all later commands on the connection are held until released. The server then runs them even
    /// if the client has disconnected.
    HoldRequest,
}

/// What happens to a matching push message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushFault {
    /// The message is dropped.
    Drop,
    /// The message is held until released. Later data on the connection overtakes it.
    Hold,
}

pub(super) type PushMatcher = dyn Fn(&[u8]) -> bool + Send;

pub(super) struct PushRule {
    pub(super) id: u64,
    pub(super) matches: Box<PushMatcher>,
    pub(super) fault: PushFault,
}

pub(super) struct Rule {
    pub(super) id: u64,
    pub(super) matches: Box<dyn Fn(&Command) -> bool + Send>,
    /// The number of matching commands still to let through.
    pub(super) skip: usize,
    pub(super) fault: Fault,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The fault has happened. For a reply fault, this means that the reply has arrived.
    pub(super) hit: bool,
    pub(super) connection: u64,
    pub(super) released: bool,
    /// The server has run the held request, or the held reply has been forwarded.
    pub(super) forwarded: bool,
}

pub(super) struct Connection {
    pub(super) client: TcpStream,
    /// The commands in flight, in order, each with the rule that matched it.
    pub(super) pending: VecDeque<Option<(u64, Fault)>>,
    /// Whether it carries a Kubernetes watch, whose reply is passed on as it arrives.
    pub(super) is_watch: bool,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) upstream: u16,
    pub(super) protocol: Protocol,
    pub(super) closed: bool,
    pub(super) refusing: bool,
    pub(super) frozen: bool,
    /// Connections up to this number forward nothing.
    pub(super) silenced: u64,
    pub(super) delay: Duration,
    /// Ports that Redis replies announce, each with the port that the client is told instead.
    pub(super) announced: Vec<(u16, u16)>,
    pub(super) log: Vec<Command>,
    pub(super) round_trips: u64,
    pub(super) accepted: u64,
    pub(super) next_id: u64,
    pub(super) connections: HashMap<u64, Connection>,
    pub(super) rules: Vec<Rule>,
    pub(super) messages: Vec<Vec<u8>>,
    pub(super) push_rules: Vec<PushRule>,
    pub(super) progress: HashMap<u64, Progress>,
}

pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    pub(super) changed: Condvar,
}

impl Shared {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the state and wakes all waiting threads.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let out = change(&mut self.state());
        self.changed.notify_all();
        out
    }

    /// Blocks a proxy thread while the condition holds. There is no timeout, because the test is in control.
    pub(super) fn block_while(&self, mut while_true: impl FnMut(&State) -> bool) {
        let state = self.state();
        drop(
            self.changed
                .wait_while(state, |state| !state.closed && while_true(state))
                .unwrap_or_else(PoisonError::into_inner),
        );
    }

    /// Blocks the test until `done`. Panics after [`WAIT_TIMEOUT`].
    #[track_caller]
    pub(super) fn wait_until(&self, what: &str, mut done: impl FnMut(&State) -> bool) {
        let state = self.state();
        let (state, timeout) = self
            .changed
            .wait_timeout_while(state, WAIT_TIMEOUT, |state| !done(state))
            .unwrap_or_else(PoisonError::into_inner);
        if timeout.timed_out() {
            let last: Vec<_> = state.log.iter().rev().take(10).map(Command::name).collect();
            panic!(
                "the proxy waited {WAIT_TIMEOUT:?} for {what}; of {} commands the last were {last:?}",
                state.log.len()
            );
        }
    }
}
