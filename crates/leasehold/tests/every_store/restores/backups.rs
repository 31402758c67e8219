//! How each store is backed up and restored.

use std::fs;
use std::path::Path;

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::site::{Kind, Server, Site};

pub(super) fn start(kind: Kind) -> Site {
    let site = match kind {
        Kind::Postgres => Site::Postgres(PostgresServer::builder().setting("max_connections", "300").start()),
        Kind::Consul => {
            let limits = r#""limits": {"http_max_conns_per_client": 2000}"#;
            Site::Consul(ConsulAgent::builder().setting(limits).start())
        }
        _ => Site::with_redis_arguments(kind, &[]),
    };
    // An unused database lacks Leasehold's schema, and an unused cluster has the clients' role.
    match &site {
        Site::Postgres(server) => server.back_up(),
        Site::Kubernetes(server) => server.back_up(),
        _ => {}
    }
    site
}

/// SQLite and Consul write the backup to `file`. The other servers keep their own.
pub(super) fn back_up(site: &Site, file: &Path) {
    match site {
        Site::Sqlite(folder) => {
            let database = rusqlite::Connection::open(folder.path().join("locks.db")).unwrap();
            database.execute("VACUUM INTO ?1", [file.to_str()]).unwrap();
        }
        Site::Postgres(server) => server.back_up(),
        Site::Etcd(server) => server.back_up(),
        Site::Consul(agent) => snapshot(agent, "save", file),
        Site::Kubernetes(server) => server.back_up(),
        // The servers never save by themselves, so a restart loads this file.
        _ => site.redis_servers().iter().for_each(|node| assert_eq!(node.cli(&["SAVE"]), "OK")),
    }
}

/// Goes back to the backup, or to an unused store if there is none. Returns once the servers are ready.
pub(super) fn restore(site: &mut Site, file: &Path) {
    match site {
        Site::Sqlite(folder) if file.exists() => fs::rename(file, folder.path().join("locks.db")).unwrap(),
        Site::Sqlite(folder) => fs::remove_file(folder.path().join("locks.db")).unwrap(),
        Site::Postgres(server) => server.restore(),
        Site::Etcd(server) => server.restore(),
        Site::Consul(agent) if file.exists() => snapshot(agent, "restore", file),
        Site::Kubernetes(server) => server.restore(),
        // All stop before any returns, so that no grant rests on both old and restored data.
        _ => {
            site.each(Server::kill9);
            site.restart();
        }
    }
}

fn snapshot(agent: &ConsulAgent, verb: &str, file: &Path) {
    let output = agent.consul().args(["snapshot", verb]).arg(file).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
}
