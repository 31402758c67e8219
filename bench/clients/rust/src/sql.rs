//! The usual ways to lock in PostgreSQL, for free locks only. Each process has one connection.

use std::collections::HashSet;
use std::sync::Arc;

use tokio_postgres::{Client, NoTls, Statement};

use crate::libraries::Library;

/// Each has the statements that add a name, lock it and unlock it. These are like ShedLock's, with `usingDbTime`.
const TABLE: [&str; 3] = [
    "INSERT INTO shedlock VALUES ($1, 'epoch', 'epoch', '') ON CONFLICT DO NOTHING",
    "UPDATE shedlock SET lock_until = timezone('utc', now()) + '30 s', locked_at = timezone('utc', now()), \
     locked_by = 'bench' WHERE name = $1 AND lock_until <= timezone('utc', now())",
    "UPDATE shedlock SET lock_until = timezone('utc', now()) WHERE name = $1 AND locked_by = 'bench'",
];
const ADVISORY: [&str; 3] =
    ["SELECT $1::text", "SELECT pg_advisory_lock(hashtext($1))", "SELECT pg_advisory_unlock(hashtext($1))"];

#[derive(Clone)]
pub(crate) struct Sql {
    client: Arc<Client>,
    add: Statement,
    lock: Statement,
    unlock: Statement,
    added: HashSet<String>,
}

impl Sql {
    pub(crate) async fn connect(url: &str, library: &str) -> Self {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
        tokio::spawn(connection);
        let [add, lock, unlock] = if library == "sql-table" { TABLE } else { ADVISORY };
        Self {
            add: client.prepare(add).await.unwrap(),
            lock: client.prepare(lock).await.unwrap(),
            unlock: client.prepare(unlock).await.unwrap(),
            client: Arc::new(client),
            added: HashSet::new(),
        }
    }
}

impl Library for Sql {
    type Guard = ();

    async fn lock(&mut self, name: &str) {
        if self.added.insert(name.to_owned()) {
            self.client.execute(&self.add, &[&name]).await.unwrap();
        }
        assert_eq!(self.client.execute(&self.lock, &[&name]).await.unwrap(), 1, "{name} is busy");
    }

    async fn unlock(&mut self, name: &str, (): ()) {
        assert_eq!(self.client.execute(&self.unlock, &[&name]).await.unwrap(), 1);
    }
}
