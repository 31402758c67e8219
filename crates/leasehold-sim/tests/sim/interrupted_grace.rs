//! Holds on Redis that a grace period or the replicas cannot confirm.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use futures_util::future::join;
use leasehold::admin::Handle;
use leasehold::clock::{now, sleep};
use leasehold::store::{Held, Renewal, Store};
use leasehold::{Error, ErrorKind, Locks, Loss, NoneIfBusy, Released, Result, Status};
use leasehold_sim::backend::{Backend, add};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted_with_grace;
use leasehold_sim::stores::redis::{Redis, Sentinel, Snapshot};

use crate::claims::claim;
use crate::etcd::name;
use crate::hooked::{Hooked, Hooks};
use crate::setup::holders;

/// The keeper checks an unrenewed lock once, after a second, if its TTL is over 10 s.
const GRACE: Duration = secs(20);

/// Runs `script` once the first grace is over.
fn after_grace<B: Backend + 'static>(
    start: fn() -> Rc<B>,
    script: impl AsyncFnOnce(Rc<B>, Rc<Process>) + 'static,
) {
    scripted_with_grace(GRACE, async move {
        let backend = start();
        let process = Process::start(add(backend.clone())).await;
        sleep(GRACE + secs(1)).await;
        process.run(async move |process| script(backend, process).await).await;
    });
}

#[test]
fn unrenewed_guard_keeps_its_lease_through_a_restart_and_is_restored_for_no_longer() {
    after_grace(Redis::start, async |redis, process| {
        let mutex = process.locks.mutex("a").ttl(GRACE).renew(false);
        let guard = mutex.lock().await.unwrap();
        let end = guard.valid_until();
        redis.restart_from(Snapshot::default(), Duration::ZERO);
        sleep(secs(1)).await;
        assert!(mutex.try_lock().await.none_if_busy().unwrap_err().grace_left().is_some());
        sleep(GRACE / 2).await;
        assert_ne!(guard.status(), Status::Lost);
        // Each confirmation takes another margin for the drift of clocks.
        let earliest = end.minus(GRACE / 20);
        assert!((earliest..=end).contains(&guard.valid_until()));
        assert_eq!(holders(&*redis, &name()), [guard.claim_id()]);
        assert_eq!(guard.lost().await, Loss::Expired);
        assert!(now() >= earliest);
        assert!(
            mutex.try_lock().await.none_if_busy().unwrap_err().grace_left().is_some(),
            "the grace outlasts the lease"
        );
    });
}

/// Hands the lock over, and starts a grace period in which the server still has it.
async fn handle_in_grace(redis: &Redis, process: &Process) -> Handle {
    let guard = process.locks.mutex("a").ttl(GRACE).lock().await.unwrap();
    let handle = guard.hand_over().await.unwrap();
    redis.restart_from(redis.snapshot(), Duration::ZERO);
    sleep(ms(500)).await;
    handle
}

#[test]
fn takeover_gives_up_on_a_server_that_keeps_restarting_and_leaves_the_handle_usable() {
    after_grace(Redis::start, async |redis, process| {
        let (handle, began) = (handle_in_grace(&redis, &process).await, now());
        let restarts = async {
            for _ in 0..6 {
                sleep(GRACE / 2).await;
                redis.restart_from(redis.snapshot(), Duration::ZERO);
            }
        };
        let takeover = async {
            let error = process.locks.mutex("a").ttl(GRACE).take_over(&handle).await.unwrap_err();
            assert!(error.grace_left().is_some(), "{error}");
            assert!(now().since(began) > GRACE * 2, "it outlasts two grace periods");
            assert_eq!(process.locks.release(&handle).await.unwrap(), Released::Released);
        };
        join(restarts, takeover).await;
    });
}

#[derive(Debug)]
struct RejectingRenewals(Arc<dyn Store>);

#[async_trait]
impl Hooks for RejectingRenewals {
    fn inner(&self) -> &dyn Store {
        &*self.0
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        vec![Err(Error::new(ErrorKind::Rejected, "no permission")); held.len()]
    }
}

#[test]
fn takeover_that_may_not_renew_its_handle_fails_at_once_and_leaves_it_usable() {
    after_grace(Redis::start, async |redis, process| {
        let (handle, began) = (handle_in_grace(&redis, &process).await, now());
        let restricted = Locks::over(Arc::new(Hooked(RejectingRenewals(process.store.clone())))).unwrap();
        let error = restricted.mutex("a").ttl(GRACE).take_over(&handle).await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Rejected && error.to_string().contains("no permission"),
            "{error}"
        );
        assert!(now().since(began) < secs(1));
        let guard = process.locks.mutex("a").ttl(GRACE).take_over(&handle).await.unwrap();
        assert_eq!(holders(&*redis, &name()), [guard.claim_id()]);
    });
}

#[test]
fn lock_that_vanishes_before_its_replicas_confirm_it_is_not_granted() {
    let start = || {
        let sentinel = Sentinel::start();
        sentinel.awaits_replicas.set(true);
        sentinel
    };
    after_grace(start, async |sentinel, process| {
        let (other, mine) = (Process::start(process.layout.clone()).await, claim("a", GRACE));
        // The first claim loads the script.
        process.locks.mutex("b").ttl(GRACE).lock().await.unwrap().unlock().await.unwrap();
        let mut call = process.store.acquire(&mine);
        assert!((&mut call).now_or_never().is_none());
        sleep(ms(50)).await;
        assert_eq!(other.store.release(&Held::unanswered(&mine)).await.unwrap(), Released::Released);
        let error = call.await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unknown && error.to_string().contains("vanished"), "{error}");
        assert_eq!(holders(&*sentinel, &name()), []);
    });
}
