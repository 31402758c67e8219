//! What Consul keeps of a job, and for how long.

use std::rc::Rc;
use std::time::Duration;

use leasehold::Locks;
use leasehold::admin::Record;
use leasehold::clock::sleep;
use leasehold::once::{DAY, JobState, Outcome, Schedule};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::network::Fate::{Delivered, Late};
use leasehold_sim::network::script;
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;
use leasehold_sim::scripted;
use leasehold_sim::stores::consul::{Consul, record};

use crate::setup::on_one;

const HOUR: Duration = Duration::from_secs(3600);

fn start() -> Rc<Consul> {
    Consul::with_query("?durable_sessions=no")
}

async fn runs(locks: &Locks, name: &str, schedule: &Schedule) -> bool {
    let outcome = Box::pin(locks.mutex(name).run_once(schedule, async |_| Ok::<_, ()>(()))).await;
    matches!(outcome.unwrap(), Outcome::Ran(_))
}

/// Runs `work` in a new process, whose clock is this far ahead.
async fn at(layout: &Layout, ahead: Duration, work: impl AsyncFnOnce(&Locks) + 'static) {
    let process = Process::start(layout.clone()).await;
    process.machine.set_skew(ahead);
    process.run(async move |process| work(&process.locks).await).await;
}

async fn write(layout: &Layout, ahead: Duration, name: &'static str, keep: Duration) {
    at(layout, ahead, async move |locks| {
        locks.write_note(name, "k", &Record::default(), keep).await.unwrap();
    })
    .await;
}

fn has_key(consul: &Consul, name: &str) -> bool {
    consul.keys().contains(&format!("locks/leasehold:note:1:k:{name}/.lock"))
}

#[test]
fn job_keeps_its_data_when_the_agent_leaves() {
    on_one(start, async |consul, process| {
        let (locks, daily) = (&process.locks, Schedule::every(DAY).unwrap());
        let jobs = [
            ("frequent", Schedule::every(secs(600)).unwrap()),
            ("daily", daily.clone()),
            ("monthly", Schedule::every(DAY * 30).unwrap()),
            ("slot", Schedule::every(secs(600)).unwrap().slot("v8").unwrap()),
        ];
        for (name, schedule) in &jobs {
            assert!(runs(locks, name, schedule).await, "{name}");
        }
        drop(Box::pin(locks.mutex("broken").run_once(&daily, async |_| Err::<(), _>(()))).await);
        locks.pause_job("paused", DAY * 7, "").await.unwrap();
        consul.end_all_sessions();
        for (name, schedule) in jobs.iter().chain([&("paused", daily)]) {
            assert!(!runs(locks, name, schedule).await, "{name}");
        }
        let list = locks.jobs().await.unwrap();
        assert_eq!((list.jobs.len(), list.jobs[0].state, list.incomplete), (6, JobState::Failed, None));
        assert!(locks.resume_job("paused").await.unwrap());
        assert_eq!(locks.clear_runs("monthly", None).await.unwrap(), 1);
        assert!(runs(locks, "monthly", &jobs[2].1).await);
    });
}

#[test]
fn durable_note_outlives_the_session_of_the_one_that_it_has_replaced() {
    on_one(start, async |consul, process| {
        // A brief note has a session, like any pause from 0.1.11.
        process.locks.write_note("a", "leasehold-orders", &Record::default(), secs(600)).await.unwrap();
        process.locks.pause_job("a", DAY * 30, "").await.unwrap();
        consul.end_all_sessions();
        assert!(process.locks.resume_job("a").await.unwrap());
    });
}

#[test]
fn late_pause_does_not_undo_a_later_resume() {
    on_one(start, async |consul, process| {
        let locks = &process.locks;
        locks.pause_job("a", HOUR, "").await.unwrap();
        // Two reads, and the write.
        script(consul.servers()[0], [Delivered, Delivered, Late(secs(20))]);
        locks.pause_job("a", DAY, "").await.unwrap_err();
        assert!(locks.resume_job("a").await.unwrap());
        sleep(secs(30)).await;
        assert!(!locks.resume_job("a").await.unwrap());
    });
}

#[test]
fn durable_note_ends_at_its_deadline_by_the_readers_clock() {
    scripted(async {
        let layout = add(start());
        let is_seen = async |ahead, expected| {
            at(&layout, ahead, async move |locks| {
                assert_eq!(locks.note("a", "k").await.unwrap().is_some(), expected, "{ahead:?}");
            })
            .await;
        };
        write(&layout, Duration::ZERO, "a", DAY * 30).await;
        is_seen(DAY * 29, true).await;
        is_seen(DAY * 30, false).await;
        write(&layout, DAY * 30, "a", HOUR * 2).await;
        is_seen(DAY * 30 + HOUR, true).await;
    });
}

#[test]
fn note_is_deleted_a_day_after_its_deadline() {
    scripted(async {
        let consul = start();
        let layout = add(consul.clone());
        write(&layout, Duration::ZERO, "old", DAY * 2).await;
        write(&layout, Duration::ZERO, "live", DAY * 30).await;
        for (hours, is_left) in [(69, true), (71, true), (73, true), (75, false)] {
            write(&layout, HOUR * hours, "other", DAY * 2).await;
            assert_eq!(has_key(&consul, "old"), is_left, "after {hours} hours");
        }
        assert!(has_key(&consul, "live") && has_key(&consul, "other"));
    });
}

#[test]
fn run_on_a_clock_that_is_years_ahead_deletes_nothing_and_puts_off_no_sweep() {
    scripted(async {
        let consul = start();
        let layout = add(consul.clone());
        write(&layout, Duration::ZERO, "a", DAY * 30).await;
        write(&layout, DAY * 3650, "wrong", DAY * 2).await;
        assert!(has_key(&consul, "a"));
        write(&layout, DAY * 32, "right", DAY * 2).await;
        assert!(!has_key(&consul, "a"));
    });
}

#[test]
fn sweep_leaves_a_note_that_was_written_after_its_read() {
    scripted(async {
        let consul = start();
        let layout = add(consul.clone());
        write(&layout, Duration::ZERO, "a", DAY * 2).await;
        write(&layout, DAY * 3 + HOUR, "other", DAY * 2).await;
        let server = consul.servers()[0];
        at(&layout, DAY * 4, async move |locks| {
            // Two requests write the note, two take the turn, and two read all notes.
            script(server, [vec![Delivered; 6], vec![Late(secs(20))]].concat());
            locks.write_note("sweeper", "k", &Record::default(), DAY * 2).await.unwrap();
        })
        .await;
        assert!(has_key(&consul, "a"));
        write(&layout, DAY * 4, "a", DAY * 2).await;
        sleep(secs(30)).await;
        assert!(has_key(&consul, "a"));
    });
}

#[test]
fn runs_of_a_frequent_job_share_one_scan_and_leave_no_more_keys() {
    let requests = record(|| {
        scripted(async {
            let consul = start();
            let layout = add(consul.clone());
            write(&layout, Duration::ZERO, "first", DAY * 2).await;
            for _ in 0..20 {
                let schedule = Schedule::every(secs(60)).unwrap();
                at(&layout, HOUR * 2, async move |locks| assert!(runs(locks, "a", &schedule).await)).await;
                sleep(secs(60)).await;
            }
            sleep(secs(900)).await;
            // The first note, the time of the sweep, and the job's schedule, history and latest record.
            assert_eq!(consul.keys().len(), 5, "{:?}", consul.keys());
        });
    });
    let scans = requests.iter().filter(|request| request.query.contains_key("keys"));
    assert_eq!(scans.filter(|request| request.path == "kv/locks/leasehold").count(), 1);
}
