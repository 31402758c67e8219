//! A gRPC proxy that records traffic and injects faults.
//!
//! It terminates HTTP/2 on both sides, so a fault can target a single message, even within a stream, and a
//! test can wait for the fault to happen.

mod gate;

use std::collections::HashMap;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use bytes::{Buf, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{Request, Response};
use tokio::sync::watch;

use crate::PATIENCE;
use gate::Gate;

/// A gRPC message in either direction.
#[derive(Clone, Debug)]
pub struct Message {
    /// The connection's number, starting at 1.
    pub connection: u64,
    /// The last part of the call's path: `Txn`, `Watch`.
    pub method: String,
    /// The encoded protobuf message.
    pub body: Bytes,
}

impl Message {
    /// Whether the body contains these bytes. Protobuf encodes keys and values verbatim.
    pub fn has(&self, bytes: impl AsRef<[u8]>) -> bool {
        let bytes = bytes.as_ref();
        self.body.windows(bytes.len()).any(|window| window == bytes)
    }
}

/// What happens to a matching request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The server executes the request. Its reply is dropped and the connection is closed.
    CutBeforeReply,
    /// The connection is closed before the server sees the request.
    CutBeforeRequest,
    /// The server executes the request. Its reply is held until the test releases it.
    HoldReply,
    /// The request, which must be unary, is held until the test releases it. The server then executes it even
    /// if the client has given up.
    HoldRequest,
}

type Like = Box<dyn Fn(&Message) -> bool + Send>;

struct Rule {
    id: u64,
    like: Like,
    fault: Fault,
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// The fault has happened. For a reply fault, this means that the reply has arrived.
    hit: bool,
    released: bool,
    /// The server has replied to the held request, or the held reply has been forwarded.
    passed: bool,
}

#[derive(Default)]
struct State {
    upstream: u16,
    closed: bool,
    refusing: bool,
    log: Vec<Message>,
    accepted: u64,
    next_id: u64,
    clients: HashMap<u64, TcpStream>,
    rules: Vec<Rule>,
    progress: HashMap<u64, Progress>,
    /// Matches the server messages to drop.
    losing: Option<Like>,
    lost: usize,
    /// The methods whose server messages are held.
    muted: Vec<String>,
}

