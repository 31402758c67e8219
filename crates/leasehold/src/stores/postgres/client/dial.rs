//! Finds the primary among the hosts of the URL, and negotiates TLS.

use std::io;
use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_postgres::error::SqlState;

use super::error;
use super::identity::Identity;
use super::session::{STANDBY_ADVICE, Session};
use super::stream::Stream;
use crate::clock::net::{self, TcpStream};
use crate::clock::{self, Instant};
use crate::store::connect::dial::{self, Staggered};
use crate::store::connect::login::Account;
use crate::store::connect::resolver::Resolver;
use crate::store::connect::tls;
use crate::stores::postgres::config::{Encryption, Host, PostgresConfig};
use crate::types::{Error, ErrorKind, Result};

/// The protocol's `SSLRequest` message.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

const DEPOSED_ADVICE: &str = "stop that server; if it is the right one, restart this process";

/// A session, and the host with the address that has led to it.
pub(super) type Opened = (Session, Host);

/// Tries the hosts in order, and returns the first session that can write.
///
/// A primary that is older than the `previous` one counts only if the other hosts are standbys or stopped, as after
/// a restore. Otherwise one stall of the new primary would send the client back to the old one.
pub(super) async fn primary<'a>(
    config: &'a PostgresConfig,
    resolver: &Resolver,
    previous: Option<Identity>,
    deadline: Instant,
    open: impl Fn(Host) -> BoxFuture<'a, Result<Opened>>,
) -> Result<Opened> {
    let is_deposed = |session: &Session| {
        session.identity.zip(previous).is_some_and(|(it, previous)| it.is_superseded_by(previous))
    };
    let (mut hosts, mut is_by_address) = (config.hosts.clone(), false);
    loop {
        let mut attempts: Vec<BoxFuture<'_, _>> = Vec::new();
        for (index, opening) in hosts.iter().cloned().map(&open).enumerate() {
            attempts.push(Box::pin(async move { (index, opening.await) }));
        }
        let mut attempts = Staggered::new(attempts, config.timeout);
        let (mut errors, mut deposed) = (vec![None; hosts.len()], None);
        while let Some(Some((index, outcome))) = clock::timeout_at(deadline, attempts.next()).await {
            errors[index] = Some(match outcome {
                Ok(opened) if is_deposed(&opened.0) => {
                    deposed = Some(opened);
                    Error::unavailable(
                        "its timeline is older than that of the primary that this process has used",
                    )
                    .advise(DEPOSED_ADVICE)
                }
                Ok(opened) => return Ok(opened),
                Err(error) => error,
            });
        }
        let is_settled = rule_out_a_newer_primary(&hosts, &errors);
        // A name reports the error of only one of its addresses.
        let may_settle = !is_by_address
            && errors.iter().all(|it| it.as_ref().is_some_and(|it| is_answer(it) || is_local(it)));
        let Some(deposed) = deposed.filter(|_| is_settled || may_settle) else {
            let errors = errors
                .into_iter()
                .zip(&hosts)
                .map(|(error, host)| error.or_else(|| resolver.outage(&host.name)));
            let errors: Vec<_> = errors.map(|error| error.unwrap_or_else(error::connect_timed_out)).collect();
            return Err(no_primary(&hosts, &errors));
        };
        // One address has answered for each name, and the newer primary may be at another.
        let each = clock::timeout_at(deadline, by_address(&hosts, resolver)).await;
        let each = each.ok_or_else(error::connect_timed_out)??;
        if is_settled && each.len() == hosts.len() {
            return Ok(deposed);
        }
        (hosts, is_by_address) = (each, true);
    }
}

/// Returns a host for each address of these hosts.
async fn by_address(hosts: &[Host], resolver: &Resolver) -> Result<Vec<Host>> {
    let mut each = Vec::new();
    for host in hosts {
        if host.socket().is_some() {
            each.push(host.clone());
        } else {
            let addresses = resolver.resolve(&dialled_name(host), host.port).await?;
            each.extend(addresses.into_iter().map(|address| at_address(host, address)));
        }
    }
    Ok(each)
}

fn at_address(host: &Host, address: SocketAddr) -> Host {
    Host { address: Some(address.ip()), port: address.port(), ..host.clone() }
}

/// Whether every host has answered. One that is silent, unreachable, full or starting may still have a newer primary.
///
/// A name can list each server under IPv4 and IPv6, of which this machine may be able to use only one. So an address
/// that fails locally is ignored if its name has answered in the other family, and only there.
fn rule_out_a_newer_primary(hosts: &[Host], errors: &[Option<Error>]) -> bool {
    let outcomes = || hosts.iter().zip(errors);
    let has_answered = |name: &str, is_ipv4: bool| {
        outcomes().any(|(host, error)| {
            host.name == name
                && host.address.is_some_and(|it| it.is_ipv4() == is_ipv4)
                && error.as_ref().is_some_and(is_answer)
        })
    };
    let is_in_unusable_family = |host: &Host| {
        host.address.is_some_and(|it| {
            has_answered(&host.name, !it.is_ipv4()) && !has_answered(&host.name, it.is_ipv4())
        })
    };
    outcomes().all(|(host, error)| {
        error.as_ref().is_some_and(|error| is_answer(error) || is_local(error) && is_in_unusable_family(host))
    })
}

