//! The default grace period on Redis: when a server has one, and how holders get their locks back.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join;
use leasehold::admin::Broken;
use leasehold::clock::host::Branch;
use leasehold::clock::{claim_id, now, sleep, timeout_at};
use leasehold::store::{Acquired, Claim, Held, Name};
use leasehold::{ErrorKind, FencingToken, Guard, Loss, Mode, NoneIfBusy, Status};
use leasehold_sim::backend::{Backend, Layout, add};
use leasehold_sim::machine::elapsed;
use leasehold_sim::network;
use leasehold_sim::plan::{Feature, Plan, Setting};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::redis::{Cluster, Redis, Sentinel, Snapshot, slot_of};
use leasehold_sim::{plan_of, scripted, scripted_by, simulate};

use crate::setup::{enqueue, holders};

/// The period of a remote server that has restarted.
pub(crate) const PERIOD: Duration = secs(3);
const FOREVER: Duration = secs(3600);

pub(crate) fn name() -> Name {
    Name::new("a").unwrap()
}

fn claim() -> Claim {
    Claim::new(name(), claim_id(), secs(60)).with_queue(true)
}

/// Runs a script whose servers are on other hosts.
pub(crate) fn remotely(script: impl Future<Output = ()> + 'static) {
    scripted_by(Plan { is_local: false, ..Plan::faultless() }, script);
}

/// Starts a process that has used its store.
pub(crate) async fn active(layout: Layout) -> Rc<Process> {
    let process = Process::start(layout).await;
    process.run(async |it| it.locks.mutex("a").lock().await.unwrap().unlock().await.unwrap()).await;
    process
}

/// Runs `script` in an active client of a remote server.
pub(crate) fn on_redis(script: impl AsyncFnOnce(Rc<Redis>, Rc<Process>) + 'static) {
    remotely(async {
        let redis = Redis::start();
        active(add(redis.clone())).await.run(async move |process| script(redis, process).await).await;
    });
}

/// Returns when the clients have seen their connections close.
pub(crate) async fn restart_empty(redis: &Redis) {
    redis.restart_from(Snapshot::default(), Duration::ZERO);
    sleep(ms(5)).await;
}

/// The rest of the period that refuses a claim of this process, or zero.
pub(crate) async fn grace_left(process: &Rc<Process>) -> Duration {
    let asking = process.run(async |process| {
        let claim = Claim::new(Name::new("b").unwrap(), claim_id(), secs(60));
        let left = process.store.acquire(&claim).await.err().map(|error| error.grace_left().unwrap());
        process.store.release(&Held::unanswered(&claim)).await.unwrap();
        left.unwrap_or_default()
    });
    asking.await
}

async fn assert_period(process: &Rc<Process>, length: Duration) {
    let left = grace_left(process).await;
    assert!(left.abs_diff(length) < ms(200), "{left:?}");
    sleep(left + ms(10)).await;
    assert_eq!(grace_left(process).await, Duration::ZERO);
}

async fn hold(process: &Rc<Process>, mode: Mode) -> Guard {
    process.run(async move |it| it.locks.mutex("a").mode(mode).lock().await.unwrap()).await
}

pub(crate) async fn finish(process: &Rc<Process>, guard: Guard) {
    process.run(async |_| guard.unlock().await.unwrap()).await;
}

pub(crate) async fn is_removed(process: &Rc<Process>, guard: Guard) -> bool {
    process.run(async move |_| guard.status() == Status::Lost && guard.lost().await == Loss::Removed).await
}

/// How long it takes until the server has a holder again.
async fn time_to_return(backend: &dyn Backend) -> Duration {
    let began = elapsed();
    while backend.holds(&name()).is_empty() && elapsed() < began + secs(30) {
        sleep(ms(10)).await;
    }
    elapsed().saturating_sub(began)
}

#[test]
#[ignore = "needs cpu-time"]
fn seeds_reclaim_in_the_default_period() {
    for store in STORES.iter().filter(|it| ["redis", "postgres"].contains(&it.name)) {
        let mut likely = (0..3000).filter(|seed| {
            let plan = plan_of(store, *seed);
            plan.has(Feature::Periods)
                && plan.fault == 0.0
                && plan.ttl >= secs(10)
                && !plan.has(Feature::Idle)
        });
        assert!(likely.any(|seed| {
            let report = simulate(store, seed);
            assert_eq!(report.failure, None, "scripts/simulate --store {} --from {seed} --trace", store.name);
            report.default_reclaims > 0 && report.branches.contains_key(&Branch::Reclaim)
        }));
    }
}

