//! Claims that are cancelled, unanswered, late or resent, each with its faults in a fixed order.

use std::any::Any;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use leasehold::clock::host::Branch;
use leasehold::clock::{claim_id, now, sleep, timeout_at};
use leasehold::store::{Acquired, Binding, Claim, ClaimId, Held, Name, Renewal, Store, Woken};
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::RedisStore;
use leasehold::{Error, ErrorKind, Guard, Owner, Released, Status};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::checks::{self, Belief, Believed};
use leasehold_sim::network::Direction::{Down, Up};
use leasehold_sim::network::Fate::{Delivered, Late, Lost, Refused, ReplyLost, Slow, SlowReply};
use leasehold_sim::network::{self, script};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::Executor;
use leasehold_sim::scripted;
use leasehold_sim::stores::consul::Consul;
use leasehold_sim::stores::memory::Memory;
use leasehold_sim::stores::redis::Redis;

pub(crate) fn claim(name: &str, ttl: Duration) -> Claim {
    Claim::new(Name::new(name).unwrap(), claim_id(), ttl)
}

pub(crate) fn nodes<const N: usize>() -> [Rc<Memory>; N] {
    let nodes = [(); N].map(|()| Memory::start());
    for node in &nodes {
        add(node.clone());
    }
    nodes
}

pub(crate) fn quorum(first: usize) -> Layout {
    Layout::Quorum((first..first + 3).map(Layout::Node).collect())
}

pub(crate) fn ring(old: usize) -> Layout {
    Layout::ring(Layout::Node(old), Layout::Node(old + 1))
}

/// Runs `test` as a caller of a new process.
pub(crate) async fn on<F: Future<Output = ()> + 'static>(
    layout: Layout,
    test: impl FnOnce(Rc<Process>) -> F + 'static,
) {
    Process::start(layout).await.run(test).await;
}

/// Submits a claim. If it is granted, the checks make sure from then on that the servers back it.
async fn rely_on(process: &Process, claim: &Claim) -> Option<(Held, Believed)> {
    let sent = now();
    let Ok(Acquired::Granted(grant)) = process.store.acquire(claim).await else { return None };
    let (layout, until) = (process.layout.clone(), sent.plus(grant.ttl * 9 / 10));
    let Claim { name, id, mode, .. } = claim.clone();
    Some((Held::new(claim, &grant), Belief { layout, name, id, mode, token: grant.token, until }.grant()))
}

pub(crate) async fn take(store: &dyn Store, claim: &Claim) -> Held {
    let Ok(Acquired::Granted(grant)) = store.acquire(claim).await else { panic!("not granted") };
    Held::new(claim, &grant)
}

/// A busy process opens a direct socket.
pub(crate) async fn open_direct_socket(process: &Process) -> network::Gate {
    let before = network::connections(process.machine).len();
    while network::connections(process.machine).len() == before {
        process.store.release(&take(&*process.store, &claim("busy", secs(1))).await).await.unwrap();
    }
    sleep(ms(20)).await;
    network::connections(process.machine)[before]
}

#[test]
fn redis_keeps_a_lock_whose_grant_overtook_its_message() {
    let report = scripted(async {
        let layout = add(Redis::start());
        let other = Process::start(layout.clone()).await.store.clone();
        on(layout, async move |process| {
            let (store, command) = (&process.store, network::connections(process.machine)[0]);
            // Another waiter keeps the process subscribed.
            take(&*other, &claim("b", secs(30))).await;
            let second_name = process.locks.mutex("b");
            let mut waiter = Box::pin(second_name.lock());
            assert!(timeout_at(now().plus(ms(50)), &mut waiter).await.is_none());

            let (mine, theirs) =
                (claim("a", ms(1200)).with_queue(true), take(&*other, &claim("a", secs(30))).await);
            let first = open_direct_socket(&process).await;
            first.hold(Up);
            assert!(timeout_at(now().plus(ms(10)), store.acquire(&mine)).await.is_none());
            open_direct_socket(&process).await;
            let Ok(Acquired::Queued(ticket)) = store.acquire(&mine).await else { panic!("not queued") };
            let mut stalled = store.wait_for_grant(&ticket);
            assert!((&mut stalled).now_or_never().is_none());
            other.release(&theirs).await.unwrap();
            sleep(ms(1300)).await;

            // The hand-off has expired. The first request queues the claim again, and it is handed the lock.
            let theirs = take(&*other, &claim("a", secs(30))).await;
            command.hold(Down);
            first.open(Up);
            sleep(ms(10)).await;
            other.release(&theirs).await.unwrap();
            assert!(matches!(stalled.await, Woken::Granted { .. }));
            let _holding = rely_on(&process, &mine).await.unwrap();
            command.open(Down);
            sleep(ms(50)).await;
            assert!(matches!(other.acquire(&claim("a", secs(30))).await, Ok(Acquired::Busy(_))));
        })
        .await;
    });
    assert!(report.branches.contains_key(&Branch::StaleMessage));
}

