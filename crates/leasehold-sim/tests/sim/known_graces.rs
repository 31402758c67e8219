//! What a process remembers of the grace periods of several servers.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{Either, join, select};
use leasehold::clock::{now, sleep};
use leasehold::store::{Name, Store as _};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{ErrorKind, Fairness, Locks, NoneIfBusy};
use leasehold_sim::backend::add;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scripted_with_grace;
use leasehold_sim::stores::redis::Redis;

use crate::grace::{GRACE, lock, move_locks, mutex, on_cluster, start};

#[test]
fn graces_of_a_slot_that_moves_twice_do_not_use_up_a_jobs_wait() {
    on_cluster(async |cluster, home, process| {
        let local = mutex(&process).fairness(Fairness::LocalFirst { max: 9 });
        let (_guard, began, job) = (lock(&process).await, now(), local.clone().max_wait(secs(8)));
        move_locks(&cluster, (home + 1) % 3).await;
        let move_on = async {
            sleep(secs(6)).await;
            move_locks(&cluster, (home + 2) % 3).await;
        };
        // Behind another task, the job knows only what its process has recorded.
        let waiting = select(Box::pin(local.lock()), Box::pin(job.lock_for_job()));
        let Either::Right((job, _)) = join(move_on, waiting).await.1 else { panic!("the lock is held") };
        assert_eq!(job.unwrap_err().kind(), ErrorKind::Busy);
        let waited = now().since(began);
        assert!(waited > secs(6) + GRACE + secs(6), "{waited:?}");
    });
}

/// Runs `script` on a ring of two servers. Each name belongs to the server with the same index.
pub(crate) fn on_ring(script: impl AsyncFnOnce([Rc<Redis>; 2], Locks, [Name; 2]) + 'static) {
    scripted_with_grace(GRACE, async {
        let servers = [Redis::start(), Redis::start()];
        let process = start(add(servers[0].clone())).await;
        let other = start(add(servers[1].clone())).await;
        let script = process.run(async move |process| {
            let nodes = [&process, &other].map(|it| Node::new(it.store.clone()));
            let ring = Arc::new(RingStore::new(nodes.into()).unwrap());
            let names = [0, 1].map(|node| {
                let mut names = (0..99).map(|number| Name::new(format!("a{number}")).unwrap());
                names.find(|name| ring.renewal_group(name) == node).unwrap()
            });
            script(servers, Locks::over(ring).unwrap(), names).await;
        });
        script.await;
    });
}

#[test]
fn grace_of_one_node_of_a_ring_does_not_fail_waiters_on_another() {
    on_ring(async |servers, locks, names| {
        let [restarted, healthy] = names
            .map(|name| locks.mutex(name.as_bytes()).ttl(GRACE).fairness(Fairness::LocalFirst { max: 9 }));
        let _held = [restarted.lock().await.unwrap(), healthy.lock().await.unwrap()];
        servers[0].flush();
        let fifo = restarted.clone().fairness(Fairness::Fifo);
        assert!(fifo.try_lock().await.none_if_busy().unwrap_err().grace_left().is_some());
        assert!(healthy.lock_for(ms(100)).await.none_if_busy().unwrap().is_none());
        assert!(restarted.lock_for(ms(100)).await.none_if_busy().unwrap_err().grace_left().is_some());
    });
}
