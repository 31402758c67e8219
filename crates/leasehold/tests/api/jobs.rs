//! Cron lines, and the states, pauses and stops of jobs, in virtual time.

use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join;
use leasehold::ErrorKind;
use leasehold::admin::Record;
use leasehold::once::{DAY, JobState, Outcome, Schedule, Turn};

use crate::week::{HOUR, SECOND, Week, cron};

#[test]
fn wrong_expression_names_its_field() {
    for (line, part) in [
        ("60 * * * * *", "the second"),
        ("60/10 * * * *", "the minute"),
        ("? * * * *", "the minute"),
        ("0 0 12 ? * 2", "the day of the month"),
        ("CRON_TZ=UTC 0 3 * * *", "the zone is no part of the line: give it as time_zone"),
        ("*/0 * * * *", "the minute"),
        ("0 24 * * *", "the hour"),
        ("0 22-2 * * *", "the hour"),
        ("0 0 L * *", "the day of the month"),
        ("0 0 * é *", "the month"),
        ("0 0 * * 5#2", "the day of the week"),
        ("0 0 * * fri-mon", "the day of the week"),
        ("0 0 * * sat-sun/0", "the day of the week"),
        ("0 0 30 2 *", "it never fires"),
        ("@reboot", "expected five fields"),
        ("", "expected five fields"),
    ] {
        let error = Schedule::cron(line).unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().starts_with(part), "{line}: {error}");
    }
    assert!(cron("@daily").slot("v8").is_err() && cron("@daily").period_start("12:00").is_err());
}

#[test]
fn spellings_of_kubernetes_become_those_that_every_release_reads() {
    for (given, plain) in [
        ("0 1/6 * * *", "0 1-23/6 * * *"),
        ("5/20,7 0 2/9 feb/3 *", "5-59/20,7 0 2-31/9 feb-12/3 *"),
        ("0 4 ? * MON/2", "0 4 * * mon-6/2"),
        ("0 4 * * ?", "0 4 * * *"),
        ("0/30 0 4 * * ?", "*/30 0 4 * * *"),
    ] {
        assert_eq!(cron(given).to_string(), format!("{plain} (UTC)"));
    }
}

#[test]
fn range_of_weekdays_may_end_on_sunday() {
    // 1 January 2024 was a Monday, so these are also the days of the month.
    let monday = UNIX_EPOCH + Duration::from_secs(1_704_067_200);
    for (given, plain, days) in [
        ("sat-sun", "sat-7", &[6, 7][..]),
        ("MON-SUN", "mon-7", &[1, 2, 3, 4, 5, 6, 7]),
        ("Mon-Sun/2", "mon-7/2", &[1, 3, 5, 7]),
        ("tue-sun/2", "tue-7/2", &[2, 4, 6]),
        ("5-sun,wed", "5-7,wed", &[3, 5, 6, 7]),
        ("sun-sun", "sun-0", &[7]),
        ("0-sun", "0-0", &[7]),
        ("7-sun", "7-7", &[7]),
    ] {
        let line = cron(&format!("0 0 * * {given}"));
        assert_eq!(line.to_string(), format!("0 0 * * {plain} (UTC)"));
        let has_tick = |day: &u32| {
            let midnight = monday + DAY * (day - 1);
            line.period_at(midnight).unwrap().start == midnight
        };
        assert_eq!((1..=7).filter(has_tick).collect::<Vec<_>>(), days, "{given}");
    }
    assert_eq!(cron("0 0 12 ? * SAT-SUN").to_string(), "0 0 12 * * sat-7 (UTC)");
}

#[tokio::test]
async fn every_tick_of_an_uneven_line_runs_once() {
    let (week, line) = (Week::new().await, cron("*/45 * * * *"));
    for minute in [45, 60, 105, 120, 165, 180] {
        assert!(week.runs(SECOND * (minute * 60 - 3), &line, Ok(())).await, "early at {minute}");
        assert!(
            week.job(Duration::ZERO).await.history.runs()[0].started >= week.monday + SECOND * minute * 60
        );
        assert!(!week.runs(SECOND * (minute + 9) * 60, &line, Ok(())).await, "late at {minute}");
    }
}

