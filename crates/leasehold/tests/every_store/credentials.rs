//! Typed configs, and credentials that rotate while locks are held.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::convert::Infallible;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use leasehold::stores::consul::ConsulConfig;
use leasehold::stores::etcd::EtcdConfig;
use leasehold::stores::postgres::PostgresConfig;
use leasehold::stores::redis::{ClusterConfig, RedisConfig};
use leasehold::{Connector, Credentials, Error, ErrorKind, Guard, Released, Status, StoreConfig, clock};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::sentinel::Layout;
use leasehold_chaos::servers::{RedisServer, free_port};
use leasehold_chaos::site::{Kind, Site};
use leasehold_chaos::{WAIT_TIMEOUT, eventually, on_every_store, rented};
use pollster::block_on;
use tempfile::TempDir;

use crate::support::faults::{Waiter, connect, lock, unlock};

const TTL: Duration = Duration::from_secs(10);
const PASSWORD: &str = "hunter";

/// The current credentials, both in files and for a callback.
struct Vault {
    folder: TempDir,
    current: Arc<Mutex<Credentials>>,
}

impl Vault {
    fn new(user: &str, password: &str) -> Self {
        let vault =
            Self { folder: TempDir::new().unwrap(), current: Arc::new(Mutex::new(Credentials::token(""))) };
        vault.set(user, password);
        vault
    }

    fn set(&self, user: &str, password: &str) {
        fs::write(self.folder.path().join("user"), format!("{user}\n")).unwrap();
        fs::write(self.folder.path().join("password"), format!("{password}\n")).unwrap();
        *self.current.lock().unwrap() = Credentials::new(user, password);
    }

    /// `url` with the parameters that name the files.
    fn with_files(&self, url: &str) -> String {
        let (folder, separator) = (self.folder.path().display(), if url.contains('?') { '&' } else { '?' });
        if url.starts_with("consul") {
            return format!("{url}{separator}token_file={folder}/password");
        }
        format!("{url}{separator}user_file={folder}/user&password_file={folder}/password")
    }

    fn with_callback(&self, connector: Connector) -> Connector {
        let current = self.current.clone();
        connector.credentials(move |_| {
            let current = current.clone();
            async move {
                // SDKs need a runtime.
                tokio::spawn(async move { current.lock().unwrap().clone() }).await
            }
        })
    }
}

/// Blocks until the store confirms a renewal that is sent after now.
fn wait_for_renewal(guard: &Guard) {
    let beyond = clock::now().plus(TTL);
    eventually("the lock is renewed", || {
        assert_ne!(guard.status(), Status::Lost);
        guard.valid_until() > beyond
    });
}

/// Replaces the user under two clients that each hold a lock and wait for the other's. `add` creates a user
/// and returns its password, and `remove` deletes one and ends its sessions.
///
/// One client connects on a current-thread runtime, which is then blocked.
fn survives_rotation<C: Into<StoreConfig>>(
    url: &str,
    parse: fn(&str) -> leasehold::Result<C>,
    add: impl Fn(&str) -> String,
    remove: impl Fn(&str),
) {
    let first = add("first");
    let vault = Vault::new("first", &first);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let connector = vault.with_callback(Connector::from_config(parse(url).unwrap()));
    let clients = [runtime.block_on(connector.connect()).unwrap(), connect(&vault.with_files(url))];
    let mutex = |client: usize, name| clients[client].mutex(name).ttl(TTL);
    let guards = [lock(&mutex(0, "a")), lock(&mutex(1, "b"))];
    let waiters = [Waiter::start(&mutex(1, "a")), Waiter::start(&mutex(0, "b"))];

    let second = add("second");
    vault.set("second", &second);
    remove("first");

    guards.iter().for_each(wait_for_renewal);
    for (guard, waiter) in guards.into_iter().zip(waiters) {
        assert!(!waiter.has_ended());
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
        unlock(waiter.guard());
    }
    let shown = format!("{clients:?}");
    assert!(!shown.contains(&first) && !shown.contains(&second), "{shown}");
    vault.set("first", &first);
    assert_eq!(rejection(&vault.with_files(url)).kind(), ErrorKind::Rejected);

    // The user is revoked while its file is being rewritten.
    vault.set("third", &add("third"));
    let locks = connect(&vault.with_files(url));
    let attempt = || block_on(async { locks.mutex("d").lock().await?.unlock().await });
    attempt().unwrap();
    fs::write(vault.folder.path().join("password"), "").unwrap();
    remove("third");
    eventually("the empty file is reported as a passing fault", || {
        let error = attempt().unwrap_err();
        assert!(error.is_transient(), "{error}");
        error.to_string().contains("/password is empty")
    });
    vault.set("second", &second);
    eventually("the new credentials are used", || attempt().is_ok());
}

