//! A job's answers claim no success that the store does not show.

use std::future::pending;

use futures_util::future::join;
use leasehold::once::{DAY, JobState, Schedule, State};
use leasehold::{Error, ErrorKind, LockOptions, Retry};

use crate::common::{assert_one_line, isolate, warnings};
use crate::week::{HOUR, SECOND, Week, cron};

fn job_warnings() -> impl Fn() -> Vec<String> {
    let warned = warnings();
    move || warned().into_iter().filter(|line| line.contains("job")).collect()
}

#[tokio::test]
async fn stop_says_that_silent_work_may_go_on_and_so_does_the_next_stop() {
    isolate!();
    let (warned, week) = (job_warnings(), Week::new().await);
    let _thread = week.start(&cron("@daily")).await;
    let run = week.world.until(Box::pin(week.locks.stop_job("x", "hangs"))).await.unwrap().unwrap();
    assert_eq!((run.state, run.has_reported_end()), (State::Vanished, false));
    let process = format!("process {} on ", std::process::id());
    assert_one_line(&warned(), &["no end", &process, "pause"]);
    assert_eq!(week.locks.stop_job("x", "hangs").await.unwrap(), None);
    assert_one_line(&warned(), &["no end", &process]);
}

#[tokio::test]
async fn stop_waits_out_the_lease_of_a_cancelled_future() {
    isolate!();
    let (warned, week) = (job_warnings(), Week::new().await);
    let work = week.locks.mutex("x").run_once(&cron("@daily"), async |_| pending::<Result<(), ()>>().await);
    let stop = async {
        week.locks.clock().sleep(SECOND).await;
        let began = week.locks.clock().now();
        let run = week.locks.stop_job("x", "hangs").await.unwrap().unwrap();
        assert!(week.locks.clock().now().since(began) >= leasehold::admin::DEFAULT_TTL);
        run
    };
    let (outcome, run) = week.world.until(Box::pin(join(work, stop))).await;
    assert_eq!(
        (outcome.unwrap_err().kind(), run.state, run.has_reported_end()),
        (ErrorKind::Lost, State::Lost, false)
    );
    assert_one_line(&warned(), &["was cancelled"]);
}

#[tokio::test]
async fn maximum_hold_is_no_end_of_the_work() {
    isolate!();
    let (warned, week) = (job_warnings(), Week::new().await);
    let _thread = week.locks.mutex("x").max_hold(SECOND * 5).begin_once(&cron("@daily")).await.unwrap();
    let run = week.job(SECOND * 10).await.history.runs()[0].clone();
    assert_eq!(
        (run.code, run.cause.as_deref(), run.has_reported_end()),
        (Some(122), Some("time limit"), false)
    );
    assert_eq!(week.locks.stop_job("x", "hangs").await.unwrap(), None);
    assert_one_line(&warned(), &["maximum hold", "may still be working"]);
}

#[tokio::test]
async fn stop_returns_as_soon_as_the_run_reports_its_end() {
    isolate!();
    let (warned, week) = (job_warnings(), Week::new().await);
    let (guard, run) = week.start(&cron("@daily")).await;
    let thread = async {
        guard.lost().await;
        run.finish(guard, 7).await.unwrap_err()
    };
    let began = week.locks.clock().now();
    let run =
        week.world.until(Box::pin(join(week.locks.stop_job("x", "hangs"), thread))).await.0.unwrap().unwrap();
    assert_eq!((run.code, run.cause.as_deref(), run.has_reported_end()), (Some(7), Some("stopped"), true));
    assert!(week.locks.clock().now().since(began) < leasehold::admin::DEFAULT_TTL / 2);
    assert_eq!(warned(), [""; 0]);
}

#[tokio::test]
async fn failed_job_is_in_trouble_until_a_success_or_a_pause() {
    let (week, line) = (Week::new().await, cron("@daily").retry_failed(true));
    let status = async || {
        let job = week.job(SECOND).await;
        (job.state, job.is_trouble())
    };
    let (guard, run) = week.start(&line).await;
    assert_eq!(status().await, (JobState::Running, false));
    run.finish(guard, 1).await.unwrap();
    let (guard, run) = week.start(&line).await;
    assert_eq!(status().await, (JobState::Running, true));
    week.locks.pause_job("x", HOUR, "").await.unwrap();
    assert_eq!(status().await, (JobState::Paused, false));
    week.locks.resume_job("x").await.unwrap();
    run.finish(guard, 0).await.unwrap();
    assert_eq!(status().await, (JobState::Ok, false));
}

