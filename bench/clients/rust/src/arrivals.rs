//! An open loop: callers arrive at random, whatever has become of the earlier ones.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::libraries::{Library, Refusal};
use crate::{now, sleep_exactly};

/// What each caller does.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) name: String,
    pub(crate) limit: Duration,
    pub(crate) work: Duration,
}

/// Starts `rate` callers a second for `span`, and returns their reports once all have finished.
pub(crate) async fn arrive(library: impl Library, caller: Caller, rate: f64, span: Duration) -> Vec<Value> {
    open_loop(rate, span, move |due| call(library.clone(), caller.clone(), due)).await
}

/// Like [`arrive`], for any kind of caller. `start` gets the instant at which the caller was due.
pub(crate) async fn open_loop<F>(rate: f64, span: Duration, start: impl Fn(f64) -> F) -> Vec<Value>
where
    F: Future<Output = Value> + Send + 'static,
{
    let gap = || -(1.0 - fastrand::f64()).ln() / rate;
    let end = now() + span.as_secs_f64();
    let mut due = now() + gap();
    let mut callers = JoinSet::new();
    while due < end {
        sleep_exactly(Duration::from_secs_f64((due - now()).max(0.0))).await;
        callers.spawn(start(due));
        due += gap();
    }
    callers.join_all().await
}

async fn call(mut library: impl Library, Caller { name, limit, work }: Caller, due: f64) -> Value {
    let called = now();
    let result = library.lock_within(&name, limit).await;
    let answered = now();
    let outcome = match result {
        Ok(guard) => {
            sleep_exactly(work).await;
            if library.try_unlock(&name, guard).await { "completed" } else { "failed" }
        }
        Err(Refusal::Busy) => "refused",
        Err(Refusal::Error) => "failed",
    };
    json!([due, called, answered, outcome])
}
