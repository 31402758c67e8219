//! One replica of the shop in `scripts/test sale` and `scripts/test ordinary`.
//!
//! Its arguments are the example (`readme` or `control`), the URL of the locks, and the URL of the database. It serves
//! `POST /buyers/{name}` until SIGTERM. It prints its port when it starts serving, and `stopped` when it stops.

mod control;
mod coupons;
mod readme;

use std::env;

use anyhow::bail;
use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use leasehold::{ErrorKind, Locks};
use sqlx::PgPool;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::coupons::Coupons;

#[derive(Clone, Copy)]
enum Example {
    Readme,
    Control,
}

#[derive(Clone)]
struct Shop {
    example: Example,
    locks: Locks,
    pool: PgPool,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let (example, store, database) = match arguments.as_slice() {
        [example, store, database] if example == "readme" => (Example::Readme, store, database),
        [example, store, database] if example == "control" => (Example::Control, store, database),
        _ => bail!("usage: leasehold-sale readme|control STORE_URL DATABASE_URL"),
    };
    let locks = readme::connect(store).await?;
    let shop = Shop { example, locks: locks.clone(), pool: PgPool::connect(database).await? };
    let routes = Router::new().route("/buyers/{name}", post(buy)).with_state(shop);

    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async move {
        terminate.recv().await;
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?.port());
    axum::serve(listener, routes).with_graceful_shutdown(stop).await?;
    println!("stopped");

    readme::close(locks).await;
    Ok(())
}

/// The server drops this handler when its buyer hangs up.
async fn buy(State(shop): State<Shop>, Path(buyer): Path<String>) -> (StatusCode, String) {
    let coupons = Coupons::new(shop.pool, buyer);
    let result = match shop.example {
        Example::Readme => readme::buy(&shop.locks, coupons).await,
        Example::Control => control::buy(&shop.locks, coupons).await,
    };
    match result {
        Ok(()) => (StatusCode::OK, String::new()),
        Err(error) if is_out_of_time(&error) => (StatusCode::TOO_MANY_REQUESTS, format!("{error:#}")),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")),
    }
}

/// Whether `max_wait` has run out. On a slow machine, that can happen before the store has answered.
fn is_out_of_time(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref().map(leasehold::Error::kind);
    matches!(kind, Some(ErrorKind::Busy | ErrorKind::Unknown | ErrorKind::Unavailable))
}
