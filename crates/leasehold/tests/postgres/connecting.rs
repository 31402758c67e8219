//! Hosts, sockets, logins, TLS and the settings of a role, on real servers.

use std::process::Command;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use leasehold::ErrorKind::{self, Invalid, Rejected, Unavailable};
use leasehold::admin::Query;
use leasehold::store::Store;
use leasehold::stores::postgres::{PostgresConfig, PostgresStore};
use leasehold::{Connector, Locks, NoneIfBusy, Released, Result};
use leasehold_chaos::postgres::{PgBouncer, PostgresServer, Version};
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use pollster::block_on;

/// The timeout allows for an overloaded machine.
fn connect(url: &str, parameters: &str) -> Result<Locks> {
    block_on(leasehold::connect(&format!("{url}?timeout=20s&{parameters}")))
}

async fn use_lock(locks: &Locks, name: &str) {
    let guard = locks.mutex(name).lock_for(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
}

#[track_caller]
fn works(url: &str, parameters: &str) {
    block_on(use_lock(&connect(url, parameters).expect(parameters), "a"));
}

#[track_caller]
fn fails(url: &str, parameters: &str, kind: ErrorKind, part: &str) {
    let error = connect(url, parameters).expect_err(parameters);
    let text = error.to_string();
    assert!(
        error.kind() == kind && text.contains(part) && !text.contains("s3cret"),
        "{parameters}: {error:?}"
    );
}

fn openssl(server: &PostgresServer, arguments: &str) -> String {
    let output =
        Command::new("openssl").args(arguments.split(' ')).current_dir(server.folder()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[test]
fn primary_is_found_behind_a_standby_and_a_frozen_or_dead_host() {
    let primary = PostgresServer::start();
    let mut other = primary.standby();
    let (first, second) = (other.port(), primary.port());
    let url = format!("postgres://tester@127.0.0.1:{first},127.0.0.1:{second}/postgres");
    works(&url, "");
    fails(&other.url(), "", Unavailable, "standby");
    fails(&url.replace("tester", "nobody"), "", Rejected, "does not exist");
    other.pause();
    works(&url, "");
    let error = block_on(leasehold::connect(&format!("{}?timeout=100ms", other.url()))).unwrap_err();
    assert!(error.kind() == Unavailable && error.to_string().contains("in time"), "{error}");
    other.resume();
    other.stop();
    works(&url, "");
    for part in [format!("{first}: could not connect"), format!("{second}: the server is read-only")] {
        fails(&url, "options=-c default_transaction_read_only=on", Unavailable, &part);
    }
}

#[test]
fn sockets_work_and_need_no_tls() {
    let server = PostgresServer::builder().hba("host all all 127.0.0.1/32 reject").start();
    let (folder, port) = (server.folder().to_str().unwrap(), server.port());
    works(&server.url(), &format!("host={folder}&sslmode=require"));
    works(&server.url(), &format!("unix_sock={folder}/.s.PGSQL.{port}"));
    works(&server.url().replace("127.0.0.1", &folder.replace('/', "%2F")), "");
    fails(&server.url(), &format!("host={folder}/missing"), Unavailable, "No such file");
    fails(&server.url(), "", Rejected, "pg_hba.conf");
    fails(&server.url(), "sslmode=require", Unavailable, "does not offer TLS");
}

#[test]
fn scram_login_rereads_the_password_file() {
    let server = PostgresServer::builder().hba("host all app 127.0.0.1/32 scram-sha-256").start();
    server.sql("CREATE ROLE app LOGIN SUPERUSER PASSWORD 's3cret/@+é'");
    works(&server.url_as("app:s3cret%2F%40+é"), "");
    fails(&server.url_as("app:s3cret"), "", Rejected, "password authentication failed");
    let file = server.folder().join("password");
    let parameter = format!("password_file={}", file.display());
    fails(&server.url_as("app"), &parameter, Invalid, "cannot be read");
    assert!(std::process::Command::new("mkfifo").arg(&file).status().unwrap().success());
    fails(&server.url_as("app"), &parameter, Invalid, "not a regular file");
    std::fs::remove_file(&file).unwrap();
    std::fs::write(&file, "s3cret/@+é\r\n").unwrap();
    let locks = connect(&server.url_as("app"), &parameter).unwrap();
    std::fs::write(&file, "rotated").unwrap();
    server.sql("ALTER ROLE app PASSWORD 'rotated'");
    server.sql("SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE usename = 'app'");
    block_on(use_lock(&locks, "a"));
}

#[test]
fn every_sslmode_encrypts_and_verifies_as_documented() {
    let server = PostgresServer::builder()
        .tls()
        .hba("hostnossl all tester 127.0.0.1/32 reject")
        .hba("hostssl all plain 127.0.0.1/32 reject")
        .start();
    server.sql("CREATE ROLE plain LOGIN SUPERUSER");
    let (url, plain, folder) = (server.url(), server.url_as("plain"), server.folder().display());
    for optional in ["", "sslmode=allow", "sslmode=prefer"] {
        works(&url, optional);
        works(&plain, optional);
    }
    works(&plain, "sslmode=disable");
    fails(&url, "sslmode=disable", Rejected, "no encryption");
    works(&url, "sslmode=require");
    fails(&plain, "sslmode=require", Rejected, "SSL encryption");
    works(&url, &format!("sslmode=verify-full&sslrootcert={folder}/ca.crt"));
    fails(&url, "sslmode=verify-full", Unavailable, "unknown certificate authority");

    let alias = "host=other.invalid&hostaddr=127.0.0.1";
    works(&url, &format!("{alias}&sslmode=verify-ca&sslrootcert={folder}/ca.crt"));
    works(&url, &format!("{alias}&ca={folder}/server.crt"));
    for full in ["sslmode=verify-full&sslrootcert", "sslrootcert", "sslmode=require&ca"] {
        fails(&url, &format!("{alias}&{full}={folder}/ca.crt"), Unavailable, "for another host");
    }
    openssl(&server, "req -x509 -key server.key -subj /CN=other -out other.crt");
    for mode in ["prefer", "require", "verify-ca", "verify-full"] {
        let parameters = format!("{alias}&sslmode={mode}&sslrootcert={folder}/other.crt");
        fails(&plain, &parameters, Unavailable, "unknown certificate authority");
    }
    let pin = |file| openssl(&server, &format!("x509 -in {file} -noout -fingerprint -sha256"));
    works(&url, &format!("{alias}&fingerprint={}", pin("server.crt")));
    fails(&plain, &format!("fingerprint={}", pin("other.crt")), Unavailable, "not the one");
}

#[test]
fn client_certificates_and_channel_binding_authenticate() {
    let server = PostgresServer::builder()
        .tls()
        .hba("hostssl all localhost 127.0.0.1/32 cert")
        .hba("host all app 127.0.0.1/32 scram-sha-256")
        .start();
    server.sql("CREATE ROLE localhost LOGIN SUPERUSER; CREATE ROLE app LOGIN SUPERUSER PASSWORD 's3cret'");
    let (folder, app) = (server.folder().display(), server.url_as("app:s3cret"));
    works(&server.url_as("localhost"), &format!("sslcert={folder}/server.crt&sslkey={folder}/server.key"));
    fails(&server.url_as("localhost"), "sslmode=require", Rejected, "client certificate");
    works(&app, "channel_binding=require");
    fails(&server.url(), "channel_binding=require", Rejected, "channel binding");

    openssl(&server, "req -x509 -newkey rsa:2048 -nodes -subj /CN=rsa -keyout rsa.key -out rsa.crt");
    for (ca, hash) in [("rsa", "sha256"), ("rsa", "sha384"), ("ca", "sha384"), ("rsa", "sha512")] {
        let sign = "x509 -req -in server.csr -extfile extensions -CAcreateserial";
        openssl(&server, &format!("{sign} -CA {ca}.crt -CAkey {ca}.key -{hash} -out {ca}-{hash}"));
        server.set("ssl_cert_file", &format!("../{ca}-{hash}"));
        works(&app, if hash == "sha512" { "sslmode=require" } else { "channel_binding=require" });
    }
}

#[test]
fn direct_tls_works_on_a_newer_server() {
    let server = PostgresServer::builder().version(Version::Newest).tls().start();
    works(&server.url(), "sslnegotiation=direct");
}

/// Creates the role `app` with unsuitable defaults, and a trigger that fails a grant if one of them applies.
fn server_with_a_strict_role() -> PostgresServer {
    let server = PostgresServer::start();
    works(&server.url(), "");
    server.sql(
        "CREATE ROLE app LOGIN SUPERUSER;
         ALTER ROLE app SET default_transaction_isolation = serializable;
         ALTER ROLE app SET statement_timeout = '1s';
         ALTER ROLE app SET lock_timeout = '1ms';
         CREATE FUNCTION check_settings() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           ASSERT current_setting('transaction_isolation') = 'read committed', 'isolation level';
           ASSERT current_setting('lock_timeout') = '0', 'lock timeout';
           ASSERT NEW.name <> 'bad', 'bad name';
           PERFORM pg_sleep(1.1) WHERE NEW.name = 'slow';
           RETURN NEW;
         END $$;
         CREATE TRIGGER check_settings BEFORE INSERT ON leasehold.lock
           FOR EACH ROW EXECUTE FUNCTION check_settings()",
    );
    server
}

async fn check_role_is_overridden(url: &str) {
    let locks = connect(url, "").unwrap();
    locks.mutex("slow").try_lock().await.unwrap().unlock().await.unwrap();
    assert_eq!(locks.mutex("bad").try_lock().await.none_if_busy().unwrap_err().kind(), Rejected);
    let names: Vec<_> = (0..100).map(|number| format!("{number:0200}")).collect();
    join_all(names.iter().map(|name| use_lock(&locks, name))).await;
}

#[test]
fn role_settings_are_overridden_once_per_direct_connection() {
    let server = server_with_a_strict_role();
    server.set("log_statement", "all");
    block_on(check_role_is_overridden(&server.url_as("app")));
    assert!(!server.printed().contains("statement: BEGIN"));
}

#[tokio::test]
async fn role_settings_are_overridden_behind_pgbouncer_without_affecting_its_other_clients() {
    let server = server_with_a_strict_role();
    let pooler = PgBouncer::start(&server);
    check_role_is_overridden(&pooler.url_as("app")).await;
    let (client, driver) =
        tokio_postgres::connect(&pooler.url_as("app"), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(driver);
    for _ in 0..4 {
        let sql = "SELECT current_setting('transaction_isolation') || current_setting('statement_timeout')";
        assert_eq!(client.query_typed(sql, &[]).await.unwrap()[0].get::<_, &str>(0), "serializable1s");
    }
    fails(&pooler.url(), "options=-c jit=off", Rejected, "unsupported startup parameter");
    fails(&pooler.url_as("nobody"), "", Rejected, "refused the login");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unpolled_request_with_a_large_reply_blocks_nobody() {
    let server = PostgresServer::start();
    let locks = connect(&server.url(), "").unwrap();
    let mutexes: Vec<_> = (0..300).map(|number| locks.mutex(format!("{number:0200}"))).collect();
    let _guards = join_all(mutexes.iter().map(|mutex| async { mutex.lock().await.unwrap() })).await;
    let config = PostgresConfig::from_url(&format!("{}?timeout=20s", server.url())).unwrap();
    let store = PostgresStore::connect(config, tokio::runtime::Handle::current()).await.unwrap();
    let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 300 };
    let mut unpolled = store.inspect(&all);
    drop((&mut unpolled).now_or_never());
    assert_eq!(store.inspect(&all).await.unwrap().items.len(), 300);
}

#[test]
fn works_lazily_and_as_a_node_of_a_ring_or_quorum() {
    let server = PostgresServer::start();
    let proxy = Proxy::start_postgres(server.port());
    proxy.refuse(true);
    let lazy = Connector::new(proxy.url()).connect_lazy().unwrap();
    assert_eq!(block_on(lazy.mutex("a").try_lock()).none_if_busy().unwrap_err().kind(), Unavailable);
    proxy.refuse(false);
    block_on(use_lock(&lazy, "a"));
    drop(lazy);
    eventually("the connection is closed", || proxy.open_connections() == 0);

    let nodes =
        ["a", "b", "c"].map(|schema| format!("node={}%3Flock_schema={schema}%26timeout=20s", server.url()));
    for kind in ["ring", "quorum"] {
        let connector = Connector::new(format!("{kind}:?{}", nodes.join("&")));
        let locks = block_on(connector.quorum_grace(Duration::from_secs(1)).connect()).unwrap();
        block_on(use_lock(&locks, "a"));
    }
}

#[test]
fn refusal_to_tell_who_the_server_is_leaves_no_error_in_its_log() {
    let server = PostgresServer::start();
    connect(&server.url(), "").unwrap();
    server.sql(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA leasehold TO app;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA leasehold TO app",
    );
    let (pooler, before) = (PgBouncer::start(&server), server.printed().len());
    for change in [
        "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC",
        "GRANT USAGE ON LANGUAGE plpgsql TO PUBLIC; REVOKE ALL ON FUNCTION pg_current_wal_lsn FROM PUBLIC",
        // Aurora is reported to refuse the function whatever the role's privileges are.
        "ALTER FUNCTION pg_current_wal_lsn RENAME TO original;
         CREATE FUNCTION pg_catalog.pg_current_wal_lsn() RETURNS pg_lsn LANGUAGE plpgsql
           AS 'BEGIN RAISE object_not_in_prerequisite_state; END'",
    ] {
        server.sql(change);
        for url in [server.url_as("app"), pooler.url_as("app")] {
            block_on(use_lock(&connect(&url, "").unwrap(), "a"));
        }
        let log = server.printed().split_off(before);
        assert!(!log.contains("ERROR"), "after {change}: {log}");
    }
}
