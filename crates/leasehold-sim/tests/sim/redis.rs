//! Replies and messages of one Redis server that are read late, or together.

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::admin::{Broken, Severity};
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Acquired, Claim, Held, Renewal, Woken, refresh_interval};
use leasehold::{Error, NoneIfBusy};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::network::Direction::{Down, Up};
use leasehold_sim::network::{connections, silence};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::redis::Redis;

use crate::claims::{claim, open_direct_socket, take};
use crate::setup::{enqueue, holders, on_one};

#[test]
fn lease_of_a_late_message_ends_before_the_server_frees_the_lock() {
    on_one(Redis::start, async |redis, process| {
        let other = Process::start(process.layout.clone()).await;
        let theirs = take(&*other.store, &claim("a", secs(30))).await;
        let ticket = enqueue(&*process.store, &claim("a", secs(30)).with_queue(true)).await;
        let command = connections(process.machine)[0];
        command.hold(Down);
        other.store.release(&theirs).await.unwrap();
        sleep(secs(1)).await;
        command.open(Down);
        let Woken::Granted { grant, sent } = process.store.wait_for_grant(&ticket).await else {
            panic!("not granted")
        };
        assert!(process.machine.true_time(sent.boot.plus(grant.ttl)) <= redis.holds(&ticket.name)[0].until);
    });
}

#[test]
fn refresh_from_before_a_release_gives_a_reused_claim_no_grant() {
    on_one(Redis::start, async |redis, process| {
        let (store, command) = (&*process.store, connections(process.machine)[0]);
        let [mine, next] = [(); 2].map(|()| claim("a", secs(30)).with_queue(true));
        let held = take(store, &mine).await;
        enqueue(store, &next).await;
        // The first refresh loads its script.
        sleep((refresh_interval(next.ttl) * 2).saturating_sub(ms(300))).await;
        open_direct_socket(&process).await;
        // The refresh of the waiter names the holder. Two calls on the direct socket overtake its reply.
        command.hold(Down);
        sleep(ms(400)).await;
        store.release(&held).await.unwrap();
        let ticket = enqueue(store, &mine).await;
        command.open(Down);
        let woken = timeout_at(now().plus(ms(100)), store.wait_for_grant(&ticket)).await;
        assert_eq!(holders(&*redis, &mine.name), [next.id]);
        assert!(!matches!(woken, Some(Woken::Granted { .. })), "{woken:?}");
    });
}

#[test]
fn call_that_is_not_polled_returns_no_grant_that_was_released_as_an_orphan() {
    on_one(Redis::start, async |redis, process| {
        let (store, mine) = (&*process.store, claim("a", secs(30)).with_queue(true));
        let theirs = take(store, &claim("a", secs(30))).await;
        enqueue(store, &mine).await;
        store.release(&theirs).await.unwrap();
        let mut resent = store.acquire(&mine);
        assert!((&mut resent).now_or_never().is_none());
        sleep(secs(15)).await;
        assert_eq!(holders(&*redis, &mine.name), []);
        let reply = resent.await;
        assert!(reply.as_ref().is_err_and(Error::needs_new_claim), "{reply:?}");
    });
}

#[test]
fn callers_that_share_a_socket_get_their_own_replies() {
    on_one(Redis::start, async |_, process| {
        let (store, free, busy) = (&*process.store, claim("a", secs(30)), claim("b", secs(30)));
        take(store, &claim("b", secs(30))).await;
        open_direct_socket(&process).await;
        connections(process.machine)[0].hold(Down);
        let replies = join(store.acquire(&free), store.acquire(&busy)).await;
        assert!(matches!(replies, (Ok(Acquired::Granted(_)), Ok(Acquired::Busy(_)))), "{replies:?}");
    });
}

#[test]
fn claim_on_a_silent_direct_socket_is_sent_again() {
    on_one(Redis::start, async |_, process| {
        open_direct_socket(&process).await.hold(Up);
        let reply = timeout_at(now().plus(secs(5)), process.locks.mutex("a").lock()).await;
        assert!(matches!(reply, Some(Ok(_))), "{reply:?}");
    });
}

#[test]
fn jobs_that_a_closing_socket_has_not_sent_take_the_command_connection() {
    on_one(Redis::start, async |_, process| {
        open_direct_socket(&process).await.hold(Down);
        let claims = ["a", "b", "c"].map(|name| claim(name, secs(30)));
        let mut calls = claims.each_ref().map(|claim| process.store.acquire(claim));
        assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
        // The first two have left. A caller that gives up closes the socket.
        let [first, _second, third] = calls;
        drop(first);
        let reply = timeout_at(now().plus(ms(100)), third).await;
        assert!(matches!(reply, Some(Ok(Acquired::Granted(_)))), "{reply:?}");
    });
}

