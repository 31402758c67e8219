//! A waiter's reservation is stored in the Lease that the holders renew.

use std::time::Duration;

use leasehold::clock::{claim_id, sleep};
use leasehold::store::{Acquired, Claim, Name};
use leasehold::{Mode, Status};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::machine::elapsed;
use leasehold_sim::random::secs;
use leasehold_sim::{network, scripted};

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
        let _writing = writer.run(async |it| it.locks.mutex("a").lock_for(secs(2)).await.map(drop));
        sleep(secs(1)).await;
        network::cut(writer.machine, cluster.servers()[0], secs(60));
        readers.run(async |it| it.locks.mutex("a").mode(Mode::Shared).lock().await.map(drop)).await.unwrap();
        let waited = elapsed().saturating_sub(asked);
        assert!(waited > secs(7) && waited < secs(13), "{waited:?}");
    });
}
