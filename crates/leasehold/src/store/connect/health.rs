//! What a client has learnt about one server from its failures. See `docs/adr/0032-outages.md`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::types::{Error, Reachability};

/// How long a server still counts as silent once nobody is connecting to it. The next call must then really try.
const MAX_IDLE: Duration = Duration::from_secs(1);
/// For how long a failure says anything about a new attempt to connect. A waiter in an outage asks more often.
const MAX_AGE: Duration = Duration::from_millis(2500);

/// The failures of one server since it last answered.
#[derive(Debug)]
pub(crate) struct Health {
    location: Arc<str>,
    /// That of a request.
    timeout: Duration,
    /// How long an attempt to connect may take.
    connect_timeout: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    answered_at: Option<Instant>,
    /// The latest failure since then, and its time.
    failure: Option<(Error, Instant)>,
    /// The start and the end of an unbroken series of attempts to connect that have timed out.
    silence: Option<(Instant, Instant)>,
    /// The attempts that are running, and the latest of their deadlines.
    attempts: usize,
    attempts_end: Instant,
}

impl Health {
    pub(crate) fn new(location: Arc<str>, timeout: Duration, connect_timeout: Duration) -> Arc<Self> {
        let attempts_end = Instant::since_boot(Duration::ZERO);
        let state = State { answered_at: None, failure: None, silence: None, attempts: 0, attempts_end };
        Arc::new(Self { location, timeout, connect_timeout, state: Mutex::new(state) })
    }

    /// `Down` or `Silent`, if an outage is known.
    pub(crate) fn outage(&self) -> Option<Reachability> {
        let state = locked(&self.state);
        let (failure, _) = state.failure.clone()?;
        // Some stores give up a little early, to name the cause.
        let is_long = |(start, end): (Instant, Instant)| end.since(start) >= self.connect_timeout * 9 / 10;
        if self.current_silence(&state).is_some_and(is_long) {
            return Some(Reachability::Silent(failure));
        }
        Some(Reachability::Down(failure))
    }

    /// For a store that has one connection.
    pub(crate) fn reachability(&self, is_connected: bool) -> Reachability {
        if is_connected {
            return Reachability::Connected;
        }
        self.outage().unwrap_or(Reachability::Disconnected)
    }

    fn current_silence(&self, state: &State) -> Option<(Instant, Instant)> {
        let (_, end) = state.silence?;
        let busy_until = if state.attempts > 0 { state.attempts_end } else { end };
        state.silence.filter(|_| clock::now().since(busy_until) <= self.timeout.min(MAX_IDLE))
    }

    /// Forgets all failures, because the server has answered or has been replaced.
    pub(crate) fn answered(&self) {
        let mut state = locked(&self.state);
        state.answered_at = Some(clock::now());
        state.failure = None;
        state.silence = None;
    }

    /// Removes any doubt about the URL from `error`, if the server has ever answered.
    pub(crate) fn vouch(&self, error: Error) -> Error {
        if locked(&self.state).answered_at.is_some() { error.trust_url() } else { error }
    }

    pub(crate) fn has_answered_since(&self, time: Instant) -> bool {
        locked(&self.state).answered_at > Some(time)
    }

    /// Records that a request which was sent at `sent` has timed out. That is no outage if a short TTL left it little time.
    pub(crate) fn timed_out(&self, sent: Instant) {
        let mut state = locked(&self.state);
        if state.answered_at <= Some(sent) && clock::now().since(sent) >= self.timeout * 9 / 10 {
            let error = Error::unavailable("the server has stopped answering").on_store(&self.location);
            state.failure = Some((error, clock::now()));
        }
    }

    /// Begins an attempt to connect, which gives up at `deadline`.
    pub(crate) fn connecting(self: &Arc<Self>, deadline: Instant) -> Connecting {
        let mut state = locked(&self.state);
        state.silence = self.current_silence(&state);
        if state.attempts == 0 {
            state.failure.take_if(|(_, at)| clock::now().since(*at) > MAX_AGE);
        }
        state.attempts += 1;
        state.attempts_end = state.attempts_end.max(deadline);
        Connecting { health: self.clone(), began: clock::now(), deadline }
    }
}

/// An attempt to connect. One that is dropped says nothing about the server.
#[derive(Debug)]
pub(crate) struct Connecting {
    health: Arc<Health>,
    began: Instant,
    deadline: Instant,
}

impl Connecting {
    /// Records its outcome. A rejection is an answer too.
    pub(crate) fn ended(self, error: Option<&Error>) {
        let health = &self.health;
        let Some(error) = error.filter(|error| error.is_transient()) else { return health.answered() };
        // A process that was frozen has learnt nothing since the deadline.
        let end = clock::now().min(self.deadline);
        let mut state = locked(&health.state);
        if state.answered_at > Some(self.began) {
            return;
        }
        let start = state.silence.map_or(self.began, |(start, _)| start);
        // A refusal needs no remedy, because it is quick.
        let was_slow = end.since(self.began) >= health.timeout / 4;
        state.silence = was_slow.then_some((start, end));
        state.failure = Some((error.clone().into_unavailable().on_store(&health.location), clock::now()));
    }
}

impl Drop for Connecting {
    fn drop(&mut self) {
        locked(&self.health.state).attempts -= 1;
    }
}
