//! A rush on one Lease.

use futures_util::FutureExt;
use futures_util::future::join_all;
use leasehold::NoneIfBusy;
use leasehold::clock::sleep;
use leasehold_sim::machine::elapsed;
use leasehold_sim::network;
use leasehold_sim::process::Process;
use leasehold_sim::random::ms;

use crate::outage_table::{behind_holder, kind, servers};

#[test]
fn cancelled_claim_that_has_only_read_writes_nothing() {
    behind_holder(kind("kubernetes"), async |process| {
        for server in servers() {
            network::set_distance(process.machine, server, ms(50));
        }
        let mutex = process.locks.mutex("a");
        assert!(
            join_all([(); 20].map(|()| mutex.lock_for(ms(10)).map(NoneIfBusy::none_if_busy)))
                .await
                .iter()
                .all(Result::is_err)
        );
        let closing = elapsed();
        process.locks.clone().close().await;
        assert!(elapsed() < closing + ms(400), "the releases took from {closing:?} to {:?}", elapsed());
    });
}

#[test]
fn loser_of_a_race_finds_the_winner_without_a_pause() {
    behind_holder(kind("kubernetes"), async |process| {
        let rival = Process::start(process.layout.clone()).await;
        network::set_distance(process.machine, servers()[0], ms(50));
        let asked = elapsed();
        let trying =
            process.run(async |it| it.locks.mutex("b").try_lock().await.none_if_busy().unwrap().is_some());
        // The rival changes the Lease between each read and its write, and keeps the lock the eighth time.
        let mut guard = None;
        for round in 0..8 {
            sleep((asked + ms(100 + 202 * round)).saturating_sub(elapsed())).await;
            guard = rival
                .run(async move |it| {
                    it.locks.mutex("b").try_lock().await.none_if_busy().unwrap().filter(|_| round == 7)
                })
                .await;
        }
        assert!(guard.is_some() && !trying.await);
        assert!(elapsed().abs_diff(asked + ms(1720)) < ms(15), "from {asked:?} to {:?}", elapsed());
    });
}

#[test]
fn turns_go_to_claims_that_have_time_for_their_write() {
    behind_holder(kind("kubernetes"), async |process| {
        network::set_distance(process.machine, servers()[0], ms(50));
        let mut calls = Vec::new();
        for _ in 0..400 {
            calls.push(process.run(async |it| {
                matches!(it.locks.semaphore("b", 30).acquire_for(ms(800)).await.none_if_busy(), Ok(Some(_)))
            }));
            sleep(ms(20)).await;
        }
        // These arrive within 4 s, which is the time of 20 grants and their releases.
        let served = join_all(calls).await[150..350].iter().filter(|is_served| **is_served).count();
        assert!(served >= 15, "{served}");
    });
}
