//! `run_on_schedule` in a `World`, which begins at midnight. The simulator's tests have the timing under faults.

use std::future::pending;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use leasehold::once::{DAY, JobState, Schedule, State};
use leasehold::testing::{Fault, Verb, World};
use leasehold::{ErrorKind, Guard, Locks, Mode, Mutex, Result};
use tokio::task::JoinHandle;
use tracing::Level;

use crate::common::{assert_one_line, capture_log, isolate, secs};
use crate::week::cron;

const MINUTE: Duration = secs(60);

/// A world, and the runs of its job as the minute of the tick and the second of the start.
struct Scene {
    world: World,
    observer: Locks,
    start: SystemTime,
    sender: Sender<(u64, u64)>,
    runs: Receiver<(u64, u64)>,
}

impl Scene {
    fn new() -> Self {
        let (world, (sender, runs)) = (World::new(), channel());
        let observer = world.locks();
        Self { start: observer.clock().wall_time(), world, observer, sender, runs }
    }

    /// Starts a replica. `work` gets the minute of its tick, and returns how long it takes.
    fn spawn(
        &self,
        job: &Mutex,
        schedule: &Schedule,
        work: fn(u64) -> anyhow::Result<Duration>,
    ) -> JoinHandle<Result<()>> {
        let (start, clock, sender) = (self.start, self.observer.clock().clone(), self.sender.clone());
        tokio::spawn(job.run_on_schedule(schedule, pending::<()>(), async move |held| {
            let minute = held.tick().unwrap().duration_since(start)?.as_secs() / 60;
            sender.send((minute, clock.wall_time().duration_since(start)?.as_secs()))?;
            let length = work(minute)?;
            clock.sleep(length).await;
            anyhow::Ok(())
        }))
    }

    fn job(&self) -> Mutex {
        self.world.locks().mutex("x")
    }

    async fn runs_within(&self, span: Duration) -> Vec<(u64, u64)> {
        self.world.advance(span).await;
        self.runs.try_iter().collect()
    }
}

fn minutely() -> Schedule {
    cron("* * * * *")
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of all work")]
fn quick(_minute: u64) -> anyhow::Result<Duration> {
    Ok(secs(1))
}

#[tokio::test]
async fn three_replicas_run_each_tick_of_a_line_or_a_period_once() {
    for schedule in [minutely(), Schedule::every(MINUTE).unwrap()] {
        let scene = Scene::new();
        let _replicas = [(); 3].map(|()| scene.spawn(&scene.job(), &schedule, quick));
        assert_eq!(scene.runs_within(secs(190)).await, [(1, 60), (2, 120), (3, 180)], "{schedule}");
        let status = scene.observer.job("x").await.unwrap().unwrap();
        assert_eq!((status.state, status.off_schedule), (JobState::Ok, None));
    }
}

#[tokio::test]
async fn error_and_panic_are_failed_runs_that_one_replica_logs() {
    isolate!();
    let log = capture_log(|event| *event.level() <= Level::WARN);
    let lines =
        || log.lock().unwrap().drain(..).map(|(level, text)| format!("{level} {text}")).collect::<Vec<_>>();
    let scene = Scene::new();
    let work = |minute| match minute {
        1 => Err(anyhow::anyhow!("no disk")).context("cannot save"),
        2 => panic!("bad row {minute}"),
        _ => Ok(secs(1)),
    };
    let replicas = [(); 3].map(|()| scene.spawn(&scene.job(), &minutely(), work));
    assert_eq!(scene.runs_within(secs(70)).await, [(1, 60)]);
    assert_one_line(&lines(), &["ERROR", "the job failed", "lock=x", "00:01:00", "cannot save: no disk"]);
    assert_eq!(scene.runs_within(MINUTE).await, [(2, 120)]);
    assert_one_line(&lines(), &["ERROR", "the job failed", "it panicked: bad row 2"]);
    assert_eq!(scene.runs_within(MINUTE).await, [(3, 180)]);
    assert_eq!(lines(), [""; 0]);
    assert!(!replicas.iter().any(JoinHandle::is_finished));
    let states: Vec<_> =
        scene.observer.history("x").await.unwrap().runs().iter().map(|run| run.state).collect();
    assert_eq!(states, [State::Succeeded, State::Failed, State::Failed]);
}

#[tokio::test]
async fn standby_takes_over_from_a_killed_replica() {
    let (scene, slow) = (Scene::new(), |_| Ok(secs(5)));
    let doomed = scene.world.locks();
    let first = scene.spawn(&doomed.mutex("x").ttl(secs(10)), &minutely(), slow);
    let late = scene.world.locks();
    let _standby = scene.spawn(&late.mutex("x"), &minutely(), slow);
    scene.world.advance(secs(59)).await;
    scene.world.cut_off(&late, true);
    assert_eq!(scene.runs_within(secs(2)).await, [(1, 60)]);
    scene.world.kill(&doomed);
    first.abort();
    scene.world.cut_off(&late, false);
    let runs = scene.runs_within(secs(70)).await;
    assert!(matches!(runs[..], [(1, 69..=72), (2, 120)]), "{runs:?}");
}

#[tokio::test]
async fn shorter_max_wait_gives_up_a_tick() {
    let scene = Scene::new();
    let _replica = scene.spawn(&scene.job().max_wait(secs(10)), &minutely(), quick);
    let rival = scene.job().lock().await.unwrap();
    assert_eq!(scene.runs_within(secs(75)).await, []);
    drop(rival);
    assert_eq!(scene.runs_within(secs(50)).await, [(2, 120)]);
}

#[tokio::test]
async fn paused_tick_is_skipped() {
    let scene = Scene::new();
    let _replica = scene.spawn(&scene.job(), &minutely(), quick);
    scene.observer.pause_job("x", secs(90), "a test").await.unwrap();
    assert_eq!(scene.runs_within(secs(130)).await, [(2, 120)]);
}

#[tokio::test]
async fn shutdown_leaves_the_queue_before_it_returns() {
    let scene = Scene::new();
    let _rival = scene.job().lock().await.unwrap();
    let shutdown = scene.observer.clock().sleep(secs(70));
    let looping = scene.job().run_on_schedule(&minutely(), shutdown, async |_| Err("it ran"));
    let waiters = async || scene.observer.show("x").await.unwrap().waiters;
    let task = tokio::spawn(looping);
    scene.world.advance(secs(69)).await;
    assert_eq!(waiters().await, 1);
    scene.world.store().inject(Verb::Release, [Fault::Refuse]);
    scene.world.until(task).await.unwrap().unwrap();
    assert_eq!(waiters().await, 0);
    assert!(scene.observer.clock().wall_time() < scene.start + secs(72));
}

#[tokio::test]
async fn mistakes_are_errors_at_the_start() {
    let scene = Scene::new();
    let fails = async |job: Mutex, schedule: Schedule, words: &str| {
        let shutdown = scene.observer.clock().sleep(secs(1));
        let looping = job.run_on_schedule(&schedule, shutdown, async |_| Err("it ran"));
        let error = scene.world.until(Box::pin(looping)).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(words), "{error}");
    };
    fails(scene.job().ttl(Duration::ZERO), minutely(), "TTL").await;
    scene
        .observer
        .declare_job("x", &Schedule::cron_in("0 2 * * *", "Australia/Eucla").unwrap())
        .await
        .unwrap();
    fails(scene.job(), Schedule::cron("0 2 * * *").unwrap(), "Australia/Eucla").await;
    scene.world.unavailable(true);
    fails(scene.job(), Schedule::every(DAY).unwrap().slot("v8").unwrap(), "slot").await;
    fails(scene.observer.mutex(""), minutely(), "name").await;
    fails(scene.job().mode(Mode::Shared), minutely(), "exclusive").await;
    fails(scene.job().label("x".repeat(5000)), minutely(), "label").await;
}