#[test]
fn rival_that_is_first_at_a_restarted_server_does_not_get_a_held_lock() {
    on_redis(async |redis, rival| {
        let holder = Process::start(rival.layout.clone()).await;
        let guard = hold(&holder, Mode::Exclusive).await;
        holder.machine.pause(secs(2));
        restart_empty(&redis).await;
        assert!(rival.locks.mutex("a").lock_for(PERIOD * 3).await.none_if_busy().unwrap().is_none());
        assert_eq!(holders(&*redis, &name()), [guard.claim_id()]);
    });
}

#[test]
fn holder_that_misses_the_period_does_not_reclaim() {
    on_redis(async |redis, rival| {
        let holder = Process::start(rival.layout.clone()).await;
        let guard = hold(&holder, Mode::Exclusive).await;
        holder.machine.pause(PERIOD * 2);
        restart_empty(&redis).await;
        assert_period(&rival, PERIOD).await;
        sleep(PERIOD * 2).await;
        assert!(is_removed(&holder, guard).await);
    });
}

/// The checks fail any request that could grant a lock.
#[test]
fn waiter_is_neither_refreshed_nor_withdrawn_during_the_period() {
    on_redis(async |redis, process| {
        let (_guard, waiter) = (hold(&process, Mode::Exclusive).await, claim());
        let ticket = enqueue(&*process.store, &waiter).await;
        redis.restart_from(redis.snapshot(), Duration::ZERO);
        let waiting = process.store.wait_for_grant(&ticket);
        timeout_at(now().plus(PERIOD / 2), waiting).await;
        let error = process.store.withdraw(&Held::queued(&waiter, ticket.session)).await.unwrap_err();
        assert!(error.grace_left().is_some(), "{error}");
    });
}

#[test]
fn lock_is_not_revoked_during_the_period() {
    on_redis(async |redis, process| {
        let holder = claim();
        let Ok(Acquired::Granted(grant)) = process.store.acquire(&holder).await else { panic!("it is free") };
        redis.restart_from(redis.snapshot(), Duration::ZERO);
        sleep(ms(5)).await;
        let error = process.store.revoke(&Held::new(&holder, &grant), &claim()).await.unwrap_err();
        assert!(error.grace_left().is_some(), "{error}");
    });
}

#[test]
fn lock_that_is_yet_to_be_reclaimed_is_not_called_free() {
    on_redis(async |redis, operator| {
        let holder = Process::start(operator.layout.clone()).await;
        let _guard = std::mem::ManuallyDrop::new(hold(&holder, Mode::Exclusive).await);
        holder.machine.pause(secs(2));
        restart_empty(&redis).await;
        let broken =
            operator.locks.break_lock("a", FencingToken::new(1), "hangs", Duration::ZERO).await.unwrap();
        assert!(matches!(broken, Broken::HolderChanged(_)), "{broken:?}");
    });
}

#[test]
fn connection_asks_only_once() {
    on_redis(async |redis, process| {
        restart_empty(&redis).await;
        assert_period(&process, PERIOD).await;
        let before = redis.0.commands.get();
        for _ in 0..10 {
            grace_left(&process).await;
        }
        // A claim and a release each, and a few to open a direct socket.
        assert!(redis.0.commands.get() - before < 26, "{}", redis.0.commands.get() - before);
    });
}

#[test]
fn connection_asks_again_when_the_sentinels_name_its_server_again() {
    scripted(async {
        let group = Sentinel::start();
        let process = active(add(group.clone())).await;
        for number in [1, 0] {
            group.promote(number);
            group.demote();
        }
        group.announce();
        // Only the next question shows the new epoch.
        sleep(secs(30)).await;
        grace_left(&process).await;
        sleep(ms(100)).await;
        assert!(grace_left(&process).await > secs(5));
    });
}

