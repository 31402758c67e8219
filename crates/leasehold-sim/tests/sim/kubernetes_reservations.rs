//! A waiter's reservation is stored in the Lease that the holders renew.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join;
use leasehold::admin::Query;
use leasehold::clock::{claim_id, sleep};
use leasehold::store::{Acquired, Claim, Name};
use leasehold::{Mode, NoneIfBusy, Status};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::machine::elapsed;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::{network, report, scripted};

use crate::kubernetes::start;

#[test]
fn waiter_lets_a_slow_holder_renew() {
    let permits = [2, 1].map(|count| Mode::Permit { count, of: 2 });
    for modes in [[Mode::Shared, Mode::Exclusive], permits] {
        for (ttl, round_trip) in [(30, 2), (60, 4)] {
            for is_waiter_slow in [false, true] {
                outlast_a_waiter(modes, secs(ttl), secs(round_trip), is_waiter_slow);
            }
        }
    }
}

fn outlast_a_waiter([held, wanted]: [Mode; 2], ttl: Duration, round_trip: Duration, is_waiter_slow: bool) {
    scripted(async move {
        let (cluster, holder, waiter) = start().await;
        let guard =
            holder.run(async move |it| it.locks.mutex("a").mode(held).ttl(ttl).lock().await.unwrap()).await;
        network::set_distance(holder.machine, cluster.servers()[0], round_trip / 2);
        if is_waiter_slow {
            network::set_distance(waiter.machine, cluster.servers()[0], round_trip / 2);
        }
        let waiting = waiter.run(async move |it| {
            it.locks.mutex("a").mode(wanted).ttl(ttl).wait_for_store(true).lock().await.map(|_| elapsed())
        });
        sleep(ttl * 5).await;
        let case = format!("{held:?} for {ttl:?}, round trip {round_trip:?}, slow waiter: {is_waiter_slow}");
        assert_ne!(holder.run(async move |_| guard.status()).await, Status::Lost, "{case}");
        let dropped = elapsed();
        // The release must get through too, before the lease would expire.
        let granted = waiting.await.unwrap();
        assert!(granted > dropped && granted < dropped + ttl * 3 / 4, "{case}: {dropped:?} to {granted:?}");
    });
}

#[test]
fn waiting_writer_keeps_new_readers_out_behind_one_that_does_not_renew() {
    scripted(async {
        let (_, readers, writer) = start().await;
        let _first = readers
            .run(async |it| {
                it.locks.mutex("a").mode(Mode::Shared).ttl(secs(100)).renew(false).lock().await.unwrap()
            })
            .await;
        let writing = writer.run(async |it| it.locks.mutex("a").lock().await.map(|_| elapsed()));
        sleep(secs(1)).await;
        let read =
            readers.run(async |it| it.locks.mutex("a").mode(Mode::Shared).lock().await.map(|_| elapsed()));
        let (read, written) = (read.await.unwrap(), writing.await.unwrap());
        assert!(written < read && read < secs(105), "{written:?}, {read:?}");
    });
}

#[test]
fn dead_writer_keeps_readers_out_for_a_limited_time() {
    for (is_renewed, ttl, limit) in [(true, 30, 10), (false, 15, 18), (false, 3_600, 33)] {
        scripted(async move {
            let (_, readers, writer) = start().await;
            let _first = readers
                .run(async move |it| {
                    it.locks.mutex("a").mode(Mode::Shared).renew(is_renewed).lock().await.unwrap()
                })
                .await;
            sleep(secs(20)).await;
            let claim = Claim::new(Name::new("a").unwrap(), claim_id(), secs(ttl)).with_queue(true);
            let reply = writer.run(async move |it| it.store.acquire(&claim).await).await;
            assert!(matches!(reply, Ok(Acquired::Queued(_))));
            let died = elapsed();
            readers
                .run(async |it| it.locks.mutex("a").mode(Mode::Shared).lock().await.map(drop))
                .await
                .unwrap();
            let waited = elapsed().saturating_sub(died);
            assert!(waited > secs(7) && waited < secs(limit), "TTL {ttl} s: {waited:?}");
        });
    }
}

