//! The code of `docs/guides/rust.md`.

use std::future::pending;

use leasehold::once::Outcome;

use crate::sweep;

use std::io;
use std::time::Duration;

use leasehold::Locks;
use leasehold::once::Schedule;

async fn send_reports(
    locks: &Locks,
    shutdown: impl Future,
    send: impl AsyncFn() -> io::Result<()>,
) -> leasehold::Result<()> {
    let schedule = Schedule::cron("*/5 * * * *")?.time_zone("Europe/Berlin")?;
    // Without a limit, a run that hangs would block every replica.
    let job = locks.mutex("report").max_hold(Duration::from_secs(4 * 60));
    job.run_on_schedule(&schedule, shutdown, async |_held| send().await).await
}

#[tokio::main]
async fn main() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?; // or "redis://127.0.0.1:6379"
    let backup = locks.mutex("nightly-backup"); // a cheap handle; no I/O

    // Waits for the lock, runs the work and releases. Losing the lock cancels the work.
    backup.run(async |held| println!("the backup runs, with token {}", held.fencing_token())).await?;

    // Or use a guard. This fails if the lock is busy.
    let guard = backup.try_lock().await?;
    println!("held for at least {:?}", guard.remaining());
    guard.unlock().await?; // reports whether it was still held; dropping also releases
    Ok(())
}

#[test]
fn first_program_succeeds() -> leasehold::Result<()> {
    main()
}

async fn back_up_unless_busy(backup: &leasehold::Mutex) -> leasehold::Result<()> {
    use leasehold::NoneIfBusy;

    match backup.try_lock().await.none_if_busy()? {
        Some(guard) => println!("the backup runs, with token {}", guard.fencing_token()),
        None => println!("another replica is running the backup"),
    }
    Ok(())
}

#[tokio::test]
async fn busy_backup_is_skipped_but_other_errors_are_not() -> leasehold::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let backup = locks.mutex("nightly-backup");
    back_up_unless_busy(&backup).await?;
    let _guard = backup.try_lock().await?;
    back_up_unless_busy(&backup).await?;
    assert!(back_up_unless_busy(&locks.mutex("")).await.is_err());
    Ok(())
}

#[test]
fn blocking_api_needs_no_executor() -> leasehold::Result<()> {
    let locks = leasehold::blocking::connect("memory:")?;
    let guard = locks.mutex("nightly-backup").lock()?;
    guard.unlock()?;
    assert!(locks.mutex("nightly-backup").try_lock().is_ok());
    Ok(())
}

#[tokio::test]
async fn replicas_run_each_tick_once_and_outlast_a_failure() {
    let world = leasehold::testing::World::new();
    let (here, there) = (world.locks(), world.locks());
    let (start, minutes) = (here.clock().wall_time(), std::cell::RefCell::new(Vec::new()));
    let send = async || {
        let minute = here.clock().wall_time().duration_since(start).unwrap().as_secs() / 60;
        minutes.borrow_mut().push(minute);
        if minute == 10 { Err(io::Error::other("no disk")) } else { Ok(()) }
    };
    let replicas = futures_util::future::select(
        Box::pin(send_reports(&here, pending::<()>(), &send)),
        Box::pin(send_reports(&there, pending::<()>(), &send)),
    );
    let ended = here.clock().timeout_at(world.now().plus(Duration::from_secs(16 * 60)), replicas);
    let (ended, ()) = tokio::join!(ended, world.advance(Duration::from_secs(16 * 60)));
    assert!(ended.is_none(), "a loop has ended");
    assert_eq!(*minutes.borrow(), [5, 10, 15]);
}

#[tokio::test]
async fn run_that_hangs_does_not_block_the_next_tick() {
    let world = leasehold::testing::World::new();
    let (locks, runs) = (world.locks(), std::cell::Cell::new(0));
    let send = async || {
        runs.set(runs.get() + 1);
        std::future::pending::<io::Result<()>>().await
    };
    let limit = Duration::from_secs(11 * 60);
    let ended = locks
        .clock()
        .timeout_at(world.now().plus(limit), Box::pin(send_reports(&locks, pending::<()>(), &send)));
    let (ended, ()) = tokio::join!(ended, world.advance(limit));
    assert!(ended.is_none(), "the loop has ended");
    assert_eq!(runs.get(), 2);
}

#[tokio::test]
async fn spawned_replicas_run_a_tick_that_panics_once_and_go_on() {
    let world = leasehold::testing::World::new();
    let start = world.locks().clock().wall_time();
    let (runs, minutes) = std::sync::mpsc::channel();
    let replicas = [(); 3].map(|()| {
        let (locks, observer, runs) = (world.locks(), world.locks(), runs.clone());
        let send = move || {
            let minute = observer.clock().wall_time().duration_since(start).unwrap().as_secs() / 60;
            runs.send(minute).unwrap();
            assert_ne!(minute, 5, "a bad row");
            std::future::ready(Ok(()))
        };
        tokio::spawn(async move { send_reports(&locks, pending::<()>(), send).await })
    });
    world.advance(Duration::from_secs(11 * 60)).await;
    assert_eq!(minutes.try_iter().collect::<Vec<_>>(), [5, 10]);
    assert!(!replicas.iter().any(tokio::task::JoinHandle::is_finished), "a loop has ended");
}

#[test]
fn cron_loop_survives_in_a_job() {
    sweep::job("report", &[], async |locks, ledger| {
        let (clock, second) = (locks.clock(), Duration::from_secs(1));
        let end = clock.now().plus(sweep::BUSY_TIME + second);
        clock.sleep(Duration::from_secs(5 * 60 - 1)).await; // until just before the first tick
        let send = async || ledger.clone().write_once().await.map_err(io::Error::other);
        let reporting = send_reports(&locks, clock.sleep_until(end), send);
        Box::pin(reporting).await.unwrap();
        // The loop reports only through the job's record, which a second call for this tick returns.
        let schedule = Schedule::cron("*/5 * * * *").unwrap().time_zone("Europe/Berlin").unwrap();
        let again =
            locks.mutex("report").run_once(&schedule, async |_| Err::<(), _>(io::Error::other("still due")));
        matches!(again.await, Ok(Outcome::Skipped(past)) if past.run.code() == 0)
    });
}
