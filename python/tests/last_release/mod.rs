//! The Python tests of the last release, against today's package.

use std::fs;
use std::panic::catch_unwind;

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn its_tests_pass() {
    let folder = std::env::var("LEASEHOLD_TEST_RELEASED_TESTS").expect("run scripts/test compatibility");
    let names = fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut files: Vec<_> = names.filter(|name| name.starts_with("test_")).collect();
    assert!(!files.is_empty(), "{folder} has no tests");
    let (postgres, etcd, consul) = (PostgresServer::start(), EtcdServer::start(), ConsulAgent::start());
    files.retain(|file| {
        // Those tests expect the notice about a Redis that evicts.
        let redis = if file == "test_scripts.py" {
            RedisServer::builder().rented("").start()
        } else {
            RedisServer::start()
        };
        let urls = [redis.url(), postgres.url(), etcd.url(), consul.url()].join(" ");
        let stores = format!("memory: sqlite:locks.db {urls}");
        let servers = [
            ("REDIS", redis.url()),
            ("STORE", redis.url()),
            ("POSTGRES", postgres.url()),
            ("ETCD", etcd.url()),
            ("STORES", stores),
        ];
        let path = format!("{folder}/{file}");
        let arguments = ["-m", "pytest", "-q", "--basetemp=tmp", "-m", "not long", &path];
        catch_unwind(|| crate::python("pyleasehold", &arguments, &servers)).is_err()
    });
    assert!(files.is_empty(), "tests failed in {files:?}");
}
