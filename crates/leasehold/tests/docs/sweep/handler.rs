//! The events of a web handler. After each of them the client retries, and there must be exactly one write.

use futures_util::future::join;
use leasehold::Locks;

use super::{Event, MINUTE, SECOND, Scene, runtime, sweep};
use crate::ledger::{Failure, Ledger};

pub(super) const EVENTS: [Event; 8] = [
    Event::Nothing,
    Event::HangUp,
    Event::Shutdown,
    Event::HangUpInQueue,
    Event::Busy,
    Event::Down,
    Event::WorkFails,
    Event::ReleaseFails,
];

#[track_caller]
pub(crate) fn handler(lock: &str, uncovered: &[Event], example: impl AsyncFn(Locks, Ledger) -> bool) {
    sweep(lock, &EVENTS, uncovered, |scene| {
        let mut server = runtime();
        let is_right = server.block_on(first_request(scene, &example));
        if scene.event == Event::Shutdown {
            server = runtime();
        }
        is_right && server.block_on(retries(scene, &example))
    });
}

/// Returns whether the answer was right.
async fn first_request(scene: &Scene<'_>, example: &impl AsyncFn(Locks, Ledger) -> bool) -> bool {
    let Scene { world, ledger, .. } = scene;
    let request = |replica: usize| example(scene.replicas[replica].clone(), ledger.clone());
    let is_honest = |succeeded: bool| !succeeded || ledger.landed() > 0;
    match scene.event {
        Event::HangUp | Event::Shutdown => scene.within(scene.at, request(0)).await.is_none_or(is_honest),
        Event::HangUpInQueue => {
            let rival = scene.rival().await;
            scene.within(scene.at, request(0)).await;
            drop(rival);
            world.advance(SECOND).await;
            !ledger.was_read()
        }
        Event::Busy => {
            let _rival = scene.rival().await;
            scene.within(MINUTE, request(0)).await == Some(false) && !ledger.was_read()
        }
        Event::Down => {
            world.unavailable(true);
            let answers = scene.within(MINUTE, join(request(0), request(1))).await;
            world.unavailable(false);
            answers.is_some_and(|(first, second)| is_honest(first || second))
        }
        Event::WorkFails => {
            ledger.fail_next_read(Failure::Error);
            scene.within(MINUTE, request(0)).await == Some(false)
        }
        event => {
            if event == Event::ReleaseFails {
                scene.fail_next_release();
            }
            scene.within(MINUTE, request(0)).await == Some(true) && ledger.landed() == 1
        }
    }
}

/// Retries on the other replica: at once, and again when any lease has expired. Returns whether there was one write.
async fn retries(scene: &Scene<'_>, example: &impl AsyncFn(Locks, Ledger) -> bool) -> bool {
    let retry = || scene.within(MINUTE, example(scene.replicas[1].clone(), scene.ledger.clone()));
    retry().await;
    scene.world.advance(MINUTE + SECOND).await;
    retry().await == Some(true) && scene.ledger.sent() == 1
}