struct Shared {
    state: Mutex<State>,
    /// Wakes the test's threads.
    changed: Condvar,
    /// Wakes the proxy's tasks.
    version: watch::Sender<u64>,
    gate: gate::Switch,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the state and wakes all waiting threads and tasks.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let out = change(&mut self.state());
        self.changed.notify_all();
        self.version.send_modify(|version| *version += 1);
        out
    }

    /// Waits until `done` or until the proxy is dropped. There is no timeout, because the test is in control.
    async fn until(&self, mut done: impl FnMut(&State) -> bool) {
        let mut version = self.version.subscribe();
        while !{
            let state = self.state();
            state.closed || done(&state)
        } {
            if version.changed().await.is_err() {
                return;
            }
        }
    }

    /// Blocks the test until `done`. Panics after [`PATIENCE`].
    #[track_caller]
    fn wait_until(&self, what: &str, mut done: impl FnMut(&State) -> bool) {
        let (state, timeout) = self
            .changed
            .wait_timeout_while(self.state(), PATIENCE, |state| !done(state))
            .unwrap_or_else(PoisonError::into_inner);
        if timeout.timed_out() {
            let last: Vec<_> = state.log.iter().rev().take(10).map(|message| &message.method).collect();
            panic!(
                "the proxy waited {PATIENCE:?} for {what}; of {} messages the last were {last:?}",
                state.log.len()
            );
        }
    }

    fn mark(&self, rule: u64, mark: impl FnOnce(&mut Progress)) {
        self.change(|state| state.progress.get_mut(&rule).map(mark));
    }

    fn cut(&self, connection: u64) {
        if let Some(client) = self.state().clients.get(&connection) {
            let _ = client.shutdown(Shutdown::Both);
        }
    }
}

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
    pub fn count(&self, like: impl Fn(&Message) -> bool) -> usize {
        self.shared.state().log.iter().filter(|message| like(message)).count()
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
    pub fn wait_for(&self, count: usize, like: impl Fn(&Message) -> bool) {
        self.shared.wait_until(&format!("{count} messages"), |state| {
            state.log.iter().filter(|message| like(message)).count() >= count
        });
    }

    /// Applies `fault` to the next matching client message.
    pub fn inject(&self, fault: Fault, like: impl Fn(&Message) -> bool + Send + 'static) -> Injected {
        let id = self.shared.change(|state| {
            state.next_id += 1;
            state.rules.push(Rule { id: state.next_id, like: Box::new(like), fault });
            state.progress.insert(state.next_id, Progress::default());
            state.next_id
        });
        Injected { id, shared: Arc::clone(&self.shared) }
    }

    /// Drops all matching server messages from now on. Their streams stay open.
    pub fn lose(&self, like: impl Fn(&Message) -> bool + Send + 'static) {
        self.shared.change(|state| state.losing = Some(Box::new(like)));
    }

    /// Loses no more.
    pub fn lose_nothing(&self) {
        self.shared.change(|state| state.losing = None);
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

    /// Releases the held message. Waits until the server has replied to it or, for a reply, until it is
    /// forwarded.
    #[track_caller]
    pub fn release(&self) {
        self.shared.mark(self.id, |progress| progress.released = true);
        self.shared.wait_until("the held message to be forwarded", |state| state.progress[&self.id].passed);
    }
}

async fn accept(shared: Arc<Shared>, listener: TcpListener) {
    listener.set_nonblocking(true).expect("the socket can be made non-blocking");
    let listener = tokio::net::TcpListener::from_std(listener).expect("within a runtime");
    loop {
        let client = tokio::select! {
            client = listener.accept() => client,
            () = shared.until(|_| false) => return,
        };
        if let Ok((client, _)) = client {
            tokio::spawn(serve(Arc::clone(&shared), client));
        }
    }
}

/// Serves one connection until it ends on either side.
async fn serve(shared: Arc<Shared>, client: tokio::net::TcpStream) {
    let (refusing, upstream) = {
        let state = shared.state();
        (state.refusing, state.upstream)
    };
    // If the server is down, close the client's connection.
    let server =
        if refusing { None } else { tokio::net::TcpStream::connect(("127.0.0.1", upstream)).await.ok() };
    let (Some(server), Ok(client)) = (server, client.into_std()) else { return };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (Ok(handle), Ok(client)) = (client.try_clone(), tokio::net::TcpStream::from_std(client)) else {
        return;
    };
    let id = shared.change(|state| {
        state.accepted += 1;
        state.clients.insert(state.accepted, handle);
        state.accepted
    });
    let _ = serve_streams(&shared, id, client, server).await;
    shared.cut(id);
    shared.change(|state| state.clients.remove(&id));
}

async fn serve_streams(
    shared: &Arc<Shared>,
    id: u64,
    client: tokio::net::TcpStream,
    server: tokio::net::TcpStream,
) -> Result<(), h2::Error> {
    let (upstream, connection) = h2::client::Builder::new()
        .data_frame_budget(1 << 30)
        .handshake(Gate::new(server, &shared.gate))
        .await?;
    let (ended, mut has_ended) = watch::channel(());
    tokio::spawn(async move {
        let _ = connection.await;
        drop(ended);
    });
    // Raise h2's abuse limits: bursts of small messages and cancelled calls are normal in tests.
    let mut server = h2::server::Builder::new();
    server.max_pending_accept_reset_streams(1 << 16).data_frame_budget(1 << 30);
    let mut streams = server.handshake(Gate::new(client, &shared.gate)).await?;
    loop {
        let stream = tokio::select! {
            stream = streams.accept() => stream,
            _ = has_ended.changed() => return Ok(()),
        };
        let Some(stream) = stream else { return Ok(()) };
        let (request, respond) = stream?;
        tokio::spawn(forward(Arc::clone(shared), id, request, respond, upstream.clone()));
    }
}

/// The fault of a call that is waiting for the server's reply.
type Pending = Arc<Mutex<Option<(u64, Fault)>>>;

/// Forwards one call, which may stream in both directions.
async fn forward(
    shared: Arc<Shared>,
    connection: u64,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    upstream: SendRequest<Bytes>,
) {
    let (head, from_client) = request.into_parts();
    let method = head.uri.path().rsplit('/').next().unwrap_or_default().to_owned();
    let link = Link { shared, connection, method, pending: Pending::default() };
    let Ok(mut upstream) = upstream.ready().await else { return respond.send_reset(Reason::REFUSED_STREAM) };
    let Ok((response, to_server)) = upstream.send_request(Request::from_parts(head, ()), false) else {
        return respond.send_reset(Reason::REFUSED_STREAM);
    };
    // This handle would keep the connection open.
    drop(upstream);
    let requests = tokio::spawn(link.clone().pass_requests(from_client, to_server));
    match response.await {
        Ok(response) => {
            if link.pass_replies(response, &mut respond).await.is_err() {
                respond.send_reset(Reason::CANCEL);
            }
        }
        Err(error) => respond.send_reset(error.reason().unwrap_or(Reason::CANCEL)),
    }
    // The server may end a stream while the client side is still open.
    requests.abort();
}

/// A call in flight.
#[derive(Clone)]
struct Link {
    shared: Arc<Shared>,
    connection: u64,
    method: String,
    pending: Pending,
}

impl Link {
    fn pending(&self) -> MutexGuard<'_, Option<(u64, Fault)>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn pass_requests(self, mut from: RecvStream, mut to: SendStream<Bytes>) {
        let mut buffer = BytesMut::new();
        while let Some(data) = from.data().await {
            let Ok(data) = data else {
                // The client cancelled the call.
                return to.send_reset(Reason::CANCEL);
            };
            let _ = from.flow_control().release_capacity(data.len());
            buffer.extend_from_slice(&data);
            while let Some(framed) = take_message(&mut buffer) {
                match self.note(&framed) {
                    Some((_, Fault::CutBeforeRequest)) => return self.shared.cut(self.connection),
                    Some((rule, Fault::HoldRequest)) => {
                        self.shared.until(|state| state.progress[&rule].released).await;
                        // Deliver the complete request as if it had been delayed, even if it was cancelled.
                        let _ = to.send_data(framed, true);
                        return;
                    }
                    _ => {}
                }
                if to.send_data(framed, false).is_err() {
                    return;
                }
            }
        }
        let _ = to.send_data(Bytes::new(), true);
    }

    /// Records a client message and returns the fault to apply.
    fn note(&self, framed: &Bytes) -> Option<(u64, Fault)> {
        let message = self.message(framed);
        let fault = self.shared.change(|state| {
            let at = state.rules.iter().position(|rule| (rule.like)(&message));
            state.log.push(message);
            let rule = at.map(|at| state.rules.remove(at))?;
            if matches!(rule.fault, Fault::CutBeforeRequest | Fault::HoldRequest) {
                state.progress.entry(rule.id).or_default().hit = true;
            }
            Some((rule.id, rule.fault))
        });
        if fault.is_some() {
            *self.pending() = fault;
        }
        fault
    }

    fn message(&self, framed: &Bytes) -> Message {
        Message { connection: self.connection, method: self.method.clone(), body: framed.slice(5..) }
    }

    async fn pass_replies(
        &self,
        response: Response<RecvStream>,
        respond: &mut SendResponse<Bytes>,
    ) -> Result<(), h2::Error> {
        let (head, mut from) = response.into_parts();
        let response = Response::from_parts(head, ());
        if from.is_end_stream() {
            self.meet_answer().await;
            respond.send_response(response, true)?;
            return Ok(());
        }
        let mut to = None;
        let mut head = Some(response);
        let mut buffer = BytesMut::new();
        while let Some(data) = from.data().await {
            let data = data?;
            let _ = from.flow_control().release_capacity(data.len());
            buffer.extend_from_slice(&data);
            while let Some(framed) = take_message(&mut buffer) {
                self.meet_answer().await;
                if self.gets_lost(&framed) {
                    continue;
                }
                self.shared.until(|state| !state.muted.contains(&self.method)).await;
                if let Some(head) = head.take() {
                    to = Some(respond.send_response(head, false)?);
                }
                if let Some(to) = &mut to {
                    to.send_data(framed, false)?;
                }
            }
        }
        self.meet_answer().await;
        let trailers = from.trailers().await?;
        let mut to = match (to, head) {
            (Some(to), _) => to,
            (None, Some(head)) => respond.send_response(head, false)?,
            (None, None) => return Ok(()),
        };
        match trailers {
            Some(trailers) => to.send_trailers(trailers),
            None => to.send_data(Bytes::new(), true),
        }
    }

    /// Applies the pending fault once the server has replied.
    async fn meet_answer(&self) {
        let Some((rule, fault)) = self.pending().take() else { return };
        self.shared.mark(rule, |progress| progress.hit = true);
        match fault {
            Fault::CutBeforeReply => {
                self.shared.cut(self.connection);
                // Never forward the reply.
                self.shared.until(|_| false).await;
            }
            Fault::HoldReply => self.shared.until(|state| state.progress[&rule].released).await,
            Fault::CutBeforeRequest | Fault::HoldRequest => {}
        }
        self.shared.mark(rule, |progress| progress.passed = true);
    }

    fn gets_lost(&self, framed: &Bytes) -> bool {
        let message = self.message(framed);
        self.shared.change(|state| {
            let lost = state.losing.as_ref().is_some_and(|like| like(&message));
            state.lost += usize::from(lost);
            lost
        })
    }
}