#[test]
fn each_start_of_a_server_has_one_period() {
    for (is_local, when_new) in [(true, secs(1)), (false, PERIOD)] {
        scripted_by(Plan { is_local, has_new_servers: true, ..Plan::faultless() }, async move {
            let redis = Redis::start();
            let process = Process::start(add(redis.clone())).await;
            assert_period(&process, when_new).await;
            sleep(PERIOD * 3).await;
            network::take_down(redis.0.machine, Duration::ZERO);
            sleep(ms(5)).await;
            assert_eq!(grace_left(&process).await, Duration::ZERO);
            redis.restart_from(redis.snapshot(), Duration::ZERO);
            sleep(ms(5)).await;
            assert_period(&process, PERIOD).await;
        });
    }
}

#[test]
fn each_promotion_of_one_process_has_a_period() {
    scripted(async {
        let group = Sentinel::start();
        let layout = add(group.clone());
        for number in [1, 0, 1] {
            group.promote(number);
            group.demote();
            group.announce();
            // Nobody sees the first server while it is the master again, so the record remains.
            if number == 1 {
                assert_period(&Process::start(layout.clone()).await, secs(6)).await;
            }
        }
    });
}

#[test]
fn flush_causes_a_period_only_together_with_that_of_the_scripts() {
    on_redis(async |redis, process| {
        restart_empty(&redis).await;
        assert_period(&process, PERIOD).await;
        redis.flush();
        assert_eq!(grace_left(&Process::start(process.layout.clone()).await).await, Duration::ZERO);
        redis.0.flush_scripts();
        redis.flush();
        assert_period(&Process::start(process.layout.clone()).await, PERIOD).await;
    });
}

#[test]
fn holder_is_back_a_quarter_of_a_second_after_its_server() {
    for outage in (0..6).map(|step| secs(5) + ms(170) * step) {
        on_redis(async move |redis, process| {
            let _guard = hold(&process, Mode::Exclusive).await;
            redis.restart_from(Snapshot::default(), outage);
            sleep(outage).await;
            let took = time_to_return(&*redis).await;
            assert!(took < ms(350), "{took:?}");
        });
    }
}

#[test]
fn holder_whose_dials_hang_is_back_half_a_second_after_its_server() {
    for outage in (0..6).map(|step| secs(3) + ms(370) * step) {
        on_redis(async move |redis, process| {
            let _guard = hold(&process, Mode::Exclusive).await;
            redis.restart_from(Snapshot::default(), Duration::ZERO);
            // A dial that begins during the partition hangs for all of its announced time.
            network::cut(process.machine, redis.0.machine, FOREVER);
            sleep(outage).await;
            network::cut(process.machine, redis.0.machine, Duration::ZERO);
            let took = time_to_return(&*redis).await;
            assert!(took < ms(800), "{took:?}");
        });
    }
}

#[test]
fn holder_with_a_long_ttl_notices_a_silent_server() {
    on_redis(async |redis, process| {
        let _guard = process.locks.mutex("a").ttl(secs(600)).lock().await.unwrap();
        sleep(secs(10)).await;
        network::silence(process.machine, redis.0.machine);
        restart_empty(&redis).await;
        let took = time_to_return(&*redis).await;
        assert!(took < ms(5500), "{took:?}");
    });
}

#[test]
fn holder_notices_a_silent_server_however_it_extends_its_lock() {
    let cases = [
        // Whether it is renewed, its TTL, its extension, and the seconds before each of those.
        (false, secs(30), secs(30), &[20, 20][..]),
        (false, secs(30), secs(30), &[0]),
        (false, secs(3600), secs(5), &[0]),
        (true, secs(3600), secs(31), &[2]),
    ];
    for (is_renewed, ttl, extension, pauses) in cases {
        on_redis(async move |redis, process| {
            let guard = process.locks.mutex("a").ttl(ttl).renew(is_renewed).lock().await.unwrap();
            for pause in pauses {
                sleep(secs(*pause)).await;
                guard.extend(extension).await.unwrap();
            }
            sleep(if is_renewed { secs(40) } else { secs(15) }).await;
            network::silence(process.machine, redis.0.machine);
            restart_empty(&redis).await;
            let took = time_to_return(&*redis).await;
            assert!(took < ms(5500), "{took:?} with a TTL of {ttl:?}, extended after {pauses:?}");
        });
    }
}

