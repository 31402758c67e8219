//! Runs each file of the Python tests with the servers that it needs, against the extension that Cargo has built.
#![allow(clippy::unwrap_used, reason = "a test")]

mod cron;
mod last_release;
mod migrations;
mod ordinary;
mod transactions;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};
use leasehold_chaos::{built, on_every_store};

fn package() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The environment with the frameworks. It has the newest Python, unless `scripts/test python` chooses another.
fn main_tools() -> String {
    std::env::var("LEASEHOLD_TEST_PYTHON").unwrap_or_else(|_| "pyleasehold".into())
}

/// Runs the Python of `target/test-tools/{tools}` in a temporary directory, with the package on its path.
fn python(tools: &str, arguments: &[&str], servers: &[(&str, String)]) {
    let folder = tempfile::tempdir().unwrap();
    let staged = folder.path().join("pyleasehold");
    fs::create_dir(&staged).unwrap();
    let files = fs::read_dir(package().join("pyleasehold")).unwrap().map(|entry| entry.unwrap().path());
    // `maturin develop` leaves an extension there.
    for file in files.filter(|file| file.is_file() && file.extension().is_some_and(|it| it != "so")) {
        fs::copy(&file, staged.join(file.file_name().unwrap())).unwrap();
    }
    symlink(built("LEASEHOLD_TEST_EXTENSION"), staged.join("_native.so")).unwrap();
    let program: PathBuf = package().join("../target/test-tools").join(tools).join("bin/python");
    let status = Command::new(&program)
        .args(arguments)
        .current_dir(folder.path())
        .env("PYTHONPATH", folder.path())
        .env("LEASEHOLD_CONFIG", "/dev/null")
        .env_remove("CI")
        .env_remove("KUBERNETES_SERVICE_HOST")
        .env("LEASEHOLD_TEST_COMMAND", built("LEASEHOLD_TEST_COMMAND"))
        .envs(servers.iter().map(|(name, url)| (format!("LEASEHOLD_TEST_{name}"), url)))
        .status()
        .unwrap_or_else(|error| panic!("{}: {error}: run scripts/install-test-tools", program.display()));
    assert!(status.success());
}

/// Runs `test_{name}.py`. Only `scripts/test python` includes the tests that are marked as long.
fn pytest(name: &str, servers: &[(&str, String)]) {
    let file = package().join(format!("tests/test_{name}.py"));
    let marks = if std::env::var_os("LEASEHOLD_TEST_PYTHON_LONG").is_some() { "" } else { "not long" };
    let arguments = ["-m", "pytest", "-q", "--basetemp=tmp", "-m", marks, file.to_str().unwrap()];
    python(&main_tools(), &arguments, servers);
}

fn on_redis(name: &str) {
    let redis = RedisServer::start();
    pytest(name, &[("REDIS", redis.url())]);
}

fn on_rented_redis(name: &str) {
    let site = Site::without_eviction(Kind::Rented);
    pytest(name, &[("REDIS", site.url())]);
}

#[test]
fn scripts() {
    let evicting = Site::start(Kind::Rented);
    pytest("scripts", &[("REDIS", evicting.url())]);
}

#[test]
fn examples() {
    on_rented_redis("examples");
}

#[test]
fn pasted() {
    pytest("pasted", &[]);
}

#[test]
fn pasted_scripts() {
    pytest("pasted_scripts", &[]);
}

#[test]
fn annotations() {
    pytest("annotations", &[]);
}

#[test]
fn locks() {
    on_redis("locks");
}

#[test]
fn asyncio() {
    on_redis("asyncio");
}

#[test]
fn finish() {
    on_redis("finish");
}

#[test]
fn once() {
    on_redis("once");
}

#[test]
fn processes() {
    on_redis("processes");
}

#[test]
fn misuse() {
    on_redis("misuse");
}

#[test]
fn nesting() {
    on_redis("nesting");
}

#[test]
fn holds() {
    on_redis("holds");
}

#[test]
fn discarded() {
    on_redis("discarded");
}

#[test]
fn interrupts() {
    on_redis("interrupts");
}

#[test]
fn wrappers() {
    on_redis("wrappers");
}

#[test]
fn outages() {
    on_redis("outages");
}

#[test]
fn overload() {
    on_redis("overload");
}

#[test]
fn green() {
    on_redis("green");
}

#[test]
fn grace() {
    on_redis("grace");
}

#[test]
fn default_grace() {
    // The tests start it themselves.
    leasehold_chaos::tool("redis-server");
    pytest("default_grace", &[]);
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn recipes_with_a_grace() {
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    redis.end_grace(std::time::Duration::from_secs(30));
    pytest(
        "recipes",
        &[("REDIS", redis.url()), ("POSTGRES", postgres.url()), ("OPTIONS", "&grace=30s".into())],
    );
}

#[test]
fn unfinished() {
    on_redis("unfinished");
}

fn drill(kind: Kind) {
    let site = Site::without_eviction(kind);
    pytest("drill", &[("STORE", site.url())]);
}

#[test]
fn drill_on_redis() {
    drill(Kind::Redis);
}

#[test]
fn drill_on_etcd() {
    drill(Kind::Etcd);
}

#[test]
fn testing() {
    pytest("testing", &[]);
}

#[test]
fn progress() {
    pytest("progress", &[]);
}

#[test]
fn jobs() {
    pytest("jobs", &[]);
}

on_every_store! {
    stores; gate sqlite rented postgres etcd consul;
    except quorum: "it has only mutexes";
    except changing_ring: "it cannot take over a handle";
}

fn stores(kind: Kind) {
    let site = Site::without_eviction(kind);
    let urls = if kind == Kind::Sqlite { "memory: sqlite:locks.db".into() } else { site.url() };
    pytest("stores", &[("STORES", urls)]);
}

#[test]
fn recipes() {
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    pytest("recipes", &[("REDIS", redis.url()), ("POSTGRES", postgres.url())]);
}

#[test]
fn shutdown() {
    let (redis, postgres, etcd) = (RedisServer::start(), PostgresServer::start(), EtcdServer::start());
    pytest("shutdown", &[("REDIS", redis.url()), ("POSTGRES", postgres.url()), ("ETCD", etcd.url())]);
}

#[test]
fn stubs_match_the_extension() {
    python(&main_tools(), &["-m", "mypy.stubtest", "pyleasehold._native"], &[]);
}

#[test]
fn sample_passes_mypy() {
    let sample = package().join("tests/typed_sample.py");
    python("python", &["-m", "mypy", "--strict", sample.to_str().unwrap()], &[]);
}

#[test]
fn sample_passes_pyright() {
    let sample = package().join("tests/typed_sample.py");
    // With JSON, its launcher does not look for a newer version.
    python("pyleasehold", &["-m", "pyright", "--outputjson", sample.to_str().unwrap()], &[]);
}

#[test]
fn every_file_of_tests_is_run() {
    let this = include_str!("main.rs");
    for entry in fs::read_dir(package().join("tests")).unwrap() {
        let file = entry.unwrap().file_name().into_string().unwrap();
        if let Some(name) = file.strip_prefix("test_").and_then(|rest| rest.strip_suffix(".py")) {
            assert!(this.contains(&format!("fn {name}(")), "{file}");
        }
    }
}
