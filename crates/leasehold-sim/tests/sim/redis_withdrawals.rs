//! Withdrawals on Redis that cross a hand-off, a cancellation or a failover.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Claim, Held, Withdrawal};
use leasehold::{Fairness, NoneIfBusy, Released, Status};
use leasehold_sim::backend::{Backend, add};
use leasehold_sim::network::Direction::{Down, Up};
use leasehold_sim::network::{self, connections};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted_with_grace;
use leasehold_sim::stores::redis::{Cluster, Redis, Sentinel, recording};

use crate::claims::{claim, take};
use crate::setup::{enqueue, holders, on_one};

const TTL: Duration = secs(10);
const LIMIT: Duration = secs(1);
/// By then, a waiter has replaced a silent connection.
const RECONNECT: Duration = secs(7);

/// A waiter, behind a holder in another process.
struct Contest {
    other: Rc<Process>,
    holder: Held,
    claim: Claim,
    waiter: Held,
}

impl Contest {
    async fn start(process: &Process) -> Self {
        let other = Process::start(process.layout.clone()).await;
        let holder = take(&*other.store, &claim("a", TTL)).await;
        let [first, claim] = [(); 2].map(|()| claim("a", TTL).with_queue(true));
        // The first withdrawal loads its script.
        let first = Held::queued(&first, enqueue(&*process.store, &first).await.session);
        assert_eq!(process.store.withdraw(&first).await.unwrap(), Withdrawal::Left);
        let waiter = Held::queued(&claim, enqueue(&*process.store, &claim).await.session);
        Self { other, holder, claim, waiter }
    }

    async fn hand_off(&self) {
        assert_eq!(self.other.store.release(&self.holder).await.unwrap(), Released::Released);
    }
}

#[test]
fn late_withdrawal_does_not_free_the_lock_of_a_guard() {
    on_one(Redis::start, async |redis, process| {
        let contest = Contest::start(&process).await;
        process.store.release(&contest.waiter).await.unwrap();
        let command = connections(process.machine)[0];
        let cross = async {
            sleep(ms(900)).await;
            command.hold(Up);
            sleep(ms(130)).await;
            contest.hand_off().await;
        };
        let (guard, ()) =
            join(process.locks.mutex("a").lock_for(secs(1)).map(NoneIfBusy::none_if_busy), cross).await;
        let guard = guard.unwrap().expect("the message suffices");
        command.open(Up);
        sleep(ms(100)).await;
        assert_eq!((holders(&*redis, guard.name()), guard.status()), (vec![guard.claim_id()], Status::Held));
    });
}

#[test]
fn lease_of_an_unread_message_ends_before_the_server_frees_the_lock() {
    on_one(Redis::start, async |redis, process| {
        let contest = Contest::start(&process).await;
        contest.hand_off().await;
        sleep(secs(2)).await;
        let called = now();
        let reply = process.store.withdraw(&contest.waiter).await;
        let Ok(Withdrawal::Granted(grant)) = reply else { panic!("{reply:?}") };
        assert!(
            process.machine.true_time(called.plus(grant.ttl)) <= redis.holds(&contest.claim.name)[0].until
        );
    });
}

#[test]
fn message_that_follows_the_reply_does_not_get_the_grant_released() {
    on_one(Cluster::start, async |cluster, process| {
        let before = connections(process.machine).len();
        let contest = Contest::start(&process).await;
        let listener = connections(process.machine)[before];
        listener.hold(Down);
        contest.hand_off().await;
        let reply = process.store.withdraw(&contest.waiter).await;
        assert!(matches!(reply, Ok(Withdrawal::Granted(_))), "{reply:?}");
        listener.open(Down);
        sleep(secs(5)).await;
        assert_eq!(holders(&*cluster, &contest.claim.name), [contest.claim.id]);
    });
}