#[test]
fn guard_without_renewal_reclaims_only_the_rest_of_its_lease() {
    on_redis(async |redis, process| {
        let guard = process.locks.mutex("a").ttl(secs(9)).renew(false).lock().await.unwrap();
        let end = redis.holds(&name())[0].until;
        sleep(secs(4)).await;
        restart_empty(&redis).await;
        sleep(secs(1)).await;
        assert_eq!((guard.status(), holders(&*redis, &name())), (Status::Held, vec![guard.claim_id()]));
        assert!(redis.holds(&name())[0].until.abs_diff(end) < ms(200));
    });
}

#[test]
fn reclaim_restores_the_rest_of_an_extended_lease() {
    on_redis(async |redis, process| {
        let guard = process.locks.mutex("a").ttl(secs(30)).lock().await.unwrap();
        guard.extend(secs(600)).await.unwrap();
        let end = redis.holds(&name())[0].until;
        sleep(secs(10)).await;
        restart_empty(&redis).await;
        sleep(secs(1)).await;
        // The guard leaves a hundredth of its lease for clock drift.
        let restored = redis.holds(&name())[0].until;
        assert!((end.saturating_sub(secs(7))..end).contains(&restored), "{restored:?}");
        assert!(guard.remaining() > secs(570), "{:?}", guard.remaining());
    });
}

#[test]
fn reclaim_restores_an_extension_that_the_snapshot_lacks() {
    for renew in [false, true] {
        on_redis(async move |redis, process| {
            let guard = process.locks.mutex("a").ttl(secs(30)).renew(renew).lock().await.unwrap();
            let snapshot = redis.snapshot();
            guard.extend(secs(600)).await.unwrap();
            redis.restart_from(snapshot, Duration::ZERO);
            sleep(secs(1)).await;
            assert!(redis.holds(&name())[0].until > secs(570) && guard.remaining() > secs(570));
        });
    }
}

#[test]
fn grant_that_is_accepted_after_a_restart_is_reclaimed_at_once() {
    for is_renewed in [true, false] {
        on_redis(async move |redis, process| {
            let mut call = Box::pin(process.locks.mutex("a").ttl(secs(9)).renew(is_renewed).lock());
            // The last poll comes before the reply.
            while redis.holds(&name()).is_empty() {
                assert!((&mut call).now_or_never().is_none());
                sleep(Duration::from_micros(50)).await;
            }
            sleep(ms(10)).await;
            restart_empty(&redis).await;
            sleep(ms(200)).await;
            let _guard = call.await.unwrap();
            let took = time_to_return(&*redis).await;
            assert!(took < ms(100), "{took:?}");
        });
    }
}

#[test]
fn batch_of_reclaims_skips_a_lock_that_was_handed_over_meanwhile() {
    remotely(async {
        let nodes = [(); 3].map(|()| Redis::start());
        let process = active(Layout::Quorum(nodes.iter().map(|node| add(node.clone())).collect())).await;
        let script = process.run(async move |process| {
            let handed = process.locks.mutex("a").lock().await.unwrap();
            let kept = process.locks.mutex("b").lock().await.unwrap();
            sleep(ms(20)).await;
            // The renewal that finds both locks missing is answered after the hand-over.
            network::set_distance(process.machine, nodes[0].0.machine, ms(40));
            restart_empty(&nodes[0]).await;
            sleep(ms(50)).await;
            handed.hand_over().await.unwrap();
            sleep(secs(2)).await;
            assert_eq!(nodes[0].holds(kept.name()).len(), 1);
            assert_eq!(nodes[0].holds(&name()), []);
        });
        script.await;
    });
}

#[test]
fn holder_that_needs_a_node_of_a_quorum_does_not_wait_for_its_probe() {
    for outage in (0..6).map(|step| secs(2) + ms(170) * step) {
        remotely(async move {
            let nodes = [(); 3].map(|()| Redis::start());
            let process = active(Layout::Quorum(nodes.iter().map(|node| add(node.clone())).collect())).await;
            let script = process.run(async move |process| {
                // The last node is in service, but has another holder.
                let other = Process::start(add(nodes[2].clone())).await;
                let _other = hold(&other, Mode::Exclusive).await;
                let _guard = hold(&process, Mode::Exclusive).await;
                sleep(secs(2)).await;
                nodes[0].restart_from(Snapshot::default(), outage);
                sleep(outage).await;
                let took = time_to_return(&*nodes[0]).await;
                assert!(took < ms(400), "{took:?}");
            });
            script.await;
        });
    }
}

