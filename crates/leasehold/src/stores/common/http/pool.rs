//! The connections to one server, which are given up together.
//!
//! What silences one connection, such as a dead server behind a balancer or a firewall that has lost its state,
//! usually silences the idle ones too. Finding that out would cost a timeout each.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use reqwest::{Client, ClientBuilder};
use tokio::sync::watch;

use super::lookups::Lookups;
use crate::clock::{self, Instant};
use crate::store::connect::health::Health;
use crate::types::{Error, Reachability, Result};

/// One generation of a pool.
#[derive(Clone, Debug)]
pub(crate) struct Connections {
    pub(crate) client: Client,
    /// None of them is older than this.
    pub(crate) since: Instant,
    /// Which address of the name they try first.
    turn: usize,
}

impl Connections {
    fn new(builder: ClientBuilder, turn: usize) -> Result<Self> {
        let invalid = |error| Error::invalid("the HTTP client cannot be set up").caused_by(error);
        Ok(Self { client: builder.build().map_err(invalid)?, since: clock::now(), turn })
    }
}

/// Separate clients take turns among the addresses. The pool changes its address only for one that has answered.
#[derive(Default)]
struct Turns {
    tried: AtomicUsize,
    answered: AtomicUsize,
}

pub(crate) struct Pool {
    builder: Arc<dyn Fn(Lookups) -> ClientBuilder + Send + Sync>,
    current: watch::Sender<Connections>,
    turns: Turns,
    pub(crate) health: Arc<Health>,
    pub(crate) lookups: Lookups,
}

impl Pool {
    pub(crate) fn new(
        health: Arc<Health>,
        builder: impl Fn(Lookups) -> ClientBuilder + Send + Sync + 'static,
    ) -> Result<Self> {
        let lookups = Lookups::default();
        let current = watch::Sender::new(Connections::new(builder(lookups.clone()), 0)?);
        Ok(Self { builder: Arc::new(builder), current, turns: Turns::default(), health, lookups })
    }

    /// Another pool for the same server.
    pub(crate) fn sibling(&self, health: Arc<Health>) -> Result<Self> {
        let current = watch::Sender::new(self.separate()?);
        Ok(Self {
            builder: self.builder.clone(),
            current,
            turns: Turns::default(),
            health,
            lookups: self.lookups.clone(),
        })
    }

    /// A client outside the pool, whose first request opens a connection.
    pub(crate) fn separate(&self) -> Result<Connections> {
        self.open(self.turns.tried.fetch_add(1, Ordering::Relaxed).wrapping_add(1))
    }

    fn open(&self, turn: usize) -> Result<Connections> {
        Connections::new((self.builder)(self.lookups.rotated(turn)), turn)
    }

    /// Makes the pool's next generation begin at the address of this separate client.
    pub(crate) fn has_answered(&self, separate: &Connections) {
        self.turns.answered.store(separate.turn, Ordering::Relaxed);
    }

    /// Makes later requests use these connections.
    pub(crate) fn adopt(&self, connections: Connections) {
        self.current.send_replace(connections);
    }

    pub(crate) fn connections(&self) -> Connections {
        self.current.borrow().clone()
    }

    /// The HTTP client does not tell whether it has a connection.
    pub(crate) fn reachability(&self) -> Reachability {
        self.health.outage().unwrap_or(Reachability::Connected)
    }

    /// Begins a request that gives up at `deadline`. Call the result with its error, if it got no response.
    pub(crate) fn observe(&self, deadline: Instant) -> impl FnOnce(Option<&Error>) + use<> {
        let since = self.current.borrow().since;
        let may_reuse = self.health.has_answered_since(since);
        let (health, sent) = (self.health.clone(), clock::now());
        let connecting = health.connecting(deadline);
        move |error| {
            if !may_reuse || !error.is_some_and(Error::is_unanswered) {
                connecting.ended(error);
            } else {
                // This ignores an old connection that merely broke.
                health.timed_out(sent);
            }
        }
    }

    /// Makes later requests use new connections, because one that was sent at `sent` got no reply. Does nothing
    /// if the connections are newer than that. Requests in flight continue: the server may only be slow.
    pub(crate) fn give_up(&self, sent: Instant) {
        let is_suspect = |connections: &Connections| connections.since <= sent;
        if !is_suspect(&self.current.borrow()) {
            return;
        }
        // It has succeeded before, with the same settings.
        let Ok(fresh) = self.open(self.turns.answered.load(Ordering::Relaxed)) else { return };
        self.current.send_if_modified(|current| {
            let is_replaced = is_suspect(current);
            if is_replaced {
                *current = fresh;
            }
            is_replaced
        });
    }

    /// Gives up the connections that [`give_up`](Self::give_up) spares. A pool without a reply has no idle ones.
    pub(crate) fn give_up_newer(&self, sent: Instant) {
        let since = self.current.borrow().since;
        if since > sent && self.health.has_answered_since(since) {
            self.give_up(since);
        }
    }

    /// Runs a watch or a blocking query, on which silence is normal, until its connection is given up.
    pub(crate) async fn watch<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut replaced = self.current.subscribe();
        tokio::select! {
            biased;
            output = work => output,
            _ = replaced.changed() => {
                Err(Error::unavailable("the connection was given up, because another got no reply").without_reply())
            }
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}