#[tokio::test]
async fn repair_in_the_morning_clears_the_failure_and_leaves_tonights_run() {
    let (week, line) = (Week::new().await, cron("0 23 * * 1-5").retry_failed(true));
    for _ in 0..25 {
        assert!(week.runs(HOUR * 23, &line, Err(())).await);
    }
    let job = week.job(HOUR * 32).await;
    assert_eq!(
        (job.state, job.failures, job.next_tick),
        (JobState::Failed, 25, Some(week.monday + HOUR * 47))
    );
    assert!(week.runs(HOUR * 33, &line, Ok(())).await);
    let job = week.job(HOUR * 34).await;
    assert_eq!((job.state, job.failures), (JobState::Ok, 0));
    assert!(week.runs(HOUR * 47, &line, Ok(())).await);
}

#[tokio::test]
async fn silent_job_becomes_overdue_and_stays_in_the_list_until_it_is_forgotten() {
    let daily = || Schedule::every(DAY).unwrap();
    // Each runs on Friday at 23:00.
    for (schedule, last_good_hour) in [
        (cron("0 23 * * 1-5"), 7 * 24 + 23),
        (cron("0 23 * * 1-5").overdue_after(HOUR * 2), 8 * 24 + 1),
        (daily(), 6 * 24),
        (daily().overdue_after(HOUR * 72), 7 * 24 + 23),
    ] {
        let week = Week::new().await;
        assert!(week.runs(HOUR * (4 * 24 + 23), &schedule, Ok(())).await);
        assert_eq!(week.job(SECOND * (last_good_hour * 3600 - 1)).await.state, JobState::Ok, "{schedule}");
        assert_eq!(
            week.job(HOUR * last_good_hour + SECOND * 61).await.state,
            JobState::Overdue,
            "{schedule}"
        );
        assert_eq!(week.job(DAY * 40).await.schedule, Some(schedule.to_string()));
        assert!(week.locks.forget_job("x").await.unwrap());
        assert_eq!(
            week.locks.notes().await.unwrap(),
            [] as [(leasehold::store::Name, std::string::String, leasehold::admin::Note); 0]
        );
    }
}

#[tokio::test]
async fn change_of_the_schedule_repeats_no_tick_and_loses_none() {
    let schedules = [Schedule::every(DAY).unwrap(), cron("0 3 * * *"), cron("0 3 * * 1-6")];
    let week = Week::new().await;
    for (day, first) in (0..).zip([0, 1, 0, 2, 1]) {
        assert!(week.runs(DAY * day + SECOND * (3 * 3600 - 2), &schedules[first], Ok(())).await, "day {day}");
        for schedule in &schedules {
            assert!(!week.runs(DAY * day + HOUR * 4, schedule, Ok(())).await, "day {day}: {schedule}");
        }
    }
}

#[tokio::test]
async fn tick_in_a_pause_never_runs_and_is_not_missed() {
    for schedule in [cron("@hourly"), Schedule::every(HOUR).unwrap()] {
        let week = Week::new().await;
        assert!(week.runs(SECOND, &schedule, Ok(())).await);
        week.locks.pause_job("x", DAY, "repairs").await.unwrap();
        assert!(!week.runs(HOUR, &schedule, Ok(())).await);
        let job = week.job(HOUR * 5).await;
        assert_eq!((job.state, job.next_tick), (JobState::Paused, Some(week.monday + HOUR * 25)));
        let called = week.locks.clock().now();
        week.go_to(HOUR * 11 / 2).await;
        assert!(week.locks.resume_job("x").await.unwrap() && !week.locks.resume_job("x").await.unwrap());
        let guard = week.locks.mutex("x").lock().await.unwrap();
        let turn = Turn::check_since(&schedule, &guard, called).await.unwrap();
        assert!(matches!(turn, Turn::Done(past) if past.pause().unwrap().reason == "repairs"));
        guard.unlock().await.unwrap();
        assert_eq!(week.job(HOUR * 6).await.state, JobState::Ok);
        assert!(week.runs(HOUR * 6, &schedule, Ok(())).await);
    }
}