/// Takes the first complete message from the buffer, including its five-byte header (compression, length).
fn take_message(buffer: &mut BytesMut) -> Option<Bytes> {
    let mut length = buffer.get(1..5)?;
    let whole = 5 + usize::try_from(length.get_u32()).ok()?;
    (buffer.len() >= whole).then(|| buffer.split_to(whole).freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::EtcdServer;
    use std::process::{Child, Command, Stdio};

    fn linked() -> (EtcdServer, GrpcProxy) {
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
    fn messages_pass_and_are_counted() {
        let (server, proxy) = linked();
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
    fn held_request_reaches_the_server_after_its_client_is_gone() {
        let (server, proxy) = linked();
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
    fn reply_is_held_or_lost_after_the_server_has_acted() {
        let (server, proxy) = linked();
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
    fn stream_continues_after_a_dropped_event() {
        let (server, proxy) = linked();
        proxy.lose(|message| message.method == "Watch" && message.has("first"));
        let mut watching = etcdctl(&server, &proxy, &["watch", "key"]).spawn().unwrap();
        crate::eventually("the watch is registered", || server.metric("etcd_debugging_mvcc_watcher_total", &[]) > 0.0);
        server.etcdctl(&["put", "key", "first"]);
        server.etcdctl(&["put", "key", "second"]);
        let mut lines = std::io::BufRead::lines(std::io::BufReader::new(watching.stdout.take().unwrap()));
        assert_eq!([(); 3].map(|()| lines.next().unwrap().unwrap()), ["PUT", "key", "second"]);
        assert_eq!(proxy.lost(), 1);
        watching.kill().unwrap();
        watching.wait().unwrap();
    }

    #[test]
    fn black_hole_delivers_pending_data_when_it_ends() {
        let (server, proxy) = linked();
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
