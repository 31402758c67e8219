//! The server's side of a gRPC call, over `h2`.

use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue, Response};
use prost::Message;

use super::refusal::Refusal;
use crate::network::Connection;

/// Calls `start` for each call on a connection, until that ends.
pub(super) async fn accept_calls(connection: Connection, start: impl Fn(Call)) {
    let mut builder = h2::server::Builder::new();
    // h2 would time reset streams by the real clock, and take many cancelled calls for an attack.
    builder.reset_stream_duration(Duration::MAX).max_concurrent_reset_streams(usize::MAX);
    builder.max_pending_accept_reset_streams(usize::MAX).data_frame_budget(1 << 30);
    builder.initial_connection_window_size(1 << 30);
    let Ok(mut calls) = builder.handshake::<_, Bytes>(connection).await else { return };
    while let Some(Ok((request, respond))) = calls.accept().await {
        let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        start(Call {
            method,
            requests: request.into_body(),
            buffer: BytesMut::new(),
            respond,
            replies: None,
        });
    }
}

/// Puts the length in front of a message.
pub fn frame(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("a short message");
    [&[0][..], &length.to_be_bytes(), message].concat().into()
}

/// Reads the next message of a stream. Returns `None` once that has ended. Cancel-safe.
pub async fn next_message(stream: &mut RecvStream, buffer: &mut BytesMut) -> Option<Bytes> {
    loop {
        let length = buffer.get(1..5).map(|mut length| 5 + length.get_u32() as usize);
        if let Some(length) = length.filter(|length| *length <= buffer.len()) {
            return Some(buffer.split_to(length).freeze().slice(5..));
        }
        let data = stream.data().await?.ok()?;
        stream.flow_control().release_capacity(data.len()).ok()?;
        buffer.extend_from_slice(&data);
    }
}

/// A call, which may stream in both directions. What is sent to a client that has gone is dropped.
pub(super) struct Call {
    pub(super) method: String,
    requests: RecvStream,
    buffer: BytesMut,
    respond: SendResponse<Bytes>,
    replies: Option<SendStream<Bytes>>,
}

impl Call {
    pub(super) async fn receive<M: Message + Default>(&mut self) -> Option<M> {
        let message = next_message(&mut self.requests, &mut self.buffer).await?;
        Some(M::decode(message).expect("a valid request"))
    }

    fn respond(&mut self, mut headers: HeaderMap, is_last: bool) -> Option<SendStream<Bytes>> {
        headers.insert("content-type", HeaderValue::from_static("application/grpc"));
        let mut response = Response::new(());
        *response.headers_mut() = headers;
        self.respond.send_response(response, is_last).ok()
    }

    pub(super) fn send(&mut self, message: &[u8]) {
        if self.replies.is_none() {
            self.replies = self.respond(HeaderMap::new(), false);
        }
        if let Some(replies) = &mut self.replies {
            drop(replies.send_data(frame(message), false));
        }
    }

    pub(super) fn finish(mut self, outcome: Result<(), Refusal>) {
        let (code, message) = outcome.err().map_or((0, ""), Refusal::status);
        let mut status = HeaderMap::new();
        status.insert("grpc-status", code.into());
        status.insert("grpc-message", HeaderValue::from_static(message));
        match &mut self.replies {
            Some(replies) => drop(replies.send_trailers(status)),
            None => drop(self.respond(status, true)),
        }
    }
}
