//! Cases on Kubernetes that take longer, or need other clocks, than a random run has.

use std::rc::Rc;

use leasehold::admin::{Record, Severity};
use leasehold::clock::{claim_id, now, sleep};
use leasehold::internal::try_before_waiting;
use leasehold::once::{DAY, Outcome, Schedule};
use leasehold::store::{Acquired, Claim, Held, Name};
use leasehold::stores::kubernetes::{KubernetesConfig, KubernetesStore};
use leasehold::{ErrorKind, Locks, NoneIfBusy, Released, Status};
use leasehold_sim::backend::{Backend as _, add};
use leasehold_sim::network::{Fate, script};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::Executor;
use leasehold_sim::scripted;
use leasehold_sim::stores::kubernetes::{Condition, Kubernetes};
use serde_json::{Value, json};

pub(crate) async fn start() -> (Rc<Kubernetes>, Rc<Process>, Rc<Process>) {
    let cluster = Kubernetes::start();
    let layout = add(cluster.clone());
    (cluster, Process::start(layout.clone()).await, Process::start(layout).await)
}

fn claim(ttl: u64) -> Claim {
    Claim::new(Name::new("a").unwrap(), claim_id(), secs(ttl))
}

#[test]
fn creation_that_arrives_after_a_clean_up_brings_back_no_old_token() {
    scripted(async {
        let (cluster, slow, other) = start().await;
        script(cluster.servers()[0], [Fate::Delivered, Fate::Late(secs(30))]);
        let late = claim(3600);
        let first = late.clone();
        assert!(slow.run(async move |slow| slow.store.acquire(&first).await).await.is_err());
        sleep(secs(5)).await;
        let token =
            other.run(async |other| other.locks.mutex("a").lock().await.unwrap().fencing_token()).await;
        sleep(secs(5)).await;
        cluster.delete("a");
        sleep(secs(30)).await;
        let resent = slow.run(async move |slow| slow.store.acquire(&late).await).await;
        assert!(matches!(resent, Ok(Acquired::Granted(grant)) if grant.token > token), "{resent:?}");
    });
}

#[test]
fn token_grows_across_a_deletion_within_the_same_second() {
    scripted(async {
        let (cluster, process, _) = start().await;
        let calls = process.run(async move |process| {
            let lock = async || process.locks.mutex("a").lock().await.unwrap().fencing_token();
            lock().await;
            sleep(secs(3)).await;
            lock().await;
            let before = lock().await;
            sleep(ms(50)).await;
            cluster.delete("a");
            assert!(lock().await > before);
        });
        calls.await;
    });
}

