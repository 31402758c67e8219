//! Finds the primary among the hosts of the URL, and negotiates TLS.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio_postgres::error::SqlState;

use super::session::Session;
use super::stream::Stream;
use crate::clock::net::TcpStream;
use crate::clock::{self, Instant};
use crate::store::tls;
use crate::stores::postgres::config::{Encryption, Host, PostgresConfig};
use crate::stores::postgres::error;
use crate::types::{Error, ErrorKind, Result};

/// How long a host may take before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(250);
/// The protocol's `SSLRequest` message.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// Tries the hosts in order, and returns the first session that can write, with its host.
pub(super) async fn primary(
    config: &PostgresConfig,
    tls: Option<&tls::Client>,
    deadline: Instant,
) -> Result<(Session, Host)> {
    // The last host gets at least half of the time.
    let shares = u32::try_from(2 * config.hosts.len()).unwrap_or(u32::MAX);
    let head_start = HEAD_START.min(deadline.since(clock::now()) / shares);
    let mut errors = vec![error::connect_timed_out(); config.hosts.len()];
    let mut untried = config.hosts.iter().enumerate();
    let mut attempts = FuturesUnordered::new();
    loop {
        let mut until = deadline;
        if let Some((index, host)) = untried.next() {
            attempts.push(async move { (index, Box::pin(open(config, host, tls, deadline)).await) });
            until = deadline.min(clock::now().plus(head_start));
        }
        match clock::timeout_at(until, attempts.next()).await {
            Some(Some((index, Ok(session)))) => return Ok((session, config.hosts[index].clone())),
            Some(Some((index, Err(error)))) => errors[index] = error,
            None if until < deadline => {}
            Some(None) | None => return Err(no_primary(&config.hosts, &errors)),
        }
    }
}

fn no_primary(hosts: &[Host], errors: &[Error]) -> Error {
    if let [only] = errors {
        return only.clone();
    }
    let kind = if errors.iter().any(Error::is_transient) { ErrorKind::Unavailable } else { errors[0].kind() };
    let reasons: Vec<_> = hosts.iter().zip(errors).map(|(host, error)| format!("{host}: {error}")).collect();
    Error::new(kind, format!("found no usable primary: {}", reasons.join("; ")))
}

async fn open(
    config: &PostgresConfig,
    host: &Host,
    tls: Option<&tls::Client>,
    deadline: Instant,
) -> Result<Session> {
    let log_in = |stream| Box::pin(Session::open(config, stream, deadline));
    if let Some(path) = host.socket() {
        return log_in(Stream::plain(UnixStream::connect(path).await.map_err(error::unreachable)?)).await;
    }
    let plain = async { log_in(Stream::plain(tcp(host).await?)).await };
    let Some(tls) = tls else { return plain.await };
    let is_optional = config.ssl.encryption == Encryption::Optional;
    let mut stream = tcp(host).await?;
    if !config.ssl.is_direct && !offers_tls(&mut stream).await? {
        if is_optional {
            return log_in(Stream::plain(stream)).await;
        }
        return Err(Error::new(
            ErrorKind::Unavailable,
            "the server does not offer TLS, which the URL requires",
        )
        .advise("set ssl = on in postgresql.conf"));
    }
    let failure = match tls.connect(&host.name, stream).await {
        Ok(stream) => match log_in(Stream::new(tls::server_end_point(&stream), stream)).await {
            Err(error) if is_not_admitted(&error) => error,
            outcome => return outcome,
        },
        Err(error) => error,
    };
    if !is_optional {
        return Err(failure);
    }
    plain.await.map_err(|error| if is_not_admitted(&error) { failure } else { error })
}

/// Connects without logging in. Uses TLS only if the URL requires it.
pub(super) async fn stream(
    config: &PostgresConfig,
    host: &Host,
    tls: Option<&tls::Client>,
) -> Option<Stream> {
    if let Some(path) = host.socket() {
        return UnixStream::connect(path).await.ok().map(Stream::plain);
    }
    let mut stream = tcp(host).await.ok()?;
    if config.ssl.encryption != Encryption::Required {
        return Some(Stream::plain(stream));
    }
    if !config.ssl.is_direct && !offers_tls(&mut stream).await.ok()? {
        return None;
    }
    Some(Stream::new(None, tls?.connect(&host.name, stream).await.ok()?))
}

/// Whether `pg_hba.conf` may have refused the connection for having, or for lacking, TLS.
fn is_not_admitted(error: &Error) -> bool {
    error::sqlstate(error) == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
}

async fn tcp(host: &Host) -> Result<TcpStream> {
    let name = host.address.map_or_else(|| host.name.clone(), |address| address.to_string());
    TcpStream::connect_to_any(&name, host.port).await.map_err(error::unreachable)
}

/// Reads exactly one byte, so that no unencrypted data can pass as part of the TLS session.
async fn offers_tls(stream: &mut TcpStream) -> Result<bool> {
    stream.write_all(&TLS_REQUEST).await.map_err(error::unreachable)?;
    match stream.read_u8().await.map_err(error::unreachable)? {
        b'S' => Ok(true),
        b'N' => Ok(false),
        b'E' => {
            Err(Error::new(ErrorKind::Unavailable, "the server could not start a session")
                .advise("see its log"))
        }
        _ => Err(Error::new(ErrorKind::Unavailable, "the server does not speak PostgreSQL's protocol")
            .advise("check the port")),
    }
}
