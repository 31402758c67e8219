//! Which calls wait for the default grace period whatever their limit, and in which order they resume.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::Fairness;
use leasehold::clock::sleep;
use leasehold_sim::backend::add;
use leasehold_sim::machine::elapsed;
use leasehold_sim::plan::Plan;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted_by;
use leasehold_sim::stores::redis::{Cluster, Redis, Snapshot, slot_of};

use crate::default_grace::{PERIOD, active, on_redis, remotely, restart_empty};

/// Runs `script` in the first client of a new server.
fn as_first_client(script: impl AsyncFnOnce(Rc<Redis>, Rc<Process>) + 'static) {
    scripted_by(Plan { is_local: false, has_new_servers: true, ..Plan::faultless() }, async {
        let redis = Redis::start();
        let process = Process::start(add(redis.clone())).await;
        assert!(elapsed() < ms(100), "connecting does not wait");
        process.run(async move |process| script(redis, process).await).await;
        assert!(elapsed() > PERIOD);
    });
}

#[test]
fn try_of_a_new_client_waits() {
    as_first_client(async |_, process| assert!(process.locks.mutex("a").try_lock().await.unwrap().is_some()));
}

#[test]
fn timed_wait_of_a_new_client_keeps_its_whole_limit() {
    as_first_client(async |_, process| {
        let mutex = process.locks.mutex("a");
        let work = async {
            let _guard = mutex.lock().await.unwrap();
            sleep(ms(500)).await;
        };
        let wait = async {
            sleep(ms(100)).await;
            mutex.lock_for(secs(1)).await
        };
        assert!(join(work, wait).await.1.unwrap().is_some());
    });
}

#[test]
fn set_of_a_new_client_waits() {
    as_first_client(async |_, process| {
        assert!(process.locks.all(["a", "b"]).try_lock().await.unwrap().is_some());
    });
}

#[test]
fn new_clients_task_that_waits_behind_another_keeps_its_limit() {
    as_first_client(async |_, process| {
        let local = process.locks.mutex("a").fairness(Fairness::LocalFirst { max: 3 });
        let call = async || local.lock_for(ms(500)).await.unwrap().is_some();
        assert_eq!(join(call(), call()).await, (true, true));
    });
}

#[test]
fn new_client_gives_up_on_a_server_that_keeps_restarting() {
    as_first_client(async |redis, process| {
        let restarts = async {
            for _ in 0..15 {
                sleep(secs(2)).await;
                restart_empty(&redis).await;
            }
        };
        assert!(join(process.locks.mutex("a").try_lock(), restarts).await.0.is_err());
    });
}

#[test]
fn client_waits_after_a_minute_without_a_request() {
    for (idle, waits) in [(secs(55), false), (secs(62), true)] {
        on_redis(async move |redis, process| {
            sleep(idle).await;
            restart_empty(&redis).await;
            assert_eq!(process.locks.mutex("a").try_lock().await.is_ok(), waits);
        });
    }
}

#[test]
fn client_that_only_renews_is_active() {
    on_redis(async |redis, process| {
        let _guard = process.locks.mutex("a").lock().await.unwrap();
        sleep(secs(100)).await;
        restart_empty(&redis).await;
        assert!(process.locks.mutex("b").try_lock().await.unwrap_err().grace_left().is_some());
    });
}

#[test]
fn limits_of_an_active_client_hold() {
    on_redis(async |redis, process| {
        restart_empty(&redis).await;
        let (mutex, set, began) = (process.locks.mutex("a"), process.locks.all(["a", "b"]), elapsed());
        let errors = [
            mutex.try_lock().await.unwrap_err(),
            mutex.lock_for(ms(200)).await.unwrap_err(),
            mutex.clone().fairness(Fairness::LocalFirst { max: 3 }).lock_for(ms(200)).await.unwrap_err(),
            set.try_lock().await.unwrap_err(),
            set.lock_for(ms(200)).await.unwrap_err(),
        ];
        assert!(errors.iter().all(|error| error.grace_left().is_some()), "{errors:?}");
        assert!(elapsed() < began + ms(800));
        assert!(mutex.lock_for(PERIOD).await.unwrap().is_some());
    });
}

#[test]
fn active_client_waits_for_a_node_that_it_has_not_used() {
    remotely(async {
        let cluster = Cluster::start();
        let other = cluster.shard_of(slot_of(b"b"));
        assert_ne!(other, cluster.shard_of(slot_of(b"a")));
        Redis(cluster.shards[other].master().clone()).restart_from(Snapshot::default(), Duration::ZERO);
        let (process, began) = (Process::start(add(cluster)).await, elapsed());
        let script = process.run(async move |process| {
            let _guard = process.locks.mutex("a").lock().await.unwrap();
            assert!(process.locks.mutex("b").try_lock().await.unwrap().is_some());
            assert!(elapsed() > began + PERIOD / 2);
        });
        script.await;
    });
}

#[test]
fn active_client_does_not_wait_for_a_promoted_node() {
    remotely(async {
        let cluster = Cluster::start();
        let process = active(add(cluster.clone())).await;
        cluster.switch_over(cluster.shard_of(slot_of(b"a"))).await;
        let error = process.run(async |it| it.locks.mutex("a").try_lock().await.unwrap_err()).await;
        assert!(error.grace_left().is_some(), "{error}");
    });
}

/// Makes a call at this time. Returns when it was granted.
async fn call_at(process: &Process, name: String, time: Duration) -> Duration {
    sleep(time.saturating_sub(elapsed())).await;
    assert!(process.locks.mutex(name).try_lock().await.unwrap().is_some());
    elapsed()
}

fn assert_in_order_at_four_times_the_pace(arrivals: &[Duration], grants: &[Duration]) {
    for (arrivals, grants) in arrivals.windows(2).zip(grants.windows(2)) {
        let expected = grants[0] + arrivals[1].saturating_sub(arrivals[0]) / 4;
        assert!(grants[1].abs_diff(expected) < ms(40), "{arrivals:?}: {grants:?}");
    }
}

/// The last is after the end of the period.
const ARRIVALS: [Duration; 4] = [ms(100), ms(1200), ms(2800), ms(3300)];

#[test]
fn calls_of_one_process_resume_in_the_order_of_their_arrival() {
    as_first_client(async |_, process| {
        let calls = ARRIVALS.map(|time| call_at(&process, format!("{time:?}"), time));
        assert_in_order_at_four_times_the_pace(&ARRIVALS[..3], &join_all(calls).await);
    });
}

#[test]
fn processes_resume_in_the_order_of_their_arrival() {
    as_first_client(async |_, first| {
        let call = async |time: Duration| {
            sleep(time.saturating_sub(elapsed())).await;
            let process = Process::start(first.layout.clone()).await;
            process.run(async move |it| call_at(&it, format!("{time:?}"), time).await).await
        };
        assert_in_order_at_four_times_the_pace(&ARRIVALS, &join_all(ARRIVALS.map(call)).await);
    });
}
