//! Readers and permits when processes die, messages are lost or late, and keys or sessions disappear.

use leasehold::store::Mode::{Exclusive, Shared};
use leasehold::store::{Acquired, Held, Renewal, Store};
use leasehold::{ErrorKind, Released, Status, clock};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::proxy::{Command, Fault, Proxy};
use leasehold_chaos::within;
use pollster::block_on;

use crate::common::{LONG, TTL, begin_and_drop, cluster, connect_to, open_store, store_at, until};
use crate::modes::{assert_no_keys, claim, keys, permits, try_take, wait_for};
use crate::support::faults::client_process::{ClientProcess, child_url, send_to_parent, wait_for_parent};
use crate::support::faults::{Waiter, connect, lock, ms, unlock};
use crate::support::own_process::test_path;
use crate::support::requests::consul::acquires;
use crate::support::store_calls::{busy, hold, queued, release, renew, view};

fn member_key(held: &Held) -> String {
    format!("app/a/.lock-member-{}", held.id)
}

#[test]
fn killed_process_frees_only_its_own_permits_and_its_place_in_the_queue() {
    if let Some(url) = child_url() {
        let locks = connect(&url);
        let _permits = lock(&locks.mutex("a").mode(permits(2, 4)).ttl(TTL));
        let _writer = Waiter::start(&locks.mutex("b").ttl(ms(3_600_000)));
        send_to_parent("ready");
        return wait_for_parent();
    }
    let agent = ConsulAgent::start();
    let locks = connect_to(&agent);
    let stays = lock(&locks.mutex("a").mode(permits(2, 4)).ttl(TTL));
    let reader = lock(&locks.mutex("b").mode(Shared));
    let test = test_path!("killed_process_frees_only_its_own_permits_and_its_place_in_the_queue");
    let mut child = ClientProcess::start(test, &format!("{}?lock_delay=0s", agent.url()), |_| {});
    assert_eq!(child.receive(), "ready");
    let others = connect_to(&agent);
    let (next, behind) = (wait_for(&others, permits(2, 4)), Waiter::start(&others.mutex("b").mode(Shared)));
    let killed = clock::now();
    child.kill9();
    let next = next.guard_within(LONG);
    assert!(clock::now().since(killed) >= TTL, "admitted before the expiry");
    assert!(try_take(&others, permits(1, 4)).is_none());
    assert_eq!(keys(&agent, "a/.lock-session-").len(), 4, "every permit has a live session");
    [behind.guard_within(LONG), reader, next, stays].into_iter().for_each(unlock);
    assert_no_keys(&agent);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_replies_neither_take_nor_free_a_share_twice() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = store_at(proxy.port()).await;
    for mode in [Shared, permits(1, 2), permits(2, 4)] {
        let (stays, mine) = (hold(&store, &claim(mode)).await, claim(mode));
        let _cut = proxy.inject(Fault::CutBeforeReply, acquires("a"));
        assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
        let token = view(&store, &mine.name).await.other_holders[0].token;
        let held = hold(&store, &mine).await;
        assert_eq!(held.token, token);
        let _cut = proxy.inject(Fault::CutBeforeReply, |it: &Command| it.contains("\"delete\""));
        assert_eq!(store.release(&held).await.unwrap_err().kind(), ErrorKind::Unknown);
        assert_eq!(store.release(&held).await.unwrap(), Released::HeldByOther);
        busy(&store, &claim(Exclusive)).await;
        release(&store, &stays).await;
        assert_no_keys(&agent);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_request_of_a_withdrawn_claim_neither_holds_nor_queues() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = store_at(proxy.port()).await;
    for (mode, waits) in [(Shared, false), (permits(2, 2), false), (Exclusive, true)] {
        let reader = if waits { Some(hold(&store, &claim(Shared)).await) } else { None };
        let is_target = move |it: &Command| acquires("a")(it) && (!waits || it.contains("-waiter-"));
        let (late, mine) = (proxy.inject(Fault::HoldRequest, is_target), claim(mode).with_queue(true));
        begin_and_drop(store.acquire(&mine), &late).await;
        let request = proxy.commands().into_iter().rfind(is_target).unwrap();
        assert_ne!(store.release(&Held::unanswered(&mine)).await.unwrap(), Released::Released);
        // Deliver it directly, to see the reply.
        let body = String::from_utf8_lossy(request.args.last().unwrap());
        assert_eq!(agent.call("PUT", "/v1/txn", &body).status, 409, "{mode}");
        if let Some(reader) = reader {
            release(&store, &reader).await;
        }
        assert_no_keys(&agent);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_whose_key_or_document_was_deleted_is_lost_even_if_its_session_reads_again() {
    let agent = ConsulAgent::start();
    let (store, other) = (store_at(agent.port()).await, store_at(agent.port()).await);
    for is_document in [false, true] {
        let lost = hold(&store, &claim(Shared)).await;
        let key = if is_document { "app/a/.lock".to_owned() } else { member_key(&lost) };
        agent.ask("DELETE", &format!("/v1/kv/{key}"), "");
        let writer = hold(&other, &claim(Exclusive)).await;
        busy(&store, &claim(Shared)).await;
        release(&other, &writer).await;
        let next = hold(&store, &claim(Shared)).await;
        assert_eq!(renew(&store, &lost).await, Renewal::Lost);
        until("the lost key to go", || keys(&agent, "-member-") == [member_key(&next)]).await;
        release(&store, &next).await;
        assert_no_keys(&agent);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_delay_blocks_exactly_the_share_of_a_destroyed_session() {
    for (mode, blocked, free) in [
        (Exclusive, Shared, None),
        (Shared, Exclusive, Some(Shared)),
        (permits(2, 3), permits(2, 3), Some(permits(1, 3))),
    ] {
        let agent = ConsulAgent::start();
        let store =
            open_store(&format!("{}/app?lock_delay=60s", agent.url().trim_end_matches('/'))).await.unwrap();
        let lost = hold(&store, &claim(mode)).await;
        let key = if mode == Exclusive { "app/a/.lock".to_owned() } else { member_key(&lost) };
        agent.destroy_session(&agent.session_of(&key).unwrap());
        if let Some(free) = free {
            release(&store, &hold(&store, &claim(free)).await).await;
        }
        let holder = busy(&store_at(agent.port()).await, &claim(blocked)).await;
        assert!(holder.to_string().contains("lock-delay"), "{holder}");
        assert_eq!(renew(&store, &lost).await, Renewal::Lost);
    }
}

#[test]
fn waiter_enters_after_a_lock_delay_although_its_own_session_was_destroyed() {
    let agent = ConsulAgent::start();
    let url = format!("{}?lock_delay=2s", agent.url());
    for (mode, next) in [(Exclusive, Shared), (Shared, Exclusive)] {
        let _lost = try_take(&connect(&url), mode).unwrap();
        let session = keys(&agent, "").iter().find_map(|key| agent.session_of(key)).unwrap();
        let waiter = wait_for(&connect(&url), next);
        agent.destroy_session(&agent.session_of(&keys(&agent, "-waiter-")[0]).unwrap());
        let destroyed = clock::now();
        agent.destroy_session(&session);
        let guard = waiter.guard_within(LONG);
        assert!(clock::now().since(destroyed) >= ms(2_000));
        unlock(guard);
        assert_no_keys(&agent);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn last_live_holder_deletes_the_document() {
    let agent = ConsulAgent::start();
    let store = store_at(agent.port()).await;
    let (dead, last) = (hold(&store, &claim(permits(1, 2))).await, hold(&store, &claim(permits(1, 2))).await);
    agent.destroy_session(&agent.session_of(&member_key(&dead)).unwrap());
    release(&store, &last).await;
    assert_no_keys(&agent);
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_that_are_no_longer_polled_do_not_block_the_others() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = store_at(proxy.port()).await;
    let (request, stuck) = (proxy.inject(Fault::HoldRequest, acquires("a")), claim(Shared));
    let mut unpolled = store.acquire(&stuck);
    begin_and_drop(&mut unpolled, &request).await;
    let reader = hold(&store, &claim(Shared)).await;
    queued(&store, &claim(Exclusive).with_queue(true)).await;
    release(&store, &reader).await;
    within(LONG, "the abandoned writer is removed", || keys(&agent, "").is_empty());
}

#[test]
fn permits_and_their_queue_survive_a_killed_leader() {
    let (mut cluster, leader, mine) = cluster();
    let (locks, others) = (connect_to(&cluster.agents[mine]), connect_to(&cluster.agents[3 - leader - mine]));
    let [one, two] = [1, 2].map(|count| lock(&locks.mutex("a").mode(permits(count, 3)).ttl(ms(60_000))));
    let waiter = wait_for(&others, permits(2, 3));
    cluster.agents[leader].kill9();
    cluster.leader_after(leader);
    let (before, token) = (two.valid_until(), two.fencing_token());
    within(LONG, "renewed under the new leader", || {
        two.valid_until() > before && two.status() == Status::Held
    });
    assert!(!waiter.has_ended());
    assert_eq!(block_on(locks.show("a")).unwrap().holders().count(), 2);
    unlock(two);
    let next = waiter.guard_within(LONG);
    assert!(next.fencing_token() > token);
    [one, next].into_iter().for_each(unlock);
    assert_no_keys(&cluster.agents[mine]);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_behind_many_readers_notices_an_outage() {
    let mut agent = ConsulAgent::start();
    let store = store_at(agent.port()).await;
    for _ in 0..100 {
        hold(&store, &claim(Shared)).await;
    }
    let writer = claim(Exclusive).with_queue(true);
    let ticket = queued(&store, &writer).await;
    agent.kill9();
    clock::timeout_at(clock::now().plus(LONG), store.wait_for_grant(&ticket)).await.expect("woken");
    assert_eq!(store.acquire(&writer).await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn permit_that_waited_after_a_lost_reply_gets_a_fresh_lease() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let (store, other) = (store_at(proxy.port()).await, store_at(agent.port()).await);
    let all = hold(&other, &claim(permits(2, 2))).await;
    let mut mine = claim(permits(1, 2)).with_queue(true);
    mine.ttl = TTL;
    let _cut = proxy.inject(Fault::CutBeforeReply, acquires("a"));
    assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
    queued(&store, &mine).await;
    // Let the session of the unanswered request age.
    clock::sleep(TTL / 2).await;
    release(&other, &all).await;
    let reply = store.acquire(&mine).await.unwrap();
    assert!(matches!(&reply, Acquired::Granted(grant) if grant.ttl > TTL / 2), "{reply:?}");
}
