//! Connects to a store that may be down.

use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::{Connector, Error, ErrorKind, Locks, Result};

use crate::output::text;

/// The user's embedded store.
pub(crate) const DEFAULT_STORE: &str = "sqlite:";

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Connects. With a deadline, such as that of an explicit `--wait`, it reports a store that is down and retries
/// until then.
pub(crate) async fn connect(
    store: Connector,
    deadline: Option<Instant>,
    report: impl Fn(&str),
) -> Result<Locks> {
    let (failure, deadline) = match (store.clone().connect().await, deadline) {
        (Err(error), Some(deadline)) if error.is_transient() && clock::now() < deadline => (error, deadline),
        (result, _) => return result,
    };
    report(&format!("waiting for the store: {}", text::cause(&failure)));
    let mut has_reported_file = false;
    while clock::now() < deadline {
        clock::sleep_until(clock::now().plus(RETRY_INTERVAL).min(deadline)).await;
        match clock::timeout_at(deadline, store.clone().connect()).await {
            Some(Err(error)) if error.is_transient() => {}
            // A password or certificate file is being replaced.
            Some(Err(error)) if error.kind() == ErrorKind::Invalid && error.has_passing_cause() => {
                if !std::mem::replace(&mut has_reported_file, true) {
                    report(&format!("waiting for the store: {error}"));
                }
            }
            None => break,
            Some(result) => return result,
        }
    }
    Err(Error::new(failure.kind(), "gave up waiting for the store").caused_by(failure))
}

/// Whether `store` is the default one, perhaps written with its path.
pub(crate) fn is_default(store: &str) -> bool {
    let location = |url: &str| Connector::new(url).location().ok();
    location(store) == location(DEFAULT_STORE)
}
