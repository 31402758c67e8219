//! The manual's table of outages, on every network store, and the faults that must not be reported as one.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use leasehold::clock::sleep;
use leasehold::store::Store;
use leasehold::stores::quorum::{NodeSource, Opening, QuorumStore};
use leasehold::{Error, ErrorKind, Fairness, Locks, Mode, NoneIfBusy, Result, Retry, Status};
use leasehold_sim::backend::{Layout, backends};
use leasehold_sim::machine::{Machine, elapsed};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::Executor;
use leasehold_sim::stores::{STORES, StoreKind};
use leasehold_sim::{network, scripted};

use crate::claims::{nodes, on};

/// Long enough for every store to notice silence without any extra request.
const LIMIT: Duration = secs(25);
const QUORUM: &str = "redis-quorum";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Connections are reset, and new ones refused.
    Refused,
    /// Connections are reset, and new ones hang.
    Cut,
    /// Nothing is answered, and nothing closed.
    Silent,
}

const FAULTS: [Fault; 3] = [Fault::Refused, Fault::Cut, Fault::Silent];

impl Fault {
    fn strike(self, client: Machine, servers: &[Machine], span: Duration) {
        for &server in servers {
            match self {
                Self::Refused => network::take_down(server, span),
                Self::Cut => network::take_down(server, Duration::ZERO),
                Self::Silent => {}
            }
            if self != Self::Refused {
                network::cut(client, server, span);
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Waiter {
    Limited,
    ForStore,
    Retries,
    Reader,
    Set,
    SetWithRetries,
    LocalFirst,
}

const WAITERS: [Waiter; 7] = [
    Waiter::Limited,
    Waiter::ForStore,
    Waiter::Retries,
    Waiter::Reader,
    Waiter::Set,
    Waiter::SetWithRetries,
    Waiter::LocalFirst,
];

impl Waiter {
    /// Waits for the lock `a`, which stays held.
    async fn wait(self, locks: &Locks) -> Result<()> {
        let mutex = locks.mutex("a").max_wait(LIMIT);
        let retry = Retry::constant(LIMIT / 50).at_most(50);
        match self {
            Self::Reader if locks.guarantees().all_modes => mutex.mode(Mode::Shared).lock().await.map(drop),
            Self::Limited | Self::Reader => mutex.lock().await.map(drop),
            Self::ForStore => mutex.wait_for_store(true).lock().await.map(drop),
            Self::Retries => locks.mutex("a").retry(retry).lock().await.map(drop),
            Self::Set => locks.all(["a", "b"]).max_wait(LIMIT).lock().await.map(drop),
            Self::SetWithRetries => locks.all(["a", "b"]).retry(retry).lock().await.map(drop),
            Self::LocalFirst => {
                let mutex = mutex.fairness(Fairness::LocalFirst { max: 3 });
                // The second one never asks the store.
                let calls = [mutex.lock(), mutex.max_wait(LIMIT.saturating_sub(secs(1))).lock()];
                join_all(calls).await.remove(1).map(drop)
            }
        }
    }
}

pub(crate) fn servers() -> Vec<Machine> {
    backends().iter().flat_map(|backend| backend.servers()).collect()
}

/// Runs `script` in a new process. Another process holds the lock `a`, without renewals.
pub(crate) fn behind_holder(store: &'static StoreKind, script: impl AsyncFnOnce(Rc<Process>) + 'static) {
    scripted(async move {
        let layout = (store.start)();
        let holder = Process::start(layout.clone()).await;
        let _guard =
            holder.run(async |it| it.locks.mutex("a").ttl(secs(60)).renew(false).lock().await.unwrap()).await;
        Process::start(layout).await.run(async move |process| script(process).await).await;
    });
}

/// The error of `waiter`, if `fault` comes after `delay`.
async fn end_of(waiter: Waiter, process: &Rc<Process>, delay: Duration, fault: impl FnOnce()) -> Error {
    let waiting = process.run(async move |it| Box::pin(waiter.wait(&it.locks)).await);
    sleep(delay).await;
    fault();
    waiting.await.unwrap_err()
}

fn wait_ends_with_the_outage(store: &'static StoreKind) {
    for fault in FAULTS {
        for waiter in WAITERS {
            behind_holder(store, async move |process| {
                let began = elapsed();
                let error = end_of(waiter, &process, secs(1), || {
                    fault.strike(process.machine, &servers(), secs(100));
                })
                .await;
                assert!(error.is_transient() && !error.is_cut_short(), "{fault:?}, {waiter:?}: {error:?}");
                // A policy does not interrupt its last attempt.
                let has_policy = matches!(waiter, Waiter::Retries | Waiter::SetWithRetries);
                let latest = LIMIT + if has_policy { secs(6) } else { ms(500) };
                let took = elapsed().saturating_sub(began);
                assert!((LIMIT..latest).contains(&took), "{fault:?}, {waiter:?}: {took:?}");
            });
        }
    }
}

fn wait_stays_busy_after_a_passing_fault(store: &'static StoreKind) {
    type Strike = fn(Machine);
    let cases: [(&str, u64, Strike); 6] = [
        ("distant", 1, |client| {
            for it in servers() {
                network::set_distance(client, it, ms(200));
            }
        }),
        ("stalled at the end", 24, |client| Fault::Silent.strike(client, &servers(), ms(1500))),
        ("reset", 23, |client| Fault::Refused.strike(client, &servers(), Duration::ZERO)),
        ("forgotten by a firewall", 1, |client| {
            for it in servers() {
                network::silence(client, it);
            }
        }),
        ("refused for a while", 1, |client| Fault::Refused.strike(client, &servers(), secs(15))),
        ("cut for a while", 1, |client| Fault::Cut.strike(client, &servers(), secs(15))),
    ];
    for (case, delay, strike) in cases {
        for waiter in [Waiter::Limited, Waiter::Reader, Waiter::Set] {
            behind_holder(store, async move |process| {
                let error = end_of(waiter, &process, secs(delay), || strike(process.machine)).await;
                assert_eq!(error.kind(), ErrorKind::Busy, "{case}, {waiter:?}: {error:?}");
            });
        }
    }
}

fn holders_and_unlimited_waiters_outlast_it(store: &'static StoreKind) {
    for fault in FAULTS {
        for (span, is_tolerated) in [(secs(28), true), (secs(120), false)] {
            behind_holder(store, async move |process| {
                let guard = process.locks.mutex("b").ttl(secs(60)).lock().await.unwrap();
                let wait = |is_patient| {
                    process.run(async move |it| {
                        it.locks.mutex("a").wait_for_store(is_patient).lock().await.map(drop)
                    })
                };
                let (plain, patient) = (wait(false), wait(true));
                sleep(secs(1)).await;
                fault.strike(process.machine, &servers(), span);
                sleep(secs(25)).await;
                assert_eq!(guard.status(), Status::Unsure, "{fault:?}");
                let newcomer = wait(true);
                assert_eq!(
                    plain.await.map_err(|error| error.is_transient()),
                    if is_tolerated || store.name == "etcd" { Ok(()) } else { Err(true) },
                    "{fault:?}"
                );
                patient.await.unwrap();
                newcomer.await.unwrap();
                assert_eq!(
                    guard.status(),
                    if is_tolerated { Status::Held } else { Status::Lost },
                    "{fault:?}"
                );
            });
        }
    }
}

/// Reads for `span`, so that the process learns of the outage without sending a claim.
async fn keep_reading(locks: &Locks, span: Duration) {
    let until = elapsed() + span;
    while elapsed() < until {
        locks.show("b").await.unwrap_err();
        sleep(ms(100)).await;
    }
}

fn new_calls_fail_at_once_until_the_store_is_back(store: &'static StoreKind) {
    // A quorum always asks its nodes.
    let most = if store.name == QUORUM { secs(4) } else { ms(20) };
    for fault in FAULTS {
        behind_holder(store, async move |process| {
            let (locks, back) = (&process.locks, elapsed() + secs(60));
            fault.strike(process.machine, &servers(), secs(60));
            keep_reading(locks, secs(12)).await;
            for call in (0..4).cycle().take_while(|_| elapsed() + most < back) {
                let asked = elapsed();
                let error = match call {
                    0 => locks.mutex("b").wait_for_store(true).try_lock().await.none_if_busy().unwrap_err(),
                    1 => locks.mutex("b").lock_for(secs(9)).await.none_if_busy().unwrap_err(),
                    2 => locks.all(["b"]).lock().await.unwrap_err(),
                    _ => locks.mutex("b").lock().await.unwrap_err(),
                };
                assert_eq!(error.kind(), ErrorKind::Unavailable, "{fault:?}, call {call}: {error:?}");
                locks.clone().close().await;
                assert!(
                    elapsed() <= asked + most,
                    "{fault:?}, call {call} from {asked:?} to {:?}",
                    elapsed()
                );
                sleep(ms(300)).await;
            }
            while locks.mutex("b").try_lock().await.none_if_busy().is_err() {
                assert!(elapsed() < back + secs(2), "{fault:?}: no recovery");
                sleep(ms(100)).await;
            }
        });
    }
}

fn first_call_after_an_idle_period_really_tries(store: &'static StoreKind) {
    behind_holder(store, async move |process| {
        Fault::Silent.strike(process.machine, &servers(), secs(40));
        keep_reading(&process.locks, secs(15)).await;
        sleep(secs(30)).await;
        assert!(process.locks.mutex("b").try_lock().await.none_if_busy().unwrap().is_some());
    });
}

fn unsent_claim_needs_no_release(store: &'static StoreKind) {
    behind_holder(store, async move |process| {
        Fault::Silent.strike(process.machine, &servers(), secs(100));
        keep_reading(&process.locks, ms(2500)).await;
        let mutex = process.locks.mutex("b").wait_for_store(true);
        for end in join_all([(); 3].map(|()| mutex.lock_for(ms(200)).map(NoneIfBusy::none_if_busy))).await {
            assert_eq!(end.unwrap_err().kind(), ErrorKind::Unavailable);
        }
        let closing = elapsed();
        process.locks.clone().close().await;
        assert_eq!(elapsed(), closing);
    });
}

fn state_does_not_grow(store: &'static StoreKind) {
    behind_holder(store, async move |process| {
        Fault::Silent.strike(process.machine, &servers(), secs(1000));
        let mut sizes = Vec::new();
        for _ in 0..2 {
            for _ in 0..200 {
                let mutex = process.locks.mutex(format!("{:?}", elapsed()));
                mutex.lock_for(ms(100)).await.none_if_busy().unwrap_err();
                sleep(ms(200)).await;
            }
            // This includes every claim that the client remembers.
            sizes.push(format!("{:?}", process.store).matches("ClaimId").count());
        }
        assert!(sizes[0] > 0 && sizes[1] <= sizes[0], "{sizes:?}");
    });
}

pub(crate) fn kind(name: &str) -> &'static StoreKind {
    STORES.iter().find(|store| store.name == name.replace('_', "-")).unwrap()
}

macro_rules! table {
    ($($store:ident)*) => {
        $(mod $store {
            table! { @$store;
                #[ignore = "needs cpu-time"]
                wait_ends_with_the_outage
                #[ignore = "needs cpu-time"]
                wait_stays_busy_after_a_passing_fault
                #[ignore = "needs cpu-time"]
                holders_and_unlimited_waiters_outlast_it
                new_calls_fail_at_once_until_the_store_is_back
                first_call_after_an_idle_period_really_tries
                unsent_claim_needs_no_release
                state_does_not_grow
            }
        })*
    };
    (@$store:ident; $($(#[$attribute:meta])* $row:ident)*) => {
        $(#[test]
        $(#[$attribute])*
        fn $row() {
            super::$row(super::kind(stringify!($store)));
        })*
    };
}

table!(redis sentinel cluster redis_quorum redis_ring postgres etcd consul kubernetes);

#[test]
fn failed_minority_of_a_quorum_is_no_outage() {
    for fault in FAULTS {
        for node in 0..3 {
            behind_holder(kind(QUORUM), async move |process| {
                let strike = || fault.strike(process.machine, &backends()[node].servers(), secs(100));
                assert_eq!(end_of(Waiter::Limited, &process, secs(1), strike).await.kind(), ErrorKind::Busy);
                assert!(process.locks.mutex("b").try_lock().await.none_if_busy().unwrap().is_some());
            });
        }
    }
}

#[test]
fn dead_majority_of_a_quorum_is_an_outage_even_if_the_queue_node_survives() {
    for survivor in 0..3 {
        behind_holder(kind(QUORUM), async move |process| {
            let waiting = process.run(async |it| it.locks.mutex("a").lock_for(secs(4)).await.none_if_busy());
            sleep(secs(3)).await;
            let mut dead = servers();
            dead.remove(survivor);
            Fault::Refused.strike(process.machine, &dead, secs(100));
            assert!(waiting.await.unwrap_err().is_transient());
        });
    }
}

#[test]
fn silent_node_of_a_cluster_fails_only_its_own_names() {
    behind_holder(kind("cluster"), async |process| {
        Fault::Silent.strike(process.machine, &servers()[..1], secs(100));
        let mut failures = Vec::new();
        for _ in 0..10 {
            let tries =
                join_all((0..12).map(|at| {
                    process.locks.mutex(format!("n{at}")).try_lock().map(NoneIfBusy::none_if_busy)
                }))
                .await;
            failures.push(tries.iter().filter(|tried| tried.is_err()).count());
            drop(tries);
            sleep(ms(500)).await;
        }
        assert!(
            (1..12).contains(&failures[0]) && failures.iter().all(|it| *it == failures[0]),
            "{failures:?}"
        );
    });
}

#[test]
fn refused_withdrawal_is_an_outage_although_the_store_reports_none() {
    behind_holder(kind("memory"), async |process| {
        let strike = || network::script(servers()[0], [network::Fate::Refused]);
        let error = end_of(Waiter::Limited, &process, LIMIT.saturating_sub(ms(10)), strike).await;
        assert_eq!(error.kind(), ErrorKind::Unavailable);
    });
}

#[test]
fn connection_that_breaks_during_a_withdrawal_is_no_outage() {
    for store in ["consul", "kubernetes", "etcd"] {
        for waiter in [Waiter::Limited, Waiter::Reader] {
            behind_holder(kind(store), async move |process| {
                let strike = || network::script(servers()[0], [network::Fate::Lost]);
                let error = end_of(waiter, &process, LIMIT.saturating_sub(ms(10)), strike).await;
                assert_eq!(error.kind(), ErrorKind::Busy, "{store}, {waiter:?}: {error}");
            });
        }
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn busy_client_opens_a_quorums_node_that_has_hung_from_the_start() {
    scripted(async {
        let [living, dying, late] = nodes();
        on(Layout::Node(0), async move |_| {
            let (back_at, dying_server) = (elapsed() + secs(40), dying.machine);
            let [living, dying, late] =
                [living, dying, late].map(|it| Arc::new((*it).clone()) as Arc<dyn Store>);
            let open = move || -> Opening {
                let (late, is_back) = (late.clone(), elapsed() >= back_at);
                Box::pin(async move {
                    sleep(if is_back { ms(500) } else { secs(5) }).await;
                    is_back.then_some(late).ok_or_else(|| Error::new(ErrorKind::Unavailable, "timed out"))
                })
            };
            let sources =
                vec![NodeSource::over("a", living), NodeSource::over("b", dying), NodeSource::new("c", open)];
            let store = QuorumStore::connect(sources, Executor::Keeper.runtime()).await.unwrap();
            let locks = Locks::over(store).unwrap();
            network::take_down(dying_server, secs(1000));
            let call = async |number: u32| {
                sleep(ms(100) * number).await;
                locks.mutex(format!("n{number}")).try_lock().await.none_if_busy().is_ok()
            };
            let successes = join_all((0..500).map(call)).await;
            assert!(!successes[..350].contains(&true) && !successes[470..].contains(&false));
        })
        .await;
    });
}

#[test]
fn set_whose_last_try_has_no_time_reports_the_outage_before_it() {
    behind_holder(kind("memory"), async |process| {
        let guard = process.locks.mutex("b").lock().await.unwrap();
        let waiting = process.run(async |it| {
            it.locks.all(["b", "c"]).lock_for(secs(2)).await.none_if_busy().map(|it| it.is_some())
        });
        sleep(secs(1)).await;
        // The release, and two tries for the second lock.
        network::script(
            servers()[0],
            [network::Fate::Delivered, network::Fate::Refused, network::Fate::Slow(secs(5))],
        );
        drop(guard);
        assert!(!waiting.await.unwrap_err().is_cut_short());
    });
}

#[test]
fn timeout_of_a_short_ttl_is_no_outage_for_other_locks() {
    behind_holder(kind("redis"), async |process| {
        let stall = || {
            Fault::Silent.strike(process.machine, &servers(), ms(1500));
            drop(process.run(async |it| it.locks.mutex("b").ttl(secs(2)).try_lock().await.none_if_busy()));
        };
        assert_eq!(end_of(Waiter::Limited, &process, secs(24), stall).await.kind(), ErrorKind::Busy);
    });
}

#[test]
fn dropped_permit_does_not_use_up_the_limit_of_the_next_call() {
    behind_holder(kind("etcd"), async |process| {
        let permits = process.locks.semaphore("b", 100);
        let _keeps_the_lease = permits.acquire().await.unwrap();
        for server in servers() {
            network::set_distance(process.machine, server, ms(200));
        }
        let asked = elapsed();
        drop(permits.acquire().await.unwrap());
        let limit = elapsed().saturating_sub(asked) + ms(100);
        assert!(permits.acquire_for(limit).await.none_if_busy().unwrap().is_some());
    });
}
