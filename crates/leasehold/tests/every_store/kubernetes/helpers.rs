//! The shared server, and ways to look at its traffic.

use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use leasehold::{FencingToken, Guard, Locks, NoneIfBusy, clock};
use leasehold_chaos::WAIT_TIMEOUT;
use leasehold_chaos::kubernetes::{ApiServer, KubectlProxy};
use leasehold_chaos::proxy::{Command, Proxy};
use pollster::block_on;
use serde_json::Value;

/// Nothing with this TTL expires or is renewed during a test, except for one renewal after a second.
pub(super) const LONG: Duration = Duration::from_secs(3600);

pub(super) fn server() -> Arc<ApiServer> {
    leasehold_chaos::site::shared("kubernetes", ApiServer::start)
}

pub(super) fn connect(url: &str) -> Locks {
    block_on(leasehold::connect(url)).unwrap()
}

pub(super) fn try_lock(locks: &Locks, name: &str) -> leasehold::Result<Option<Guard>> {
    block_on(locks.mutex(name).ttl(LONG).try_lock()).none_if_busy()
}

#[track_caller]
pub(super) fn in_time<T>(work: impl Future<Output = T>) -> T {
    block_on(clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), work)).expect("it takes too long")
}

/// Returns once a thread waits for a busy lock. It unlocks at once, and returns its token.
pub(super) fn waiter(locks: &Locks, name: &str) -> JoinHandle<FencingToken> {
    let (waits, waiting) = mpsc::channel();
    let mutex = locks.mutex(name).ttl(LONG).on_wait(move |_| _ = waits.send(()));
    let thread = std::thread::spawn(move || {
        // Any rejection ends a wait that has a limit.
        let guard = block_on(mutex.lock_for(5 * WAIT_TIMEOUT)).unwrap();
        let token = guard.fencing_token();
        block_on(guard.unlock()).unwrap();
        token
    });
    waiting.recv_timeout(WAIT_TIMEOUT).unwrap();
    thread
}

pub(super) fn lease(server: &ApiServer, name: &str) -> Value {
    serde_json::from_str(&server.kubectl(&["get", "lease", name, "-o=json"])).unwrap()
}

/// Changes the state that a Lease stores.
pub(super) fn edit_state(server: &ApiServer, namespace: &str, name: &str, change: impl FnOnce(&mut Value)) {
    let kubectl = |args: &[&str]| server.kubectl(&[&["-n", namespace], args].concat());
    let text = kubectl(&["get", "lease", name, "-o=jsonpath={.metadata.annotations.leasehold/state}"]);
    let mut state = serde_json::from_str(&text).unwrap();
    change(&mut state);
    kubectl(&["annotate", "--overwrite", "lease", name, &format!("leasehold/state={state}")]);
}

/// A recording proxy in front of `kubectl proxy`.
pub(super) struct Tap {
    pub(super) proxy: Proxy,
    pub(super) kubectl: KubectlProxy,
}

impl Tap {
    pub(super) fn start(server: &ApiServer) -> Self {
        let kubectl = server.kubectl_proxy();
        Self { proxy: Proxy::start_http(kubectl.port()), kubectl }
    }

    pub(super) fn url(&self) -> String {
        format!("kubernetes+http://127.0.0.1:{}/default?timeout=30s", self.proxy.port())
    }

    /// The requests about a Lease since the last call.
    pub(super) fn take(&self, name: &str) -> Vec<Command> {
        let commands = self.proxy.commands();
        self.proxy.forget();
        commands.into_iter().filter(|command| command.contains(name)).collect()
    }
}
