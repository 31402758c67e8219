//! Behind a sharding proxy, each script has one lock. A plain server keeps its batches.

use std::sync::Arc;

use futures_util::future::join_all;
use leasehold::admin::{Query, Severity};
use leasehold::store::{Acquired, Claim, Held, Renewal, Store};
use leasehold::{ErrorKind, Mode, NoneIfBusy, Released};
use leasehold_chaos::default_grace::RECORD;
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Proxy};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::sharding::{Options, ShardingProxy};
use pollster::block_on;

use crate::support::faults::{HOUR, connect, lock_soon, unlock};
use crate::support::redis::{acquire_free, current_thread, has_key, store_on};
use crate::support::redis_server::claim;

const LOCKS: usize = 60;

fn claims() -> Vec<Claim> {
    let modes = [Mode::Exclusive, Mode::Shared, Mode::Permit { count: 1, of: 2 }];
    (0..LOCKS).map(|number| claim(format!("n{number}")).with_mode(modes[number % 3])).collect()
}

/// Acquires all locks at once. On the store's own thread, most of them reach the batcher together.
async fn acquire_all(store: &dyn Store) -> Vec<Held> {
    join_all(claims().iter().map(|claim| acquire_free(store, claim))).await
}

async fn renew_all(store: &dyn Store, held: &[Held]) {
    for renewal in store.renew(held).await {
        assert!(matches!(renewal, Ok(Renewal::Renewed(_))), "{renewal:?}");
    }
}

async fn release_all(store: &dyn Store, held: &[Held]) {
    for released in join_all(held.iter().map(|held| store.release(held))).await {
        assert_eq!(released.unwrap(), Released::Released);
    }
}

/// Runs each operation on many locks at once, and checks that it has reached the shard of each lock.
async fn check_operations(store: &dyn Store) {
    let held = acquire_all(store).await;
    for held in &held {
        let rival = store.acquire(&claim(held.name.as_bytes())).await;
        assert!(matches!(rival, Ok(Acquired::Busy(_))), "{} has two holders: {rival:?}", held.name);
    }
    renew_all(store, &held).await;
    let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 1_000 };
    assert_eq!(store.inspect(&all).await.unwrap().items.len(), LOCKS);
    release_all(store, &held).await;
}

fn check_proxy(proxy: &ShardingProxy, prefix: &str) {
    let runtime = current_thread();
    let store = store_on(&runtime, &format!("{}?timeout=10s&prefix={prefix}", proxy.url()));
    runtime.block_on(check_operations(&*store));
}

#[test]
fn every_operation_reaches_the_shard_of_its_lock() {
    for options in [
        Options::ENVOY,
        Options { has_info: false, ..Options::ENVOY },
        Options { hello: Some(("envoy-redis-proxy", "standalone")), ..Options::ENVOY },
        Options { hello: Some(("redis", "cluster")), ..Options::ENVOY },
    ] {
        check_proxy(&ShardingProxy::start(3, options), "lock:");
    }
}

#[test]
fn hash_tag_works_even_if_the_proxy_ignores_it() {
    for has_hash_tags in [true, false] {
        check_proxy(&ShardingProxy::start(3, Options { has_hash_tags, ..Options::ENVOY }), "%7Blocks%7D");
    }
}

#[test]
fn proxy_that_passes_for_a_server_but_enforces_slots_works() {
    let options = Options { hello: Some(("redis", "standalone")), ..Options::ENVOY };
    check_proxy(&ShardingProxy::over(vec![RedisServer::enforcing_slots()], options), "lock:");
}

#[test]
fn server_that_is_replaced_by_a_proxy_is_noticed_on_reconnecting() {
    let (server, proxy) = (RedisServer::start(), ShardingProxy::start(3, Options::ENVOY));
    let address = Proxy::start(server.port());
    let runtime = current_thread();
    let store = store_on(&runtime, &format!("{}?timeout=10s", address.url()));
    runtime.block_on(check_operations(&*store));
    address.set_upstream(proxy.port());
    address.cut_all();
    let query = Query::One(claim("a").name);
    eventually("the store has reconnected", || runtime.block_on(store.inspect(&query)).is_ok());
    runtime.block_on(check_operations(&*store));
}