#[test]
fn cancelled_acquire_does_not_back_out_of_the_grant_to_its_successor() {
    scripted(async {
        let nodes = nodes::<6>();
        on(Layout::Quorum(vec![ring(0), ring(2), ring(4)]), async move |process| {
            script(nodes[0].machine, [SlowReply(ms(100))]);
            script(nodes[1].machine, [Delivered, Refused]);
            network::take_down(nodes[4].machine, secs(60));
            let mine = claim("a", secs(30));
            assert!(timeout_at(now().plus(ms(20)), process.store.acquire(&mine)).await.is_none());
            let resent = rely_on(&process, &mine).await;
            sleep(secs(2)).await;
            assert!(resent.is_some() || rely_on(&process, &mine).await.is_some());
        })
        .await;
    });
}

#[test]
fn waiter_gets_the_lock_after_a_changing_ring_has_withdrawn_its_claim() {
    let report = scripted(async {
        let [_, new] = nodes();
        let (changing, behind) = (Process::start(ring(0)).await, Process::start(Layout::Node(0)).await);
        script(new.machine, [Lost, Lost, Refused]);
        let waiting =
            changing.run(async |it| it.locks.mutex("a").wait_for_store(true).lock().await.map(drop));
        sleep(ms(3)).await;
        let meanwhile = behind.run(async |it| it.locks.mutex("a").run(async |_| sleep(secs(1)).await).await);
        meanwhile.await.unwrap();
        waiting.await.unwrap();
    });
    assert!(report.branches.contains_key(&Branch::BackOut) && report.branches.contains_key(&Branch::NewId));
}

#[test]
fn waiter_that_has_one_node_of_a_changing_ring_is_no_victim_of_a_deadlock() {
    scripted(async {
        let [old, _] = nodes();
        let (changing, ahead) = (Process::start(ring(0)).await, Process::start(Layout::Node(1)).await);
        // Takes its locks a pause apart, and returns whether it had to back off.
        let owner = |process: &Rc<Process>, steps: &'static [(u64, &str)]| {
            process.run(async move |process| {
                let (owner, mut guards) = (Owner::new("test"), Vec::new());
                for (pause, name) in steps {
                    sleep(ms(*pause)).await;
                    match process.locks.mutex(*name).owner(&owner).lock().await {
                        Ok(guard) => guards.push(guard),
                        Err(error) => return Some(error.kind()),
                    }
                }
                sleep(ms(300)).await;
                None
            })
        };
        // Once this is released, the second owner gets the old node of `b`, and is the last to wait.
        let theirs = take(&*old, &claim("b", secs(60))).await;
        let all = [
            owner(&ahead, &[(100, "b"), (400, "a")]),
            owner(&changing, &[(200, "b")]),
            owner(&changing, &[(0, "a"), (300, "b")]),
        ];
        sleep(ms(700)).await;
        old.release(&theirs).await.unwrap();
        assert_eq!(join_all(all).await, [None, None, Some(ErrorKind::Deadlock)]);
    });
}

