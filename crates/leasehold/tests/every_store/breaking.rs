//! Breaking locks, asking holders to release, and handing locks over. Holder, operator and waiter each have
//! their own connection, like separate processes.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

use std::sync::Arc;
use std::time::Duration;

use leasehold::admin::{Asked, Broken, Handle};
use leasehold::store::Renewal;
use leasehold::stores::memory::MemoryStore;
use leasehold::{ErrorKind, FencingToken, Locks, Loss, NoneIfBusy, Released, clock};
use leasehold_chaos::proxy::{Command, Fault};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site, shared};
use leasehold_chaos::{eventually, on_every_store};
use pollster::block_on;

use crate::support::faults::{Waiter, connect, in_time, lock, lock_soon, ms, proxied};
use crate::support::requests::redis::releases;

/// The shortest that Consul allows.
const TTL: Duration = Duration::from_secs(10);
const DELAY: Duration = Duration::from_secs(3);
const REASON: &str = "hangs since noon\n\u{1b}[31m";

/// A store that accepts any number of connections.
enum Deployment {
    Memory(Arc<MemoryStore>),
    Servers(Arc<Site>),
}

impl From<Kind> for Deployment {
    fn from(kind: Kind) -> Self {
        Self::Servers(Site::shared(kind))
    }
}

impl Deployment {
    fn connect(&self) -> Locks {
        match self {
            Self::Memory(store) => Locks::over(store.clone()).unwrap(),
            Self::Servers(site) if site.redis_servers().is_empty() => connect(&site.patient_url()),
            Self::Servers(site) => connect(&site.url()),
        }
    }
}

fn five_nodes() -> Site {
    Site::Redis(Kind::Quorum, (0..5).map(|_| RedisServer::start()).collect())
}

fn with_own_lock(deployment: impl Into<Deployment>, scenario: fn(&Deployment, &str)) {
    scenario(&deployment.into(), &format!("job-{}", clock::claim_id()));
}

on_every_store! {
    [
        break_with_a_wrong_token_or_of_a_free_lock_changes_nothing
        holder_is_notified_and_the_waiter_gets_the_lock_after_the_delay
        delay_is_not_capped_by_the_remaining_lease
        release_request_reaches_only_the_current_holder
        handed_over_lock_is_renewed_and_released_by_another_process
        handle_is_taken_over_once_and_ahead_of_waiters
    ];
    via with_own_lock;
    gate memory sqlite redis quorum changing_ring postgres etcd;
    also memory: Deployment::Memory(Arc::new(MemoryStore::new()));
    also quorum_of_five: Deployment::Servers(shared("five", five_nodes));
}

fn break_lock(operator: &Locks, name: &str, token: FencingToken, delay: Duration) -> Broken {
    block_on(operator.break_lock(name, token, REASON, delay)).unwrap()
}