#[tokio::test]
async fn early_call_sees_a_pause_that_begins_while_it_waits() {
    let (week, line) = (Week::new().await, cron("@hourly"));
    week.go_to(SECOND * 3596).await;
    let pause = async {
        week.locks.clock().sleep(SECOND * 2).await;
        week.locks.pause_job("x", HOUR, "").await.unwrap();
    };
    let call = week.locks.mutex("x").run_once(&line, async |_| Ok::<_, ()>(()));
    assert!(matches!(week.world.until(Box::pin(join(call, pause))).await.0, Ok(Outcome::Skipped(_))));
}

#[test]
fn paused_slot_and_unreadable_pause_are_errors() {
    let locks = leasehold::blocking::connect("memory:").unwrap();
    let (job, slot) = (locks.mutex("x"), Schedule::every(DAY).unwrap().slot("v8").unwrap());
    let errors = || {
        let errors =
            [job.run_once(&slot, |_| Ok::<_, ()>(())).err(), job.run_recorded(|_| Ok::<_, ()>(())).err()];
        errors.map(|error| error.map(|error| error.kind()))
    };
    for span in [Duration::ZERO, Duration::MAX] {
        assert_eq!(locks.pause_job("x", span, "").unwrap_err().kind(), ErrorKind::Invalid);
    }
    locks.pause_job("x", DAY, "").unwrap();
    assert_eq!(errors(), [Some(ErrorKind::Paused); 2]);
    locks.write_note("x", "leasehold-orders", &Record::default(), DAY).unwrap();
    assert_eq!(errors(), [Some(ErrorKind::Rejected); 2]);
    assert_eq!(locks.jobs().unwrap().damaged[0].problem, "its pause cannot be read");
    locks.resume_job("x").unwrap();
    assert_eq!(errors(), [None; 2]);
}

#[tokio::test]
async fn stop_settles_only_its_own_tick_and_waits_out_a_run_that_goes_on() {
    let (week, line) = (Week::new().await, cron("* * * * *").retry_failed(true));
    let called = week.locks.clock().now();
    let _stuck = week.start(&line).await;
    assert_eq!(week.job(SECOND * 89).await.state, JobState::Running);
    assert_eq!(week.job(SECOND * 91).await.state, JobState::Overdue);
    let stopped = week.locks.clock().now();
    assert!(week.world.until(Box::pin(week.locks.stop_job("x", "hangs"))).await.unwrap().is_some());
    assert!(week.locks.clock().now().since(stopped) >= leasehold::admin::DEFAULT_TTL);
    let guard = week.world.locks().mutex("x").try_lock().await.unwrap();
    let waiter = Turn::check_since(&line, &guard, called).await.unwrap();
    assert!(matches!(waiter, Turn::Done(past) if past.run.was_stopped()));
    assert!(matches!(Turn::check_since(&line, &guard, stopped).await.unwrap(), Turn::Pending(_)));
}

#[tokio::test]
async fn pause_does_not_excuse_an_earlier_silence() {
    for schedule in [cron("@daily").overdue_after(HOUR * 6), Schedule::every(DAY).unwrap()] {
        let week = Week::new().await;
        assert!(week.runs(SECOND, &schedule, Ok(())).await);
        week.go_to(HOUR * 29).await;
        week.locks.pause_job("x", SECOND * 60, "a deployment").await.unwrap();
        assert_eq!(week.job(HOUR * 49).await.state, JobState::Overdue, "{schedule}");
    }
}

#[tokio::test]
async fn run_that_the_history_lacks_is_listed_and_stopped() {
    let (week, line) = (Week::new().await, cron("@daily"));
    let _stuck = week.start(&line).await;
    week.locks.erase_note("x", "once-history").await.unwrap();
    assert_eq!(week.job(SECOND).await.state, JobState::Running);
    assert!(week.world.until(Box::pin(week.locks.stop_job("x", "hangs"))).await.unwrap().is_some());
    assert_eq!(week.job(SECOND).await.state, JobState::Failed);
}
