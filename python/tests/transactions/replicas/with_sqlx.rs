//! A replica with the Rust code of `docs/guides/transactions.md`.

use std::env;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use leasehold::{ErrorKind, Locks};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor as _, PgConnection, PgPool};
use tokio::net::TcpListener;

// As in `common.py`.
const POOL_SIZE: u32 = 2;
const WAIT: Duration = Duration::from_secs(60);

async fn pay(locks: Locks, pool: PgPool, order_id: i32) -> anyhow::Result<()> {
    let lock = locks.mutex(format!("lock:order:{order_id}")).label("pay-order");
    let guard = lock.max_wait(WAIT).max_queue(50).lock().await?;
    let payment = guard.spawn(async move |_held| {
        let mut transaction = pool.begin().await?;
        pay_unless_paid(&mut transaction, order_id).await?;
        anyhow::Ok(transaction.commit().await?)
    });
    payment.await
}

/// The control: without a task, a cancellation unlocks during the commit.
async fn old_cancellable(locks: Locks, pool: PgPool, order_id: i32) -> anyhow::Result<()> {
    let lock = locks.mutex(format!("lock:order:{order_id}")).max_wait(WAIT);
    lock.run(async move |_held| {
        let mut transaction = pool.begin().await?;
        pay_unless_paid(&mut transaction, order_id).await?;
        anyhow::Ok(transaction.commit().await?)
    })
    .await?
}

/// Does the same as `work` in `common.py`.
async fn pay_unless_paid(database: &mut PgConnection, order_id: i32) -> sqlx::Result<()> {
    let read =
        "SELECT paid, balance, (SELECT count(*) FROM coupons WHERE order_id = $1) FROM orders WHERE id = $1";
    let (is_paid, balance, coupons): (bool, i32, i64) =
        sqlx::query_as(read).bind(order_id).fetch_one(&mut *database).await?;
    let insert = |table| sqlx::AssertSqlSafe(format!("INSERT INTO {table} VALUES ({order_id})"));
    let update = format!("UPDATE orders SET paid = true, balance = {} WHERE id = {order_id}", balance - 1);
    database.execute("SELECT 'has read'").await?;
    database.execute(sqlx::AssertSqlSafe(update)).await?;
    database.execute(insert("debits")).await?;
    database.execute("SELECT 'halfway'").await?;
    database.execute(insert("credits")).await?;
    if !is_paid {
        database.execute(insert("payments")).await?;
    }
    if coupons < 10 {
        database.execute(insert("coupons")).await?;
    }
    Ok(())
}

async fn handle(
    State((locks, pool)): State<(Locks, PgPool)>,
    Path((form, order_id)): Path<(String, i32)>,
) -> Result<(), (StatusCode, String)> {
    // A read before the lock, as a permission check does.
    sqlx::query("SELECT paid FROM orders WHERE id = $1").bind(order_id).fetch_one(&pool).await.unwrap();
    let result = match form.as_str() {
        "sqlx" => pay(locks, pool, order_id).await,
        "old_cancellable" => old_cancellable(locks, pool, order_id).await,
        _ => return Err((StatusCode::NOT_FOUND, form)),
    };
    result.map_err(|error| match error.downcast_ref().map(leasehold::Error::kind) {
        Some(ErrorKind::Lost) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    })
}

#[tokio::main]
pub(super) async fn serve() -> anyhow::Result<()> {
    let locks = leasehold::connect(&env::var("LEASEHOLD_STORE")?).await?;
    let pool = PgPoolOptions::new().max_connections(POOL_SIZE).connect(&env::var("DATABASE_URL")?).await?;
    let app = Router::new().route("/{form}/orders/{order_id}/pay", post(handle)).with_state((locks, pool));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("port {}", listener.local_addr()?.port());
    Ok(axum::serve(listener, app).await?)
}
