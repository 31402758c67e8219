//! Frees the backend of a connection that was given up.
//!
//! A commit that waits for a synchronous standby notices neither `statement_timeout` nor a closed socket.
//! Cancelling makes it visible although only the primary has it. Nobody gains a lock from that: its hand-offs
//! are never announced, and any statement that reports a grant locks a row and calls `require_flush`, so it
//! waits for a later position in the log.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::dial;
use crate::clock;
use crate::store::connect::tls;
use crate::stores::postgres::config::{Host, PostgresConfig};

/// Sends `request` twice, because the backend may commit a pipelined statement before a write to the closed
/// socket fails.
pub(super) async fn send(config: PostgresConfig, host: Host, tls: Option<tls::Client>, request: Vec<u8>) {
    for _ in 0..2 {
        let deadline = clock::now().plus(config.timeout);
        let attempt = async {
            let mut stream = dial::stream(&config, &host, tls.as_ref()).await?;
            stream.write_all(&request).await.ok()?;
            stream.flush().await.ok()?;
            // The server closes the connection without a reply.
            stream.read_u8().await.ok()
        };
        clock::timeout_at(deadline, Box::pin(attempt)).await;
        clock::sleep_until(deadline).await;
    }
}
