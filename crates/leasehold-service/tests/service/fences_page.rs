//! The code of `docs/concepts/fencing.md`.

use std::error::Error;

use leasehold::fence::SqlFence;
use leasehold::stores::postgres::fence::PostgresFence;
use leasehold_chaos::postgres::PostgresServer;

async fn client_of(server: &PostgresServer) -> Result<tokio_postgres::Client, tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(&server.url(), tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

#[tokio::test]
async fn both_clients_raise_the_fence() -> Result<(), Box<dyn Error>> {
    let server = PostgresServer::start();
    let locks = leasehold::connect(&server.url()).await?;
    let mut client = client_of(&server).await?;
    client.batch_execute("CREATE TABLE accounts AS SELECT 0 AS due").await?;
    let fence = PostgresFence::default(); // with lock_schema: PostgresFence::new(&config)
    let guard = locks.mutex("billing").lock().await?;
    let transaction = client.transaction().await?;
    fence.raise(&transaction, guard.name(), guard.fencing_token()).await?; // may be FenceError::Stale
    transaction.execute("UPDATE accounts SET due = due + 10", &[]).await?;
    transaction.commit().await?;
    assert_eq!(client.query_one("SELECT due FROM accounts", &[]).await?.get::<_, i32>(0), 10);

    let stale = guard.fencing_token();
    guard.unlock().await?;
    let guard = locks.mutex("billing").lock().await?;
    let pool = sqlx::PgPool::connect(&server.url()).await?;
    let mut transaction = pool.begin().await?;
    sqlx::query(sqlx::AssertSqlSafe(fence.statement())) // SELECT "leasehold".raise_fence($1, $2)
        .bind(guard.name().as_bytes())
        .bind(i64::from(guard.fencing_token()))
        .execute(&mut *transaction)
        .await?;
    transaction.commit().await?;
    assert!(fence.raise(&client.transaction().await?, guard.name(), stale).await.is_err());
    Ok(())
}

#[tokio::test]
async fn token_column_is_raised() -> Result<(), Box<dyn Error>> {
    let server = PostgresServer::start();
    let client = client_of(&server).await?;
    client.batch_execute("CREATE TABLE reports AS SELECT 1 AS id, 0::bigint AS lock_token").await?;
    let locks = leasehold::connect("memory:").await?;
    let guard = locks.mutex("report").lock().await?;
    let fence = SqlFence::new("reports", "lock_token")?.with_token_parameter("$1")?;
    let raise = fence.update("", "id = $2")?; // UPDATE reports SET lock_token = $1 WHERE (id = $2) AND lock_token <= $1
    let token = guard.fencing_token();
    let changed = client.execute(&raise, &[&i64::from(token), &1_i32]).await?;
    SqlFence::admitted(changed, token, None)?; // fails if no row changed
    let stored: i64 = client.query_one("SELECT lock_token FROM reports", &[]).await?.get(0);
    assert_eq!(stored, i64::from(token));
    Ok(())
}