#[test]
fn release_after_a_cancelled_withdrawal_leaves_nothing() {
    for (direction, is_granted) in [(Up, false), (Down, false), (Down, true)] {
        on_one(Redis::start, async move |redis, process| {
            let contest = Contest::start(&process).await;
            let command = connections(process.machine)[0];
            command.hold(direction);
            if is_granted {
                contest.hand_off().await;
            }
            assert!(timeout_at(now().plus(ms(100)), process.store.withdraw(&contest.waiter)).await.is_none());
            command.open(direction);
            process.store.release(&contest.waiter).await.unwrap();
            assert!(!holders(&*redis, &contest.claim.name).contains(&contest.claim.id));
            assert_eq!(redis.waiters(&contest.claim.name), []);
        });
    }
}

#[test]
fn waiter_that_has_left_does_not_keep_a_lock_that_a_failover_brings_back() {
    on_one(Sentinel::start, async |sentinel, process| {
        let contest = Contest::start(&process).await;
        network::silence(process.machine, sentinel.shard.master().machine);
        contest.hand_off().await;
        sleep(ms(100)).await;
        // The replicas have the grant, and miss its end.
        sentinel.shard.stall_replication();
        contest.other.store.release(&contest.waiter).await.unwrap();
        sleep(RECONNECT).await;
        assert_eq!(process.store.withdraw(&contest.waiter).await.unwrap(), Withdrawal::Left);
        sentinel.promote(1);
        sentinel.demote();
        assert_eq!(holders(&*sentinel, &contest.claim.name), [contest.claim.id]);
        network::crash(contest.other.machine);
        sentinel.announce();
        sleep(secs(1)).await;
        assert_eq!(holders(&*sentinel, &contest.claim.name), []);
    });
}

/// Runs `script` once the first grace is over.
fn after_grace<B: Backend + 'static>(
    start: fn() -> Rc<B>,
    script: impl AsyncFnOnce(Rc<B>, Rc<Process>) + 'static,
) {
    scripted_with_grace(TTL, async move {
        let backend = start();
        let process = Process::start(add(backend.clone())).await;
        sleep(TTL + secs(1)).await;
        process.run(async move |process| script(backend, process).await).await;
    });
}

#[test]
fn withdrawal_reports_no_grant_during_the_grace() {
    after_grace(Redis::start, async |redis, process| {
        let contest = Contest::start(&process).await;
        network::silence(process.machine, redis.0.machine);
        contest.hand_off().await;
        redis.restart_from(redis.snapshot(), Duration::ZERO);
        sleep(RECONNECT).await;
        assert_eq!(holders(&*redis, &contest.claim.name), [contest.claim.id]);
        let reply = process.store.withdraw(&contest.waiter).await;
        assert!(reply.as_ref().is_err_and(|error| error.grace_left().is_some()), "{reply:?}");
    });
}

#[test]
fn withdrawal_reports_only_a_grant_that_the_replicas_have() {
    let start = || {
        let sentinel = Sentinel::start();
        sentinel.awaits_replicas.set(true);
        sentinel
    };
    for is_cut in [false, true] {
        after_grace(start, async move |sentinel, process| {
            let contest = Contest::start(&process).await;
            if is_cut {
                network::cut(sentinel.shard.master().machine, sentinel.shard.servers[1].machine, TTL);
            }
            contest.hand_off().await;
            let reply = process.store.withdraw(&contest.waiter).await;
            assert_eq!(matches!(reply, Ok(Withdrawal::Granted(_))), !is_cut, "{reply:?}");
        });
    }
}

#[test]
fn many_waiters_withdraw_in_batches_and_within_their_overtime() {
    let calls = recording::record(|| {
        on_one(Redis::start, async |redis, process| {
            let holder = take(&*process.store, &claim("a", TTL)).await;
            let time_out = async |number: u64| {
                let (began, limit) = (now(), ms(1000 + 4 * number));
                assert!(process.locks.mutex("a").lock_for(limit).await.none_if_busy().unwrap().is_none());
                assert!((limit..limit + ms(30)).contains(&now().since(began)));
            };
            join_all((0..61).map(time_out)).await;
            assert_eq!(redis.waiters(&holder.name), []);
        });
    });
    // The last 31 are too few.
    let withdrawals = calls.iter().filter(|call| call.name == "withdraw").count();
    assert!((31..=40).contains(&withdrawals), "{withdrawals}");
}