#[test]
fn waiter_is_in_no_deadlock_with_its_former_id() {
    let report = scripted(async {
        let [old, new] = nodes();
        on(ring(0), async move |process| {
            // The claim fails to back out of the old node, and its release there is slow.
            script(new.machine, [Refused]);
            script(old.machine, [Delivered, Refused, Delivered, Slow(ms(1500))]);
            let mutex = process.locks.mutex("a").owner(&Owner::new("test")).deadlock_after(ms(100));
            let started = now();
            drop(mutex.lock().await.unwrap());
            assert!(now().since(started) > ms(1400));
        })
        .await;
    });
    assert!(report.branches.contains_key(&Branch::NewId));
}

#[test]
fn changing_ring_deducts_its_first_round_from_the_lease_only_once() {
    scripted(async {
        let [old, new] = nodes();
        new.machine.set_skew(secs(3));
        on(ring(0), async move |process| {
            // The new node's last token is ahead of the old node's clock, which takes a second round.
            new.release(&take(&*new, &claim("a", secs(1))).await).await.unwrap();
            // A longer round would hide the fault, because a lease that is nearly over is renewed first.
            script(old.machine, [SlowReply(ms(200))]);
            let guard = process.locks.mutex("a").ttl(secs(1)).lock().await.unwrap();
            assert!(guard.remaining() > ms(750), "{:?}", guard.remaining());
            let _checked = Belief::of(&guard, &process.layout).grant();
        })
        .await;
    });
}

#[test]
fn consul_refuses_a_late_request_after_another_process_has_released_the_handle() {
    scripted(async {
        let consul = Consul::start();
        let (layout, server) = (add(consul.clone()), consul.servers()[0]);
        let (process, other) = (Process::start(layout.clone()).await, Process::start(layout).await);
        let handing_over = process.run(async move |process| {
            // This creates the session.
            process.locks.mutex("a").lock().await.unwrap().unlock().await.unwrap();
            sleep(ms(100)).await;
            script(server, [Late(secs(1))]);
            process.locks.mutex("a").lock().await.unwrap().hand_over().await.unwrap()
        });
        let handle = handing_over.await;
        other.run(async move |other| other.locks.release(&handle).await.unwrap()).await;
        sleep(secs(2)).await;
        checks::nothing_is_left(|_| false);
    });
}

/// Takes a lock on Consul, and asks for a slightly longer lease. That request arrives when the lease is nearly over.
async fn extend_without_a_reply(process: &Process, consul: &Consul, is_renewed: bool) -> Guard {
    let guard = process.locks.mutex("a").ttl(secs(3)).renew(is_renewed).lock().await.unwrap();
    // The key is read, a session is created, and the key is moved.
    script(consul.servers()[0], [Delivered, Delivered, Late(ms(2800))]);
    assert_eq!(guard.extend(ms(3010)).await.unwrap_err().kind(), ErrorKind::Unknown);
    guard
}

#[test]
fn consul_keeps_a_lock_whose_unanswered_move_arrives_late() {
    scripted(async {
        let consul = Consul::start();
        on(add(consul.clone()), async move |process| {
            let guard = extend_without_a_reply(&process, &consul, true).await;
            let (believed, end) = (Belief::of(&guard, &process.layout).grant(), now().plus(secs(10)));
            while timeout_at(end, guard.changed()).await.is_some() {
                assert_ne!(guard.status(), Status::Lost);
                believed.until(checks::valid_until(&guard));
            }
        })
        .await;
    });
}

#[test]
fn consul_hands_over_no_lock_that_may_still_move() {
    scripted(async {
        let consul = Consul::start();
        let layout = add(consul.clone());
        let (process, other) = (Process::start(layout.clone()).await, Process::start(layout).await);
        let handing_over = process.run(async move |process| {
            let guard = extend_without_a_reply(&process, &consul, false).await;
            (Belief::of(&guard, &process.layout), guard.hand_over().await.unwrap())
        });
        let (belief, handle) = handing_over.await;
        sleep(secs(2)).await;
        let renewing = other.run(async move |other| {
            let until = now().plus(ms(2900));
            assert!(matches!(other.locks.renew(&handle, secs(3)).await, Ok(Renewal::Renewed(_))));
            let _believed = Belief { until, ..belief }.adopt();
            sleep(secs(2)).await;
        });
        renewing.await;
    });
}

