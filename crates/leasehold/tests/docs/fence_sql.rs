//! Fences reject stale writes, and prevent lost updates only if the token is raised before the read.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::time::Duration;

use leasehold::FencingToken;
use leasehold::clock;
use leasehold::fence::{Fence, Refused, SqlFence};
use leasehold::store::{Acquired, Claim, Name, Store};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold_chaos::postgres::PostgresServer;
use pollster::block_on;
use rusqlite::{Connection, OptionalExtension};

/// Takes the lock once the previous lease has expired.
fn token(store: &SqliteStore, ttl: Duration) -> FencingToken {
    let claim = Claim::new(Name::new("report").unwrap(), clock::claim_id(), ttl);
    loop {
        match block_on(store.acquire(&claim)).unwrap() {
            Acquired::Granted(grant) => return grant.token,
            _ => block_on(clock::sleep(Duration::from_millis(5))),
        }
    }
}

/// Writes a report's body as the holder of `token`.
fn write(
    database: &Connection,
    fence: &SqlFence,
    id: i64,
    body: &str,
    token: FencingToken,
) -> Result<(), Refused> {
    let number = token.get().cast_signed();
    let update = fence.update("body = ?", "id = ? OR id = -1").unwrap();
    let changed = database.execute(&update, (body, number, id, number)).unwrap();
    let select = fence.select("id = ?").unwrap();
    let newest: Option<i64> = database.query_row(&select, [id], |row| row.get(0)).optional().unwrap();
    SqlFence::admitted(changed as u64, token, newest.map(|newest| FencingToken::new(newest.cast_unsigned())))
}

#[test]
fn fence_rejects_a_stale_holder() {
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteStore::open(&folder.path().join("locks.db"), &Options::default()).unwrap();
    let database = Connection::open_in_memory().unwrap();
    database
        .execute_batch(
            "CREATE TABLE reports (id INTEGER, body TEXT, lock_token BIGINT NOT NULL DEFAULT 0); \
             INSERT INTO reports (id, body) VALUES (1, 'empty')",
        )
        .unwrap();
    let (fence, memory) = (SqlFence::new("reports", "lock_token").unwrap(), Fence::new());

    let stale = token(&store, Duration::from_millis(20));
    write(&database, &fence, 1, "begun by the first", stale).unwrap();
    memory.admit(stale).unwrap();
    // The first holder pauses past its lease, and resumes after the second has written.
    let current = token(&store, Duration::from_secs(60));
    write(&database, &fence, 1, "by the second", current).unwrap();
    memory.admit(current).unwrap();
    let rejected = write(&database, &fence, 1, "ended by the first", stale).unwrap_err();
    let Refused::Stale(seen) = rejected else { panic!("{rejected}") };
    assert_eq!((seen.presented, seen.newest), (stale, current));
    assert_eq!(memory.admit(stale), Err(seen));

    write(&database, &fence, 1, "again by the second", current).unwrap();
    let body: String = database.query_row("SELECT body FROM reports", [], |row| row.get(0)).unwrap();
    assert_eq!(body, "again by the second");
    assert_eq!(write(&database, &fence, 2, "nowhere", current), Err(Refused::Unmatched));
}

/// A fenced counter in one row.
struct Coupons(Connection);

impl Coupons {
    fn new(issued: i64) -> Self {
        let database = Connection::open_in_memory().unwrap();
        database
            .execute_batch("CREATE TABLE coupons (id INTEGER, issued INTEGER, lock_token BIGINT NOT NULL)")
            .unwrap();
        database.execute("INSERT INTO coupons VALUES (1, ?, 0)", [issued]).unwrap();
        Self(database)
    }

    fn fenced(&self, assignments: &str, token: FencingToken) -> Result<(), Refused> {
        let fence = SqlFence::new("coupons", "lock_token").unwrap().with_token_parameter("?1").unwrap();
        let update = fence.update(assignments, "id = 1").unwrap();
        let changed = self.0.execute(&update, [token.get().cast_signed()]).unwrap();
        SqlFence::admitted(changed as u64, token, None)
    }

