//! The tasks that forward each call and apply the faults.

use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Buf as _, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::uri::PathAndQuery;
use http::{Request, Response, Uri};
use tokio::sync::watch;

use super::gate::Gate;
use super::state::{Message, Shared};
use crate::proxy::Fault;

pub(super) async fn accept(shared: Arc<Shared>, listener: TcpListener) {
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
    let (ended, mut closed) = watch::channel(());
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
            _ = closed.changed() => return Ok(()),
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
    let (mut head, from_client) = request.into_parts();
    let method = head.uri.path().rsplit('/').next().unwrap_or_default().to_owned();
    if let Some(path) = shared.state().rerouted.get(&method) {
        let mut parts = head.uri.into_parts();
        parts.path_and_query = Some(PathAndQuery::from_static(path));
        head.uri = Uri::from_parts(parts).expect("only the path has changed");
    }
    let call = Call { shared, connection, method, pending: Pending::default() };
    let Ok(mut upstream) = upstream.ready().await else { return respond.send_reset(Reason::REFUSED_STREAM) };
    let Ok((response, to_server)) = upstream.send_request(Request::from_parts(head, ()), false) else {
        return respond.send_reset(Reason::REFUSED_STREAM);
    };
    // This handle would keep the connection open.
    drop(upstream);
    let requests = tokio::spawn(call.clone().forward_requests(from_client, to_server));
    match response.await {
        Ok(response) => {
            if call.forward_replies(response, &mut respond).await.is_err() {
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
struct Call {
    shared: Arc<Shared>,
    connection: u64,
    method: String,
    pending: Pending,
}

impl Call {
    fn pending(&self) -> MutexGuard<'_, Option<(u64, Fault)>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn forward_requests(self, mut from: RecvStream, mut to: SendStream<Bytes>) {
        let mut buffer = BytesMut::new();
        while let Some(data) = from.data().await {
            let Ok(data) = data else {
                // The client cancelled the call.
                return to.send_reset(Reason::CANCEL);
            };
            let _ = from.flow_control().release_capacity(data.len());
            buffer.extend_from_slice(&data);
            while let Some(framed) = take_message(&mut buffer) {
                match self.record_message(&framed) {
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
    fn record_message(&self, framed: &Bytes) -> Option<(u64, Fault)> {
        let message = self.message(framed);
        let fault = self.shared.change(|state| {
            let at = state.rules.iter().position(|rule| (rule.matches)(&message));
            state.log.push(message);
            let rule = at.map(|at| state.rules.remove(at))?;
            let progress = state.progress.entry(rule.id).or_default();
            progress.connection = self.connection;
            progress.hit = matches!(rule.fault, Fault::CutBeforeRequest | Fault::HoldRequest);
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

    async fn forward_replies(
        &self,
        response: Response<RecvStream>,
        respond: &mut SendResponse<Bytes>,
    ) -> Result<(), h2::Error> {
        let (head, mut from) = response.into_parts();
        let response = Response::from_parts(head, ());
        if from.is_end_stream() {
            self.apply_reply_fault().await;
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
                self.apply_reply_fault().await;
                if self.should_drop(&framed) {
                    continue;
                }
                self.shared.until(|state| !state.muted.contains(&self.method)).await;
                if let Some(head) = head.take() {
                    to = Some(respond.send_response(head, false)?);
                }
                if let Some(to) = &mut to {
                    to.send_data(self.rewritten(framed), false)?;
                }
            }
        }
        self.apply_reply_fault().await;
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
    async fn apply_reply_fault(&self) {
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
        self.shared.mark(rule, |progress| progress.forwarded = true);
    }

    fn rewritten(&self, framed: Bytes) -> Bytes {
        let Some(rewrite) = self.shared.state().rewrite else { return framed };
        let body = rewrite(&self.message(&framed));
        let length = u32::try_from(body.len()).expect("a message is shorter than 4 GiB");
        [&[0][..], &length.to_be_bytes(), &body].concat().into()
    }

    fn should_drop(&self, framed: &Bytes) -> bool {
        let message = self.message(framed);
        self.shared.change(|state| {
            let lost = state.losing.as_ref().is_some_and(|matches| matches(&message));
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
