//! A cluster that is replaced by an empty or a restored one, whose indexes repeat those that clients remember.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::Mode::{self, Exclusive, Shared};
use leasehold::Released;
use leasehold::clock::{now, sleep};
use leasehold::store::{Acquired, Binding, Claim, Held, Renewal, Store};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::network::{Fate, script, set_distance};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::report;
use leasehold_sim::stores::consul::Consul;

use crate::claims::{claim, take};
use crate::setup::{enqueue, holders, on_one};

const ONE_OF_TWO: Mode = Mode::Permit { count: 1, of: 2 };
const TTL: Duration = Duration::from_secs(60);

fn start() -> Rc<Consul> {
    Consul::with_query("?durable_sessions=no")
}

fn renewed(name: &str) -> Claim {
    claim(name, TTL).with_renewals(true)
}

fn fixed(mode: Mode) -> Claim {
    claim("a", TTL).with_mode(mode)
}

async fn is_busy(store: &dyn Store, claim: &Claim) -> bool {
    matches!(store.acquire(claim).await.unwrap(), Acquired::Busy(_))
}

/// Returns the lease that is reported.
async fn renew(store: &dyn Store, held: &Held, extend: Option<Duration>) -> Duration {
    let mut held = held.clone();
    held.extend = extend;
    match store.renew(&[held]).await[..] {
        [Ok(Renewal::Renewed(lease))] => lease,
        ref replies => panic!("{replies:?}"),
    }
}

#[test]
fn release_leaves_a_later_holder_that_has_the_same_index() {
    on_one(start, async |consul, process| {
        let (other, empty) = (Process::start(process.layout.clone()).await, consul.backup());
        let old = take(&*process.store, &renewed("a")).await;
        consul.rebuild(&empty);
        let new = take(&*other.store, &renewed("a")).await;
        assert_eq!(new.token, old.token);
        assert_eq!(process.store.release(&old).await.unwrap(), Released::HeldByOther);
        assert_eq!(holders(&*consul, &new.name), [new.id]);
    });
}

#[test]
fn release_to_a_queue_leaves_a_later_holder_that_has_the_same_index() {
    for reads_again in [false, true] {
        on_one(start, async move |consul, process| {
            let (other, empty) = (Process::start(process.layout.clone()).await, consul.backup());
            let old = take(&*process.store, &renewed("a")).await;
            enqueue(&*process.store, &fixed(Shared).with_queue(true)).await;
            // The renewal finds the waiter's mark.
            process.store.renew(std::slice::from_ref(&old)).await;
            consul.rebuild(&empty);
            let new = take(&*other.store, &renewed("a")).await;
            enqueue(&*other.store, &fixed(Shared).with_queue(true)).await;
            if reads_again {
                assert!(is_busy(&*process.store, &fixed(Shared)).await);
            }
            assert_eq!(process.store.release(&old).await.unwrap(), Released::HeldByOther);
            assert_eq!(holders(&*consul, &new.name), [new.id]);
        });
    }
}

#[test]
fn lost_holder_leaves_a_later_one_that_has_the_same_index_and_session() {
    for renews in [false, true] {
        on_one(start, async move |consul, process| {
            let store = &*process.store;
            take(store, &renewed("creates the session")).await;
            let backup = consul.backup();
            let old = take(store, &renewed("a")).await;
            consul.rebuild(&backup);
            let new = take(store, &renewed("a")).await;
            assert_eq!(new.token, old.token);
            if renews {
                let replies = store.renew(std::slice::from_ref(&old)).await;
                assert!(matches!(replies[..], [Ok(Renewal::Lost)]), "{replies:?}");
            }
            assert_eq!(store.release(&old).await.unwrap(), Released::HeldByOther);
            assert_eq!(holders(&*consul, &new.name), [new.id]);
        });
    }
}

#[test]
fn lost_holder_leaves_a_later_one_that_was_granted_by_a_read() {
    on_one(start, async |consul, process| {
        let (store, resent) = (&*process.store, renewed("a"));
        take(store, &renewed("creates the session")).await;
        let backup = consul.backup();
        let old = take(store, &renewed("a")).await;
        consul.rebuild(&backup);
        script(consul.servers()[0], [Fate::ReplyLost]);
        store.acquire(&resent).await.unwrap_err();
        let new = take(store, &resent).await;
        assert_eq!(new.token, old.token);
        assert_eq!(store.release(&old).await.unwrap(), Released::HeldByOther);
        assert_eq!(holders(&*consul, &new.name), [new.id]);
    });
}

/// Another process releases a handle that a backup shows on its first session. `is_moved` says whether the lock has
/// left that session by an extension, before it became a handle, or else by its release.
fn release_restored_handle(is_moved: bool) {
    on_one(start, async move |consul, process| {
        let (store, other) = (&*process.store, Process::start(process.layout.clone()).await);
        let mut handle = take(store, &fixed(Exclusive)).await;
        let backup = consul.backup();
        if is_moved {
            renew(store, &handle, Some(TTL * 2)).await;
        }
        handle.binding = Binding::Expiry;
        renew(store, &handle, None).await;
        if !is_moved {
            store.release(&handle).await.unwrap();
        }
        sleep(secs(3)).await;
        consul.rebuild(&backup);
        let later = take(store, &claim("b", TTL)).await;
        assert_eq!(other.store.release(&handle).await.unwrap(), Released::Released);
        sleep(secs(3)).await;
        renew(store, &later, None).await;
    });
}

