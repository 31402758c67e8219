//! The report as an ordinary PostgreSQL row. The transaction that writes it raises the fence first.

use std::error::Error as _;

use leasehold::FencingToken;
use leasehold::fence::Refused;
use leasehold::store::Name;
use leasehold::stores::postgres::fence::{FenceError, PostgresFence};
use tokio_postgres::{Client, NoTls};

use super::{LOCK_NAME, Outcome};

const CREATE: &str = "\
    CREATE TABLE leasehold_example_reports (id INTEGER PRIMARY KEY, body TEXT NOT NULL);
    INSERT INTO leasehold_example_reports VALUES (1, 'empty')";
const UPDATE: &str = "UPDATE leasehold_example_reports SET body = $1 WHERE id = 1";

pub(crate) struct Table(Client);

impl Table {
    pub(crate) async fn connect(url: &str) -> Outcome<Self> {
        // Creates the schema with the fence, even if the lock is in another store.
        leasehold::connect(url).await?.close().await;
        let (client, connection) = tokio_postgres::connect(url, NoTls).await.map_err(|error| {
            let cause = error.source().map_or_else(String::new, |cause| format!(": {cause}"));
            format!("could not use PostgreSQL: {error}{cause}")
        })?;
        tokio::spawn(connection);
        Ok(Self(client))
    }

    pub(crate) async fn create(&self) -> Outcome {
        self.remove().await?;
        Ok(self.0.batch_execute(CREATE).await?)
    }

    /// Writes unless a later holder has.
    pub(crate) async fn write(&mut self, text: &str, token: FencingToken) -> Outcome<Result<(), Refused>> {
        let transaction = self.0.transaction().await?;
        match PostgresFence::default().raise(&transaction, &Name::new(LOCK_NAME)?, token).await {
            Err(FenceError::Stale(stale)) => return Ok(Err(stale.into())),
            raised => raised?,
        }
        transaction.execute(UPDATE, &[&text]).await?;
        transaction.commit().await?;
        Ok(Ok(()))
    }

    pub(crate) async fn write_unfenced(&self, text: &str) -> Outcome {
        self.0.execute(UPDATE, &[&text]).await?;
        Ok(())
    }

    pub(crate) async fn read(&self) -> Outcome<String> {
        let select = "SELECT body FROM leasehold_example_reports WHERE id = 1";
        Ok(self.0.query_one(select, &[]).await?.try_get(0)?)
    }

    /// Also resets the fence, because the next run may use a store with smaller tokens.
    pub(crate) async fn remove(&self) -> Outcome {
        self.0.execute("DELETE FROM leasehold.fence WHERE name = $1", &[&LOCK_NAME.as_bytes()]).await?;
        Ok(self.0.batch_execute("DROP TABLE IF EXISTS leasehold_example_reports").await?)
    }
}
