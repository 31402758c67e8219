//! Calls that fit no tick, and declared schedules, in virtual time.

use futures_util::future::join;
use leasehold::ErrorKind;
use leasehold::once::{DAY, JobState, Outcome, Schedule, Turn, WEEK};

use crate::common::{assert_one_line, isolate, warnings};
use crate::week::{HOUR, SECOND, Week, cron};

#[tokio::test]
async fn stale_line_warns_at_each_call_and_is_noted_once_for_each_tick() {
    isolate!();
    let (warned, week, line) = (warnings(), Week::new().await, cron("@hourly"));
    assert!(week.runs(SECOND, &line, Ok(())).await);
    assert!(!week.runs(SECOND * 60, &line, Ok(())).await);
    assert_eq!((warned().len(), week.job(SECOND * 60).await.off_schedule), (0, None));
    for minute in [10, 20] {
        assert!(!week.runs(SECOND * 60 * minute, &line, Ok(())).await);
        assert_one_line(&warned(), &["off schedule", "@hourly (UTC)", "overdue_after", "may_be_late"]);
    }
    let job = week.job(HOUR / 2).await;
    assert_eq!(
        (job.state, job.is_trouble(), job.off_schedule),
        (JobState::Ok, false, Some(week.monday + SECOND * 600))
    );
}

#[tokio::test]
async fn remark_lasts_eight_days_or_until_the_schedule_is_declared_or_changes() {
    let line = cron("@daily");
    let off_schedule = async || {
        let week = Week::new().await;
        assert!(week.runs(SECOND, &line, Ok(())).await && !week.runs(HOUR, &line, Ok(())).await);
        assert!(week.runs(DAY, &line, Ok(())).await);
        assert!(week.job(DAY).await.off_schedule.is_some());
        week
    };
    let week = off_schedule().await;
    assert!(week.job(DAY * 8).await.off_schedule.is_some());
    assert_eq!(week.job(DAY * 8 + HOUR * 2).await.off_schedule, None);

    let week = off_schedule().await;
    assert!(!week.locks.declare_job("x", &line).await.unwrap());
    assert_eq!(week.job(DAY).await.off_schedule, None);

    for changed in [cron("@hourly"), line.clone().overdue_after(HOUR * 2)] {
        let week = off_schedule().await;
        assert!(week.runs(DAY * 2, &changed, Ok(())).await);
        assert_eq!(week.job(DAY * 2).await.off_schedule, None);
    }
}

#[tokio::test]
async fn call_on_time_raises_no_alarm() {
    isolate!();
    let warned = warnings();
    let wide = cron("@daily").tick_window(HOUR).unwrap();
    for (what, schedule, first, second) in [
        ("skew within the window", wide, HOUR * 47 / 2, DAY + HOUR / 2),
        ("a random delay", cron("@daily").overdue_after(HOUR * 2), DAY, DAY + SECOND * 7199),
        ("a late first host", cron("@daily"), DAY + HOUR, DAY + HOUR + SECOND * 59),
        ("late on purpose", cron("@daily").may_be_late(true), DAY, DAY + HOUR * 9),
        ("a period", Schedule::every(DAY).unwrap(), DAY, DAY + HOUR * 9),
    ] {
        let week = Week::new().await;
        assert!(
            week.runs(first, &schedule, Ok(())).await && !week.runs(second, &schedule, Ok(())).await,
            "{what}"
        );
        assert_eq!((warned().len(), week.job(second).await.off_schedule), (0, None), "{what}");
    }

    let (week, line) = (Week::new().await, cron("@daily").retry_failed(true));
    let called = week.locks.clock().now();
    assert!(week.runs(SECOND, &line, Err(())).await && week.runs(SECOND * 2, &line, Ok(())).await);
    week.go_to(HOUR * 9).await;
    let standby = week.locks.mutex("x").lock().await.unwrap();
    assert!(matches!(Turn::check_since(&line, &standby, called).await, Ok(Turn::Done(_))));
    assert_eq!((warned().len(), week.job(HOUR * 9).await.off_schedule), (0, None));
}

#[tokio::test]
async fn skip_for_another_schedule_shows_how_to_share_a_lock() {
    isolate!();
    let warned = warnings();
    let daily = Schedule::every(DAY).unwrap();
    for (first, second, theirs) in [
        (cron("@hourly"), cron("0 3 * * *"), "had @hourly (UTC)"),
        (cron("@hourly"), daily.clone(), "had @hourly (UTC)"),
        (daily, cron("0 3 * * *"), "had every 1day"),
    ] {
        let week = Week::new().await;
        assert!(week.runs(HOUR * 3, &first, Ok(())).await && !week.runs(HOUR * 3, &second, Ok(())).await);
        assert_one_line(&warned(), &[theirs, "-- leasehold run repo --"]);
    }
}