#[test]
fn release_of_a_restored_handle_that_had_moved_ends_no_other_lock() {
    release_restored_handle(true);
}

#[test]
fn second_release_of_a_restored_handle_ends_no_other_lock() {
    release_restored_handle(false);
}

#[test]
fn renewal_reports_the_session_that_a_restored_key_is_on() {
    on_one(start, async |consul, process| {
        let store = &*process.store;
        let held = take(store, &fixed(Exclusive)).await;
        let backup = consul.backup();
        assert!(renew(store, &held, Some(TTL * 10)).await > TTL);
        sleep(secs(3)).await;
        consul.rebuild(&backup);
        let lease = renew(store, &held, None).await;
        assert!(lease <= TTL, "{lease:?}");
    });
}

#[test]
fn permit_does_not_replace_a_later_holder_whose_key_has_the_remembered_index() {
    for mode in [Exclusive, Shared, Mode::Permit { count: 2, of: 2 }] {
        on_one(start, async move |consul, process| {
            let (other, empty) = (Process::start(process.layout.clone()).await, consul.backup());
            let old = take(&*process.store, &fixed(ONE_OF_TWO)).await;
            consul.rebuild(&empty);
            assert_eq!(take(&*other.store, &fixed(mode)).await.token, old.token);
            assert!(is_busy(&*process.store, &fixed(ONE_OF_TWO)).await, "{mode}");
        });
    }
}

#[test]
fn permit_counts_the_holders_of_a_restored_cluster_although_its_sessions_have_survived() {
    on_one(start, async |consul, process| {
        let (store, other) = (&*process.store, Process::start(process.layout.clone()).await);
        take(store, &fixed(ONE_OF_TWO)).await;
        // This leaves an idle session in the backup, which the later claims of the process reuse.
        store.release(&take(store, &fixed(ONE_OF_TWO)).await).await.unwrap();
        let backup = consul.backup();
        store.release(&take(store, &fixed(ONE_OF_TWO)).await).await.unwrap();
        let remembered = consul.index();
        sleep(secs(6)).await;
        consul.rebuild(&backup);
        // The other process first guesses that the lock is free, and that request uses up an index.
        assert_eq!(take(&*other.store, &fixed(ONE_OF_TWO)).await.token.unwrap().get(), remembered);
        assert!(is_busy(store, &fixed(ONE_OF_TWO)).await);
    });
}

#[test]
fn waiters_are_served_after_the_indexes_have_gone_back() {
    on_one(start, async |consul, process| {
        let (other, empty) = (Process::start(process.layout.clone()).await, consul.backup());
        for _ in 0..50 {
            other.store.release(&take(&*other.store, &renewed("b")).await).await.unwrap();
        }
        take(&*other.store, &renewed("a")).await;
        let waiters = (0..12).map(async |_| {
            process.locks.mutex("a").lock().await.unwrap().unlock().await.unwrap();
            now()
        });
        let rebuild = async {
            sleep(secs(1)).await;
            consul.rebuild(&empty);
            now()
        };
        let (served, rebuilt) = join(join_all(waiters), rebuild).await;
        // A blocking query for an index that is too high runs until its timeout.
        let took = served.iter().max().unwrap().since(rebuilt);
        assert!(took < secs(15), "{took:?}");
    });
}

#[test]
fn sessions_of_released_handles_do_not_pile_up() {
    on_one(start, async |consul, process| {
        report::set_tracing(false);
        set_distance(process.machine, consul.servers()[0], ms(100));
        let (store, end) = (&*process.store, now().plus(secs(30)));
        let take_turns = async |task: usize| {
            while now() < end {
                let mut handle = take(store, &claim(&task.to_string(), TTL)).await;
                handle.binding = Binding::Expiry;
                store.release(&handle).await.unwrap();
            }
        };
        join_all((0..10).map(take_turns)).await;
        let idle = consul.destroy_idle_sessions();
        assert!(idle < 100, "{idle} sessions");
    });
}

#[test]
fn retired_sessions_end_within_a_second_whatever_their_ttl() {
    const HOUR: Duration = Duration::from_secs(3600);
    on_one(start, async |consul, process| {
        let store = &*process.store;
        // After its first sweep, the pool with this session is not swept for minutes.
        store.release(&take(store, &claim("idle", HOUR * 3)).await).await.unwrap();
        sleep(secs(2)).await;
        assert_eq!(consul.destroy_idle_sessions(), 1, "a reusable session stays");

        let mut handle = take(store, &claim("a", HOUR)).await;
        handle.binding = Binding::Expiry;
        renew(store, &handle, Some(HOUR * 2)).await;
        sleep(secs(1)).await;
        assert_eq!(consul.destroy_idle_sessions(), 0, "the session that the lock has left");

        assert_eq!(store.release(&handle).await.unwrap(), Released::Released);
        sleep(secs(1)).await;
        assert_eq!(consul.destroy_idle_sessions(), 0, "the session of the released handle");
    });
}
