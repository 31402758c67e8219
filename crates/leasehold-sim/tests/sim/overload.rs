//! A lock keeps granting while more callers arrive than it can serve.

use leasehold::Mode;
use leasehold_sim::overload::{Adversity, Event, Fault, MUTEX, READ_WRITE, Rush, SEMAPHORE, Style};
use leasehold_sim::scripted;
use leasehold_sim::stores::STORES;

fn rush(store: &str, modes: &'static [Mode], style: Style) {
    let store = STORES.iter().find(|it| it.name == store).unwrap();
    scripted(async move { Rush { processes: 8, load: 10.0, modes, style }.on(store).await });
}

fn rush_on_a_quorum(adversity: Adversity) {
    let store = STORES.iter().find(|it| it.name == "redis-quorum").unwrap();
    let rush = Rush { processes: 3, load: 2.0, modes: MUTEX, style: Style::Timeout };
    scripted(rush.despite(Some(adversity), store));
}

#[test]
#[ignore = "needs cpu-time"]
fn slow_queue_node_does_not_set_the_pace() {
    rush_on_a_quorum(Adversity::QueueNode(Fault::Slow));
}

#[test]
#[ignore = "needs cpu-time"]
fn holder_regains_a_node_although_new_processes_keep_arriving() {
    rush_on_a_quorum(Adversity::After(Event::Returns));
}

#[test]
#[ignore = "needs cpu-time"]
fn waiter_gets_a_released_lock_whose_queue_node_is_frozen() {
    rush_on_a_quorum(Adversity::After(Event::Freezes));
}

macro_rules! rushes {
    ($($(#[$attribute:meta])* $test:ident: $store:literal $modes:ident $style:ident;)*) => {
        $(#[test]
        $(#[$attribute])*
        fn $test() {
            rush($store, $modes, Style::$style);
        })*
    };
}

rushes! {
    mutex_on_memory: "memory" MUTEX Timeout;
    mutex_on_redis: "redis" MUTEX Timeout;
    mutex_on_sentinel: "sentinel" MUTEX Timeout;
    mutex_on_cluster: "cluster" MUTEX Timeout;
    mutex_on_a_changing_ring: "redis-ring" MUTEX Timeout;
    mutex_on_a_quorum: "redis-quorum" MUTEX Timeout;
    mutex_on_postgres: "postgres" MUTEX Timeout;
    mutex_on_etcd: "etcd" MUTEX Timeout;
    mutex_on_consul: "consul" MUTEX Timeout;
    mutex_on_kubernetes: "kubernetes" MUTEX Timeout;
    #[ignore = "needs cpu-time"]
    semaphore_on_redis: "redis" SEMAPHORE Timeout;
    #[ignore = "needs cpu-time"]
    semaphore_on_postgres: "postgres" SEMAPHORE Timeout;
    #[ignore = "needs cpu-time"]
    semaphore_on_etcd: "etcd" SEMAPHORE Timeout;
    #[ignore = "needs cpu-time"]
    semaphore_on_consul: "consul" SEMAPHORE Timeout;
    #[ignore = "needs cpu-time"]
    readers_and_writers_on_redis: "redis" READ_WRITE Timeout;
    #[ignore = "needs cpu-time"]
    retries_on_redis: "redis" MUTEX Retries;
    local_first_on_redis: "redis" MUTEX LocalFirst;
}
