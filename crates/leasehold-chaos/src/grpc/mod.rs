//! A gRPC proxy that records traffic and injects faults.
//!
//! It terminates HTTP/2 on both sides, so a fault can target a single message, even within a stream, and a
//! test can wait for the fault to happen.

mod forward;
mod gate;
mod state;

use std::net::{Shutdown, TcpListener};
use std::sync::{Arc, Condvar, Mutex};

use tokio::sync::watch;

pub use crate::proxy::Fault;
use forward::accept;
pub use state::Message;
use state::{Progress, Rule, Shared, State};

/// A proxy for a plaintext gRPC server. Dropping it closes all its connections.
pub struct GrpcProxy {
    port: u16,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for GrpcProxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GrpcProxy").field("port", &self.port).finish_non_exhaustive()
    }
}

impl GrpcProxy {
    /// Listens on a free loopback port and forwards to the loopback port `upstream`.
    #[must_use]
    pub fn start(upstream: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("a bound socket has an address").port();
        let shared = Arc::new(Shared {
            state: Mutex::new(State { upstream, ..State::default() }),
            changed: Condvar::new(),
            version: watch::Sender::new(0),
            gate: gate::Switch::default(),
        });
        let serving = Arc::clone(&shared);
        std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(accept(serving, listener));
        });
        Self { port, shared }
    }

    /// The proxy's port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The client messages since the last [`forget`](Self::forget), in order of arrival.
    pub fn messages(&self) -> Vec<Message> {
        self.shared.state().log.clone()
    }

    /// The method of each recorded message.
    pub fn methods(&self) -> Vec<String> {
        self.shared.state().log.iter().map(|message| message.method.clone()).collect()
    }

    /// The number of matching recorded messages.
    pub fn count(&self, matches: impl Fn(&Message) -> bool) -> usize {
        self.shared.state().log.iter().filter(|message| matches(message)).count()
    }

    /// Clears the recorded messages.
    pub fn forget(&self) {
        self.shared.state().log.clear();
    }

    /// How many connections were accepted so far.
    pub fn accepted(&self) -> u64 {
        self.shared.state().accepted
    }

    /// Waits until at least `count` recorded messages match.
    #[track_caller]
    pub fn wait_for(&self, count: usize, matches: impl Fn(&Message) -> bool) {
        self.shared.wait_until(&format!("{count} messages"), |state| {
            state.log.iter().filter(|message| matches(message)).count() >= count
        });
    }

    /// Applies `fault` to the next matching client message. Other calls on its connection are not held back.
    /// A held request must be unary.
    pub fn inject(&self, fault: Fault, matches: impl Fn(&Message) -> bool + Send + 'static) -> Injected {
        let id = self.shared.change(|state| {
            state.next_id += 1;
            state.rules.push(Rule { id: state.next_id, matches: Box::new(matches), fault });
            state.progress.insert(state.next_id, Progress::default());
            state.next_id
        });
        Injected { id, shared: Arc::clone(&self.shared) }
    }

    /// Drops all matching server messages from now on. Their streams stay open.
    pub fn lose(&self, matches: impl Fn(&Message) -> bool + Send + 'static) {
        self.shared.change(|state| state.losing = Some(Box::new(matches)));
    }

    /// Replaces each server message by the result of `rewrite` from now on.
    pub fn rewrite(&self, rewrite: fn(&Message) -> Vec<u8>) {
        self.shared.change(|state| state.rewrite = Some(rewrite));
    }

    /// Sends the calls of this method to another `path` from now on, such as one that the server refuses.
    pub fn reroute(&self, method: &str, path: &'static str) {
        self.shared.change(|state| state.rerouted.insert(method.into(), path));
    }

    /// The number of dropped server messages.
    pub fn lost(&self) -> usize {
        self.shared.state().lost
    }

    /// Holds the server's messages for this method, or forwards them again in order.
    pub fn mute(&self, method: &str, on: bool) {
        self.shared.change(|state| {
            state.muted.retain(|muted| muted != method);
            if on {
                state.muted.push(method.into());
            }
        });
    }

    /// Simulates a partition. Connections are accepted and stay open, but no data flows. Pending data is
    /// delivered when the partition ends.
    pub fn black_hole(&self, on: bool) {
        self.shared.gate.close(on);
    }

    /// Sets whether new connections are closed immediately. Open ones are not affected.
    pub fn refuse(&self, on: bool) {
        self.shared.change(|state| state.refusing = on);
    }

    /// Closes the client side of every connection. Held messages stay held.
    pub fn cut_all(&self) {
        for client in self.shared.state().clients.values() {
            let _ = client.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for GrpcProxy {
    fn drop(&mut self) {
        self.shared.change(|state| state.closed = true);
        self.shared.gate.close(false);
        self.cut_all();
    }
}

/// A handle to an injected fault.
#[must_use = "check that the fault happened"]
pub struct Injected {
    id: u64,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Injected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let progress = self.shared.state().progress[&self.id];
        f.debug_struct("Injected").field("progress", &progress).finish_non_exhaustive()
    }
}

impl Injected {
    /// Whether the fault has happened.
    pub fn happened(&self) -> bool {
        self.shared.state().progress[&self.id].hit
    }

    /// Waits until the fault has happened. For a reply fault, the server has executed the request by then.
    #[track_caller]
    pub fn wait(&self) {
        self.shared
            .wait_until("the message that a fault was injected for", |state| state.progress[&self.id].hit);
    }

    /// Releases the held message, if any, without waiting.
    pub fn let_go(&self) {
        self.shared.mark(self.id, |progress| progress.released = true);
    }

    /// Releases the held message. Waits until the server has replied to it or, for a reply, until it is
    /// forwarded.
    #[track_caller]
    pub fn release(&self) {
        self.let_go();
        self.shared
            .wait_until("the held message to be forwarded", |state| state.progress[&self.id].forwarded);
    }

    /// Closes the client side of the affected connection. A held message stays held.
    pub fn cut_client(&self) {
        let connection = self.shared.state().progress[&self.id].connection;
        self.shared.cut(connection);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::EtcdServer;
    use std::process::{Child, Command, Stdio};

    fn proxied() -> (EtcdServer, GrpcProxy) {
        let server = EtcdServer::start();
        let proxy = GrpcProxy::start(server.port());
        (server, proxy)
    }

    /// An `etcdctl` command that connects through the proxy.
    fn etcdctl(server: &EtcdServer, proxy: &GrpcProxy, args: &[&str]) -> Command {
        let mut command = server.etcdctl_command();
        command.env("ETCDCTL_ENDPOINTS", format!("http://127.0.0.1:{}", proxy.port())).args(args);
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        command
    }

    fn ended(mut child: Child) -> bool {
        child.wait().unwrap().success()
    }

    #[test]
    #[ignore = "needs etcd"]
    fn messages_pass_and_are_counted() {
        let (server, proxy) = proxied();
        assert!(etcdctl(&server, &proxy, &["put", "key", "value"]).status().unwrap().success());
        let out = etcdctl(&server, &proxy, &["get", "key", "--print-value-only"]).output().unwrap();
        assert_eq!(out.stdout, b"value\n");
        assert_eq!(proxy.methods(), ["Put", "Range"]);
        assert_eq!(proxy.count(|message| message.method == "Put" && message.has("value")), 1);
        proxy.forget();
        // An error is a reply without a message.
        assert!(!etcdctl(&server, &proxy, &["compaction", "1000000"]).status().unwrap().success());
        proxy.wait_for(1, |message| message.method == "Compact");
    }

    #[test]
    #[ignore = "needs etcd"]
    fn held_request_reaches_the_server_after_its_client_is_gone() {
        let (server, proxy) = proxied();
        let held = proxy.inject(Fault::HoldRequest, |message| message.method == "Put");
        let mut child = etcdctl(&server, &proxy, &["put", "key", "late"]).spawn().unwrap();
        held.wait();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(server.etcdctl(&["get", "key", "--print-value-only"]), "");
        held.release();
        assert_eq!(server.etcdctl(&["get", "key", "--print-value-only"]), "late");
    }

    #[test]
    #[ignore = "needs etcd"]
    fn reply_is_held_or_lost_after_the_server_has_acted() {
        let (server, proxy) = proxied();
        let held = proxy.inject(Fault::HoldReply, |message| message.method == "Put");
        let child = etcdctl(&server, &proxy, &["put", "key", "1"]).spawn().unwrap();
        held.wait();
        assert_eq!(server.etcdctl(&["get", "key", "--print-value-only"]), "1");
        held.release();
        assert!(ended(child));
        let cut = proxy.inject(Fault::CutBeforeReply, |message| message.method == "Put");
        assert!(!etcdctl(&server, &proxy, &["put", "key", "2"]).status().unwrap().success());
        assert!(cut.happened());
        assert_eq!(server.etcdctl(&["get", "key", "--print-value-only"]), "2");
        let cut = proxy.inject(Fault::CutBeforeRequest, |message| message.method == "Put");
        assert!(!etcdctl(&server, &proxy, &["put", "key", "3"]).status().unwrap().success());
        assert!(cut.happened());
        assert_eq!(server.etcdctl(&["get", "key", "--print-value-only"]), "2");
    }

    #[test]
    #[ignore = "needs etcd"]
    fn stream_continues_after_a_dropped_event() {
        let (server, proxy) = proxied();
        proxy.lose(|message| message.method == "Watch" && message.has("first"));
        let mut watching = etcdctl(&server, &proxy, &["watch", "key"]).spawn().unwrap();
        crate::eventually("the watch is registered", || {
            server.metric("etcd_debugging_mvcc_watcher_total", &[]) > 0.0
        });
        server.etcdctl(&["put", "key", "first"]);
        server.etcdctl(&["put", "key", "second"]);
        let mut lines = std::io::BufRead::lines(std::io::BufReader::new(watching.stdout.take().unwrap()));
        assert_eq!([(); 3].map(|()| lines.next().unwrap().unwrap()), ["PUT", "key", "second"]);
        assert_eq!(proxy.lost(), 1);
        watching.kill().unwrap();
        watching.wait().unwrap();
    }

    #[test]
    #[ignore = "needs etcd"]
    fn black_hole_delivers_pending_data_when_it_ends() {
        let (server, proxy) = proxied();
        proxy.black_hole(true);
        let failing = ["put", "key", "1", "--command-timeout", "300ms"];
        assert!(!etcdctl(&server, &proxy, &failing).status().unwrap().success());
        let child = etcdctl(
            &server,
            &proxy,
            &["put", "key", "2", "--command-timeout", "20s", "--dial-timeout", "20s"],
        );
        let child = { child }.spawn().unwrap();
        crate::eventually("the client has connected", || proxy.accepted() >= 2);
        proxy.black_hole(false);
        assert!(ended(child));
        proxy.refuse(true);
        assert!(!etcdctl(&server, &proxy, &failing).status().unwrap().success());
    }
}