/// Restarts a server under a holder. Before that holder is back, clients with `grace=off` take `rivals` holds in the
/// same mode, and keep `kept` of them. Returns whether it has lost its lock.
fn is_refused(mode: Mode, rivals: usize, kept: usize) -> bool {
    let outcome = Rc::new(std::cell::Cell::new(false));
    let result = outcome.clone();
    on_redis(async move |redis, holder| {
        let rival = Process::start_with(holder.layout.clone(), Setting::Off).await;
        let (guard, mut guards) = (hold(&holder, mode).await, Vec::new());
        network::cut(holder.machine, redis.0.machine, secs(1));
        restart_empty(&redis).await;
        for _ in 0..rivals {
            guards.push(hold(&rival, mode).await);
        }
        for guard in guards.split_off(kept) {
            finish(&rival, guard).await;
        }
        sleep(secs(2)).await;
        let all = holders(&*redis, &name());
        assert!(guards.iter().all(|guard| all.contains(&guard.claim_id())));
        let is_back = all.contains(&guard.claim_id());
        assert_ne!(is_back, is_removed(&holder, guard).await);
        outcome.set(!is_back);
    });
    result.get()
}

#[test]
fn reclaim_is_refused_if_a_later_token_conflicts() {
    assert!(is_refused(Mode::Exclusive, 1, 1));
    assert!(!is_refused(Mode::Shared, 1, 1));
}

#[test]
fn reclaim_is_refused_if_the_group_is_full() {
    let permit = Mode::Permit { count: 1, of: 2 };
    assert!(is_refused(permit, 2, 2));
    assert!(!is_refused(permit, 1, 1));
}

#[test]
fn reclaim_is_refused_if_a_later_holder_has_finished() {
    assert!(is_refused(Mode::Shared, 1, 0));
    assert!(is_refused(Mode::Exclusive, 1, 0));
    assert!(!is_refused(Mode::Exclusive, 0, 0));
}

#[test]
fn new_client_without_info_is_refused() {
    scripted_by(Plan { has_new_servers: true, ..Plan::faultless() }, async {
        let redis = Redis::start();
        redis.0.forbid_info();
        let process = Process::start(add(redis.clone())).await;
        assert!(!process.store.guarantees().default_grace);
        let refused = process.run(async |process| process.store.acquire(&claim()).await.unwrap_err()).await;
        assert!(refused.kind() == ErrorKind::Rejected && refused.to_string().contains("+info"), "{refused}");
    });
}

#[test]
fn active_client_that_reconnects_without_info_keeps_getting_locks() {
    on_redis(async |redis, process| {
        redis.0.forbid_info();
        restart_empty(&redis).await;
        assert_eq!(grace_left(&process).await, Duration::ZERO);
    });
}

#[test]
fn refusal_names_the_reason_the_length_and_the_switch() {
    on_redis(async |redis, process| {
        assert!(process.store.guarantees().default_grace);
        redis.restart_from(redis.snapshot(), Duration::ZERO);
        sleep(ms(5)).await;
        let text = process.store.acquire(&claim()).await.unwrap_err().to_string();
        assert!(["store has restarted", "3s", "grace=off"].iter().all(|it| text.contains(it)), "{text}");
    });
}

#[test]
fn holder_keeps_its_lock_if_a_lagging_replica_replaces_a_frozen_master() {
    scripted(async {
        let cluster = Cluster::start();
        let (home, layout) = (cluster.shard_of(slot_of(b"a")), add(cluster.clone()));
        let holder = active(layout.clone()).await;
        sleep(ms(100)).await;
        cluster.shards[home].stall_replication();
        let guard = hold(&holder, Mode::Exclusive).await;
        cluster.shards[home].master().machine.pause(FOREVER);
        cluster.promote(home);
        cluster.announce(home).await;
        let rival = Process::start(layout).await;
        assert!(
            rival
                .run(async |it| it.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_none())
                .await
        );
        assert!(holder.run(async move |_| guard.status() == Status::Held).await);
    });
}