#[test]
fn quorum_leaves_a_queue_that_it_joined_without_a_reply() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            let (theirs, mine) = (claim("a", secs(60)), claim("a", secs(60)).with_queue(true));
            for node in &nodes {
                take(&**node, &theirs).await;
                script(node.machine, [Delivered, ReplyLost]);
            }
            let mut acquire = process.store.acquire(&mine);
            while nodes.iter().all(|node| node.waiters(&mine.name).is_empty()) {
                assert!(timeout_at(now().plus(ms(1)), &mut acquire).await.is_none());
            }
            drop(acquire.await);
            drop(process.store.release(&Held::unanswered(&mine)).await);
            sleep(secs(4)).await;
            checks::nothing_is_left(|id| id == theirs.id);
        })
        .await;
    });
}

#[test]
fn release_by_handle_leaves_the_queue_in_which_a_quorums_holder_still_waits() {
    scripted(async {
        let nodes = [(); 3].map(|()| Redis::start());
        let layouts = nodes.clone().map(|node| add(node));
        let (theirs, mine) = (claim("a", secs(60)), claim("a", secs(60)).with_queue(true));
        let mut blockers = Vec::new();
        for layout in layouts {
            let store = Process::start(layout).await.store.clone();
            blockers.push((take(&*store, &theirs).await, store));
        }
        let other = Process::start(quorum(0)).await.store.clone();
        on(quorum(0), async move |process| {
            assert!(matches!(process.store.acquire(&mine).await, Ok(Acquired::Queued(_))));
            let queued_at = nodes.iter().position(|node| !node.waiters(&mine.name).is_empty()).unwrap();
            // It is handed that node, asks to be next on both others, and gets one of them.
            blockers.rotate_left(queued_at);
            let release = async {
                for (held, store) in &blockers[..2] {
                    store.release(held).await.unwrap();
                    sleep(ms(50)).await;
                }
            };
            let collect = sleep(ms(10)).then(|()| take(&*process.store, &mine));
            let ((), held) = futures_util::future::join(release, collect).await;
            assert_eq!(nodes[(queued_at + 2) % 3].waiters(&mine.name).len(), 1);
            other.release(&held).await.unwrap();
            sleep(secs(4)).await;
            checks::nothing_is_left(|id| id == theirs.id);
        })
        .await;
    });
}

#[test]
fn quorum_releases_a_grant_that_a_reordered_reply_contradicts() {
    scripted(async {
        let [_, _, slow] = nodes();
        on(quorum(0), async move |process| {
            let (theirs, mine) = (take(&*slow, &claim("a", secs(60))).await, claim("a", secs(60)));
            script(slow.machine, [Slow(ms(40)), SlowReply(ms(80))]);
            take(&*process.store, &mine).await;
            let held = take(&*process.store, &mine).await;
            sleep(ms(5)).await;
            // Its reply may get the second fate.
            drop(timeout_at(now().plus(ms(5)), slow.release(&theirs)).await);
            sleep(ms(200)).await;
            assert_eq!(slow.holds(&mine.name)[0].id, mine.id);
            process.store.release(&held).await.unwrap();
            sleep(secs(1)).await;
            checks::nothing_is_left(|_| false);
        })
        .await;
    });
}

#[test]
fn quorum_does_not_report_its_own_failed_attempt_as_the_holder() {
    scripted(async {
        let [first, second, third] = nodes();
        on(quorum(0), async move |process| {
            script(first.machine, [Delivered, Lost]);
            script(second.machine, [Lost]);
            network::take_down(third.machine, secs(60));
            let failed = claim("a", secs(60));
            assert!(process.store.acquire(&failed).await.is_err());
            assert_eq!(first.holds(&failed.name).len(), 1);
            let reply = process.store.acquire(&claim("a", secs(60))).await;
            assert!(matches!(reply, Ok(Acquired::Granted(_))), "{reply:?}");
        })
        .await;
    });
}