fn break_with_a_wrong_token_or_of_a_free_lock_changes_nothing(deployment: &Deployment, name: &str) {
    let (holders, operator) = (deployment.connect(), deployment.connect());
    let guard = lock(&holders.mutex(name).ttl(TTL));
    let token = guard.fencing_token();
    for wrong in [token.get() - 1, token.get() + 1] {
        let broken = break_lock(&operator, name, FencingToken::new(wrong), Duration::ZERO);
        let Broken::HolderChanged(holder) = broken else { panic!("{broken:?}") };
        assert_eq!((holder.id, holder.token), (Some(guard.claim_id()), Some(token)));
        assert_eq!(holder.record.unwrap().pid, std::process::id());
    }
    assert!(block_on(guard.extend(TTL)).unwrap() > Duration::ZERO);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    assert!(matches!(break_lock(&operator, name, token, DELAY), Broken::NotHeld));
    assert_eq!(block_on(operator.note(name, "break")).unwrap(), None, "nothing was done");
    let next = block_on(holders.mutex(name).try_lock()).expect("the lock is free");
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

fn holder_is_notified_and_the_waiter_gets_the_lock_after_the_delay(deployment: &Deployment, name: &str) {
    // Several requests and a renewal must fit into the delay.
    let delay = 2 * DELAY;
    let (holders, others, operator) = (deployment.connect(), deployment.connect(), deployment.connect());
    let guard = lock(&holders.mutex(name).ttl(TTL));
    let (token, lost) = (guard.fencing_token(), guard.lost());
    let waiters = [others, deployment.connect()].map(|locks| Waiter::start(&locks.mutex(name).ttl(TTL)));
    let start = clock::now();
    let broken = match break_lock(&operator, name, token, delay) {
        Broken::Broken(broken) => broken,
        other => panic!("{other:?}"),
    };
    assert_eq!((broken.holder.id, broken.holder.token), (Some(guard.claim_id()), Some(token)));
    assert!(broken.unwritten.is_none(), "{broken:?}");
    assert!(broken.free_in() <= delay);
    assert!(
        block_on(operator.mutex(name).try_lock()).none_if_busy().unwrap().is_none(),
        "granted during the delay"
    );
    assert_eq!(block_on(lost), Loss::Removed, "detected by renewal, not by expiry");
    let again = break_lock(&operator, name, token, Duration::ZERO);
    assert!(matches!(&again, Broken::HolderChanged(now) if now.id != Some(guard.claim_id())), "{again:?}");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert!(
        block_on(operator.mutex(name).try_lock()).none_if_busy().unwrap().is_none(),
        "granted after the unlock"
    );
    assert!(!waiters.iter().any(Waiter::has_ended));
    assert!(!broken.free_in().is_zero(), "the checks above outlasted the delay");
    assert_ne!(block_on(broken.pass_on()).unwrap(), Released::HeldByOther);
    assert!(clock::now().since(start) >= delay);
    eventually("a waiter gets the lock", || waiters.iter().any(Waiter::has_ended));
    let [first, second] = waiters;
    assert!(first.has_ended() || !holders.guarantees().fifo, "the second came first");
    let (next, last) = if first.has_ended() { (first.guard(), second) } else { (second.guard(), first) };
    assert!(next.fencing_token() > token, "{} after {token}", next.fencing_token());
    let note = block_on(deployment.connect().note(name, "break")).unwrap().expect("the break is recorded");
    assert_eq!(note.record.label.as_deref(), Some(REASON));
    assert_eq!(note.record.metadata["broken-token"], token.to_string());
    assert_eq!(note.record.pid, std::process::id());
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
    assert_eq!(block_on(last.guard().unlock()).unwrap(), Released::Released);
}

/// The holder may renew between the operator's read and the revocation, and then trusts the longer lease.
fn delay_is_not_capped_by_the_remaining_lease(deployment: &Deployment, name: &str) {
    let (holders, operator) = (deployment.connect(), deployment.connect());
    let lease = DELAY.max(holders.guarantees().least_ttl);
    let guard = lock(&holders.mutex(name).ttl(lease).renew(false));
    let token = guard.fencing_token();
    let broken = break_lock(&operator, name, token, lease + DELAY);
    let Broken::Broken(broken) = broken else { panic!("{broken:?}") };
    assert!(broken.free_in() > lease, "{:?}", broken.free_in());
    block_on(clock::sleep(guard.valid_until().since(clock::now())));
    assert!(
        block_on(operator.mutex(name).try_lock()).none_if_busy().unwrap().is_none(),
        "the lease is over, the delay is not"
    );
    assert_ne!(block_on(broken.pass_on()).unwrap(), Released::HeldByOther);
    let next = lock_soon(&operator.mutex(name));
    assert!(next.fencing_token() > token);
}

fn release_request_reaches_only_the_current_holder(deployment: &Deployment, name: &str) {
    let (holders, operator) = (deployment.connect(), deployment.connect());
    let guard = lock(&holders.mutex(name).ttl(TTL));
    assert_request_arrives(&guard, &operator, name);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let next = lock_soon(&holders.mutex(name).ttl(TTL));
    let deadline = clock::now().plus(TTL / 4);
    assert!(block_on(clock::timeout_at(deadline, next.asked())).is_none(), "the next holder was asked");
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
    assert!(matches!(block_on(operator.ask(name, REASON)).unwrap(), Asked::NotHeld));
}

#[track_caller]
fn assert_request_arrives(guard: &leasehold::Guard, operator: &Locks, name: &str) {
    let asked = guard.asked();
    let listener = std::thread::spawn(move || block_on(asked));
    let Asked::Asked(holder) = block_on(operator.ask(name, REASON)).unwrap() else {
        panic!("the lock should be held")
    };
    assert_eq!(holder.token, Some(guard.fencing_token()));
    eventually("the holder sees the request", || listener.is_finished());
    let ask = listener.join().unwrap();
    assert_eq!((ask.why(), ask.by.pid), (REASON, std::process::id()));
    assert_eq!(block_on(guard.asked()), ask, "a second call returns the same request");
}

#[test]
fn release_request_arrives_within_one_renewal_interval() {
    block_on(async {
        let world = leasehold::testing::World::new();
        let guard = world.locks().mutex("a").ttl(TTL).lock().await.unwrap();
        let (mut asked, operator) = (Box::pin(guard.asked()), world.locks());
        let unasked = operator.clock().timeout_at(world.now().plus(ms(1)), &mut asked);
        assert!(world.until(unasked).await.is_none());
        assert!(matches!(operator.ask("a", REASON).await.unwrap(), Asked::Asked(_)));
        let start = world.now();
        assert_eq!(world.until(asked).await.why(), REASON);
        assert!(world.now().since(start) <= TTL.mul_f64(0.11), "{:?}", world.now().since(start));
    });
}

fn handed_over_lock_is_renewed_and_released_by_another_process(deployment: &Deployment, name: &str) {
    let (holders, operator) = (deployment.connect(), deployment.connect());
    let guard = lock(&holders.mutex(name).ttl(TTL));
    let token = guard.fencing_token();
    let handle = block_on(guard.hand_over()).unwrap().to_string();
    // The first process exits.
    block_on(holders.close());
    let handle: Handle = handle.parse().unwrap();
    assert_eq!(handle.fencing_token(), token);
    assert_handle_works(&handle, &operator, name);
    assert!(lock_soon(&operator.mutex(name)).fencing_token() > token);
}

fn handle_is_taken_over_once_and_ahead_of_waiters(deployment: &Deployment, name: &str) {
    let [giver, one, other] = [(); 3].map(|()| deployment.connect().mutex(name).ttl(10 * TTL));
    let handle = block_on(lock(&giver).hand_over()).unwrap();
    if deployment.connect().location().contains("removing=") {
        assert_eq!(block_on(one.take_over(&handle)).unwrap_err().kind(), ErrorKind::Unsupported);
        return assert_eq!(block_on(deployment.connect().release(&handle)).unwrap(), Released::Released);
    }
    let waiter = Waiter::start(&giver);
    let guard = block_on(one.take_over(&handle)).unwrap();
    let token = guard.fencing_token();
    assert!(token >= handle.fencing_token());
    assert_eq!(block_on(other.take_over(&handle)).unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(block_on(deployment.connect().release(&handle)).unwrap(), Released::HeldByOther);
    assert!(block_on(guard.extend(20 * TTL)).unwrap() > 10 * TTL);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);

    let handle = block_on(waiter.guard().hand_over()).unwrap();
    assert!(handle.fencing_token() > token);
    let both = block_on(futures_util::future::join(one.take_over(&handle), other.take_over(&handle)));
    assert!(both.0.is_err() || both.1.is_err(), "{both:?}");
    drop(both);
    assert!(lock_soon(&giver).fencing_token() > handle.fencing_token());
}

#[test]
fn take_over_without_a_reply_frees_the_lock() {
    use leasehold::testing::{Fault, Verb, World};
    block_on(async {
        let world = World::new();
        let mutex = world.locks().mutex("a");
        let handle = mutex.lock().await.unwrap().hand_over().await.unwrap();
        world.store().inject(Verb::Renew, [Fault::LoseReply]);
        assert_eq!(mutex.take_over(&handle).await.unwrap_err().kind(), ErrorKind::Unknown);
        world.settle().await;
        assert!(mutex.try_lock().await.none_if_busy().unwrap().is_some());
    });
}

#[track_caller]
fn assert_handle_works(handle: &Handle, operator: &Locks, name: &str) {
    let Renewal::Renewed(left) = block_on(operator.renew(handle, 10 * TTL)).unwrap() else { panic!("lost") };
    assert!(left > TTL, "{left:?}");
    assert!(block_on(operator.mutex(name).try_lock()).none_if_busy().unwrap().is_none());
    assert_eq!(block_on(operator.release(handle)).unwrap(), Released::Released);
    assert_eq!(block_on(operator.release(handle)).unwrap(), Released::NotHeld);
    assert_eq!(block_on(operator.renew(handle, TTL)).unwrap(), Renewal::Lost);
}

#[test]
fn ask_and_hand_over_work_when_a_quorum_uses_another_claim_id() {
    let site = five_nodes();
    let (holders, operator, servers) = (connect(&site.url()), connect(&site.url()), site.redis_servers());
    let all = |command: &[&str]| servers[..3].iter().for_each(|server| drop(server.cli(command)));
    // Another library holds a majority, so the first attempt is rolled back and the next uses a new id.
    all(&["SET", "a", "another library's"]);
    let waiter = Waiter::start(&holders.mutex("a").ttl(TTL));
    all(&["DEL", "a"]);
    let guard = waiter.guard();
    let shown = block_on(operator.show("a")).unwrap().holder.expect("the lock should be held");
    assert_ne!(shown.id, Some(guard.claim_id()), "the set-up did not change the id");
    assert_request_arrives(&guard, &operator, "a");
    assert_handle_works(&block_on(guard.hand_over()).unwrap(), &operator, "a");
}

/// Matches a poll for release requests on `a`.
fn polls(command: &Command) -> bool {
    command.contains("leasehold:note:3:ask:a")
}

/// Matches the revocation of `a`: the first script on that lock to carry the reason.
fn revokes(command: &Command) -> bool {
    command.is_script() && command.mentions("a") && command.contains("noon")
}

#[test]
fn lost_guard_stops_polling_for_release_requests() {
    let (server, proxy, locks) = proxied();
    let operator = connect(&server.url());
    let guard = lock(&locks.mutex("a").ttl(ms(2_500)));
    let asked = guard.asked();
    let long = clock::now().plus(ms(5_000));
    let listener = std::thread::spawn(move || block_on(clock::timeout_at(long, asked)).is_none());
    proxy.wait_for(2, polls);
    let broken = break_lock(&operator, "a", guard.fencing_token(), Duration::ZERO);
    assert!(matches!(broken, Broken::Broken(_)), "{broken:?}");
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    let polled = proxy.count(polls);
    assert!(listener.join().unwrap(), "`asked` must not resolve");
    // One poll may have been in flight. Continued polling would send four per second.
    assert!(proxy.count(polls) <= polled + 1, "{} after {polled}", proxy.count(polls));
}

#[test]
fn break_with_a_lost_reply_is_retried_and_applied_once() {
    let (server, proxy, operator) = proxied();
    let holders = connect(&server.url());
    let guard = lock(&holders.mutex("a").ttl(TTL));
    let lost = guard.lost();
    // The first call only finds out that the script is not loaded.
    let cut = proxy.inject_nth(2, Fault::CutBeforeReply, revokes);
    let Broken::Broken(broken) = break_lock(&operator, "a", guard.fencing_token(), DELAY) else {
        panic!("the retry did not report the break")
    };
    assert!(cut.happened());
    assert_eq!(proxy.count(revokes), 3);
    assert_eq!(block_on(lost), Loss::Removed);
    let released = proxy.count(releases("a"));
    assert_eq!(block_on(broken.pass_on()).unwrap(), Released::Released);
    assert_eq!(proxy.count(releases("a")), released + 1, "released, not left to expire");
    drop(lock_soon(&holders.mutex("a")));
}

#[test]
fn unanswered_break_keeps_the_lock_for_the_delay_and_reports_that() {
    let (server, proxy, operator) = proxied();
    let holders = connect(&server.url());
    let guard = lock(&holders.mutex("a").ttl(TTL));
    let (token, lost) = (guard.fencing_token(), guard.lost());
    // Cut the retry too. A command that triggers one fault is not counted by the other.
    let cuts = [(); 2].map(|()| proxy.inject_nth(2, Fault::CutBeforeReply, revokes));
    let error = block_on(operator.break_lock("a", token, REASON, DELAY)).unwrap_err();
    let left: u64 = server.cli(&["PTTL", "a"]).parse().unwrap();
    assert!(left <= 5_000, "the breaker's lease has {left} ms left");
    assert!(cuts.iter().all(leasehold_chaos::proxy::Injected::happened), "{error}");
    assert_eq!(error.kind(), ErrorKind::Unknown);
    assert!(error.to_string().contains("becomes available after 5s"), "{error}");
    assert_eq!(block_on(lost), Loss::Removed);
    assert!(
        block_on(holders.mutex("a").try_lock()).none_if_busy().unwrap().is_none(),
        "granted during the delay"
    );
    drop(in_time("the breaker's lease expires", holders.mutex("a").lock()).unwrap());
}