#[tokio::test]
async fn old_replica_keeps_a_newer_schedule() {
    let scene = Scene::new();
    let _old = scene.spawn(&scene.job(), &minutely(), quick);
    scene.world.advance(secs(10)).await;
    let _new = scene.spawn(&scene.job(), &cron("@hourly"), quick);
    assert_eq!(scene.runs_within(secs(120)).await, [(1, 60), (2, 120)]);
    assert!(!scene.observer.declare_job("x", &cron("@hourly")).await.unwrap());
}

#[tokio::test]
async fn idle_replica_writes_nothing() {
    let scene = Scene::new();
    let _replica = scene.spawn(&scene.job(), &cron("@daily"), quick);
    scene.world.advance(secs(30)).await;
    let calls = || [Verb::Acquire, Verb::Renew, Verb::Release].map(|verb| scene.world.store().calls(verb));
    let declaration = calls();
    assert_ne!(declaration, [0; 3]);
    scene.world.advance(MINUTE * 10).await;
    assert_eq!(calls(), declaration);
}

#[tokio::test]
async fn usual_ways_to_write_the_work_can_be_spawned() -> anyhow::Result<()> {
    type Failure = Box<dyn std::error::Error>;
    async fn report(sender: &Sender<&'static str>, name: &'static str) -> anyhow::Result<()> {
        tokio::task::yield_now().await;
        Ok(sender.send(name)?)
    }
    async fn function(_held: &Guard) -> Result<(), Failure> {
        tokio::task::yield_now().await;
        Err("not Send".into())
    }
    async fn service(locks: Locks, sender: Sender<&'static str>) -> anyhow::Result<()> {
        let (job, schedule) = (locks.mutex("borrows"), Schedule::cron_in("* * * * *", "UTC")?);
        job.run_on_schedule(&schedule, pending::<()>(), async |_| report(&sender, "borrows").await).await?;
        Ok(())
    }
    let (world, (sender, names)) = (World::new(), channel());
    let (locks, owned) = (world.locks(), Arc::new(sender.clone()));
    tokio::spawn(service(locks.clone(), sender));
    tokio::spawn(locks.mutex("function").run_on_schedule(&minutely(), pending::<()>(), function));
    let (_stop, stopped) = tokio::sync::oneshot::channel::<()>();
    tokio::spawn(locks.mutex("owns").run_on_schedule(&minutely(), stopped, async move |held| {
        held.check()?;
        report(&owned, "owns").await
    }));
    world.advance(secs(61)).await;
    let mut names: Vec<_> = names.try_iter().collect();
    names.sort_unstable();
    assert_eq!(names, ["borrows", "owns"]);
    assert_eq!(locks.job("function").await?.unwrap().state, JobState::Failed);
    Ok(())
}
