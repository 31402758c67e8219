//! The report as a PostgreSQL row, with an extra column for the newest token that wrote it.

use std::error::Error as _;

use leasehold::FencingToken;
use leasehold::fence::{Refused, SqlFence};
use tokio_postgres::{Client, NoTls};

use super::Outcome;

const CREATE: &str = "\
    DROP TABLE IF EXISTS leasehold_example_reports;
    CREATE TABLE leasehold_example_reports (
        id INTEGER PRIMARY KEY,
        body TEXT NOT NULL,
        lock_token BIGINT NOT NULL DEFAULT 0 -- the newest token that wrote the row
    );
    INSERT INTO leasehold_example_reports (id, body) VALUES (1, 'empty')";

pub(crate) struct Table {
    client: Client,
    fence: SqlFence,
}

impl Table {
    pub(crate) async fn connect(url: &str) -> Outcome<Self> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await.map_err(|error| {
            let cause = error.source().map_or_else(String::new, |cause| format!(": {cause}"));
            format!("could not use PostgreSQL: {error}{cause}")
        })?;
        tokio::spawn(connection);
        let fence = SqlFence::new("leasehold_example_reports", "lock_token")?.with_token_parameter("$2")?;
        Ok(Self { client, fence })
    }

    pub(crate) async fn create(&self) -> Outcome {
        Ok(self.client.batch_execute(CREATE).await?)
    }

    /// Writes unless a later holder has:
    /// `UPDATE ... SET body = $1, lock_token = $2 WHERE (id = 1) AND lock_token <= $2`.
    pub(crate) async fn write(&self, text: &str, token: FencingToken) -> Outcome<Result<(), Refused>> {
        let update = self.fence.update("body = $1", "id = 1")?;
        let changed = self.client.execute(&update, &[&text, &i64::from(token)]).await?;
        let newest = if changed == 0 { self.newest_token().await? } else { None };
        Ok(SqlFence::admitted(changed, token, newest))
    }

    /// Reads the row's token, to explain an update that changed nothing.
    async fn newest_token(&self) -> Outcome<Option<FencingToken>> {
        let row = self.client.query_opt(&self.fence.select("id = 1")?, &[]).await?;
        let number = row.map(|row| row.try_get::<_, i64>(0)).transpose()?;
        Ok(number.map(u64::try_from).transpose()?.map(FencingToken::new))
    }

    pub(crate) async fn write_unfenced(&self, text: &str) -> Outcome {
        let update = "UPDATE leasehold_example_reports SET body = $1 WHERE id = 1";
        self.client.execute(update, &[&text]).await?;
        Ok(())
    }

    pub(crate) async fn read(&self) -> Outcome<String> {
        let select = "SELECT body FROM leasehold_example_reports WHERE id = 1";
        Ok(self.client.query_one(select, &[]).await?.try_get(0)?)
    }

    pub(crate) async fn remove(&self) -> Outcome {
        Ok(self.client.batch_execute("DROP TABLE leasehold_example_reports").await?)
    }
}
