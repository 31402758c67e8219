//! The files that a URL names change under a running process.

use std::fs;
use std::sync::mpsc::channel;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use leasehold::{ErrorKind, Guard, Locks, NoneIfBusy, Result};
use leasehold_chaos::rented::PASSWORD;
use leasehold_chaos::site::Kind;
use leasehold_chaos::tls::make_certificates;
use leasehold_chaos::{WAIT_TIMEOUT, eventually, on_every_store};
use pollster::block_on;
use tempfile::TempDir;

use super::front::Front;
use super::routes::{Route, with_route};
use crate::support::faults::{connect, lock};

const TTL: Duration = Duration::from_secs(600);
const FILES: [&str; 3] = ["ca.crt", "server.crt", "server.key"];

fn new_authority() -> TempDir {
    let folder = TempDir::new().unwrap();
    make_certificates(folder.path());
    folder
}

/// A holder and a waiter behind TLS, with their own copy of the files.
struct Scene {
    url: String,
    files: TempDir,
    authority: TempDir,
    fronts: Vec<Front>,
    clients: [Locks; 2],
    guard: Guard,
    waiter: JoinHandle<Result<Option<Guard>>>,
}

impl Scene {
    fn start(route: &Route) -> Self {
        let (files, authority) = (TempDir::new().unwrap(), new_authority());
        copy(&authority, &files, &FILES);
        let secret = if route.kind == Kind::Rented { PASSWORD } else { "app-token" };
        fs::write(files.path().join("secret"), secret).unwrap();
        let fronts: Vec<_> = route.ports.iter().map(|port| Front::start(*port, authority.path())).collect();
        let template =
            format!("{}&ca=@/ca.crt&cert=@/server.crt&key=@/server.key&{}=@/secret", route.tls, route.secret)
                .replace("=@", &format!("={}", files.path().display()));
        let url = route.url(&template, fronts.iter().map(|front| front.port));
        let clients = [connect(&url), connect(&url)];
        let guard = lock(&clients[0].mutex(&route.name).ttl(TTL));
        let (waits, waiting) = channel();
        let mutex = clients[1].mutex(&route.name).ttl(TTL).on_wait(move |_| _ = waits.send(()));
        // A wait with a limit outlasts only faults that count as passing.
        let waiter = thread::spawn(move || block_on(mutex.lock_for(4 * WAIT_TIMEOUT)).none_if_busy());
        waiting.recv_timeout(WAIT_TIMEOUT).unwrap();
        Self { url, files, authority, fronts, clients, guard, waiter }
    }

    /// Closes all connections, and waits until both clients work again.
    fn reconnect(&self) {
        self.fronts.iter().for_each(|front| front.restart(self.authority.path()));
        let works =
            |reply: Result<()>| reply.inspect_err(|error| assert!(error.is_transient(), "{error}")).is_ok();
        // The first reply may come from a connection that is about to close.
        for _ in 0..2 {
            eventually("the holder renews", || works(block_on(self.guard.extend(TTL)).map(drop)));
            eventually("the waiter reads", || {
                works(block_on(self.clients[1].show(self.guard.name().as_bytes())).map(drop))
            });
        }
    }

    #[track_caller]
    fn assert_new_process_is_refused(&self) {
        let error = block_on(leasehold::connect(&self.url)).unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid || self.url.starts_with("quorum:"), "{error}");
    }

    fn hand_over(self) {
        assert!(!self.waiter.is_finished(), "{:?}", self.waiter.join());
        let token = self.guard.fencing_token();
        drop(self.guard);
        assert!(
            self.waiter.join().unwrap().unwrap().expect("the waiter gets the lock").fencing_token() > token
        );
    }
}

fn copy(from: &TempDir, to: &TempDir, names: &[&str]) {
    for name in names {
        fs::copy(from.path().join(name), to.path().join(name)).unwrap();
    }
}

fn holder_and_waiter_follow_a_rotation_of_certificates(route: &Route) {
    let (mut scene, next) = (Scene::start(route), new_authority());
    // Half-way: the authority is cut short, and the certificate does not match the key.
    fs::write(scene.files.path().join("ca.crt"), "-----BEGIN CERTIFICATE-----\nMIIB").unwrap();
    copy(&next, &scene.files, &["server.crt"]);
    scene.reconnect();
    scene.assert_new_process_is_refused();

    copy(&next, &scene.files, &FILES);
    scene.authority = next;
    scene.reconnect();
    scene.hand_over();
}

fn holder_and_waiter_outlast_a_missing_password_file(route: &Route) {
    let scene = Scene::start(route);
    let secret = scene.files.path().join("secret");
    fs::write(&secret, "").unwrap();
    scene.reconnect();
    fs::remove_file(&secret).unwrap();
    scene.reconnect();
    scene.assert_new_process_is_refused();
    scene.hand_over();
}

on_every_store! {
    [
        holder_and_waiter_follow_a_rotation_of_certificates
        holder_and_waiter_outlast_a_missing_password_file
    ];
    via with_route;
    gate redis etcd;
    except sqlite: "it has no network";
    except sentinel cluster: "clients go to the addresses that the servers announce, past this test's relays";
}