/// Whether the host has a standby, an older primary, or no running server.
fn is_answer(error: &Error) -> bool {
    matches!(error.advice(), Some(STANDBY_ADVICE | DEPOSED_ADVICE))
        || io_cause(error).is_some_and(|cause| cause.kind() == io::ErrorKind::ConnectionRefused)
}

fn is_local(error: &Error) -> bool {
    io_cause(error).is_some_and(net::has_no_route)
}

fn io_cause(error: &Error) -> Option<&io::Error> {
    error.cause()?.downcast_ref()
}

fn no_primary(hosts: &[Host], errors: &[Error]) -> Error {
    if let [only] = errors {
        return only.clone();
    }
    let kind = if errors.iter().any(Error::is_transient) { ErrorKind::Unavailable } else { errors[0].kind() };
    let reasons: Vec<_> = hosts.iter().zip(errors).map(|(host, error)| format!("{host}: {error}")).collect();
    Error::new(kind, format!("found no usable primary: {}", reasons.join("; ")))
}

/// Logs in to one host, if that can write.
pub(super) async fn open(
    config: &PostgresConfig,
    resolver: &Resolver,
    account: &Account,
    host: &Host,
    tls: Option<&tls::Client>,
    deadline: Instant,
) -> Result<Opened> {
    if let Some(path) = host.socket() {
        let stream = Stream::plain(net::connect_unix(path).await.map_err(error::unreachable)?);
        return Ok((Box::pin(Session::open(config, account, stream, deadline)).await?, host.clone()));
    }
    let addresses = resolver.resolve(&dialled_name(host), host.port).await?;
    let session = |stream, address: SocketAddr| -> BoxFuture<'_, Result<_>> {
        Box::pin(async move {
            let session = negotiate(config, account, &host.name, tls, stream, address, deadline).await?;
            Ok((session, at_address(host, address)))
        })
    };
    dial::any_address(addresses, config.timeout, session, dial::is_settled)
        .await
        .map_err(error::unreachable)?
}

/// Logs in on a connection to `address`. If TLS is optional and fails, connects again without it.
async fn negotiate(
    config: &PostgresConfig,
    account: &Account,
    name: &str,
    tls: Option<&tls::Client>,
    mut stream: TcpStream,
    address: SocketAddr,
    deadline: Instant,
) -> Result<Session> {
    let log_in = |stream| Box::pin(Session::open(config, account, stream, deadline));
    let Some(tls) = tls else { return log_in(Stream::plain(stream)).await };
    let is_optional = config.ssl.encryption == Encryption::Optional;
    if !config.ssl.is_direct && !offers_tls(&mut stream).await? {
        if is_optional {
            return log_in(Stream::plain(stream)).await;
        }
        return Err(Error::unavailable("the server does not offer TLS, which the URL requires")
            .advise("set ssl = on in postgresql.conf"));
    }
    let failure = match tls.connect(name, stream).await {
        Ok(stream) => match log_in(Stream::new(tls::server_end_point(&stream), stream)).await {
            Err(error) if is_not_admitted(&error) => error,
            outcome => return outcome,
        },
        Err(error) => error,
    };
    if !is_optional {
        return Err(failure);
    }
    let plain = Stream::plain(TcpStream::connect(address).await.map_err(error::unreachable)?);
    let mut session = match log_in(plain).await {
        Err(error) if is_not_admitted(&error) => return Err(failure),
        outcome => outcome?,
    };
    // If `pg_hba.conf` admits only unencrypted connections, that is the administrator's choice.
    session.failed_handshake = Some(failure).filter(|failure| !is_not_admitted(failure));
    Ok(session)
}

/// Connects without logging in. Uses TLS only if the URL requires it.
pub(super) async fn stream(
    config: &PostgresConfig,
    host: &Host,
    tls: Option<&tls::Client>,
) -> Option<Stream> {
    if let Some(path) = host.socket() {
        return net::connect_unix(path).await.ok().map(Stream::plain);
    }
    let mut stream = dial::tcp(&dialled_name(host), host.port, config.timeout).await.ok()?;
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

fn dialled_name(host: &Host) -> String {
    host.address.map_or_else(|| host.name.clone(), |address| address.to_string())
}

/// Reads exactly one byte, so that no unencrypted data can pass as part of the TLS session.
async fn offers_tls(stream: &mut TcpStream) -> Result<bool> {
    stream.write_all(&TLS_REQUEST).await.map_err(error::unreachable)?;
    match stream.read_u8().await.map_err(error::unreachable)? {
        b'S' => Ok(true),
        b'N' => Ok(false),
        b'E' => Err(Error::unavailable("the server could not start a session").advise("see its log")),
        _ => {
            Err(Error::unavailable("the server does not speak PostgreSQL's protocol")
                .advise("check the port"))
        }
    }
}
