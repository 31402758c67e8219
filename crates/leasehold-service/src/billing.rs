//! The work that the locks protect. Every write is in a fenced transaction.

use leasehold::Guard;
use leasehold::stores::postgres::fence::{PostgresFence, STALE_TOKEN};
use sqlx::{PgPool, Postgres, Transaction};

pub(crate) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS usage (tenant bigint NOT NULL, cents integer NOT NULL);
    CREATE TABLE IF NOT EXISTS invoices (
        tenant bigint NOT NULL,
        number bigint NOT NULL,
        cents bigint NOT NULL,
        posted_in_term bigint
    )";

/// Begins a transaction, unless a later holder of the lock has committed one.
async fn begin_fenced(pool: &PgPool, guard: &Guard) -> sqlx::Result<Transaction<'static, Postgres>> {
    let mut transaction = pool.begin().await?;
    sqlx::query(sqlx::AssertSqlSafe(PostgresFence::default().statement()))
        .bind(guard.name().as_bytes())
        .bind(i64::from(guard.fencing_token()))
        .execute(&mut *transaction)
        .await?;
    Ok(transaction)
}

/// Whether the fence has rejected a former holder, who has then written nothing.
pub(crate) fn is_stale(error: &sqlx::Error) -> bool {
    error.as_database_error().is_some_and(|error| error.code().as_deref() == Some(STALE_TOKEN))
}

/// Bills the usage that no invoice covers yet, and returns the invoice's number. Two of these at once would
/// bill it twice.
pub(crate) async fn create_invoice(pool: &PgPool, guard: &Guard, tenant: i64) -> sqlx::Result<i64> {
    // Fenced before reading, so that no former holder can write after this read.
    let mut transaction = begin_fenced(pool, guard).await?;
    let (number, billed): (i64, i64) = sqlx::query_as(
        "SELECT count(*) + 1, coalesce(sum(cents), 0)::bigint FROM invoices WHERE tenant = $1",
    )
    .bind(tenant)
    .fetch_one(&mut *transaction)
    .await?;
    transaction.commit().await?;

    // The slow step, which could as well call another service. The lock spans it, but no transaction does.
    let used: i64 = sqlx::query_scalar("SELECT coalesce(sum(cents), 0) FROM usage WHERE tenant = $1")
        .bind(tenant)
        .fetch_one(pool)
        .await?;

    let mut transaction = begin_fenced(pool, guard).await?;
    sqlx::query("INSERT INTO invoices (tenant, number, cents) VALUES ($1, $2, $3)")
        .bind(tenant)
        .bind(number)
        .bind(used - billed)
        .execute(&mut *transaction)
        .await?;
    transaction.commit().await?;
    Ok(number)
}

/// One step of the leader: posts the new invoices of all tenants to the books.
pub(crate) async fn post_invoices(pool: &PgPool, term: &Guard) -> sqlx::Result<()> {
    let mut transaction = begin_fenced(pool, term).await?;
    sqlx::query("UPDATE invoices SET posted_in_term = $1 WHERE posted_in_term IS NULL")
        .bind(i64::from(term.fencing_token()))
        .execute(&mut *transaction)
        .await?;
    transaction.commit().await
}
