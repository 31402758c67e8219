//! The table of coupons. It has no constraint, so only the lock limits the number of rows.

use sqlx::PgPool;

/// The table, as the request of one buyer uses it.
pub(crate) struct Coupons {
    pool: PgPool,
    buyer: String,
}

impl Coupons {
    pub(crate) fn new(pool: PgPool, buyer: String) -> Self {
        Self { pool, buyer }
    }

    pub(crate) async fn count(&self) -> sqlx::Result<i64> {
        sqlx::query_scalar("SELECT count(*) FROM coupons").fetch_one(&self.pool).await
    }

    pub(crate) async fn issue(&self) -> sqlx::Result<()> {
        sqlx::query("INSERT INTO coupons VALUES ($1)").bind(&self.buyer).execute(&self.pool).await?;
        Ok(())
    }
}
