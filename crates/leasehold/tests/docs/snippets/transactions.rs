//! The Rust code of `docs/guides/transactions.md`.

use std::time::Duration;

use leasehold::Locks;

use crate::ledger::{Ledger as PgPool, Transaction};
use crate::sweep;

const WAIT: Duration = Duration::from_secs(3);

async fn pay_unless_paid(transaction: &mut Transaction, _order_id: i32) -> anyhow::Result<()> {
    transaction.write_once().await
}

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

#[test]
fn payment_survives_in_a_handler() {
    sweep::handler("lock:order:7", &[], async |locks, pool| pay(locks, pool, 7).await.is_ok());
}