/// A renewal makes it watch the new master, whose failover it would otherwise miss.
#[test]
fn holder_with_a_long_ttl_renews_soon_after_its_slot_has_moved() {
    for step in 0..5 {
        scripted(async move {
            let cluster = Cluster::start();
            let holder = active(add(cluster.clone())).await;
            let _guard =
                holder.run(async |it| it.locks.mutex("a").ttl(secs(600)).lock().await.unwrap()).await;
            sleep(secs(3) + ms(700) * step).await;
            cluster.reshard(slot_of(b"a"), 0).await;
            let before = cluster.holds(&name())[0].until;
            sleep(secs(4)).await;
            assert!(cluster.holds(&name())[0].until > before + secs(1), "step {step}");
        });
    }
}

#[test]
fn silent_connection_costs_a_claim_only_one_try_if_it_has_to_ask_about_the_period() {
    scripted(async {
        let cluster = Cluster::start();
        let (process, home) = (active(add(cluster.clone())).await, cluster.shard_of(slot_of(b"a")));
        let other = cluster.shard_of(slot_of(b"b"));
        grace_left(&process).await;
        cluster.switch_over(home).await;
        assert!(process.run(async |it| it.store.acquire(&claim()).await).await.is_err());
        sleep(secs(7)).await;
        // The claim meets a silent connection at each of the two masters.
        cluster.reshard(slot_of(b"a"), other).await;
        for server in cluster.shards.iter().flat_map(|shard| &shard.servers) {
            network::silence(process.machine, server.machine);
        }
        process.run(async |it| drop(it.locks.mutex("a").lock().await.unwrap())).await;
    });
}

#[test]
fn master_keeps_its_period_while_the_slot_of_its_record_migrates() {
    scripted(async {
        let cluster = Cluster::start();
        // The record is in the last slot of the master.
        let (layout, home, slot) = (add(cluster.clone()), cluster.shard_of(slot_of(b"a")), 16383);
        assert_eq!(cluster.shard_of(slot), home);
        cluster.switch_over(home).await;
        cluster.begin_move(slot, 0);
        let process = Process::start(layout).await;
        let error = process.run(async |it| it.store.acquire(&claim()).await.unwrap_err()).await;
        assert!(error.grace_left().is_some(), "{error}");
    });
}

#[test]
fn claim_in_a_migrating_slot_takes_no_other_claim_past_the_period() {
    scripted(async {
        let cluster = Cluster::start();
        let (layout, home) = (add(cluster.clone()), cluster.shard_of(slot_of(b"a")));
        let moving = Claim::new(Name::new("n1341").unwrap(), claim_id(), secs(30));
        // The record is in that slot too.
        assert_eq!(slot_of(moving.name.as_bytes()), 16383);
        cluster.switch_over(home).await;
        cluster.begin_move(16383, 0);
        let process = Process::start(layout).await;
        let claiming =
            process.run(async move |it| join(it.store.acquire(&moving), it.store.acquire(&claim())).await.1);
        let error = claiming.await.unwrap_err();
        assert!(error.grace_left().is_some(), "{error}");
    });
}

#[test]
fn replica_that_is_promoted_right_after_its_redirect_grants_nothing() {
    const DISTANCE: Duration = ms(50);
    for step in 0..20 {
        scripted(async move {
            let cluster = Cluster::start();
            let (process, home) = (active(add(cluster.clone())).await, cluster.shard_of(slot_of(b"a")));
            let first = cluster.shards[home].master().machine;
            cluster.switch_over(home).await;
            // The new slot map arrives while the claim still waits for a connection to the old master.
            network::take_down(first, Duration::ZERO);
            for node in cluster.shards.iter().flat_map(|shard| &shard.servers).map(|it| it.machine) {
                network::set_distance(
                    process.machine,
                    node,
                    if node == first { DISTANCE } else { DISTANCE / 5 },
                );
            }
            sleep(ms(2)).await;
            let claiming = process.run(async |it| it.store.acquire(&claim()).await);
            let failback = async {
                sleep(DISTANCE * step + DISTANCE / 2).await;
                cluster.switch_over(home).await;
            };
            let (reply, ()) = join(claiming, failback).await;
            assert!(reply.is_err(), "step {step}: {reply:?}");
        });
    }
}