#[test]
fn quorum_does_not_report_a_released_lock_when_its_nodes_fail_to_agree() {
    scripted(async {
        let [first, ahead, last] = nodes();
        ahead.machine.set_skew(secs(3));
        on(quorum(0), async move |process| {
            let held = take(&*process.store, &claim("a", secs(60))).await;
            sleep(ms(20)).await;
            script(first.machine, [Slow(ms(40))]);
            script(last.machine, [Slow(ms(200))]);
            assert!(timeout_at(now().plus(ms(10)), process.store.release(&held)).await.is_none());
            // This node's token is then ahead of the next ballot, and it refuses the second round.
            ahead.release(&take(&*ahead, &claim("a", secs(60))).await).await.unwrap();
            script(ahead.machine, [Delivered, Refused]);
            let reply = process.store.acquire(&claim("a", secs(60))).await;
            assert!(reply.as_ref().is_err_and(Error::is_transient), "{reply:?}");
        })
        .await;
    });
}

#[test]
fn quorum_does_not_report_a_lock_whose_release_had_to_be_repeated() {
    scripted(async {
        let [_, second, third] = nodes();
        on(quorum(0), async move |process| {
            let held = take(&*process.store, &claim("a", secs(60))).await;
            sleep(ms(20)).await;
            script(second.machine, [Refused, Delivered, Refused]);
            script(third.machine, [Refused]);
            process.store.release(&held).await.unwrap_err();
            second.release(&held).await.unwrap();
            let reply = process.store.acquire(&claim("a", secs(60))).await;
            assert!(!matches!(reply, Ok(Acquired::Busy(_))), "{reply:?}");
        })
        .await;
    });
}

#[test]
fn quorum_node_returns_to_service_while_releases_keep_being_deferred() {
    scripted(async {
        let [_, _, slow] = nodes();
        on(quorum(0), async move |process| {
            let store = process.locks.store::<QuorumStore>().unwrap();
            script(slow.machine, [Refused].into_iter().chain(vec![Slow(ms(50)); 1000]));
            for round in 0..200 {
                store.release(&Held::unanswered(&claim("a", secs(60)))).await.unwrap();
                assert!(round > 0 || store.set_aside().len() == 1);
                sleep(ms(15)).await;
            }
            assert_eq!(store.set_aside().len(), 0);
        })
        .await;
    });
}

#[test]
fn quorum_node_forgets_a_waiter_however_long_it_was_away() {
    scripted(async {
        let (servers, runtime) = ([(); 3].map(|()| Redis::start()), Executor::Keeper.runtime());
        let (theirs, mine) = (claim("a", secs(60)), claim("a", ms(600)).with_queue(true));
        let mut stores = Vec::new();
        for server in &servers {
            stores.push(server.open(runtime.clone()).await.unwrap());
            take(&*stores[stores.len() - 1], &theirs).await;
        }
        let sources = stores.iter().map(|store| NodeSource::over(store.location(), store.clone()));
        let quorum = QuorumStore::connect(sources.collect(), runtime).await.unwrap();
        let Ok(Acquired::Queued(ticket)) = quorum.acquire(&mine).await else { panic!("not queued") };
        let at = servers.iter().position(|server| !server.waiters(&mine.name).is_empty()).unwrap();
        network::take_down(servers[at].servers()[0], secs(5));
        take(&*quorum, &claim("b", ms(600))).await;
        sleep(ms(300)).await;
        assert_eq!(quorum.set_aside().len(), 1);
        quorum.release(&Held::queued(&mine, ticket.session)).await.unwrap();
        sleep(secs(10)).await;
        let node: Arc<dyn Any + Send + Sync> = stores.swap_remove(at);
        assert_eq!(node.downcast::<RedisStore>().unwrap().remembered(), 0);
    });
}

#[test]
fn quorum_renews_on_a_node_whose_grant_is_still_on_its_way() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            script(nodes[2].machine, [SlowReply(ms(100))]);
            let guard = process.locks.mutex("a").ttl(secs(3)).lock().await.unwrap();
            network::take_down(nodes[0].machine, secs(60));
            guard.extend(secs(30)).await.unwrap();
        })
        .await;
    });
}

