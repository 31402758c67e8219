//! How each store is backed up and restored.

use std::fs;

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::servers::RedisServer;
use tempfile::TempDir;

pub(super) struct Site<S> {
    pub(super) url: String,
    pub(super) servers: S,
    pub(super) back_up: fn(&S),
    /// Goes back to the backup, or to an unused store if there is none. Returns once the servers are ready.
    pub(super) restore: fn(&mut S),
}

pub(super) fn etcd() -> Site<EtcdServer> {
    let servers = EtcdServer::start();
    Site { url: servers.url(), servers, back_up: EtcdServer::back_up, restore: EtcdServer::restore }
}

/// The servers never save by themselves, so a restart loads this file.
fn save(nodes: &[RedisServer]) {
    for node in nodes {
        assert_eq!(node.cli(&["SAVE"]), "OK");
    }
}

/// All nodes stop before any returns, so that no grant rests on both old and restored data.
fn restart_all(nodes: &mut [RedisServer]) {
    nodes.iter_mut().for_each(RedisServer::kill9);
    nodes.iter_mut().for_each(RedisServer::restart);
}

fn nodes(count: usize, url: impl FnOnce(Vec<String>) -> String) -> Site<Vec<RedisServer>> {
    let servers: Vec<_> = (0..count).map(|_| RedisServer::start()).collect();
    let url = url(servers.iter().map(RedisServer::url).collect());
    Site { url, servers, back_up: |nodes| save(nodes), restore: |nodes| restart_all(nodes) }
}

pub(super) fn redis() -> Site<Vec<RedisServer>> {
    nodes(1, |urls| urls.concat())
}

pub(super) fn quorum() -> Site<Vec<RedisServer>> {
    nodes(3, |urls| format!("quorum:?node={}", urls.join("&node=")))
}

pub(super) fn ring() -> Site<Vec<RedisServer>> {
    nodes(3, |urls| format!("ring:?node={}", urls.join("&node=")))
}

pub(super) fn sentinel() -> Site<Deployment> {
    let servers = Deployment::start().without_failover();
    let restore = |all: &mut Deployment| restart_all(&mut all.servers);
    Site { url: servers.url(), servers, back_up: |all| save(&all.servers), restore }
}

pub(super) fn cluster() -> Site<Cluster> {
    let servers = Cluster::without_replicas(&["--cluster-node-timeout", "60000"]).without_failover();
    let restore = |cluster: &mut Cluster| {
        restart_all(&mut cluster.nodes);
        cluster.wait_until_ok();
    };
    Site { url: servers.url(), servers, back_up: |cluster| save(&cluster.nodes), restore }
}

pub(super) fn postgres() -> Site<PostgresServer> {
    let servers = PostgresServer::builder().setting("max_connections", "300").start();
    // An unused database, without Leasehold's schema.
    servers.back_up();
    Site { url: servers.url(), servers, back_up: PostgresServer::back_up, restore: PostgresServer::restore }
}

pub(super) fn kubernetes() -> Site<ApiServer> {
    let servers = ApiServer::start();
    // An unused cluster, which has the clients' role.
    servers.back_up();
    Site { url: servers.url(), servers, back_up: ApiServer::back_up, restore: ApiServer::restore }
}

pub(super) fn consul() -> Site<(ConsulAgent, TempDir)> {
    fn snapshot((agent, folder): &(ConsulAgent, TempDir), verb: &str) {
        let output = agent.consul().args(["snapshot", verb]).arg(folder.path().join("backup")).output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    }
    let agent = ConsulAgent::builder().setting(r#""limits": {"http_max_conns_per_client": 2000}"#).start();
    Site {
        url: agent.url(),
        servers: (agent, tempfile::tempdir().unwrap()),
        back_up: |servers| snapshot(servers, "save"),
        restore: |servers| {
            if servers.1.path().join("backup").exists() {
                snapshot(servers, "restore");
            } else {
                // The agent keeps its data in memory.
                servers.0.restart();
            }
        },
    }
}

/// An empty Consul also lacks the node to which such sessions belong.
pub(super) fn consul_with_durable_sessions() -> Site<(ConsulAgent, TempDir)> {
    let site = consul();
    Site { url: format!("{}?durable_sessions=yes", site.url), ..site }
}

pub(super) fn sqlite() -> Site<TempDir> {
    let servers = tempfile::tempdir().unwrap();
    Site {
        url: format!("sqlite:{}", servers.path().join("locks.db").display()),
        servers,
        back_up: |folder| {
            let database = rusqlite::Connection::open(folder.path().join("locks.db")).unwrap();
            database.execute("VACUUM INTO ?1", [folder.path().join("backup").to_str()]).unwrap();
        },
        restore: |folder| {
            let (backup, file) = (folder.path().join("backup"), folder.path().join("locks.db"));
            if backup.exists() { fs::rename(backup, file) } else { fs::remove_file(file) }.unwrap();
        },
    }
}
