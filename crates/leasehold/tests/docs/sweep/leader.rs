//! The events of a leader that has a standby. Each step writes unless that is done, and there must be exactly one write.

use std::time::Duration;

use futures_util::future::join3;
use leasehold::Locks;
use leasehold::clock::Sleep;

use super::{Event, MINUTE, Scene, runtime, sweep};
use crate::ledger::{Failure, Ledger};

pub(super) const EVENTS: [Event; 4] = [Event::Nothing, Event::Sigterm, Event::WorkFails, Event::Loss];

/// When a candidate is shut down, unless the event does that earlier.
const LIFETIME: Duration = Duration::from_secs(2);

/// The third argument of `example` is its shutdown.
#[track_caller]
pub(crate) fn leader(lock: &str, uncovered: &[Event], example: impl AsyncFn(Locks, Ledger, Sleep) -> bool) {
    sweep(lock, &EVENTS, uncovered, |scene| runtime().block_on(survives(scene, &example)));
}

async fn survives(scene: &Scene<'_>, example: &impl AsyncFn(Locks, Ledger, Sleep) -> bool) -> bool {
    let (clock, ledger) = (scene.outside.clock(), &scene.ledger);
    let candidate = |replica: usize, lifetime| {
        example(scene.replicas[replica].clone(), ledger.clone(), clock.sleep(lifetime))
    };
    let event = async {
        match scene.event {
            Event::WorkFails => ledger.fail_next_read(Failure::Error),
            Event::Loss => scene.lose_during_the_read().await,
            _ => {}
        }
    };
    let leader = candidate(0, if scene.event == Event::Sigterm { scene.at } else { LIFETIME });
    let standby = async {
        clock.sleep(Duration::from_millis(1)).await;
        candidate(1, LIFETIME).await
    };
    let ends = scene.within(MINUTE, join3(event, leader, standby)).await;
    let expected = ((), scene.event != Event::WorkFails, true);
    ends == Some(expected) && ledger.sent() == 1 && scene.is_released().await
}
