//! An example: a billing service that runs as several replicas on one PostgreSQL database.
//!
//! - `POST /tenants/{id}/invoices` bills a tenant's usage, under that tenant's lock.
//! - The leader posts new invoices in the background, and `GET /leader` says whether this replica leads.
//! - At SIGTERM or ^C, a replica finishes its requests and its current step, and hands over.
//!
//! It reads `DATABASE_URL`, and optionally `LISTEN` and `LOCK_TTL_SECONDS`.

mod billing;

use std::env;
use std::error::Error;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use leasehold::{Election, ErrorKind, LockOptions, Locks};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor as _, PgPool};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// How long a request waits for its tenant's lock: long enough to outlast the lease of a replica that has crashed.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// Keeps the wait short under overload, so that the lock does not go to requests whose clients have given up.
const MAX_QUEUE: u32 = 20;
/// How long the leader's current step may take after a stop signal, and then the work whose clients have left.
const GRACE: Duration = Duration::from_secs(20);
const POSTING_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone)]
struct App {
    pool: PgPool,
    locks: Locks,
    election: Election,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The thread that renews the locks also logs, so a write that blocks would cost them all. This writer has a
    // thread of its own, and drops lines if its queue is full. Dropping `_flush` writes the rest.
    let (log, _flush) = tracing_appender::non_blocking(std::io::stderr());
    tracing_subscriber::fmt().with_writer(log).init();

    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to postgres://user@host/database")?;
    let ttl = env::var("LOCK_TTL_SECONDS").map_or(Ok(10), |seconds| seconds.parse());
    let ttl = Duration::from_secs(ttl.map_err(|_| "LOCK_TTL_SECONDS is not a whole number")?);
    // One URL serves both. The locks have a connection of their own, so a full pool delays no renewal.
    let locks = leasehold::connect(&url).await?.default_options(LockOptions::new().ttl(ttl));
    let pool = open_pool(&url, ttl).await?;
    // Replicas that start together would otherwise collide in CREATE TABLE.
    locks.mutex("schema").run(async |_| pool.execute(billing::SCHEMA).await).await??;

    let election = locks.election("posting");
    let app = App { pool, locks, election };
    let routes = Router::new()
        .route("/tenants/{tenant}/invoices", post(create_invoice))
        .route("/leader", get(leader))
        .with_state(app.clone());
    let stop = stop_signal()?;
    let listener = TcpListener::bind(env::var("LISTEN").as_deref().unwrap_or("127.0.0.1:8080")).await?;
    println!("listening on {}", listener.local_addr()?);

    let serve = axum::serve(listener, routes).with_graceful_shutdown(stopped(stop.clone()));
    tokio::try_join!(async { Ok::<_, Box<dyn Error>>(serve.await?) }, async { Ok(lead(&app, stop).await?) })?;
    // Waits for spawned work, and then for the releases, which an outage could delay for a whole TTL.
    #[expect(clippy::disallowed_methods, reason = "an application may use tokio's timer")]
    let _ = tokio::time::timeout(GRACE, app.locks.close()).await;
    Ok(())
}

async fn open_pool(url: &str, ttl: Duration) -> sqlx::Result<PgPool> {
    // A replica that freezes inside a fenced transaction blocks its successor until this ends it.
    let limit = format!("SET idle_in_transaction_session_timeout = {}", ttl.as_millis());
    let options = PgPoolOptions::new().after_connect(move |connection, _| {
        let limit = limit.clone();
        Box::pin(async move { connection.execute(sqlx::AssertSqlSafe(limit)).await.map(drop) })
    });
    options.connect(url).await
}

/// Becomes true at SIGTERM or ^C.
fn stop_signal() -> std::io::Result<watch::Receiver<bool>> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let (sender, stop) = watch::channel(false);
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        sender.send_replace(true);
    });
    Ok(stop)
}

async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Posts invoices whenever this replica leads, until it is stopped.
async fn lead(app: &App, stop: watch::Receiver<bool>) -> leasehold::Result<()> {
    let leading = app.election.run_gracefully(stopped(stop), GRACE, async |term, stop| {
        while !stop.is_requested() {
            // A failed step is repeated. If the term is lost, this is cancelled and the replica campaigns again.
            if let Err(error) = billing::post_invoices(&app.pool, term).await {
                tracing::error!(%error, "could not post invoices");
            }
            stop.sleep(POSTING_INTERVAL).await;
        }
    });
    leading.await.map(drop)
}

async fn leader(State(app): State<App>) -> (StatusCode, &'static str) {
    if app.election.is_leader() {
        (StatusCode::OK, "leader\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "standby\n")
    }
}

async fn create_invoice(State(app): State<App>, Path(tenant): Path<i64>) -> (StatusCode, String) {
    let error = match bill(app, tenant).await {
        Ok(number) => return (StatusCode::CREATED, format!("invoice {number}\n")),
        Err(error) => error,
    };
    if error.downcast_ref().is_some_and(billing::is_stale) {
        return (StatusCode::CONFLICT, "the lock was lost, and nothing was billed: try again\n".into());
    }
    match error.downcast_ref().map(leasehold::Error::kind) {
        Some(ErrorKind::Busy | ErrorKind::QueueFull) => {
            (StatusCode::TOO_MANY_REQUESTS, "this tenant is busy: try again\n".into())
        }
        // The invoice may have been committed. A retry bills only the usage that it does not cover.
        Some(ErrorKind::Lost) => (StatusCode::CONFLICT, "the lock was lost: try again\n".into()),
        _ => {
            tracing::error!(%error, "could not create an invoice");
            (StatusCode::SERVICE_UNAVAILABLE, "the database is unavailable\n".into())
        }
    }
}

async fn bill(app: App, tenant: i64) -> Result<i64, Box<dyn Error + Send + Sync>> {
    let mutex = app.locks.mutex(format!("tenant:{tenant}")).max_wait(MAX_WAIT).max_queue(MAX_QUEUE);
    let guard = mutex.lock().await?;
    // The server drops this handler if the client hangs up. Spawned work keeps the lock until it has ended.
    guard.spawn(async move |held| Ok(billing::create_invoice(&app.pool, &held, tenant).await?)).await
}