#[test]
fn failed_slot_or_tick_is_an_error() {
    isolate!();
    let (warned, locks) = (warnings(), leasehold::blocking::connect("memory:").unwrap());
    let start = |schedule: &Schedule, result: Result<(), Error>| {
        locks.mutex("x").run_once(schedule, |_| result).unwrap().into_result().map_err(|error| error.kind())
    };
    let failure = || Err(Error::invalid("no disk"));
    let v8 = Schedule::every(DAY).unwrap().slot("v8").unwrap();
    assert_eq!(start(&v8, failure()), Err(ErrorKind::Invalid));
    assert_eq!(start(&v8, Ok(())), Err(ErrorKind::RunFailed));
    assert_eq!(start(&v8.clone().retry_failed(true), Ok(())), Ok(Some(())));
    assert_eq!((start(&v8, failure()), warned().len()), (Ok(None), 0));

    // Its tick is half a day away.
    let line = cron(&format!("0 {} * * *", (leasehold::clock::wall().as_secs() / 3600 + 12) % 24));
    assert_eq!(start(&line, failure()), Err(ErrorKind::Invalid));
    assert_eq!(start(&line, Ok(())), Err(ErrorKind::RunFailed));
    assert_eq!(start(&line.clone().retry_failed(true), Ok(())), Ok(Some(())));
    assert_eq!((start(&line, failure()), warned().len()), (Ok(None), 0));
}

#[test]
fn record_without_a_result_warns() {
    isolate!();
    let (warned, locks) = (warnings(), leasehold::blocking::connect("memory:").unwrap());
    locks.write_note("x", "once:key:v8", &leasehold::admin::Record::default(), DAY).unwrap();
    let v8 = Schedule::every(DAY).unwrap().slot("v8").unwrap();
    assert_eq!(locks.mutex("x").run_once(&v8, |_| Ok::<_, Error>(())).unwrap().into_result().unwrap(), None);
    assert_one_line(&warned(), &["does not say whether its run succeeded"]);
}

#[tokio::test]
async fn stopped_slot_is_an_error_even_with_retries() {
    let (week, v8) =
        (Week::new().await, Schedule::every(DAY).unwrap().slot("v8").unwrap().retry_failed(true));
    let _thread = week.start(&v8).await;
    week.world.until(Box::pin(week.locks.stop_job("x", "hangs"))).await.unwrap();
    let outcome = week.world.locks().mutex("x").run_once(&v8, async |_| Ok::<_, Error>(())).await.unwrap();
    let error = outcome.into_result().unwrap_err();
    assert!(error.kind() == ErrorKind::RunFailed && error.to_string().contains("was stopped"), "{error}");
}

#[tokio::test]
async fn default_limit_that_ends_a_wait_warns_once() {
    isolate!();
    let (warned, week, line) = (job_warnings(), Week::new().await, cron("@daily"));
    let _running = week.start(&line).await;
    let give_up = async |job: leasehold::Mutex| {
        let call = job.run_once(&line, async |_| Ok::<_, ()>(()));
        week.world.until(Box::pin(call)).await.unwrap_err();
    };
    for (options, limit) in [
        (LockOptions::new().max_wait(SECOND), "max_wait"),
        (LockOptions::new().retry(Retry::never()), "retry"),
        (LockOptions::new().max_queue(0), "max_queue"),
    ] {
        let locks = week.world.locks().default_options(options);
        for _ in 0..2 {
            give_up(locks.mutex("x")).await;
        }
        assert_one_line(&warned(), &[limit, "default_options", "options(LockOptions::new())"]);
    }
    let locks = week.world.locks().default_options(LockOptions::new().max_wait(SECOND));
    give_up(locks.mutex("x").max_wait(SECOND)).await;
    assert_eq!(warned(), [""; 0], "the job has chosen that limit");
}

#[tokio::test]
async fn default_limit_that_ends_a_run_warns_once() {
    isolate!();
    let (warned, week) = (job_warnings(), Week::new().await);
    let work = async |_: &leasehold::Guard| pending::<Result<(), ()>>().await;
    for (options, limit) in
        [(LockOptions::new().max_hold(SECOND * 5), "max_hold"), (LockOptions::new().renew(false), "renew")]
    {
        let locks = week.world.locks().default_options(options.clone());
        for name in ["a", "b"] {
            let call = locks.mutex(format!("{limit} {name}")).run_once(&cron("@daily"), work);
            week.world.until(Box::pin(call)).await.unwrap_err();
        }
        assert_one_line(&warned(), &[limit, "default_options"]);
        let recorded = week.world.locks().default_options(options).mutex("c").run_recorded(work);
        week.world.until(Box::pin(recorded)).await.unwrap_err();
        assert_one_line(&warned(), &[limit, "default_options"]);
    }
}

#[tokio::test]
async fn pause_of_an_unknown_name_and_a_run_in_the_future_warn() {
    isolate!();
    let (warned, week, line) = (warnings(), Week::new().await, cron("@hourly"));
    assert!(week.runs(SECOND, &line, Ok(())).await);
    for name in ["x", "y"] {
        week.locks.pause_job(name, SECOND, "").await.unwrap();
    }
    assert_one_line(&warned(), &["lock=y", "spelling"]);

    let mut record = week.locks.note("x", "once-latest:cron").await.unwrap().unwrap().record;
    let later =
        (week.monday + HOUR * 2).duration_since(std::time::UNIX_EPOCH).unwrap().as_millis().to_string();
    record.metadata.extend(["began-ms", "counts-for-ms"].map(|key| (key.into(), later.clone())));
    week.locks.write_note("x", "once-latest:cron", &record, DAY).await.unwrap();
    assert!(!week.runs(HOUR, &line, Ok(())).await);
    assert_one_line(&warned(), &["in the future"]);
}
