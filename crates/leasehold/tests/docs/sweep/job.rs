//! The events of a job or script. It must report success exactly if it has written, and leave its lock free.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join;
use leasehold::Locks;

use super::{Event, HOUR, Scene, runtime, sweep};
use crate::ledger::{Failure, Ledger};

pub(super) const EVENTS: [Event; 6] =
    [Event::Nothing, Event::Busy, Event::WorkFails, Event::WorkPanics, Event::Loss, Event::ReleaseFails];

/// How long a rival keeps the lock: past the first tick of a job that runs every five minutes.
pub(crate) const BUSY_TIME: Duration = Duration::from_secs(305);

#[track_caller]
pub(crate) fn job(lock: &str, uncovered: &[Event], example: impl AsyncFn(Locks, Ledger) -> bool) {
    sweep(lock, &EVENTS, uncovered, |scene| runtime().block_on(survives(scene, &example)));
}

async fn survives(scene: &Scene<'_>, example: &impl AsyncFn(Locks, Ledger) -> bool) -> bool {
    let ledger = &scene.ledger;
    let rival = if scene.event == Event::Busy { Some(scene.rival().await) } else { None };
    // Gives the number of writes that the job must make.
    let event = async {
        match scene.event {
            Event::Busy => {
                scene.outside.clock().sleep(BUSY_TIME).await;
                let has_overlapped = ledger.was_read();
                drop(rival);
                // The job may have given up.
                return (!has_overlapped).then_some(0..=1);
            }
            Event::WorkFails => ledger.fail_next_read(Failure::Error),
            Event::WorkPanics => ledger.fail_next_read(Failure::Panic),
            Event::Loss => scene.lose_during_the_read().await,
            event => {
                if event == Event::ReleaseFails {
                    scene.fail_next_release();
                }
                return Some(1..=1);
            }
        }
        Some(0..=0)
    };
    let run = AssertUnwindSafe(example(scene.replicas[0].clone(), ledger.clone())).catch_unwind();
    let Some((Some(writes), ended)) = scene.within(HOUR, join(event, run)).await else { return false };
    let succeeded = ended.unwrap_or(false);
    writes.contains(&ledger.sent()) && succeeded == (ledger.landed() == 1) && scene.is_released().await
}