#[test]
fn holder_from_before_a_restore_overwrites_no_later_grant() {
    for extends in [false, true] {
        scripted(async move {
            let (cluster, old, new) = start().await;
            let lock = async |it: Rc<Process>| {
                let guard = it.locks.mutex("a").ttl(secs(3600)).lock().await.unwrap();
                // The first renewal comes soon, and the second only after minutes.
                sleep(secs(3)).await;
                guard
            };
            old.run(async move |old| lock(old).await.unlock().await.unwrap()).await;
            let backup = cluster.backup();
            let forgotten = old.run(lock).await;
            cluster.restore(backup);
            sleep(secs(10)).await;
            // This hold reaches the same version as the forgotten one.
            let guard = new.run(lock).await;
            let end = old.run(async move |_| {
                if extends {
                    forgotten.extend(secs(3600)).await.unwrap_err();
                }
                forgotten.unlock().await
            });
            let ended = end.await;
            let third =
                old.run(async |old| old.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
            assert!(!third.await, "two holders that were both granted after the restore");
            assert!(!matches!(ended, Ok(Released::Released)));
            assert_eq!(new.run(async |_| guard.unlock().await.unwrap()).await, Released::Released);
        });
    }
}

#[test]
fn renewal_that_meets_a_clock_jump_fails_and_the_next_one_holds() {
    scripted(async {
        let (cluster, process, _) = start().await;
        let calls = process.run(async move |process| {
            let guard = process.locks.mutex("a").ttl(secs(30)).lock().await.unwrap();
            cluster.servers()[0].set_skew(secs(10));
            let error = guard.extend(secs(40)).await.unwrap_err();
            assert!(error.kind() == ErrorKind::Unknown && error.to_string().contains("clock"), "{error}");
            guard.extend(secs(40)).await.unwrap();
            assert!(cluster.holds(guard.name())[0].until >= process.machine.true_time(guard.valid_until()));
        });
        calls.await;
    });
}

#[test]
fn reset_spec_frees_no_lock_and_the_next_renewal_restores_it() {
    scripted(async {
        let (cluster, holder, other) = start().await;
        let guard = holder.run(async |it| it.locks.mutex("a").ttl(secs(30)).lock().await.unwrap()).await;
        let is_busy = || {
            other.run(async |other| other.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_none())
        };
        let identity = cluster.spec("a")["holderIdentity"].take();
        for reset in [json!({ "holderIdentity": "" }), Value::Null] {
            cluster.reset_spec("a", &reset);
            assert!(is_busy().await, "two holders after {reset}");
            cluster.reset_spec("a", &reset);
            sleep(secs(4)).await;
            assert_eq!(cluster.spec("a")["holderIdentity"], identity);
        }
        assert_eq!(holder.run(async |_| guard.unlock().await.unwrap()).await, Released::Released);
    });
}

#[test]
fn ousted_holder_that_resends_its_claim_keeps_our_other_claims_out() {
    scripted(async {
        let (cluster, holder, _) = start().await;
        let script = holder.run(async move |holder| {
            let mine = claim(30);
            assert!(matches!(holder.store.acquire(&mine).await, Ok(Acquired::Granted(_))));
            cluster.reset_spec("a", &json!({ "holderIdentity": "client-go" }));
            assert!(holder.store.acquire(&mine).await.unwrap_err().needs_new_claim());
            cluster.reset_spec("a", &json!({ "holderIdentity": "" }));
            assert!(matches!(holder.store.acquire(&claim(30)).await, Ok(Acquired::Busy(_))));
        });
        script.await;
    });
}

#[test]
fn hold_of_a_dead_process_expires_although_its_spec_was_overwritten() {
    scripted(async {
        let (cluster, holder, other) = start().await;
        for identity in ["", "client-go"] {
            let dead = holder.run(async |holder| holder.store.acquire(&claim(30)).await).await;
            assert!(matches!(dead, Ok(Acquired::Granted(_))));
            let granted = now();
            cluster.reset_spec("a", &json!({ "holderIdentity": identity, "leaseDurationSeconds": 1 }));
            let guard = other.run(async |other| other.locks.mutex("a").lock().await.unwrap()).await;
            let (waited, limit) = (now().since(granted), other.store.guarantees().free_after(secs(30)));
            assert!(waited > secs(30) && waited <= limit, "{identity}: {waited:?}");
            other.run(async |_| guard.unlock().await.unwrap()).await;
        }
    });
}

#[test]
fn renewal_that_is_slower_than_the_timeout_names_that_option() {
    scripted(async {
        let (cluster, process, _) = start().await;
        let calls = process.run(async move |process| {
            let guard = process.locks.mutex("a").ttl(secs(60)).lock().await.unwrap();
            script(cluster.servers()[0], [Fate::Slow(ms(5_500)); 20]);
            let error = guard.extend(secs(70)).await.unwrap_err();
            assert!(error.advice().is_some_and(|advice| advice.contains("timeout=")), "{error}");
        });
        calls.await;
    });
}

#[test]
fn long_connect_timeout_leaves_time_for_another_renewal() {
    scripted(async {
        let (cluster, holder, _) = start().await;
        let script = holder.run(async move |_| {
            let url = "kubernetes+http://kubernetes.invalid/default?connect_timeout=60s";
            let store = KubernetesStore::connect(
                KubernetesConfig::from_url(url).unwrap(),
                Executor::Keeper.runtime(),
            );
            let locks = Locks::over(store.await.unwrap()).unwrap();
            let guard = locks.mutex("a").ttl(secs(30)).lock().await.unwrap();
            sleep(secs(2)).await;
            script(cluster.servers()[0], [Fate::Lost, Fate::Slow(secs(100))]);
            sleep(secs(40)).await;
            assert_eq!(guard.status(), Status::Held);
        });
        script.await;
    });
}

#[test]
fn throttled_client_waits_as_long_as_the_server_asks() {
    scripted(async {
        let (cluster, process, _) = start().await;
        cluster.set_condition(Condition::Throttling);
        let (before, mutex) = (cluster.requests(), process.locks.mutex("a").wait_for_store(true));
        let waiter = process.run(async move |_| mutex.lock().await.is_ok());
        sleep(secs(20)).await;
        assert!((15..=21).contains(&(cluster.requests() - before)), "{}", cluster.requests() - before);
        cluster.set_condition(Condition::Healthy);
        assert!(waiter.await);
    });
}

#[test]
fn waiter_is_woken_by_its_watch_even_after_that_has_expired() {
    scripted(async {
        let (cluster, holder, other) = start().await;
        for expires in [false, true] {
            let guard = holder.run(async |holder| holder.locks.mutex("a").lock().await.unwrap()).await;
            let waiter = other.run(async |other| other.locks.mutex("a").lock().await.map(drop).is_ok());
            sleep(secs(2)).await;
            if expires {
                cluster.compact();
            }
            sleep(secs(2)).await;
            let released = now();
            holder.run(async |_| guard.unlock().await.unwrap()).await;
            assert!(waiter.await);
            assert!(now().since(released) < ms(60), "{:?}", now().since(released));
        }
    });
}

#[test]
fn waiter_gets_a_dead_holders_lock_within_the_slack() {
    scripted(async {
        let (_cluster, holder, other) = start().await;
        for phase in 0..40 {
            sleep(ms(phase * 37)).await;
            let dead = holder.run(async |holder| holder.store.acquire(&claim(12)).await).await;
            assert!(matches!(dead, Ok(Acquired::Granted(_))));
            let granted = now();
            sleep(ms(phase * 113)).await;
            let guard = other.run(async |other| other.locks.mutex("a").lock().await.unwrap()).await;
            let waited = now().since(granted);
            assert!(
                waited > secs(12) && waited <= other.store.guarantees().free_after(secs(12)),
                "{waited:?}"
            );
            other.run(async |_| guard.unlock().await.unwrap()).await;
        }
    });
}

#[test]
fn throttled_watch_delays_no_other_request() {
    scripted(async {
        let (cluster, process, _) = start().await;
        cluster.set_condition(Condition::ThrottlingWatches);
        let guard = process.run(async |process| process.locks.mutex("a").lock().await.unwrap()).await;
        let waiter = process.run(async |process| process.locks.mutex("a").lock().await.is_ok());
        sleep(ms(200)).await;
        let released = now();
        process.run(async |_| guard.unlock().await.unwrap()).await;
        assert!(waiter.await && now().since(released) < ms(60), "{:?}", now().since(released));
    });
}

#[test]
fn denials_by_a_server_that_restarts_twice_are_no_rejection() {
    scripted(async {
        let (cluster, process, _) = start().await;
        // Both attempts meet a server without roles, and both looks at its readiness a healthy one.
        script(cluster.servers()[0], [Fate::Slow(secs(1)); 4]);
        let acquired = process.run(async |process| process.store.acquire(&claim(30)).await);
        sleep(ms(500)).await;
        for condition in [Condition::Starting, Condition::Healthy].repeat(2) {
            cluster.set_condition(condition);
            sleep(secs(1)).await;
        }
        let acquired = acquired.await;
        assert!(matches!(acquired, Ok(Acquired::Granted(_))), "{acquired:?}");
    });
}

#[test]
fn write_that_arrives_after_its_release_has_no_effect() {
    scripted(async {
        let (cluster, process, _) = start().await;
        let calls = process.run(async move |process| {
            let mine = claim(60);
            script(cluster.servers()[0], [Fate::Delivered, Fate::Late(ms(500))]);
            process.store.acquire(&mine).await.unwrap_err();
            process.store.release(&Held::unanswered(&mine)).await.unwrap();
            sleep(secs(1)).await;
            assert_eq!(cluster.holds(&mine.name), []);
        });
        calls.await;
    });
}

#[test]
fn another_programs_hold_lasts_while_it_is_renewed() {
    scripted(async {
        let (cluster, process, _) = start().await;
        let calls = process.run(async move |process| {
            let mutex = process.locks.mutex("a");
            mutex.lock().await.unwrap().unlock().await.unwrap();
            for second in (0..20).step_by(2) {
                let time = format!("2020-01-01T00:00:{second:02}.000000Z");
                let spec =
                    json!({ "holderIdentity": "client-go", "leaseDurationSeconds": 5, "renewTime": time });
                cluster.reset_spec("a", &spec);
                assert!(
                    mutex.try_lock().await.none_if_busy().unwrap().is_none(),
                    "two holders after {second} s"
                );
                sleep(secs(2)).await;
            }
        });
        calls.await;
    });
}

#[test]
fn lease_ends_before_the_hold_at_any_fraction_of_a_second() {
    for phase in 0..5 {
        scripted(async move {
            let (cluster, process, _) = start().await;
            sleep(ms(phase * 200)).await;
            let calls = process.run(async move |process| {
                let guard = process.locks.mutex("a").ttl(secs(10)).lock().await.unwrap();
                for lease in [11_000, 11_300, 11_600, 11_900] {
                    guard.extend(ms(lease)).await.unwrap();
                    assert!(
                        cluster.holds(guard.name())[0].until
                            >= process.machine.true_time(guard.valid_until())
                    );
                }
            });
            calls.await;
        });
    }
}

async fn with_limit(max_leases: usize) -> Locks {
    let url = format!("kubernetes+http://kubernetes.invalid/default?max_leases={max_leases}");
    let config = KubernetesConfig::from_url(&url).unwrap();
    Locks::over(KubernetesStore::connect(config, Executor::Keeper.runtime()).await.unwrap()).unwrap()
}

#[test]
fn as_many_jobs_fit_as_the_error_says() {
    scripted(async {
        let (_cluster, process, _) = start().await;
        let script = process.run(async |_| {
            let locks = with_limit(48).await;
            let run = async |name: String, per| {
                let schedule = Schedule::every(per).unwrap();
                Box::pin(locks.mutex(name).run_once(&schedule, async |_| Ok::<_, ()>(()))).await
            };
            for _ in 0..20 {
                for job in 0..3 {
                    assert!(matches!(run(format!("job-{job}"), secs(60)).await, Ok(Outcome::Ran(_))));
                }
                sleep(secs(60)).await;
            }
            assert!(matches!(run("nightly".into(), DAY).await, Ok(Outcome::Ran(_))));
            for job in 0..48 {
                if let Err(error) = run(format!("more-{job}"), DAY).await {
                    let advice = error.advice().unwrap();
                    return assert!(
                        advice.contains("6 scheduled jobs, or 4 that run every minute"),
                        "{advice}"
                    );
                }
            }
            panic!("there is no limit");
        });
        script.await;
    });
}

#[test]
fn no_name_is_refused_while_expired_notes_are_left() {
    scripted(async {
        let (_cluster, process, _) = start().await;
        let script = process.run(async |_| {
            let (locks, began) = (with_limit(152).await, now());
            let lock = async |name: String| drop(locks.mutex(name).try_lock().await.none_if_busy().unwrap());
            lock("first".into()).await;
            sleep(secs(100)).await;
            for note in 0..150 {
                locks.write_note("a", &note.to_string(), &Record::default(), secs(2)).await.unwrap();
            }
            // The clean-up in the background comes too soon for them.
            sleep(began.plus(secs(310)).since(now())).await;
            lock("second".into()).await;
            sleep(secs(200)).await;
            for name in 0..150 {
                lock(name.to_string()).await;
            }
        });
        script.await;
    });
}

#[test]
fn erased_note_keeps_its_lease_while_a_creation_may_arrive() {
    scripted(async {
        let (cluster, process, _) = start().await;
        let calls = process.run(async move |_| {
            let (locks, record) = (with_limit(10).await, Record::default());
            let store = locks.store::<KubernetesStore>().unwrap();
            script(cluster.servers()[0], [Fate::Delivered, Fate::Late(secs(240))]);
            locks.write_note("a", "done", &record, DAY).await.unwrap_err();
            locks.write_note("a", "done", &record, DAY).await.unwrap();
            locks.erase_note("a", "done").await.unwrap();
            sleep(secs(200)).await;
            assert_eq!(store.clean_up().await.unwrap(), 0);
            sleep(secs(110)).await;
            assert_eq!(locks.note("a", "done").await.unwrap(), None);
            assert_eq!(store.clean_up().await.unwrap(), 1);
        });
        calls.await;
    });
}

#[test]
fn probe_of_a_slow_server_warns_and_one_of_a_hanging_server_names_webhooks() {
    for (delay, severity) in [(3, Severity::Warning), (4, Severity::Warning), (600, Severity::Failure)] {
        scripted(async move {
            let (cluster, process, _) = start().await;
            cluster.set_condition(Condition::SlowWrites(secs(delay)));
            let finding = process.run(async |process| process.locks.probe().await.remove(0)).await;
            assert!(
                finding.severity == severity && format!("{finding:?}").contains("webhook"),
                "{finding:?}"
            );
        });
    }
}

#[test]
fn wait_that_ends_while_writes_hang_names_webhooks_in_time() {
    scripted(async {
        let (cluster, process, _) = start().await;
        cluster.set_condition(Condition::SlowWrites(secs(600)));
        let call = process.run(async |process| {
            let limit = now().plus(secs(8));
            let error = process.locks.all(["a"]).lock_for(secs(8)).await.none_if_busy().unwrap_err();
            assert!(error.kind() == ErrorKind::Unknown && error.to_string().contains("webhook"), "{error}");
            assert!(now() < limit.plus(secs(1)), "{:?} late", now().since(limit));
        });
        call.await;
    });
}

/// A command that gave up sooner could exit with a grant that it never hears of.
#[test]
fn first_try_recovers_from_a_timeout_even_after_a_short_wait_has_ended() {
    scripted(async {
        let (cluster, process, _) = start().await;
        cluster.set_condition(Condition::SlowWrites(secs(600)));
        let call = process.run(async |process| {
            let tried =
                try_before_waiting(&process.locks.all(["a"]), now().plus(secs(1))).await.none_if_busy();
            assert!(tried.unwrap().is_some());
        });
        let repair = async {
            sleep(secs(7)).await;
            cluster.set_condition(Condition::Healthy);
        };
        futures_util::future::join(call, repair).await;
    });
}

#[test]
fn lock_is_busy_again_once_a_claim_is_answered_after_a_lost_write() {
    scripted(async {
        let (cluster, waiter, holder) = start().await;
        cluster.set_condition(Condition::SlowWrites(secs(600)));
        let waiting = waiter.run(async |waiter| {
            waiter.locks.mutex("a").lock_for(secs(8)).await.none_if_busy().map(|it| it.is_some())
        });
        let holding = holder.run(async move |holder| {
            sleep(secs(1)).await;
            cluster.set_condition(Condition::Healthy);
            let _guard = holder.locks.mutex("a").lock().await.unwrap();
            sleep(secs(10)).await;
        });
        assert!(!futures_util::future::join(waiting, holding).await.0.unwrap());
    });
}
