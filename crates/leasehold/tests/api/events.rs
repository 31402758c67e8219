//! What the log says on an ordinary day, and how much of it during an outage.

use std::future::pending;

use futures_util::FutureExt as _;
use leasehold::store::Name;
use leasehold::stores::memory::{Fault, Verb};
use leasehold::testing::World;
use leasehold::{NoneIfBusy, Released};
use tracing::Level;

use crate::common::{capture_log, in_time, isolate, memory, secs, started};

/// Returns a function that takes the events of the level info and above.
fn log() -> impl Fn() -> Vec<String> {
    let log = capture_log(|event| *event.level() <= Level::INFO);
    move || log.lock().unwrap().drain(..).map(|(level, text)| format!("{level} {text}")).collect()
}

#[track_caller]
fn assert_lines(lines: &[String], starts: &[&str]) {
    let is_alike =
        lines.iter().zip(starts).all(|(line, start)| line.replace("message=", "").starts_with(start));
    assert!(lines.len() == starts.len() && is_alike, "{lines:#?}");
}

#[tokio::test]
async fn loss_that_only_the_release_discovers_is_reported_once() {
    isolate!();
    let (log, (store, locks)) = (log(), memory());
    let lost_guard = async || {
        let guard = locks.mutex("a").lock().await.unwrap();
        assert!(store.lose(&Name::new("a").unwrap()));
        guard
    };
    assert_eq!(lost_guard().await.unlock().await.unwrap(), Released::NotHeld);
    assert_lines(&log(), &["WARN lock lost"]);
    for is_noticed_before in [false, true] {
        let guard = lost_guard().await;
        assert!(!is_noticed_before || guard.extend(secs(60)).await.is_err());
        drop(guard);
        in_time("the release", locks.clone().close()).await;
        assert_lines(&log(), &["WARN lock lost"]);
    }

    store.inject(Verb::Release, [Fault::Refuse; 2]);
    lost_guard().await.unlock().await.unwrap_err();
    in_time("the release", locks.clone().close()).await;
    assert_lines(&log(), &["WARN lock lost"]);

    // The second attempt finds the lock gone because the first has released it.
    store.inject(Verb::Release, [Fault::LoseReply]);
    drop(locks.mutex("a").lock().await.unwrap());
    in_time("the release", locks.close()).await;
    assert_lines(&log(), &[]);
}

#[tokio::test]
async fn dropped_work_is_a_warning_that_does_not_flood_the_log() {
    isolate!();
    let (log, locks) = (log(), memory().1);
    let guard = locks.mutex("a").lock().await.unwrap();
    drop(started(locks.mutex("a").run(async |_| ())));
    let _finished = guard.run(async |_| ()).await;
    assert_lines(&log(), &[]);
    drop(started(locks.all(["b"]).run(async |_| pending::<()>().await)));
    assert_lines(&log(), &["WARN work was dropped"]);
    for order in 0..100 {
        drop(started(locks.mutex(format!("order:{order}")).run(async |_| pending::<()>().await)));
    }
    assert_lines(&log(), &["WARN work was dropped"; 2]);
}

#[tokio::test]
async fn leader_logs_its_election_and_its_resignation() {
    isolate!();
    let (log, world) = (log(), World::new());
    let locks = world.locks();
    let (election, shutdown) = (locks.election("a"), locks.clock().sleep(secs(5)));
    world.until(election.run_until(shutdown, async |_| pending::<()>().await)).await.unwrap();
    assert_lines(&log(), &["INFO elected", "INFO resigned"]);
}

#[tokio::test]
async fn long_wait_says_that_this_process_is_the_holder() {
    isolate!();
    let (log, world) = (log(), World::new());
    let mutex = world.locks().mutex("a").max_wait(secs(15));
    let _outer = mutex.lock().await.unwrap();
    let (error, lines) = (world.until(mutex.lock()).await.unwrap_err().to_string(), log());
    assert_lines(&lines, &["INFO still waiting", "INFO gave up"]);
    assert!([&error, &lines[0]].iter().all(|text| text.contains("the holder is this process")), "{lines:?}");
}

#[tokio::test]
async fn long_wait_advises_a_limit_unless_it_has_one_or_is_a_standby() {
    isolate!();
    let (log, world) = (log(), World::new());
    let locks = world.locks();
    let _held = locks.mutex("a").lock().await.unwrap();
    let waits = [
        (locks.mutex("a").lock().boxed(), true),
        (locks.mutex("a").max_wait(secs(60)).lock().boxed(), false),
        (locks.election("a").campaign().boxed(), false),
    ];
    for (wait, is_advised) in waits {
        assert!(world.until(locks.clock().timeout_at(world.now().plus(secs(15)), wait)).await.is_none());
        let lines = log();
        assert_lines(&lines, &["INFO still waiting"]);
        assert_eq!(lines[0].contains("set max_wait"), is_advised, "{lines:?}");
    }
}

#[tokio::test]
async fn outage_logs_a_few_lines_however_many_locks_are_held() {
    isolate!();
    let (log, world) = (log(), World::new());
    let _held = world.locks().all((0..200).map(|n| n.to_string())).lock().await.unwrap();
    for is_second in [false, true] {
        world.unavailable(true);
        world.advance(secs(10)).await;
        world.unavailable(false);
        world.advance(secs(30)).await;
        let lines = log();
        let failed = "WARN renewal failed";
        assert_lines(
            &lines,
            &[failed, failed, failed, "INFO store unavailable", "INFO store available again"],
        );
        assert_eq!(lines[0].contains("omitted="), is_second, "{lines:?}");
    }
}

#[tokio::test]
async fn replicas_on_disk_warns_once_if_it_comes_before_replicas() {
    isolate!();
    let (log, locks) = (log(), memory().1);
    // This store has no replicas, so keep the lock busy.
    let _held = locks.mutex("a").lock().await.unwrap();
    let in_order = locks.mutex("a").replicas(1, secs(1)).replicas_on_disk(true);
    let too_early = locks.mutex("a").replicas_on_disk(true).replicas(1, secs(1));
    for (mutex, expected) in [
        (in_order, None),
        (too_early.clone().replicas_on_disk(true), None),
        (locks.mutex("a").replicas_on_disk(false), None),
        (too_early.clone(), Some("WARN replicas_on_disk has no effect")),
        (too_early, None),
    ] {
        assert!(mutex.try_lock().await.none_if_busy().unwrap().is_none());
        assert_lines(&log(), expected.as_slice());
    }
}
