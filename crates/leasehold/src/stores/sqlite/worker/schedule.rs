//! What wakes the monitor: a timer, and the wake pipe.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use crate::clock::{self, Instant, Sleep};
use crate::stores::sqlite::platform::WakePipe;
use crate::stores::sqlite::state::transaction::HandOff;
use crate::types::ClaimId;

pub(crate) enum Event {
    Timer,
    /// Another process reports hand-offs to these claims.
    HandedOff(Vec<ClaimId>),
}

/// Sends events to the worker thread.
#[derive(Clone)]
pub(crate) struct Events(pub(crate) Arc<dyn Fn(Event) + Send + Sync>);

impl Wake for Events {
    fn wake(self: Arc<Self>) {
        self.0(Event::Timer);
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Events")
    }
}

/// When the monitor runs next.
#[derive(Debug)]
pub(crate) struct Schedule {
    pub(crate) events: Events,
    pub(crate) wake_pipe: Option<WakePipe>,
    /// Whether creating the pipe was attempted since the store was last idle.
    pub(crate) pipe_attempted: bool,
    pub(crate) timer: Option<(Instant, Sleep)>,
    pub(crate) next: Instant,
    pub(crate) refresh_at: Instant,
    pub(crate) watch_at: Instant,
    pub(crate) idle_since: Option<Instant>,
    /// Whether the tables `queue` and `waiting` may contain rows of ours.
    pub(crate) has_waited: bool,
    /// Hand-offs to our own waiters, reported once the gate is released.
    pub(crate) local: Vec<HandOff>,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            events: Events(Arc::new(drop)),
            wake_pipe: None,
            pipe_attempted: false,
            timer: None,
            next: Instant::FAR,
            refresh_at: Instant::FAR,
            watch_at: Instant::FAR,
            idle_since: None,
            has_waited: false,
            local: Vec::new(),
        }
    }
}

impl Schedule {
    /// Removes the pipe and the timer.
    pub(crate) fn stop(&mut self) {
        self.wake_pipe = None;
        self.pipe_attempted = false;
        self.timer = None;
        (self.next, self.refresh_at, self.watch_at) = (Instant::FAR, Instant::FAR, Instant::FAR);
        self.idle_since = None;
    }

    /// Sets the timer, unless it already fires early enough.
    pub(crate) fn arm(&mut self) {
        if self.next == Instant::FAR || self.timer.as_ref().is_some_and(|(at, _)| *at <= self.next) {
            return;
        }
        let call = Arc::new(self.events.clone());
        let waker = Waker::from(call.clone());
        let mut sleep = clock::sleep_until(self.next);
        if Pin::new(&mut sleep).poll(&mut Context::from_waker(&waker)).is_ready() {
            call.wake();
        }
        self.timer = Some((self.next, sleep));
    }
}