#[test]
fn many_waiters_time_out_in_cohorts_while_their_queue_moves() {
    let calls = recording::record(|| {
        on_one(Redis::start, async |redis, process| {
            let holder = take(&*process.store, &claim("a", TTL)).await;
            // With a short TTL, the waiters often learn their new positions.
            let mutex = process.locks.mutex("a").ttl(ms(500));
            let time_out = async |number: u64| {
                let (began, limit) = (now(), ms(1000 + 4 * number));
                assert!(mutex.lock_for(limit).await.none_if_busy().unwrap().is_none());
                assert!((limit..limit + ms(26)).contains(&now().since(began)), "{number}");
            };
            join_all((0..200).map(time_out)).await;
            assert_eq!(redis.waiters(&holder.name), []);
        });
    });
    // One for each of the first and the last 31, and between them one for every 20 ms.
    let withdrawals = calls.iter().filter(|call| call.name == "withdraw").count();
    assert!((70..=100).contains(&withdrawals), "{withdrawals}");
}

/// Lets waiters with these limits time out, and requires room for a newcomer with `max_queue` just after `LIMIT`.
fn newcomer_is_queued_behind(limits: Vec<Duration>, max_queue: u32) {
    on_one(Redis::start, async move |_, process| {
        take(&*process.store, &claim("a", TTL)).await;
        let other = Process::start(process.layout.clone()).await;
        let mutex = process.locks.mutex("a");
        let many =
            join_all(limits.into_iter().map(|limit| mutex.lock_for(limit).map(NoneIfBusy::none_if_busy)));
        let newcomer = async {
            sleep(LIMIT + ms(8)).await;
            other.locks.mutex("a").max_queue(max_queue).lock_for(ms(50)).await.none_if_busy()
        };
        let (replies, reply) = join(many, newcomer).await;
        assert!(replies.iter().all(|reply| matches!(reply, Ok(None))));
        assert!(matches!(reply, Ok(None)), "{reply:?}");
    });
}

#[test]
fn full_cohort_leaves_the_queue_at_its_limit() {
    newcomer_is_queued_behind(vec![LIMIT; 100], 10);
    newcomer_is_queued_behind((0..100).map(|number| LIMIT.saturating_sub(ms(number) / 100)).collect(), 10);
}

#[test]
fn last_of_many_waiters_leaves_the_queue_at_its_limit() {
    newcomer_is_queued_behind([vec![LIMIT / 2; 80], vec![LIMIT]].concat(), 1);
}

#[test]
fn at_most_nine_of_many_waiters_outstay_their_limit() {
    // The first 31 have joined too few others, and so wake alone.
    let nine_of = |count: usize| [vec![LIMIT; 9], vec![LIMIT * 2; count - 9]].concat();
    newcomer_is_queued_behind([nine_of(31), nine_of(49)].concat(), 22 + 40 + 10);
}

#[test]
fn waiting_for_a_cohort_is_part_of_the_overtime() {
    on_one(Redis::start, async |_, process| {
        take(&*process.store, &claim("a", TTL)).await;
        let time_out = async |number: u64| {
            let (began, limit) = (now(), LIMIT + ms(4 * number));
            assert!(process.locks.mutex("a").lock_for(limit).await.none_if_busy().unwrap().is_none());
            assert!((limit + ms(100)..limit + ms(102)).contains(&now().since(began)), "{number}");
        };
        let withhold_replies = async {
            sleep(ms(900)).await;
            for gate in connections(process.machine) {
                gate.hold(Down);
            }
        };
        join(join_all((0..100).map(time_out)), withhold_replies).await;
    });
}