#[test]
fn renewal_that_waits_for_a_grant_sets_no_node_aside() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            // Each reply is in time, but both together are not.
            script(nodes[2].machine, [SlowReply(ms(200)), SlowReply(ms(200))]);
            let guard = process.locks.mutex("a").ttl(secs(3)).lock().await.unwrap();
            guard.extend(secs(30)).await.unwrap();
            sleep(ms(300)).await;
            assert_eq!(process.locks.store::<QuorumStore>().unwrap().set_aside().len(), 0);
        })
        .await;
    });
}

#[test]
fn holder_that_resends_its_claim_keeps_its_token_although_a_node_has_another() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            let mine = claim("a", secs(30));
            let held = take(&*process.store, &mine).await;
            sleep(ms(50)).await;
            // The node grants the claim again, with a larger token.
            nodes[0].release(&held).await.unwrap();
            script(nodes[2].machine, [SlowReply(ms(50))]);
            assert_eq!(take(&*process.store, &mine).await.token, held.token);
        })
        .await;
    });
}

#[test]
fn quorum_releases_a_ring_that_has_reported_a_loss() {
    // An extension also sends the claim to that ring again, which is another reason to release it there.
    for extend in [Some(secs(60)), None] {
        scripted(async move {
            let nodes = nodes::<6>();
            on(Layout::Quorum(vec![ring(0), ring(2), ring(4)]), async move |process| {
                let mut held = take(&*process.store, &claim("a", secs(60))).await;
                held.extend = extend;
                sleep(ms(50)).await;
                // The first ring loses its old node, and keeps the new one. The first release there fails.
                nodes[0].release(&held).await.unwrap();
                script(nodes[1].machine, [Delivered, Refused]);
                assert!(matches!(
                    process.store.renew(std::slice::from_ref(&held)).await[..],
                    [Ok(Renewal::Renewed(_))]
                ));
                sleep(ms(50)).await;
                assert_eq!(nodes[1].holds(&held.name).len(), 1);
                process.store.release(&held).await.unwrap();
                // The release is repeated with the next probe, up to 1.25 s later.
                sleep(ms(1300)).await;
                checks::nothing_is_left(|_| false);
            })
            .await;
        });
    }
}

#[test]
fn changing_ring_blames_no_clock_when_leases_expire_between_its_rounds() {
    scripted(async {
        let [_, new] = nodes();
        on(ring(0), async move |process| {
            // Other grants keep the new node's token ahead of each proposal.
            let mine = claim("a", ms(600));
            let mut acquire = process.store.acquire(&mine);
            let reply = loop {
                if let Some(reply) = (&mut acquire).now_or_never() {
                    break reply;
                }
                sleep(ms(700)).await;
                new.release(&take(&*new, &claim("a", ms(600))).await).await.unwrap();
            };
            assert!(reply.unwrap_err().is_transient());
        })
        .await;
    });
}

#[test]
fn handle_finds_a_later_attempt_on_a_changing_ring_of_quorums() {
    scripted(async {
        let (nodes, layout) = (nodes::<6>(), Layout::ring(quorum(0), quorum(3)));
        let (first, second) = (Process::start(layout.clone()).await, Process::start(layout).await);
        script(nodes[1].machine, [Lost]);
        script(nodes[2].machine, [Lost]);
        let handing = first.run(async |it| it.locks.mutex("a").lock().await.unwrap().hand_over().await);
        let handle = handing.await.unwrap();
        assert_ne!(nodes[0].holds(handle.name())[0].id, handle.claim_id());
        sleep(secs(3)).await;
        let using = second.run(async move |it| {
            assert!(matches!(it.locks.renew(&handle, secs(60)).await, Ok(Renewal::Renewed(_))));
            it.locks.release(&handle).await
        });
        assert_eq!(using.await.unwrap(), Released::Released);
        sleep(secs(1)).await;
        checks::nothing_is_left(|_| false);
    });
}