#[test]
fn claim_does_not_overtake_the_release_of_a_dropped_guard_on_another_path() {
    on_one(Redis::start, async |_, process| {
        let (direct, command) = (open_direct_socket(&process).await, connections(process.machine)[0]);
        let (mutex, first) = (process.locks.mutex("a"), take(&*process.store, &claim("a", secs(30))).await);
        let hand_off = async {
            sleep(ms(100)).await;
            process.store.release(&first).await.unwrap();
        };
        let guard = join(mutex.lock(), hand_off).await.0.unwrap();
        // Beside other calls, the release of a lock that was handed over takes the command connection.
        direct.hold(Down);
        let mut others = join_all(["b", "c"].map(|name| process.locks.mutex(name).try_lock()));
        assert!((&mut others).now_or_never().is_none());
        command.hold(Up);
        drop(guard);
        let delay = async {
            sleep(ms(100)).await;
            direct.open(Down);
            command.open(Up);
        };
        let mutex = mutex.on_wait(|ticket| panic!("queued: {ticket:?}"));
        drop(join(join(others, mutex.lock()), delay).await.0.1.unwrap());
    });
}

#[test]
fn keeper_repeats_a_release_that_drop_has_sent_in_vain() {
    on_one(Redis::start, async |redis, process| {
        let direct = open_direct_socket(&process).await;
        let guard = process.locks.mutex("a").ttl(secs(3600)).lock().await.unwrap();
        let name = guard.name().clone();
        // After the first renewal, nothing else wakes the keeper for minutes.
        sleep(secs(3)).await;
        direct.hold(Up);
        drop(guard);
        sleep(secs(15)).await;
        assert_eq!(holders(&*redis, &name), []);
    });
}

#[test]
fn claim_whose_lock_expires_while_it_is_sent_again_has_no_lease() {
    on_one(Redis::start, async |redis, process| {
        let mine = claim("a", secs(30));
        take(&*process.store, &mine).await;
        redis.expire_during_next_script(&mine.name);
        let reply = process.store.acquire(&mine).await;
        assert!(matches!(&reply, Ok(Acquired::Granted(grant)) if grant.ttl.is_zero()), "{reply:?}");
    });
}

#[test]
fn lock_that_expires_during_its_renewal_is_lost() {
    on_one(Redis::start, async |redis, process| {
        let held = take(&*process.store, &claim("a", secs(30))).await;
        redis.expire_during_next_script(&held.name);
        let replies = process.store.renew(&[held]).await;
        assert!(matches!(replies[..], [Ok(Renewal::Lost)]), "{replies:?}");
    });
}

#[test]
fn unlock_removes_what_a_late_request_has_queued() {
    on_one(Redis::start, async |redis, process| {
        let other = Process::start(process.layout.clone()).await;
        // The claim has to be resent.
        silence(process.machine, redis.0.machine);
        let guard = process.locks.mutex("a").lock().await.unwrap();
        let broken = other.locks.break_lock("a", guard.fencing_token(), "a test", secs(30)).await;
        assert!(matches!(broken, Ok(Broken::Broken(_))), "{broken:?}");
        // The other process stands for the request that arrives late.
        let late = Claim::new(guard.name().clone(), guard.claim_id(), secs(30)).with_queue(true);
        enqueue(&*other.store, &late).await;
        guard.unlock().await.unwrap();
        assert_eq!(redis.waiters(&late.name), []);
    });
}

#[test]
fn locks_share_a_script_only_on_an_identified_server() {
    for product in ["redis", "envoy-redis-proxy"] {
        on_one(Redis::start, async move |redis, first| {
            redis.0.product.set(product);
            let process = Process::start(first.layout.clone()).await;
            let store = &*process.store;
            let claims = || (0..30).map(|number| claim(&format!("n{number}"), secs(30)));
            let held = join_all(claims().map(async |claim| take(store, &claim).await)).await;
            // This precedes the waiters, whose channel would count as a second claim.
            assert_eq!(redis.0.largest_batch("acquire") > 1, product == "redis", "{product}");
            let mut waiters = Vec::new();
            for claim in claims().map(|claim| claim.with_queue(true)) {
                waiters.push(Held::queued(&claim, enqueue(store, &claim).await.session));
            }
            join_all(waiters.iter().map(|waiter| store.withdraw(waiter))).await;
            store.renew(&held).await;
            join_all(held.iter().map(|held| store.release(held))).await;
            for script in ["withdraw", "renew", "release"] {
                let largest = redis.0.largest_batch(script);
                assert!(largest > 0, "{script} has not run");
                assert_eq!(largest > 1, product == "redis", "{script} on {product}");
            }
        });
    }
}

#[test]
fn user_who_cannot_count_subscribers_gets_one_holder_behind_a_cluster_proxy() {
    on_one(Redis::start, async |redis, first| {
        redis.0.product.set("proxy");
        redis.0.forbids_pubsub.set(true);
        redis.0.has_remote_subscribers.set(true);
        let second = Process::start(first.layout.clone()).await;
        let guard = first.locks.mutex("a").lock().await.unwrap();
        let waiter = second.run(async |it| it.locks.mutex("a").lock().await.unwrap());
        sleep(secs(1)).await;
        guard.unlock().await.unwrap();
        let _guard = waiter.await;
        assert!(first.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_none(), "two holders");
    });
}

#[test]
fn probe_advises_polling_only_if_no_message_arrives() {
    on_one(Redis::start, async |redis, process| {
        assert_eq!(process.locks.probe().await[0].severity, Severity::Good);
        redis.0.has_remote_subscribers.set(true);
        let finding = process.locks.probe().await.remove(0);
        assert!(finding.severity == Severity::Warning && finding.meaning.contains("line=no"), "{finding:?}");
    });
}