#[test]
fn waiter_takes_a_hand_off_while_it_waits_for_its_cohort() {
    on_one(Redis::start, async |redis, process| {
        let other = Process::start(process.layout.clone()).await;
        let holder = take(&*other.store, &claim("a", TTL)).await;
        let mutex = process.locks.mutex("a");
        let limits = [vec![LIMIT / 2; 40], vec![LIMIT], vec![LIMIT * 2; 40]].concat();
        let release = async {
            sleep(LIMIT + ms(5)).await;
            other.store.release(&holder).await.unwrap();
        };
        let (replies, ()) = join(
            join_all(limits.into_iter().map(|limit| mutex.lock_for(limit).map(NoneIfBusy::none_if_busy))),
            release,
        )
        .await;
        let Ok(Some(guard)) = &replies[40] else { panic!("{:?}", replies[40]) };
        assert_eq!(holders(&*redis, guard.name()), [guard.claim_id()]);
    });
}

#[test]
fn new_position_of_a_waiter_that_waits_for_its_cohort_does_not_extend_its_overtime() {
    on_one(Redis::start, async |_, process| {
        take(&*process.store, &claim("a", TTL)).await;
        // The waiters are refreshed every 200 ms, and so once while the replies are withheld.
        let (mutex, began) = (process.locks.mutex("a").ttl(ms(600)), now());
        let wait = async |limit: Duration| {
            drop(mutex.lock_for(limit).await.none_if_busy());
            now().since(began)
        };
        let limits = [vec![ms(900); 40], vec![ms(1080)], vec![ms(1300); 40]].concat();
        let deliver_late = async {
            sleep(ms(950)).await;
            let command = connections(process.machine)[0];
            command.hold(Down);
            sleep(ms(140)).await;
            command.hold(Up);
            command.open(Down);
        };
        let (waits, ()) = join(join_all(limits.into_iter().map(wait)), deliver_late).await;
        assert!((ms(1180)..ms(1182)).contains(&waits[40]), "{:?}", waits[40]);
    });
}

#[test]
fn replicas_confirm_a_late_hand_off_to_many_waiters_in_one_round_trip() {
    let start = || {
        let sentinel = Sentinel::start();
        sentinel.awaits_replicas.set(true);
        sentinel
    };
    after_grace(start, async |sentinel, process| {
        let other = Process::start(process.layout.clone()).await;
        let holder = take(&*other.store, &claim("a", TTL)).await;
        network::set_distance(process.machine, sentinel.shard.master().machine, ms(10));
        let (mutex, began) = (process.locks.mutex("a").ttl(TTL), now());
        let limits = [vec![secs(3); 40], vec![secs(4)], vec![secs(5); 70]].concat();
        let wait = async |(number, limit): (u64, Duration)| {
            // Each of the first claims has its reply before the next is sent.
            sleep(ms(50 * number.min(41))).await;
            (mutex.lock_for(began.plus(limit).since(now())).await.none_if_busy(), now().since(began))
        };
        let release = async {
            sleep(ms(3995)).await;
            other.store.release(&holder).await.unwrap();
        };
        let (replies, ()) = join(join_all((0..).zip(limits).map(wait)), release).await;
        assert!(matches!(replies[40], (Ok(Some(_)), waited) if waited < ms(4040)), "{:?}", replies[40]);
    });
}

#[test]
fn grace_that_refuses_a_withdrawal_is_reported_by_local_waiters() {
    scripted_with_grace(TTL, async {
        let redis = Redis::start();
        let process = Process::start(add(redis.clone())).await;
        sleep(TTL + secs(1)).await;
        let script = process.run(async move |it| {
            let plain = it.locks.mutex("a").ttl(TTL);
            let local = it.locks.mutex("b").ttl(TTL).fairness(Fairness::LocalFirst { max: 3 });
            let _guards = (plain.lock().await.unwrap(), local.lock().await.unwrap());
            let flush = async {
                sleep(LIMIT.saturating_sub(ms(5))).await;
                redis.flush();
            };
            assert!(
                join(plain.lock_for(LIMIT).map(NoneIfBusy::none_if_busy), flush)
                    .await
                    .0
                    .unwrap_err()
                    .grace_left()
                    .is_some()
            );
            assert!(local.lock_for(ms(1)).await.none_if_busy().unwrap_err().grace_left().is_some());
        });
        script.await;
    });
}
