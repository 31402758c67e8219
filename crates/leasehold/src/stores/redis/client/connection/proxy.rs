//! Recognises a proxy that cannot serve locks.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::clock;
use crate::store::connect::dial;
use crate::stores::redis::config::address::Address;

/// Whether the peer answers `PING`, but closes the same connection on `HELLO`, as twemproxy does.
pub(super) async fn closes_on_hello(address: &Address, timeout: Duration) -> bool {
    let Address::Tcp { host, port, tls: false } = address else { return false };
    matches!(
        clock::timeout_at(clock::now().plus(timeout), try_hello(host, *port, timeout)).await,
        Some(Ok(true))
    )
}

async fn try_hello(host: &str, port: u16, timeout: Duration) -> io::Result<bool> {
    let mut stream = dial::tcp(host, port, timeout).await?;
    stream.write_all(b"*1\r\n$4\r\nPING\r\n").await?;
    while stream.read_u8().await? != b'\n' {}
    stream.write_all(b"*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n").await?;
    Ok(stream.read_u8().await.is_err())
}
