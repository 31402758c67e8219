//! Lists holders and waiters.

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::stores::postgres::format::rows::{column, holder, malformed, number};
use crate::stores::postgres::state::shared::{Access, ON_PRIMARY, StoreContext};
use crate::types::{Error, FencingToken, Holder, LockView, Name, Page, Query, Result, Waiter};

/// One round trip, if the schema exists.
pub(crate) async fn inspect(shared: &StoreContext, query: &Query) -> Result<Page<LockView>> {
    match query {
        Query::One(name) => {
            let (bytes, (table, shedlock)) = (name.as_bytes(), shared.shedlock.argument());
            let rows = shared
                .call(Access::Read, &format!("list_one($1, {table})"), &[(&bytes, Type::BYTEA), shedlock])
                .await?;
            let view = match views(&rows)?.pop() {
                Some(view) => view,
                None => Box::pin(without_schema(shared, name)).await?,
            };
            Ok(Page { items: vec![view], next: None })
        }
        Query::Prefix { prefix, after, limit } => held(shared, prefix, after.as_ref(), *limit.max(&1)).await,
        Query::Waits { owner } => Ok(Page { items: waits(shared, owner).await?, next: None }),
    }
}

/// Before the schema exists, only ShedLock can hold a lock.
async fn without_schema(shared: &StoreContext, name: &Name) -> Result<LockView> {
    let free = LockView::free(name.clone());
    if shared.shedlock.0.is_empty() {
        return Ok(free);
    }
    let connection = shared.connector.connection(shared.deadline()).await?;
    let (bytes, (table, shedlock)) = (name.as_bytes(), shared.shedlock.argument());
    let params = [(&bytes as _, Type::BYTEA), shedlock];
    let sql = format!("SELECT {table}::text AS name{ON_PRIMARY}");
    let rows = connection.query(&sql, &params, shared.deadline()).await?;
    let table: &str = column(rows.first().ok_or_else(malformed)?, "name")?;
    let sql = include_str!("../sql/shedlock_row.sql")
        .replace("{schema}", &shared.connector.config.schema)
        .replace("{table}", table);
    let rows = connection.query(&format!("{sql}{ON_PRIMARY}"), &params[..1], shared.deadline()).await?;
    let Some(row) = rows.first() else { return Ok(free) };
    if column(row, "has_zone")? {
        return Err(Error::rejected(format!("{table}.lock_until has a time zone"))
            .advise("change its type to timestamp without time zone"));
    }
    Ok(if column(row, "is_held")? { free.with_holders(vec![holder(row)?]) } else { free })
}

async fn held(
    shared: &StoreContext,
    prefix: &[u8],
    after: Option<&Name>,
    limit: usize,
) -> Result<Page<LockView>> {
    let after = after.map_or_default(Name::as_bytes);
    // One more shows whether another page follows.
    let count = i64::try_from(limit.saturating_add(1)).unwrap_or(i64::MAX);
    let params = [(&prefix as _, Type::BYTEA), (&after as _, Type::BYTEA), (&count as _, Type::INT8)];
    let items = views(&shared.call(Access::Read, "list_held($1, $2, $3)", &params).await?)?;
    Ok(Page::first(items, limit, None))
}

/// The server compares text, so it also returns ownerless waiters that have the owner in their metadata.
async fn waits(shared: &StoreContext, owner: &str) -> Result<Vec<LockView>> {
    let pattern = format!("\"owner\":{}", serde_json::Value::from(owner));
    let mut views =
        views(&shared.call(Access::Read, "list_waits($1)", &[(&pattern.as_bytes(), Type::BYTEA)]).await?)?;
    views.retain_mut(|view| {
        view.queue.retain(|waiter| waiter.belongs_to(owner));
        view.waiters = view.queue.len() as u64;
        !view.queue.is_empty()
    });
    Ok(views)
}

/// Decodes rows of the SQL type `entry`.
fn views(rows: &[Row]) -> Result<Vec<LockView>> {
    let mut locks: Vec<(LockView, Vec<Holder>)> = Vec::new();
    for row in rows {
        match (column(row, "kind")?, locks.last_mut()) {
            ("lock", _) => locks.push((lock(row)?, Vec::new())),
            ("holder", Some((_, holders))) => holders.push(holder(row)?),
            ("waiter", Some((view, _))) => view.queue.push(waiter(row)?),
            _ => return Err(malformed()),
        }
    }
    Ok(locks.into_iter().map(|(view, holders)| view.with_holders(holders)).collect())
}

fn lock(row: &Row) -> Result<LockView> {
    Ok(LockView {
        last_token: number(row, "token")?.map(FencingToken::new),
        waiters: number(row, "waiters")?.unwrap_or(0),
        now_unix_micros: number(row, "now")?,
        ..LockView::free(Name::stored(column::<&[u8]>(row, "name")?).ok_or_else(malformed)?)
    })
}

fn waiter(row: &Row) -> Result<Waiter> {
    let Holder { id, mode, since_unix_micros, record, .. } = holder(row)?;
    Ok(Waiter {
        id: id.ok_or_else(malformed)?,
        mode,
        since_unix_micros,
        order: number(row, "place")?,
        record,
    })
}
