//! One bad connection, one bad server, or no DNS: on PostgreSQL, etcd and Kubernetes.

use std::io::ErrorKind::{AddrNotAvailable, HostUnreachable, NetworkUnreachable, TimedOut};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use leasehold::clock::sleep;
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold::stores::postgres::{PostgresConfig, PostgresStore};
use leasehold::{ErrorKind, NoneIfBusy, Released, Result, Status};
use leasehold_sim::backend::{Backend, Hold, Layout, add};
use leasehold_sim::machine::Machine;
use leasehold_sim::network::Fate::{Delivered, Slow, SlowReply};
use leasehold_sim::network::{self, Lookup, connections, script, set_name};
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::Executor;
use leasehold_sim::scripted;
use leasehold_sim::stores::etcd::Etcd;
use leasehold_sim::stores::kubernetes::Kubernetes;
use leasehold_sim::stores::postgres::{Postgres, Replication};
use tokio::runtime::Handle;

use crate::claims::{claim, on, take};
use crate::setup::on_one;

const POSTGRES: &str = "postgres://app@db/locks?sslmode=disable";

/// A stand-in under another URL.
#[derive(Debug)]
struct Aliased<B>(Rc<B>, String);

impl<B: Backend> Backend for Aliased<B> {
    fn servers(&self) -> Vec<Machine> {
        self.0.servers()
    }

    fn open(&self, runtime: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>> {
        Box::pin(async move {
            if self.1.starts_with("etcd") {
                return Ok(
                    EtcdStore::connect(EtcdConfig::from_url(&self.1)?, runtime).await? as Arc<dyn Store>
                );
            }
            Ok(PostgresStore::connect(PostgresConfig::from_url(&self.1)?, runtime).await? as _)
        })
    }

    fn holds(&self, name: &Name) -> Vec<Hold> {
        self.0.holds(name)
    }

    fn waiters(&self, name: &Name) -> Vec<ClaimId> {
        self.0.waiters(name)
    }

    fn disturb(&self) -> LocalBoxFuture<'_, ()> {
        self.0.disturb()
    }
}

fn addresses(url: &str) -> Vec<SocketAddr> {
    url.split(['/', '@', ',']).filter_map(|part| part.parse().ok()).collect()
}

/// Points the name `db` at `address`, and makes clients use `url`.
fn named<B: Backend + 'static>(backend: &Rc<B>, address: SocketAddr, url: &str) -> Layout {
    set_name("db", Lookup::Finds(vec![address]));
    add(Rc::new(Aliased(backend.clone(), url.into())))
}

fn lone_postgres() -> Rc<Postgres> {
    Postgres::start_with(Replication::None, false)
}

/// Returns a primary that has been promoted, and one on the timeline before that, with their addresses.
async fn new_and_old_primary() -> [(Rc<Postgres>, SocketAddr); 2] {
    let new = Postgres::start_with(Replication::Asynchronous, false);
    new.cluster.fail_over(ms(1));
    sleep(ms(10)).await;
    let primary =
        |it: &Postgres| it.servers().iter().position(|server| *server == it.cluster.primary()).unwrap();
    [new, lone_postgres()].map(|it| (it.clone(), addresses(&it.url)[primary(&it)]))
}

#[test]
fn postgres_renews_mixed_ttls_beside_a_silent_connection() {
    on_one(lone_postgres, async |postgres, process| {
        let mut guards = Vec::new();
        for ttl in [1, 2, 30] {
            guards.push(process.locks.mutex(format!("ttl-{ttl}")).ttl(secs(ttl)).lock().await.unwrap());
        }
        network::silence(process.machine, postgres.servers()[0]);
        let before = connections(process.machine).len();
        sleep(ms(1900)).await;
        assert_eq!(connections(process.machine).len(), before + 1);
        sleep(secs(40)).await;
        assert!(guards.iter().all(|guard| guard.status() == Status::Held));
    });
}

#[test]
fn postgres_keeps_waiting_for_a_slow_server() {
    on_one(lone_postgres, async |postgres, process| {
        let guard = process.locks.mutex("a").ttl(secs(3)).lock().await.unwrap();
        // Each reply takes more than a third of the TTL.
        network::set_distance(process.machine, postgres.servers()[0], ms(550));
        for _ in 0..300 {
            sleep(ms(100)).await;
            assert_eq!(guard.status(), Status::Held);
        }
    });
}

#[test]
fn postgres_does_not_repeat_a_slow_renewal_on_another_server() {
    scripted(async {
        let [(own, address), (_other, stale)] = new_and_old_primary().await;
        on(named(&own, address, POSTGRES), async move |process| {
            let guard = process.locks.mutex("a").ttl(secs(3)).lock().await.unwrap();
            set_name("db", Lookup::Finds(vec![stale]));
            own.cluster.primary().pause(ms(1500));
            sleep(secs(5)).await;
            assert_eq!(guard.status(), Status::Held);
        })
        .await;
    });
}

