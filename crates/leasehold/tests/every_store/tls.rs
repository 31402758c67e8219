//! TLS: every store trusts the same certificates, and the application's own use of rustls is unaffected.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::path::{Path, PathBuf};
use std::process::Command;

use leasehold::{ErrorKind, Released, Result};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::on_every_store;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::{RedisServer, free_port};
use leasehold_chaos::site::Kind;
use pollster::block_on;
use rustls::crypto::{CryptoProvider, ring};

fn openssl(arguments: &[&str]) -> String {
    let output = Command::new("openssl").args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// In OpenSSL's format: `sha256 Fingerprint=AB:CD..`
fn fingerprint(certificate: &Path) -> String {
    openssl(&["x509", "-in", certificate.to_str().unwrap(), "-noout", "-fingerprint", "-sha256"])
}

fn use_lock(url: &str) -> Result<Released> {
    block_on(async { leasehold::connect(url).await?.mutex("a").lock().await?.unlock().await })
}

fn assert_rejected(url: &str, parts: &[&str]) {
    let error = use_lock(url).expect_err(url);
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{url}: {error}");
    for part in parts {
        assert!(error.to_string().contains(part), "{url}: {error}");
    }
}

/// Checks a server with `certificate`, issued by `authority`. `more` holds any client certificate parameters.
fn check_trust(url: &str, authority: &Path, certificate: &Path, more: &str) {
    for parameter in [
        format!("ca={}", authority.display()),
        format!("ca={}", certificate.display()),
        format!("fingerprint={}", fingerprint(certificate)),
        format!("fingerprint={},{}", "00".repeat(32), fingerprint(certificate)),
    ] {
        assert_eq!(use_lock(&format!("{url}?{parameter}{more}")).unwrap(), Released::Released, "{parameter}");
    }
    assert_rejected(url, &["unknown certificate authority", "?ca=FILE"]);
    let shown = fingerprint(certificate).split_once('=').unwrap().1.to_owned();
    assert_rejected(&format!("{url}?fingerprint={}", fingerprint(authority)), &["not the one", &shown]);
}

fn certificate_beside(authority: &Path) -> PathBuf {
    authority.with_file_name("server.crt")
}

on_every_store! {
    certificate_is_verified; gate redis sentinel cluster etcd consul;
    except sqlite quorum ring changing_ring: "they open no connection of their own";
    except postgres: "it follows libpq's `sslmode`, which `postgres::connecting` tests";
}

fn certificate_is_verified(kind: Kind) {
    match kind {
        Kind::Redis => verified_on_redis(&RedisServer::builder().tls().start()),
        Kind::Rented => verified_on_redis(&RedisServer::builder().tls().rented("").start()),
        Kind::Sentinel => verified_on_sentinel(),
        Kind::Cluster => verified_on_cluster(),
        Kind::Etcd => verified_on_etcd(),
        Kind::Consul => verified_on_consul(),
        Kind::Kubernetes => {
            let server = ApiServer::start();
            let (url, authority) =
                (format!("kubernetes://{}/default", server.address()), server.ca_certificate());
            let token = format!("&token_file={}", authority.with_file_name("app.token").display());
            check_trust(&url, &authority, &certificate_beside(&authority), &token);
        }
        _ => unreachable!("{kind:?} is left out"),
    }
}

fn verified_on_redis(server: &RedisServer) {
    let authority = server.ca_certificate();
    let url = server.url_at(&format!("127.0.0.1:{}", server.tls_port())).replace("redis:", "rediss:");
    check_trust(&url, &authority, &certificate_beside(&authority), "");
}

fn verified_on_sentinel() {
    let master = RedisServer::builder().tls().start();
    let authority = master.ca_certificate();
    let certificate = certificate_beside(&authority);
    let port = free_port();
    let conf = format!(
        "sentinel monitor main 127.0.0.1 {} 1\ntls-port {port}\ntls-replication yes\ntls-auth-clients no\n\
         tls-ca-cert-file {}\ntls-cert-file {}\ntls-key-file {}\n",
        master.tls_port(),
        authority.display(),
        certificate.display(),
        authority.with_file_name("server.key").display(),
    );
    let _sentinel = RedisServer::builder().sentinel(conf).start();
    let url = format!("rediss+sentinel://127.0.0.1:{port}/main");
    check_trust(&url, &authority, &certificate, "");
}

fn verified_on_cluster() {
    let cluster = Cluster::with_tls();
    let url = cluster.tls_url();
    let (url, authority) = url.split_once("?ca=").unwrap();
    let authority = Path::new(authority);
    check_trust(url, authority, &certificate_beside(authority), "");
}

fn verified_on_etcd() {
    let server = EtcdServer::builder().client_certificates().start();
    let url = server.url();
    let (url, authority) = url.split_once("?ca=").unwrap();
    let own = format!("&cert={}&key={}", server.certificate().display(), server.key().display());
    check_trust(url, Path::new(authority), &server.certificate(), &own);
}

fn verified_on_consul() {
    let agent = ConsulAgent::builder().tls().start();
    let url = format!("consuls://127.0.0.1:{}", agent.tls_port());
    check_trust(&url, &agent.ca_certificate(), &agent.certificate(), "");
}

/// The parameters for a client certificate without extensions, as MicroK8s and old scripts issue them.
fn version_1_certificate(authority: &Path) -> String {
    let file = |name: &str| authority.with_file_name(name).to_str().unwrap().to_owned();
    let (request, certificate, key) = (file("v1.csr"), file("v1.crt"), file("v1.key"));
    let new = ["req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"];
    openssl(&[&new[..], &["-subj", "/CN=tester", "-keyout", &key, "-out", &request]].concat());
    let (ca, ca_key) = (file("ca.crt"), file("ca.key"));
    let issuer = ["-CA", &ca, "-CAkey", &ca_key, "-set_serial", "7", "-out", &certificate];
    // Version 3 is the default from OpenSSL 3.2 on.
    if openssl(&["version"]).split(' ').nth(1).unwrap() >= "3.2" {
        let sign = ["req", "-x509v1", "-config", "/dev/null", "-in", &request];
        openssl(&[&sign[..], &issuer].concat());
    } else {
        openssl(&[&["x509", "-req", "-in", &request][..], &issuer].concat());
    }
    assert!(openssl(&["x509", "-in", &certificate, "-noout", "-text"]).contains("Version: 1 "));
    format!("ca={ca}&cert={certificate}&key={key}")
}

#[test]
fn server_certificate_of_version_1_is_named_and_doctor_warns_of_the_fallback() {
    let mut server = PostgresServer::builder().tls().start();
    let url = format!("{}?timeout=20s", server.url());
    let encryption =
        || block_on(leasehold::admin::diagnose(&url)).into_iter().find(|it| it.check == "encryption");
    assert!(encryption().is_none());

    version_1_certificate(&server.ca_certificate());
    for extension in ["crt", "key"] {
        let [from, to] = ["v1", "server"].map(|name| server.folder().join(name).with_extension(extension));
        // Unlike a copy, this keeps the owner and the permissions.
        std::fs::write(to, std::fs::read(from).unwrap()).unwrap();
    }
    server.stop();
    server.restart();
    let verified = format!("sslmode=verify-full&ca={}", server.ca_certificate().display());
    for options in ["sslmode=require", &verified] {
        let error = use_lock(&format!("{url}&{options}")).unwrap_err().to_string();
        assert!(error.contains("reissue it as version 3") && !error.contains("Unsupported"), "{error}");
    }
    assert_eq!(use_lock(&url).unwrap(), Released::Released);
    let finding = encryption().unwrap();
    assert_eq!(finding.severity, leasehold::admin::Severity::Warning);
    assert!(finding.found.contains("version 3") && finding.meaning.contains("not encrypted"), "{finding:?}");
}

#[test]
fn client_certificate_of_version_1_works() {
    let redis = RedisServer::builder().tls().start();
    redis.cli(&["CONFIG", "SET", "tls-auth-clients", "yes"]);
    let postgres = PostgresServer::builder().tls().hba("hostssl all tester 127.0.0.1/32 cert").start();
    let etcd = EtcdServer::builder().client_certificates().start();
    let consul = ConsulAgent::builder().client_certificates().start();
    for (url, authority) in [
        (format!("rediss://127.0.0.1:{}?", redis.tls_port()), redis.ca_certificate()),
        (format!("{}?sslmode=verify-full&", postgres.url()), postgres.ca_certificate()),
        (format!("etcds://127.0.0.1:{}?", etcd.port()), etcd.ca_certificate()),
        (format!("consuls://127.0.0.1:{}?", consul.tls_port()), consul.ca_certificate()),
    ] {
        let url = format!("{url}timeout=20s&{}", version_1_certificate(&authority));
        assert_eq!(use_lock(&url).unwrap(), Released::Released, "{url}");
        let error = use_lock(&url.replace("v1.key", "server.key")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert!(error.to_string().contains("does not belong to cert"), "{error}");
    }
}

#[test]
fn only_a_pinned_certificate_is_accepted_for_another_host() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (certificate, key) = (file("c.pem"), file("c.key"));
    let new = ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"];
    openssl(&[&new[..], &["-subj", "/CN=db.internal", "-keyout", &key, "-out", &certificate]].concat());
    let itself = ["--tls-cert-file", &certificate, "--tls-key-file", &key];
    let server = RedisServer::builder().tls().args(itself).start();
    let url = format!("rediss://127.0.0.1:{}", server.tls_port());
    for parameter in
        [format!("ca={certificate}"), format!("fingerprint={}", fingerprint(Path::new(&certificate)))]
    {
        assert_eq!(use_lock(&format!("{url}?{parameter}")).unwrap(), Released::Released, "{parameter}");
    }
    assert_rejected(&url, &["?ca=FILE"]);

    let server = RedisServer::builder().tls().args(["--bind", "127.0.0.1", "127.0.0.2"]).start();
    let elsewhere = format!("rediss://127.0.0.2:{}", server.tls_port());
    assert_rejected(&format!("{elsewhere}?ca={}", server.ca_certificate().display()), &["for another host"]);
}

#[test]
fn wrong_protocol_on_the_port_is_explained() {
    let server = RedisServer::builder().tls().start();
    assert_rejected(
        &format!("redis://127.0.0.1:{}", server.tls_port()),
        &["this port expects TLS", "rediss://"],
    );
    let agent = ConsulAgent::start();
    assert_rejected(&format!("redis://127.0.0.1:{}", agent.port()), &["not a Redis server (HTTP?)"]);
}

#[test]
#[allow(deprecated, reason = "applications still use ring")]
fn application_may_use_another_crypto_provider() {
    // With two providers compiled in and no default, rustls panics unless it is given one.
    let server = RedisServer::builder().tls().start();
    let redis = format!("rediss://127.0.0.1:{}?ca={}", server.tls_port(), server.ca_certificate().display());
    use_lock(&redis).unwrap();
    let member = EtcdServer::builder().client_certificates().start();
    let etcd =
        format!("{}&cert={}&key={}", member.url(), member.certificate().display(), member.key().display());
    use_lock(&etcd).unwrap();
    let agent = ConsulAgent::builder().tls().start();
    let consul = format!("consuls://127.0.0.1:{}?ca={}", agent.tls_port(), agent.ca_certificate().display());
    use_lock(&consul).unwrap();
    use_lock(&agent.url()).unwrap();
    assert!(CryptoProvider::get_default().is_none(), "the default is for the application to choose");
    ring::default_provider().install_default().unwrap();
    for url in [&redis, &etcd, &consul] {
        use_lock(url).unwrap();
    }
}
