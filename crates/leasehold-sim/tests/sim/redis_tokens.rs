//! The option `keep_tokens`: a name's last token expires after a minute, and nothing that relies on it breaks.

use std::rc::Rc;

use leasehold::admin::Query;
use leasehold::clock::sleep;
use leasehold::store::{Held, Name};
use leasehold::{Error, FencingToken, Mode};
use leasehold_sim::backend::{Layout, add};
use leasehold_sim::plan::set_keep_tokens;
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;
use leasehold_sim::scripted;
use leasehold_sim::stores::redis::{Cluster, Redis, Sentinel, Server, slot_of};

use crate::claims::{claim, take};
use crate::setup::scripted_without_grace;

/// An exclusive claim takes the shortcut, and a reader goes by the rules.
const MODES: [Mode; 2] = [Mode::Exclusive, Mode::Shared];

/// Starts a process with the option, and one without.
async fn processes(layout: Layout) -> (Rc<Process>, Rc<Process>) {
    set_keep_tokens(true);
    let brief = Process::start(layout.clone()).await;
    set_keep_tokens(false);
    (brief, Process::start(layout).await)
}

/// Locks and unlocks `a`.
async fn cycle(process: &Rc<Process>, mode: Mode) -> FencingToken {
    let work = process.run(async move |process| {
        let held = take(&*process.store, &claim("a", secs(30)).with_mode(mode)).await;
        process.store.release(&held).await.unwrap();
        held.token.unwrap()
    });
    work.await
}

fn minutes_left(server: &Server) -> Option<u64> {
    server.token_lifetime(&Name::new("a").unwrap()).map(|left| left.as_secs().div_ceil(60))
}

async fn let_token_expire(process: &Rc<Process>, server: &Server) {
    sleep(secs(61)).await;
    // The stand-in deletes expired keys only during a request. Until then, an earlier time would bring them back.
    let query = Query::One(Name::new("a").unwrap());
    process.run(async move |it| drop(it.locks.inspect(&query).await.unwrap())).await;
    assert_eq!(minutes_left(server), None);
}

#[test]
fn only_the_option_shortens_the_lifetime() {
    for mode in MODES {
        scripted(async move {
            let redis = Redis::start();
            let (brief, usual) = processes(add(redis.clone())).await;
            cycle(&brief, mode).await;
            assert_eq!(minutes_left(&redis.0), Some(1));
            let_token_expire(&brief, &redis.0).await;
            cycle(&usual, mode).await;
            assert_eq!(minutes_left(&redis.0), Some(80));
            cycle(&brief, mode).await;
            assert_eq!(minutes_left(&redis.0), Some(80));
        });
    }
}

#[test]
fn block_of_tokens_is_not_forgotten_during_its_hold() {
    scripted(async {
        let redis = Redis::start();
        let (brief, usual) = processes(add(redis.clone())).await;
        cycle(&brief, Mode::Exclusive).await;
        let block = claim("a", secs(30)).with_queue(true).with_tokens(100);
        usual.run(async move |it| take(&*it.store, &block).await).await;
        assert_eq!(minutes_left(&redis.0), Some(80));
    });
}

#[test]
fn tokens_grow_when_the_clock_goes_back() {
    for mode in MODES {
        scripted(async move {
            let redis = Redis::start();
            let (brief, _) = processes(add(redis.clone())).await;
            // A server's first grant never takes the shortcut.
            cycle(&brief, mode).await;
            redis.0.machine.set_skew(secs(600));
            let earlier = cycle(&brief, mode).await;
            let_token_expire(&brief, &redis.0).await;
            redis.0.machine.set_skew(secs(0));
            assert!(cycle(&brief, mode).await > earlier);
        });
    }
}

#[test]
fn tokens_grow_for_a_client_without_the_option_that_inherits_the_expiry() {
    for mode in MODES {
        scripted(async move {
            let redis = Redis::start();
            let (brief, usual) = processes(add(redis.clone())).await;
            redis.0.machine.set_skew(secs(600));
            cycle(&brief, mode).await;
            sleep(secs(50)).await;
            let earlier = cycle(&usual, mode).await;
            let_token_expire(&brief, &redis.0).await;
            redis.0.machine.set_skew(secs(0));
            assert!(cycle(&usual, mode).await > earlier);
        });
    }
}

#[test]
fn tokens_grow_when_sentinel_promotes_a_replica_whose_clock_is_behind() {
    scripted_without_grace(async {
        let sentinel = Sentinel::start();
        let (brief, _) = processes(add(sentinel.clone())).await;
        sentinel.shard.master().machine.set_skew(secs(600));
        let earlier = cycle(&brief, Mode::Exclusive).await;
        let_token_expire(&brief, sentinel.shard.master()).await;
        sleep(secs(1)).await;
        sentinel.promote(1);
        sentinel.announce();
        sentinel.demote();
        sleep(secs(3)).await;
        assert_eq!(minutes_left(sentinel.shard.master()), None);
        assert!(cycle(&brief, Mode::Exclusive).await > earlier);
    });
}

#[test]
fn tokens_grow_when_a_cluster_promotes_a_replica_whose_clock_is_behind() {
    scripted_without_grace(async {
        let cluster = Cluster::start();
        let (brief, usual) = processes(add(cluster.clone())).await;
        let number = cluster.shard_of(slot_of(b"a"));
        let shard = &cluster.shards[number];
        shard.master().machine.set_skew(secs(600));
        let earlier = cycle(&brief, Mode::Exclusive).await;
        let_token_expire(&brief, shard.master()).await;
        cluster.switch_over(number).await;
        assert_eq!(minutes_left(shard.master()), None);
        assert!(cycle(&usual, Mode::Exclusive).await > earlier);
    });
}

#[test]
fn late_request_is_refused_long_after_its_release() {
    scripted(async {
        let (brief, usual) = processes(add(Redis::start())).await;
        cycle(&brief, Mode::Exclusive).await;
        let late = claim("a", secs(30));
        let held = Held::unanswered(&late);
        brief.run(async move |it| it.store.release(&held).await.unwrap()).await;
        cycle(&brief, Mode::Exclusive).await;
        sleep(secs(50 * 60)).await;
        // The other process stands for the request that arrives late.
        let reply = usual.run(async move |it| it.store.acquire(&late).await).await;
        assert!(reply.as_ref().is_err_and(Error::needs_new_claim), "{reply:?}");
    });
}

#[test]
fn user_who_may_not_write_the_clock_key_keeps_a_token_for_25_hours() {
    // The shortcut needs the key.
    for (mode, has_key) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        scripted(async move {
            let redis = Redis::start();
            let (brief, _) = processes(add(redis.clone())).await;
            if has_key {
                cycle(&brief, mode).await;
                let_token_expire(&brief, &redis.0).await;
            }
            redis.0.forbids_clock_key.set(true);
            cycle(&brief, mode).await;
            assert_eq!(minutes_left(&redis.0), Some(25 * 60));
        });
    }
}
