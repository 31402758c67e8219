//! The contract on servers, whose URLs are in `LEASEHOLD_TEST_REDIS` and `LEASEHOLD_TEST_POSTGRES`. The tests
//! in `wine` start those, and run these.

use leasehold::stores::redis::{RedisConfig, RedisStore};
use tokio::runtime::Handle;

use crate::conformance::check_clauses;
use crate::machine::variable;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs wine"]
async fn redis_keeps_the_contract() {
    let config = || RedisConfig::from_url(&variable("LEASEHOLD_TEST_REDIS")).unwrap();
    check_clauses(async |_| RedisStore::connect(config(), Handle::current()).await.unwrap() as _).await;
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs wine"]
async fn postgres_keeps_the_contract() {
    use leasehold::stores::postgres::{PostgresConfig, PostgresStore};
    let config = || PostgresConfig::from_url(&variable("LEASEHOLD_TEST_POSTGRES")).unwrap();
    check_clauses(async |_| PostgresStore::connect(config(), Handle::current()).await.unwrap() as _).await;
}

#[cfg(windows)]
#[test]
fn unix_socket_is_rejected_with_advice() {
    for store in ["redis+unix:///run/redis.sock", "postgres://user@/database?host=/run/postgresql"] {
        let machine = crate::machine::Machine::native().with_store(store);
        let errors = machine.command(&["ls"]).output().unwrap().stderr;
        let errors = String::from_utf8_lossy(&errors);
        assert!(errors.contains("put a host and a port into the URL"), "{errors}");
    }
}
