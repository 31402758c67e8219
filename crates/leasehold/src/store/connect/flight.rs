//! One attempt at a time, shared by all who need its outcome: to connect, to open a store or to log in.
//!
//! The attempt is a task on the store's runtime. So it continues if the caller that started it is cancelled or
//! is no longer polled, and it works whatever executor the callers use.

use std::sync::{Arc, Mutex, OnceLock};

use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::clock::task::{locked, spawn_boxed};
use crate::types::{Error, ErrorKind, Result};

/// The error for work that was spawned on a runtime that has since shut down.
pub(crate) fn runtime_shut_down() -> Error {
    Error::new(ErrorKind::Unavailable, "the store's runtime has shut down")
}

/// An attempt, which is running or has an outcome.
#[derive(Clone, Debug)]
pub(crate) struct Flight<T>(Arc<Ending<T>>);

/// Not a `watch` channel, which wakes its receivers in random order. The simulator could not repeat that.
#[derive(Debug)]
struct Ending<T> {
    /// `None` inside if the task was dropped.
    outcome: OnceLock<Option<Result<T>>>,
    has_ended: Notify,
}

/// The task's side of a flight, which ends when this is dropped.
struct Running<T>(Arc<Ending<T>>);

impl<T> Running<T> {
    fn finish(self, outcome: Result<T>) {
        self.0.outcome.get_or_init(|| Some(outcome));
    }
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        self.0.outcome.get_or_init(|| None);
        self.0.has_ended.notify_waiters();
    }
}

impl<T: Clone + Send + Sync + 'static> Flight<T> {
    pub(crate) fn start(runtime: &Handle, attempt: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        let ending = Arc::new(Ending { outcome: OnceLock::new(), has_ended: Notify::new() });
        let running = Running(ending.clone());
        spawn_boxed(runtime, async move { running.finish(attempt.await) });
        Self(ending)
    }

    /// Waits for the attempt to end. `Unavailable` if its task is dropped first.
    pub(crate) async fn outcome(self) -> Result<T> {
        // Created before the check, so that it sees an end in between.
        let has_ended = self.0.has_ended.notified();
        if self.0.outcome.get().is_none() {
            has_ended.await;
        }
        self.0.outcome.get().cloned().flatten().unwrap_or_else(|| Err(runtime_shut_down()))
    }

    fn value(&self) -> Option<&T> {
        self.0.outcome.get()?.as_ref()?.as_ref().ok()
    }

    /// Whether it is running, or has an outcome that `is_current`.
    fn is_worth_joining(&self, is_current: impl FnOnce(&Result<T>) -> bool) -> bool {
        self.0.outcome.get().is_none_or(|outcome| outcome.as_ref().is_some_and(is_current))
    }
}

/// The latest attempt.
#[derive(Debug)]
pub(crate) struct SingleFlight<T>(Mutex<Option<Flight<T>>>);

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    /// Returns the latest attempt if it is running or its outcome `is_current`. Otherwise starts another.
    pub(crate) fn join(
        &self,
        is_current: impl FnOnce(&Result<T>) -> bool,
        start: impl FnOnce() -> Flight<T>,
    ) -> Flight<T> {
        let mut latest = locked(&self.0);
        match &*latest {
            Some(flight) if flight.is_worth_joining(is_current) => flight.clone(),
            _ => latest.insert(start()).clone(),
        }
    }

    /// What the latest attempt has produced, if it has succeeded.
    pub(crate) fn value(&self) -> Option<T> {
        locked(&self.0).as_ref()?.value().cloned()
    }

    /// Whether there is a [`value`](Self::value) that passes `test`. This saves cloning it.
    #[allow(dead_code, reason = "only Redis asks this for every lock")]
    pub(crate) fn has_value(&self, test: impl FnOnce(&T) -> bool) -> bool {
        locked(&self.0).as_ref().and_then(Flight::value).is_some_and(test)
    }

    /// Forgets the [`value`](Self::value) if it `is_obsolete`. Returns whether it did.
    pub(crate) fn discard_if(&self, is_obsolete: impl FnOnce(T) -> bool) -> bool {
        locked(&self.0).take_if(|flight| flight.value().cloned().is_some_and(is_obsolete)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt as _;

    use super::*;

    fn join(flights: &SingleFlight<u32>, outcome: Result<u32>) -> Flight<u32> {
        flights.join(Result::is_ok, || Flight::start(&Handle::current(), ready(outcome)))
    }

    #[tokio::test]
    async fn attempt_outlives_its_caller_and_is_shared_until_it_is_discarded() {
        let flights = SingleFlight::default();
        drop(join(&flights, Ok(1)));
        assert!(!flights.discard_if(|_| true), "a running attempt stays");
        assert_eq!(join(&flights, Ok(2)).outcome().await.unwrap(), 1);
        assert_eq!(join(&flights, Ok(3)).outcome().await.unwrap(), 1);
        assert!(!flights.discard_if(|value| value == 2));
        assert_eq!(flights.value(), Some(1));
        assert!(flights.discard_if(|value| value == 1));
        assert_eq!(join(&flights, Ok(4)).outcome().await.unwrap(), 4);
    }

    #[tokio::test]
    async fn failure_reaches_those_who_joined_but_not_later_callers() {
        let flights = SingleFlight::default();
        for flight in [join(&flights, Err(Error::invalid("no"))), join(&flights, Ok(1))] {
            assert_eq!(flight.outcome().await.unwrap_err().kind(), ErrorKind::Invalid);
        }
        assert_eq!(flights.value(), None);
        assert_eq!(join(&flights, Ok(2)).outcome().await.unwrap(), 2);
    }

    #[tokio::test]
    async fn attempt_whose_runtime_shuts_down_fails_and_is_replaced() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let flights = SingleFlight::default();
        let flight = flights.join(|_| true, || Flight::start(runtime.handle(), pending()));
        runtime.shutdown_background();
        assert_eq!(flight.outcome().now_or_never().unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(join(&flights, Ok(1)).outcome().await.unwrap(), 1);
    }
}
