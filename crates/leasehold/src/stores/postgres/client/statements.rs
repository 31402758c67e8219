//! Prepares frequent statements, so that the server parses and plans them once per session.

use std::sync::Mutex;

use futures_util::TryStreamExt;
use futures_util::future::join;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Row, Statement};

use super::parameter::Parameter;
use crate::clock::collections::HashMap;
use crate::clock::task::locked;

type Parameters = [(Parameter, Type)];
type Rows = Result<Vec<Row>, Error>;

/// The statements of one direct session, by their SQL. A pooler would lose them.
#[derive(Debug, Default)]
pub(super) struct Statements(Mutex<HashMap<String, State>>);

#[derive(Clone, Debug)]
enum State {
    Prepared(Statement),
    /// It is being prepared, or the session has lost it.
    Unnamed,
}

impl Statements {
    /// One round trip: the first call runs the statement unnamed, and prepares it alongside.
    pub(super) async fn run(&self, client: &Client, sql: &str, params: &Parameters) -> Rows {
        let state = locked(&self.0).get(sql).cloned();
        match state {
            None => return Box::pin(self.prepare_and_run(client, sql, params)).await,
            Some(State::Unnamed) => {}
            Some(State::Prepared(statement)) => {
                match client.query_raw(&statement, params.iter().map(|(value, _)| value)).await {
                    Err(error) if error.code() == Some(&SqlState::INVALID_SQL_STATEMENT_NAME) => {
                        self.set(sql, State::Unnamed);
                    }
                    rows => return rows?.try_collect().await,
                }
            }
        }
        run_unnamed(client, sql, params).await
    }

    async fn prepare_and_run(&self, client: &Client, sql: &str, params: &Parameters) -> Rows {
        self.set(sql, State::Unnamed);
        let types: Vec<_> = params.iter().map(|(_, sql_type)| sql_type.clone()).collect();
        let (prepared, rows) =
            join(client.prepare_typed(sql, &types), run_unnamed(client, sql, params)).await;
        match prepared {
            Ok(statement) => self.set(sql, State::Prepared(statement)),
            Err(_) => drop(locked(&self.0).remove(sql)),
        }
        rows
    }

    fn set(&self, sql: &str, state: State) {
        locked(&self.0).insert(sql.to_owned(), state);
    }
}

pub(super) async fn run_unnamed(client: &Client, sql: &str, params: &Parameters) -> Rows {
    let params = params.iter().map(|(value, sql_type)| (value, sql_type.clone()));
    client.query_typed_raw(sql, params).await?.try_collect().await
}