#[tokio::test]
async fn declared_job_is_watched_from_its_next_tick_and_a_restart_postpones_nothing() {
    for (schedule, last_good_hour) in [(cron("0 3 * * *"), 27), (Schedule::every(DAY).unwrap(), 48)] {
        let week = Week::new().await;
        week.go_to(HOUR * 4).await;
        assert!(week.locks.declare_job("x", &schedule).await.unwrap());
        let job = week.job(HOUR * last_good_hour).await;
        assert_eq!((job.state, job.history.runs().len()), (JobState::Ok, 0));
        assert!(!week.locks.declare_job("x", &schedule).await.unwrap());
        week.go_to(HOUR * last_good_hour + SECOND * 61).await;
        assert!(!week.locks.declare_job("x", &schedule.clone().time_zone("Etc/UTC").unwrap()).await.unwrap());
        assert_eq!(week.job(HOUR).await.state, JobState::Overdue, "{schedule}");
        assert!(week.runs(HOUR * 51, &schedule, Ok(())).await);
        assert_eq!(week.job(HOUR * 51).await.state, JobState::Ok);
    }
}

#[tokio::test]
async fn rarer_line_is_not_overdue_until_its_own_tick() {
    let week = Week::new().await;
    assert!(week.runs(SECOND, &cron("@daily"), Ok(())).await);
    week.go_to(HOUR).await;
    week.locks.mutex("x").run_recorded(async |_| Ok::<_, ()>(())).await.unwrap().unwrap();
    week.go_to(HOUR * 3).await;
    assert!(week.locks.declare_job("x", &cron("0 2 * * mon")).await.unwrap());
    assert_eq!(week.job(WEEK + HOUR * 2).await.state, JobState::Ok);
    assert_eq!(week.job(WEEK + HOUR * 3).await.state, JobState::Overdue);
}

#[tokio::test]
async fn declaration_keeps_records_failures_and_pauses() {
    let (week, daily) = (Week::new().await, Schedule::every(DAY).unwrap());
    assert!(week.runs(HOUR * 3, &daily, Err(())).await);
    week.locks.pause_job("x", HOUR, "").await.unwrap();
    week.locks.declare_job("x", &cron("0 3 * * *")).await.unwrap();
    assert_eq!(week.job(HOUR * 3).await.state, JobState::Paused);
    week.go_to(HOUR * 5).await;
    let again = week.locks.mutex("x").run_once(&cron("0 3 * * *"), async |_| Ok::<_, ()>(())).await;
    assert!(matches!(again, Ok(Outcome::Skipped(past)) if past.run.code() == 1));
    // The history of a daily job lasts 37 days.
    week.locks.declare_job("x", &cron("@yearly")).await.unwrap();
    let job = week.job(DAY * 100).await;
    assert_eq!((job.state, job.history.runs()[0].code), (JobState::Failed, Some(1)));
}

#[tokio::test]
async fn declaration_takes_no_lock_and_refuses_a_slot() {
    let (week, line) = (Week::new().await, cron("@daily"));
    let (guard, run) = week.start(&line).await;
    let (one, other) = join(week.locks.declare_job("x", &line), week.locks.declare_job("x", &line)).await;
    assert!(!one.unwrap() && !other.unwrap());
    assert_eq!(week.job(SECOND).await.state, JobState::Running);
    run.finish(guard, 0).await.unwrap();
    assert_eq!(week.job(SECOND).await.state, JobState::Ok);
    let slot = Schedule::every(DAY).unwrap().slot("v8").unwrap();
    assert_eq!(week.locks.declare_job("x", &slot).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn work_knows_its_tick_after_a_long_wait() {
    let slot = Schedule::every(DAY).unwrap().slot("v8").unwrap();
    for (schedule, hour) in
        [(cron("@hourly"), Some(2)), (Schedule::every(HOUR).unwrap(), Some(2)), (slot, None)]
    {
        let week = Week::new().await;
        let rival = week.world.locks().mutex("x").ttl(HOUR).lock().await.unwrap();
        assert_eq!(rival.tick(), None);
        week.go_to(HOUR * 5 / 2).await;
        let call = week.locks.mutex("x").ttl(HOUR).run_once(&schedule, async |held| Ok::<_, ()>(held.tick()));
        let release = async {
            week.locks.clock().sleep(HOUR).await;
            drop(rival);
        };
        let outcome = week.world.until(Box::pin(join(call, release))).await.0.unwrap();
        let expected = hour.map(|hour| week.monday + HOUR * hour);
        assert!(matches!(outcome, Outcome::Ran(Ok(tick)) if tick == expected), "{outcome:?}");
    }
}
