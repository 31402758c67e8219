//! A log subscriber that calls back into the guard that the event is about.

use std::sync::OnceLock;

use leasehold::stores::memory::{Fault, Verb};
use leasehold::{Guard, Status};

use crate::common::{in_time, isolate, memory, on_event, secs};

static GUARD: OnceLock<Guard> = OnceLock::new();

#[tokio::test]
async fn log_subscriber_may_inspect_the_guard() {
    isolate!();
    on_event(|_| _ = GUARD.get().map(Guard::status));
    let (store, locks) = memory();
    let guard = GUARD.get_or_init(|| pollster::block_on(locks.mutex("a").ttl(secs(3)).lock()).unwrap());
    store.inject(Verb::Renew, [Fault::Refuse]);
    let scenario = async {
        guard.changed().await;
        while guard.status() != Status::Held {
            guard.changed().await;
        }
        // With every renewal failing, the keeper detects the loss by expiry.
        store.inject(Verb::Renew, std::iter::repeat_n(Fault::Refuse, 10_000));
        guard.lost().await;
        // The keeper is still running.
        locks.mutex("b").lock().await.unwrap().changed().await;
    };
    in_time("the keeper", scenario).await;
}