#[test]
fn changing_ring_does_not_take_another_attempt_of_its_quorum_for_a_handles_lock() {
    scripted(async {
        let nodes = nodes::<2>();
        on(ring(0), async move |process| {
            let (mut won, mut abandoned) = (claim("a", secs(60)), claim("a", secs(60)));
            let mut id = *won.id.as_bytes();
            id[15] ^= 1;
            (won.binding, abandoned.id) = (Binding::Expiry, ClaimId::from_bytes(id));
            for node in &nodes {
                take(&**node, &abandoned).await;
            }
            let renewals = process.store.renew(&[Held::unanswered(&won)]).await;
            assert!(matches!(renewals[..], [Ok(Renewal::Lost)]), "{renewals:?}");
        })
        .await;
    });
}

#[test]
fn quorum_does_not_rely_on_a_ring_whose_token_may_still_change() {
    scripted(async {
        let nodes = nodes::<6>();
        nodes[4].machine.set_skew(secs(3));
        on(Layout::Quorum(vec![ring(0), ring(2), ring(4)]), async move |process| {
            // The last ring's token is ahead. The second ring gets the higher ballot only after the others agree.
            nodes[4].release(&take(&*nodes[4], &claim("a", secs(1))).await).await.unwrap();
            script(nodes[0].machine, [Slow(ms(20))]);
            script(nodes[3].machine, [Delivered, Late(ms(500))]);
            let (mut held, believed) = rely_on(&process, &claim("a", secs(60))).await.unwrap();
            network::take_down(nodes[0].machine, secs(60));
            held.extend = Some(secs(120));
            let mut renewals = 0;
            for _ in 0..20 {
                let sent = now();
                if let [Ok(Renewal::Renewed(left))] =
                    process.store.renew(std::slice::from_ref(&held)).await[..]
                {
                    believed.until(sent.plus(left * 9 / 10));
                    renewals += 1;
                }
                sleep(ms(100)).await;
            }
            assert_eq!(renewals, 0);
        })
        .await;
    });
}

#[test]
fn changing_ring_repeats_a_release_that_overlapped_with_the_acquire() {
    scripted(async {
        let (old, new) = (Redis::start(), Redis::start());
        on(Layout::ring(add(old.clone()), add(new.clone())), async move |process| {
            let mine = claim("a", secs(60));
            let mut acquire = process.store.acquire(&mine);
            while new.holds(&mine.name).is_empty() {
                assert!((&mut acquire).now_or_never().is_none());
                sleep(ms(1) / 20).await;
            }
            // The grant is on its way back, and the release is lost. The old node keeps the claim tracked.
            network::take_down(old.servers()[0], secs(5));
            network::cut(process.machine, new.servers()[0], secs(5));
            let held = Held::unanswered(&mine);
            let mut release = process.store.release(&held);
            assert!((&mut release).now_or_never().is_none());
            acquire.await.unwrap_err();
            network::take_down(new.servers()[0], secs(5));
            release.await.unwrap_err();
            sleep(secs(10)).await;
            process.store.release(&held).await.unwrap();
            checks::nothing_is_left(|_| false);
        })
        .await;
    });
}

#[test]
fn quorum_repeats_a_release_that_a_full_node_refused() {
    scripted(async {
        let servers = [(); 3].map(|()| Redis::start());
        let layout = Layout::Quorum(servers.iter().map(|server| add(server.clone())).collect());
        let (process, late) = (Process::start(layout).await, Process::start(Layout::Node(0)).await);
        let mine = claim("a", secs(60));
        let first = mine.clone();
        let held = process.run(async move |process| take(&*process.store, &first).await).await;
        sleep(secs(1)).await;
        // A full server refuses a tombstone only if the script has deleted nothing before. So this claim neither
        // holds nor waits there.
        let on_one_node = held.clone();
        late.run(async move |late| late.store.release(&on_one_node).await.unwrap()).await;
        network::silence(process.machine, servers[0].0.machine);
        servers[0].set_full(true);
        process.run(async move |process| process.store.release(&held).await.unwrap()).await;
        sleep(secs(10)).await;
        servers[0].set_full(false);
        sleep(secs(3)).await;
        let reply = late.run(async move |late| late.store.acquire(&mine).await).await;
        assert!(reply.as_ref().is_err_and(Error::needs_new_claim), "{reply:?}");
    });
}
