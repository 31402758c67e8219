//! A bidirectional gRPC stream that many callers share and that is reopened on demand. Used for watches.

use std::sync::{Arc, Mutex, Weak};

use tokio::sync::mpsc;
use tonic::Status;

use super::connection::Client;
use crate::clock::task::{locked, spawn_boxed};
use crate::types::Result;

/// The state that a stream's callers share with the task that reads its replies.
pub(crate) trait Protocol: Send + 'static {
    type Request: prost::Message + 'static;
    type Reply: prost::Message + Default + 'static;
    /// The gRPC method.
    const PATH: &'static str;

    fn outbox(&mut self) -> &mut Outbox<Self::Request>;

    /// Handles a reply on the stream with this number. An error closes the stream.
    fn receive(&mut self, stream: u64, reply: &Self::Reply) -> Result<(), Status>;

    /// Fails everything that is waiting on this stream. A later stream may already be open.
    fn abort(&mut self, stream: u64);

    /// Stops using a stream.
    fn close(&mut self, stream: u64) {
        let outbox = self.outbox();
        if outbox.stream == stream {
            outbox.sender = None;
        }
        self.abort(stream);
    }
}

/// The sending half of the latest stream.
#[derive(Debug, Default)]
pub(crate) struct Outbox<R> {
    stream: u64,
    sender: Option<mpsc::UnboundedSender<R>>,
}

impl<R> Outbox<R> {
    /// Sends a request, opening a stream for `state` if necessary. Returns the stream's number.
    pub(crate) fn send<P: Protocol<Request = R>>(
        &mut self,
        request: R,
        client: &Arc<Client>,
        state: &Arc<Mutex<P>>,
    ) -> u64
    where
        R: Send + 'static,
    {
        if let Err(request) = self.send_on(self.stream, request) {
            let (sender, requests) = mpsc::unbounded_channel();
            let _ = sender.send(request);
            *self = Self { stream: self.stream + 1, sender: Some(sender) };
            spawn_boxed(&client.runtime, run(client.clone(), Arc::downgrade(state), self.stream, requests));
        }
        self.stream
    }

    /// Sends a request on a particular stream, or returns it if that stream is closed.
    pub(crate) fn send_on(&self, stream: u64, request: R) -> Result<(), R> {
        match &self.sender {
            Some(sender) if self.stream == stream => sender.send(request).map_err(|error| error.0),
            _ => Err(request),
        }
    }
}

/// Runs a stream until it fails, its connection is abandoned or `state` is dropped.
async fn run<P: Protocol>(
    client: Arc<Client>,
    state: Weak<Mutex<P>>,
    stream: u64,
    mut requests: mpsc::UnboundedReceiver<P::Request>,
) {
    let requests = futures_util::stream::poll_fn(move |cx| requests.poll_recv(cx));
    if let Ok(connection) = client.connection(client.deadline(None)).await {
        let exchange = async {
            let mut replies = connection.stream::<P::Request, P::Reply>(P::PATH, requests).await?;
            while let Some(reply) = replies.message().await? {
                let Some(state) = state.upgrade() else { break };
                locked(&state).receive(stream, &reply)?;
            }
            Ok(())
        };
        let result: Result<(), Status> = tokio::select! {
            biased;
            result = exchange => result,
            () = connection.abandoned() => Ok(()),
        };
        if let Err(status) = result {
            tracing::debug!(%status, "the stream {} failed", P::PATH);
            client.recover(&connection, status).await;
        }
    }
    if let Some(state) = state.upgrade() {
        locked(&state).close(stream);
    }
}

#[cfg(test)]
impl<R> Outbox<R> {
    /// An open stream that is not connected to a server.
    pub(crate) fn detached(stream: u64) -> (Self, mpsc::UnboundedReceiver<R>) {
        let (sender, requests) = mpsc::unbounded_channel();
        (Self { stream, sender: Some(sender) }, requests)
    }
}