fn rejection(url: &str) -> Error {
    block_on(async { leasehold::connect(url).await?.mutex("c").lock().await }).unwrap_err()
}

/// The user `second` must exist.
fn points_out_stray_spaces(url: &str) {
    for (user, password, file) in
        [("second", "hunter-second  ", "password"), ("second\t", "hunter-second", "user")]
    {
        let vault = Vault::new(user, password);
        let error = rejection(&vault.with_files(url));
        let hint =
            format!("{file}_file {}/{file} begins or ends with whitespace", vault.folder.path().display());
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        assert!(error.to_string().contains(&hint) && !error.to_string().contains(PASSWORD), "{error}");
    }
    let error = rejection(&Vault::new("second", "wrong").with_files(url));
    assert!(!error.to_string().contains("whitespace"), "{error}");
}

fn survives_on_redis<C: Into<StoreConfig>>(site: &Site, parse: fn(&str) -> leasehold::Result<C>) {
    let servers = site.redis_servers();
    let (url, permissions) = match site {
        Site::Redis(Kind::Rented, _) => (
            format!("redis://{}?prefix={}", servers[0].address(), rented::PREFIX),
            rented::permissions(rented::PREFIX),
        ),
        _ => (site.url(), "~* &* +@all".into()),
    };
    let add = |user: &str| {
        let password = format!("{PASSWORD}-{user}");
        let command = format!("ACL SETUSER {user} on >{password} {permissions}");
        for server in servers {
            assert_eq!(server.cli(&command.split(' ').collect::<Vec<_>>()), "OK");
        }
        password
    };
    survives_rotation(&url, parse, add, |user| {
        for server in servers {
            assert_eq!(server.cli(&["ACL", "DELUSER", user]), "1");
        }
    });
    points_out_stray_spaces(&url);
}

on_every_store! {
    locks_survive_a_rotation; gate redis postgres etcd consul;
    except sqlite quorum ring changing_ring: "they have no login of their own";
    except kubernetes: "the API server reads its static tokens only when it starts";
}

fn locks_survive_a_rotation(kind: Kind) {
    match kind {
        Kind::Postgres => survives_on_postgres(),
        Kind::Etcd => survives_on_etcd(),
        Kind::Consul => survives_on_consul(),
        Kind::Cluster => survives_on_redis(&Site::start(kind), ClusterConfig::from_url),
        _ => survives_on_redis(&Site::start(kind), RedisConfig::from_url),
    }
}