    fn raise_token(&self, token: FencingToken) -> Result<(), Refused> {
        self.fenced("", token)
    }

    fn read(&self) -> i64 {
        self.0.query_row("SELECT issued FROM coupons", [], |row| row.get(0)).unwrap()
    }

    fn write(&self, issued: i64, token: FencingToken) -> Result<(), Refused> {
        self.fenced(&format!("issued = {issued}"), token)
    }
}

const FIRST: FencingToken = FencingToken::new(33);
const SECOND: FencingToken = FencingToken::new(34);

#[test]
fn raising_the_token_before_reading_prevents_lost_updates() {
    let coupons = Coupons::new(9);
    coupons.raise_token(FIRST).unwrap();
    let first_read = coupons.read();
    // The first holder pauses, and the second gets the lock.
    coupons.raise_token(SECOND).unwrap();
    let second_read = coupons.read();
    assert_eq!(coupons.write(first_read + 1, FIRST), Err(Refused::Unmatched));
    coupons.write(second_read + 1, SECOND).unwrap();
    assert_eq!((first_read, second_read, coupons.read()), (9, 9, 10));
    assert_eq!(coupons.raise_token(FIRST), Err(Refused::Unmatched));

    // The second holder reads any write that preceded its raise.
    let coupons = Coupons::new(9);
    coupons.raise_token(FIRST).unwrap();
    coupons.write(coupons.read() + 1, FIRST).unwrap();
    coupons.raise_token(SECOND).unwrap();
    assert_eq!(coupons.read(), 10);
}

#[test]
fn fencing_only_writes_allows_a_lost_update() {
    let coupons = Coupons::new(9);
    let (first_read, second_read) = (coupons.read(), coupons.read());
    coupons.write(first_read + 1, FIRST).unwrap();
    coupons.write(second_read + 1, SECOND).unwrap();
    assert_eq!(coupons.read(), 10, "two have issued the tenth");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn documented_statements_work_on_postgresql() {
    let page = include_str!("../../../../docs/concepts/fencing.md");
    let server = PostgresServer::start();
    let (client, connection) = tokio_postgres::connect(&server.url(), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let make = "CREATE TABLE reports (id INTEGER PRIMARY KEY, body TEXT, lock_token BIGINT NOT NULL DEFAULT 0); \
                INSERT INTO reports (id, body) VALUES (1, 'empty')";
    client.batch_execute(make).await.unwrap();

    let fence = SqlFence::new("reports", "lock_token").unwrap();
    let first = fence.clone().with_token_parameter("$1").unwrap();
    let (raise, update) =
        (first.update("", "id = $2").unwrap(), first.update("body = $3", "id = $2").unwrap());
    assert!(page.contains(&format!("// {raise}\n")), "docs/concepts/fencing.md does not have: {raise}");
    let number = |token: FencingToken| token.get().cast_signed();
    let (old, new) = (number(FIRST), number(SECOND));
    assert_eq!(client.execute(&raise, &[&old, &1_i32]).await.unwrap(), 1);
    assert_eq!(client.execute(&raise, &[&new, &1_i32]).await.unwrap(), 1);
    assert_eq!(client.execute(&update, &[&old, &1_i32, &"by the first, too late"]).await.unwrap(), 0);
    assert_eq!(client.execute(&update, &[&new, &1_i32, &"by the second"]).await.unwrap(), 1);
    assert_eq!(client.execute(&raise, &[&old, &1_i32]).await.unwrap(), 0);
    let body: String = client.query_one("SELECT body FROM reports", &[]).await.unwrap().get(0);
    assert_eq!(body, "by the second");

    // PostgreSQL rejects gaps in parameter numbers, which is why the token is `$1`.
    let third = fence.with_token_parameter("$3").unwrap().update("", "id = $2").unwrap();
    let rejected = client.prepare(&third).await.unwrap_err();
    assert_eq!(rejected.code(), Some(&tokio_postgres::error::SqlState::INDETERMINATE_DATATYPE));
}