#[test]
fn postgres_takes_an_old_primary_only_if_the_name_has_no_other_address() {
    scripted(async {
        let [(new, first), (_old, second)] = new_and_old_primary().await;
        on(named(&new, first, POSTGRES), async move |process| {
            let guard = process.locks.mutex("a").lock().await.unwrap();
            set_name("db", Lookup::Finds(vec![second, first]));
            new.cluster.primary().pause(secs(15));
            sleep(secs(40)).await;
            assert_eq!(guard.status(), Status::Held);
            set_name("db", Lookup::Finds(vec![second]));
            network::take_down(new.cluster.primary(), secs(600));
            sleep(secs(5)).await;
            assert!(process.locks.mutex("b").try_lock().await.none_if_busy().unwrap().is_some());
        })
        .await;
    });
}

/// Stops the new primary, and expects a running process to use the old one or not. `layout` gives the addresses
/// of the URL's two names: `o` is the old primary, `n` the new one, and `4` and `6` fail with `error`.
fn returns_to_the_old_primary(layout: [&'static str; 2], error: std::io::ErrorKind, expected: bool) {
    scripted(async move {
        let [(new, first), (_old, second)] = new_and_old_primary().await;
        let [v4, v6] = ["192.0.2.1:5432", "[2001:db8::1]:5432"].map(|it| it.parse().unwrap());
        let addresses = [('n', first), ('o', second), ('4', v4), ('6', v6)];
        on(named(&new, first, "postgres://app@db,other/locks?sslmode=disable"), async move |process| {
            network::fail_dials(v4, error);
            network::fail_dials(v6, error);
            for (name, keys) in ["db", "other"].into_iter().zip(layout) {
                let found = addresses.iter().filter(|(key, _)| keys.contains(*key)).map(|it| it.1);
                set_name(name, Lookup::Finds(found.collect()));
            }
            network::take_down(new.cluster.primary(), secs(600));
            sleep(secs(5)).await;
            let outcome = process.locks.mutex("b").try_lock().await.none_if_busy();
            assert_eq!(outcome.is_ok(), expected, "{layout:?}, {error:?}: {outcome:?}");
        })
        .await;
    });
}

#[test]
fn postgres_takes_an_old_primary_despite_an_address_family_without_a_route() {
    for error in [AddrNotAvailable, NetworkUnreachable] {
        returns_to_the_old_primary(["o6", "o"], error, true);
        returns_to_the_old_primary(["o6", "n6"], error, true);
    }
}

#[test]
fn postgres_takes_no_old_primary_while_an_unreachable_address_may_hide_a_newer_one() {
    returns_to_the_old_primary(["o6", "n"], TimedOut, false);
    returns_to_the_old_primary(["o6", "n"], HostUnreachable, false);
    for layout in [["o4", "n"], ["o", "6"], ["o", "46"]] {
        returns_to_the_old_primary(layout, NetworkUnreachable, false);
    }
}

#[test]
fn postgres_does_not_return_to_the_old_primary_when_the_new_one_stalls() {
    scripted(async {
        let [(new, first), (_old, second)] = new_and_old_primary().await;
        let url = format!("postgres://app@{first},{second}/locks?sslmode=disable");
        on(named(&new, first, &url), async move |process| {
            let guard = process.locks.mutex("a").lock().await.unwrap();
            new.cluster.primary().pause(secs(15));
            sleep(secs(25)).await;
            assert_eq!(guard.status(), Status::Held);
        })
        .await;
    });
}

#[test]
fn postgres_does_not_use_another_server_at_a_remembered_address() {
    scripted(async {
        let [(own, address), (_other, other)] = new_and_old_primary().await;
        on(named(&own, address, POSTGRES), async move |process| {
            let guard = process.locks.mutex("a").lock().await.unwrap();
            set_name("db", Lookup::Fails);
            network::swap_addresses(address, other);
            network::silence(process.machine, own.cluster.primary());
            sleep(secs(10)).await;
            assert_eq!(guard.status(), Status::Unsure);
            set_name("db", Lookup::Finds(vec![other]));
            sleep(secs(5)).await;
            assert_eq!(guard.status(), Status::Held);
        })
        .await;
    });
}

fn only_holders_are_served_without_dns<B: Backend + 'static>(
    start: fn() -> Rc<B>,
    own_url: fn(&B) -> &str,
    url: &'static str,
) {
    for outage in [Lookup::Hangs, Lookup::Fails] {
        scripted(async move {
            let backend = start();
            let address = addresses(own_url(&backend))[0];
            on(named(&backend, address, url), async move |process| {
                let guard = process.locks.mutex("a").lock().await.unwrap();
                set_name("db", outage);
                network::silence(process.machine, backend.servers()[0]);
                sleep(secs(90)).await;
                assert_eq!(guard.status(), Status::Held);
                let error = process.locks.mutex("b").try_lock().await.none_if_busy().unwrap_err();
                assert_eq!(error.kind(), ErrorKind::Unavailable);
                assert!(error.to_string().contains("DNS lookup of db"), "{error}");
                assert_eq!(guard.unlock().await.unwrap(), Released::Released);
                set_name("db", Lookup::Finds(vec![address]));
                sleep(secs(10)).await;
                assert!(process.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
            })
            .await;
        });
    }
}

#[test]
fn postgres_serves_only_holders_without_dns() {
    only_holders_are_served_without_dns(lone_postgres, |it| &it.url, POSTGRES);
}

#[test]
fn etcd_serves_only_holders_without_dns() {
    only_holders_are_served_without_dns(|| Etcd::with_members(1), |it| &it.url, "etcd://db/locks");
}

#[test]
fn etcd_connects_during_an_election() {
    on_one(
        || Etcd::with_members(3),
        async move |etcd, process| {
            let backend = etcd.clone();
            let connecting =
                process.run(async move |_| backend.open(Executor::Keeper.runtime()).await.map(drop));
            etcd.hold_election(secs(2)).await;
            connecting.await.unwrap();
        },
    );
}

#[test]
fn etcd_connects_while_the_database_is_full() {
    on_one(
        || Etcd::with_members(3),
        async move |etcd, process| {
            etcd.set_full(true);
            let backend = etcd.clone();
            process
                .run(async move |_| backend.open(Executor::Keeper.runtime()).await.map(drop))
                .await
                .unwrap();
            etcd.set_full(false);
        },
    );
}

#[test]
fn etcd_connects_although_the_first_member_goes_silent_at_any_step() {
    for millis in (20..300).step_by(20) {
        on_one(
            || Etcd::with_members(3),
            async move |etcd, process| {
                let first = etcd.servers()[0];
                network::set_distance(process.machine, first, ms(40));
                let connecting =
                    process.run(async move |_| etcd.open(Executor::Keeper.runtime()).await.map(drop));
                sleep(ms(millis)).await;
                network::silence(process.machine, first);
                connecting.await.unwrap();
            },
        );
    }
}

#[test]
fn kubernetes_connects_although_most_connections_reach_a_bad_server() {
    on_one(Kubernetes::start, async |cluster, _| {
        let bad = [Slow(secs(600)); 5];
        script(cluster.servers()[0], [&bad[..], &[Delivered], &bad].concat());
        let store = cluster.open(Executor::Keeper.runtime()).await.unwrap();
        store.inspect(&leasehold::admin::Query::One(Name::new("a").unwrap())).await.unwrap();
    });
}

#[test]
fn kubernetes_renews_beside_bad_connections_and_on_a_slow_server() {
    for fates in [vec![Slow(secs(600)); 3], vec![SlowReply(secs(4)); 9]] {
        on_one(Kubernetes::start, async move |cluster, process| {
            let mut held = take(&*process.store, &claim("a", secs(30))).await;
            held.extend = Some(secs(30));
            sleep(secs(5)).await;
            script(cluster.servers()[0], fates);
            let reply = process.store.renew(&[held]).await.remove(0);
            assert!(matches!(reply, Ok(leasehold::store::Renewal::Renewed(_))), "{reply:?}");
        });
    }
}

#[test]
fn kubernetes_leaves_the_pool_that_a_renewal_had_to_avoid() {
    on_one(Kubernetes::start, async |cluster, process| {
        let guard = process.locks.mutex("a").lock().await.unwrap();
        // Only about every other pool has more than one connection.
        for _ in 0..10 {
            network::silence(process.machine, cluster.servers()[0]);
            guard.extend(secs(30)).await.unwrap();
            process.store.inspect(&leasehold::admin::Query::One(Name::new("a").unwrap())).await.unwrap();
        }
    });
}

#[test]
fn postgres_renews_a_short_lease_beside_a_silent_connection_while_dns_hangs() {
    scripted(async {
        let postgres = lone_postgres();
        on(named(&postgres, addresses(&postgres.url)[0], POSTGRES), async move |process| {
            let guard = process.locks.mutex("a").ttl(secs(4)).lock().await.unwrap();
            set_name("db", Lookup::Hangs);
            network::silence(process.machine, postgres.servers()[0]);
            sleep(secs(20)).await;
            assert_eq!(guard.status(), Status::Held);
        })
        .await;
    });
}