#[test]
fn proxies_can_be_the_nodes_of_a_quorum_or_ring() {
    for scheme in ["quorum", "ring"] {
        let proxies = [(); 3].map(|()| ShardingProxy::start(2, Options::ENVOY));
        let nodes = proxies.each_ref().map(|proxy| format!("{}%3Ftimeout=10s", proxy.url()));
        let url = format!("{scheme}:?node={}", nodes.join("&node="));
        let (ours, theirs) = (connect(&url), connect(&url));
        let names: Vec<_> = (0..LOCKS).map(|number| format!("n{number}")).collect();
        block_on(async {
            let guards = join_all(names.iter().map(|name| ours.mutex(name).ttl(HOUR).lock())).await;
            for name in &names {
                assert!(
                    theirs.mutex(name).try_lock().await.none_if_busy().unwrap().is_none(),
                    "{name} has two holders"
                );
            }
            for released in join_all(guards.into_iter().map(|guard| guard.unwrap().unlock())).await {
                assert_eq!(released.unwrap(), Released::Released);
            }
        });
    }
}

#[test]
fn scan_of_several_shards_is_refused_and_doctor_warns() {
    let single = ShardingProxy::start(1, Options::ENVOY);
    check_proxy(&single, "lock:");
    assert_eq!(
        block_on(connect(&single.url()).notes()).unwrap(),
        [] as [(leasehold::store::Name, std::string::String, leasehold::admin::Note); 0]
    );

    let proxy = ShardingProxy::start(3, Options::ENVOY);
    let locks = connect(&proxy.url());
    assert_eq!(block_on(locks.notes()).unwrap_err().kind(), ErrorKind::Unsupported);
    let finding = block_on(locks.diagnose()).into_iter().find(|finding| finding.check == "proxy").unwrap();
    assert_eq!(finding.severity, Severity::Warning);
    assert!(finding.meaning.contains("incomplete"), "{finding:?}");
}

#[test]
fn plain_server_keeps_its_batches_with_or_without_info() {
    let with = |rule| RedisServer::builder().user(&format!("app on >secret ~* &* +@all {rule}"));
    for (server, login, prefix) in [
        (with("+info").start(), "app:secret@", "lock:"),
        (with("-info -hello").start(), "app:secret@", "lock:&grace=off"),
        (with("-info").program("valkey-9").start(), "app:secret@", "lock:&grace=off"),
        (RedisServer::enforcing_slots(), "", "%7Blocks%7D"),
    ] {
        let proxy = Proxy::start(server.port());
        let runtime = current_thread();
        let url = format!("redis://{login}127.0.0.1:{}?timeout=10s&prefix={prefix}", proxy.port());
        let store: Arc<dyn Store> = store_on(&runtime, &url);
        runtime.block_on(async {
            check_operations(&*store).await;
            assert_eq!(proxy.count(|command| command.name() == "HELLO"), 1);
            proxy.forget();
            let held = acquire_all(&*store).await;
            let acquires = proxy.commands().len();
            renew_all(&*store, &held).await;
            assert_eq!(proxy.commands().len(), acquires + 1, "one command renews and indexes all locks");
            release_all(&*store, &held).await;
            assert!(proxy.commands().len() < LOCKS / 3 && proxy.commands().iter().all(Command::is_script));
            assert!(store.diagnose().await.iter().all(|finding| finding.check != "proxy"));
        });
    }
}

#[test]
fn failure_of_the_shard_with_the_grace_record_spares_the_others() {
    let failures: [&[&str]; 2] =
        [&["CONFIG", "SET", "maxmemory", "1"], &["CLIENT", "PAUSE", "3600000", "WRITE"]];
    for failure in failures {
        let proxy = ShardingProxy::over(vec![RedisServer::fresh(), RedisServer::fresh()], Options::ENVOY);
        let locks = connect(&proxy.url());
        let at = usize::from(!has_key(&proxy.shards[0], RECORD));
        let (failing, healthy) = (&proxy.shards[at], &proxy.shards[1 - at]);
        let is_on_healthy = |name: &String| {
            let guard = lock_soon(&locks.mutex(name));
            let is_there = has_key(healthy, name);
            unlock(guard);
            is_there
        };
        let name = (0..LOCKS).map(|number| format!("n{number}")).find(is_on_healthy).unwrap();
        // A promotion makes a period due, which the shard then cannot record.
        assert_eq!(failing.cli(&["REPLICAOF", "127.0.0.1", &failing.port().to_string()]), "OK");
        assert_eq!(failing.cli(&["REPLICAOF", "NO", "ONE"]), "OK");
        assert_eq!(failing.cli(failure), "OK");
        // The proxy then closes the client's connection, and the next one asks again.
        healthy.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
        // The claim that meets the closed connection can fail, and so does the one whose question gets no reply.
        let _guard = lock_soon(&locks.mutex(&name).wait_for_store(true));
        assert!(has_key(healthy, &name), "{failure:?}");
    }
}
