//! A lock keeps granting while more callers arrive than it can serve.

use leasehold::Mode;
use leasehold_sim::overload::{MUTEX, READ_WRITE, Rush, SEMAPHORE, Style};
use leasehold_sim::scripted;
use leasehold_sim::stores::STORES;

fn rush(store: &str, modes: &'static [Mode], style: Style) {
    let store = STORES.iter().find(|it| it.name == store).unwrap();
    scripted(async move { Rush { processes: 8, load: 10.0, modes, style }.on(store).await });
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
    #[ignore = "needs cpu-time"]
    mutex_on_etcd: "etcd" MUTEX Timeout;
    mutex_on_consul: "consul" MUTEX Timeout;
    mutex_on_kubernetes: "kubernetes" MUTEX Timeout;
    #[ignore = "needs cpu-time"]
    semaphore_on_redis: "redis" SEMAPHORE Timeout;
    semaphore_on_postgres: "postgres" SEMAPHORE Timeout;
    #[ignore = "needs cpu-time"]
    semaphore_on_etcd: "etcd" SEMAPHORE Timeout;
    #[ignore = "needs cpu-time"]
    semaphore_on_consul: "consul" SEMAPHORE Timeout;
    readers_and_writers_on_redis: "redis" READ_WRITE Timeout;
    retries_on_redis: "redis" MUTEX Retries;
    local_first_on_redis: "redis" MUTEX LocalFirst;
}