fn survives_on_postgres() {
    let server = PostgresServer::builder().hba("host all +app 127.0.0.1/32 scram-sha-256").start();
    server.sql("CREATE ROLE app SUPERUSER");
    let url = format!("{}?role=app", server.url_as("nobody").replace("nobody@", ""));
    let add = |user: &str| {
        server.sql(&format!("CREATE ROLE \"{user}\" LOGIN PASSWORD '{PASSWORD}-{user}' IN ROLE app"));
        format!("{PASSWORD}-{user}")
    };
    survives_rotation(&url, PostgresConfig::from_url, add, |user| {
        server.sql(&format!("ALTER ROLE \"{user}\" NOLOGIN"));
        server
            .sql(&format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{user}'"));
        server.sql(&format!("DROP ROLE \"{user}\""));
    });
    points_out_stray_spaces(&url);
}

fn etcd_with_users() -> (EtcdServer, String) {
    let mut server = EtcdServer::builder().args(["--bcrypt-cost", "4"]).start();
    server.enable_auth("locks/");
    let url = format!("etcd://127.0.0.1:{}/locks", server.port());
    (server, url)
}

fn add_etcd_user(server: &EtcdServer, user: &str) -> String {
    server.etcdctl(&["user", "add", &format!("{user}:{PASSWORD}-{user}")]);
    server.etcdctl(&["user", "grant-role", user, "locks"]);
    format!("{PASSWORD}-{user}")
}

fn survives_on_etcd() {
    let (server, url) = etcd_with_users();
    let remove = |user: &str| drop(server.etcdctl(&["user", "delete", user]));
    survives_rotation(&url, EtcdConfig::from_url, |user| add_etcd_user(&server, user), remove);
    points_out_stray_spaces(&url);
}

#[test]
fn etcd_logs_in_again_after_its_files_are_gone() {
    let (server, url) = etcd_with_users();
    let vault = Vault::new("first", &add_etcd_user(&server, "first"));
    let guard = lock(&connect(&vault.with_files(&url)).mutex("a"));
    drop(vault);
    server.etcdctl(&["auth", "disable"]);
    server.etcdctl(&["auth", "enable"]);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}

fn survives_on_consul() {
    let agent = ConsulAgent::builder().acl().start();
    let rules = r#"session_prefix "" { policy = "write" } key_prefix "app/" { policy = "write" }"#;
    let remove = |name: &str| {
        let tokens: Vec<serde_json::Value> =
            serde_json::from_str(&agent.ask("GET", "/v1/acl/tokens", "")).unwrap();
        let found = tokens.iter().find(|found| found["Policies"][0]["Name"] == name).unwrap();
        agent.ask("DELETE", &format!("/v1/acl/token/{}", found["AccessorID"].as_str().unwrap()), "");
    };
    let url = format!("consul://127.0.0.1:{}/app", agent.port());
    survives_rotation(&url, ConsulConfig::from_url, |name| agent.token(name, rules), remove);
}

#[test]
fn sentinels_read_their_own_files() {
    let deployment = Layout::default().sentinel_password(PASSWORD).sentinels(1).start();
    let vault = Vault::new("default", PASSWORD);
    let url = vault
        .with_files(&deployment.url())
        .replace("?user", "?sentinel_user")
        .replace("&pass", "&sentinel_pass");
    unlock(lock(&connect(&url).mutex("a")));
    vault.set("default", "hunter ");
    let error = rejection(&url);
    assert!(error.to_string().contains("/password begins or ends with whitespace"), "{error}");
}

#[test]
fn each_node_of_a_quorum_has_its_own_login_and_a_blocked_callback_delays_no_other() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let urls = servers.each_ref().map(|server| format!("redis://127.0.0.1:{}", server.port()));
    for (server, url) in servers.iter().zip(&urls) {
        server.cli(&["CONFIG", "SET", "requirepass", url]);
    }
    let (_unblock, blocked) = channel::<()>();
    let (blocked, slow) = (Mutex::new(blocked), urls[2].clone());
    let connector =
        Connector::new(format!("quorum:?node={}", urls.join("&node="))).credentials(move |node| {
            if node == slow {
                let _ = blocked.lock().unwrap().recv_timeout(WAIT_TIMEOUT * 2);
            }
            async { Ok::<_, Infallible>(Credentials::token(node)) }
        });
    let guard = lock(&block_on(connector.connect()).unwrap().mutex("a").ttl(TTL));
    wait_for_renewal(&guard);
    unlock(guard);
}

#[test]
fn failing_callback_is_named_and_may_be_retried() {
    // The callback precedes the connection, so no server is needed.
    for scheme in ["redis", "redis+cluster", "postgres", "etcd", "consul"] {
        let path = if scheme == "postgres" { "/app" } else { "" };
        let connector = Connector::new(format!("{scheme}://127.0.0.1:{}{path}?timeout=500ms", free_port()));
        let sealed = connector.clone().credentials(|_| async { Err("the vault is sealed") });
        let panics =
            connector.clone().credentials(|_| async { Ok::<_, io::Error>([].into_iter().next().unwrap()) });
        let hangs = connector.credentials(|_| std::future::pending::<io::Result<Credentials>>());
        for (connector, how) in
            [(sealed, "the vault is sealed"), (panics, "panicked"), (hangs, "did not return")]
        {
            let error = block_on(connector.connect()).unwrap_err();
            let text = error.to_string();
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{scheme}: {text}");
            assert!(text.contains("the credentials callback") && text.contains(how), "{scheme}: {text}");
        }
    }
}

/// A callback takes none of these traits from the types that can hold one.
const _: fn() = || {
    fn has_auto_traits<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
    has_auto_traits::<(Connector, RedisConfig, ClusterConfig, PostgresConfig, EtcdConfig, ConsulConfig)>();
};