#[test]
fn reservation_that_is_never_cancelled_ends_soon_after_the_wait() {
    scripted(async {
        let (cluster, readers, writer) = start().await;
        let _first = readers
            .run(async |it| it.locks.mutex("a").mode(Mode::Shared).renew(false).lock().await.unwrap())
            .await;
        sleep(secs(20)).await;
        let asked = elapsed();
        let _writing =
            writer.run(async |it| it.locks.mutex("a").lock_for(secs(2)).await.none_if_busy().map(drop));
        sleep(secs(1)).await;
        network::cut(writer.machine, cluster.servers()[0], secs(60));
        readers.run(async |it| it.locks.mutex("a").mode(Mode::Shared).lock().await.map(drop)).await.unwrap();
        let waited = elapsed().saturating_sub(asked);
        assert!(waited > secs(7) && waited < secs(13), "{waited:?}");
    });
}

/// Runs `script` in a distant process, while one reader keeps the lock and another changes the Lease so often that
/// every distant write conflicts. The script can stop the second reader.
fn behind_looping_readers(round_trip: Duration, script: impl AsyncFnOnce(&Process, &Cell<bool>) + 'static) {
    scripted(async move {
        report::set_tracing(false);
        let (cluster, readers, writer) = start().await;
        network::set_distance(writer.machine, cluster.servers()[0], round_trip / 2);
        let is_done = Rc::new(Cell::new(false));
        let must_stop = is_done.clone();
        let reading = readers.run(async move |it| {
            let mutex = it.locks.mutex("a").mode(Mode::Shared);
            let first = mutex.lock().await.unwrap();
            while !must_stop.get() {
                let guard = mutex.lock().await.unwrap();
                sleep(ms(40)).await;
                guard.unlock().await.unwrap();
                sleep(ms(40)).await;
            }
            first
        });
        let writing = writer.run(async move |it| {
            sleep(secs(1)).await;
            script(&it, &is_done).await;
            is_done.set(true);
        });
        let (first, ()) = join(reading, writing).await;
        readers.run(async |_| first.unlock().await.unwrap()).await;
    });
}

#[test]
fn writer_that_cannot_store_its_reservation_is_busy_at_its_limit() {
    // The last limit exceeds the timeout of a transaction.
    for limit in [ms(450), ms(550), secs(6)] {
        behind_looping_readers(ms(100), async move |writer, _| {
            let asked = elapsed();
            let reply = writer.locks.mutex("a").lock_for(limit).await.none_if_busy();
            assert!(matches!(reply, Ok(None)), "{limit:?}: {reply:?}");
            assert!(elapsed() >= asked + limit);
        });
    }
}

#[test]
fn writer_that_could_not_store_its_reservation_can_wait_again() {
    for round_trip in [ms(100), ms(300)] {
        behind_looping_readers(round_trip, async move |writer, _| {
            // The limits end in different phases of an attempt.
            for limit in [1000, 1100, 1200, 1300, 1400, 1500].map(ms) {
                let reply = writer.locks.mutex("a").lock_for(limit).await.none_if_busy();
                assert!(matches!(reply, Ok(None)), "{round_trip:?} away, {limit:?}: {reply:?}");
            }
        });
    }
}

#[test]
fn writer_stores_its_reservation_as_soon_as_the_readers_pause() {
    behind_looping_readers(ms(100), async |writer, must_stop| {
        let mutex = writer.locks.mutex("a");
        let pause = async {
            sleep(secs(1)).await;
            must_stop.set(true);
            sleep(secs(1)).await;
            assert_eq!(writer.locks.show("a").await.unwrap().queue.len(), 1);
        };
        assert!(
            join(mutex.lock_for(secs(3)).map(NoneIfBusy::none_if_busy), pause).await.0.unwrap().is_none()
        );
    });
}

#[test]
fn reservation_of_a_dead_writer_is_shown_as_a_waiter_until_it_expires() {
    scripted(async {
        let (_, process, _) = start().await;
        let script = process.run(async |it| {
            let reader = it.locks.mutex("a").mode(Mode::Shared).lock().await.unwrap();
            let claim = Claim::new(Name::new("a").unwrap(), claim_id(), secs(30)).with_queue(true);
            assert!(matches!(it.store.acquire(&claim).await, Ok(Acquired::Queued(_))));
            let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
            assert_eq!(it.locks.inspect(&all).await.unwrap().items[0].queue, []);
            reader.unlock().await.unwrap();

            let view = it.locks.show("a").await.unwrap();
            assert_eq!(view.queue.iter().map(|waiter| waiter.id).collect::<Vec<_>>(), [claim.id]);
            assert_eq!((view.holder, view.waiters), (None, 0));
            assert!(it.locks.inspect(&all).await.unwrap().items.is_empty());
            sleep(secs(10)).await;
            assert_eq!(it.locks.show("a").await.unwrap().queue, []);
        });
        script.await;
    });
}
