//! `raise_fence` orders the holders' transactions, with every client and at every isolation level.

use std::time::Duration;

use leasehold::fence::StaleToken;
use leasehold::store::Name;
use leasehold::stores::postgres::fence::{FenceError, PostgresFence, STALE_TOKEN};
use leasehold::stores::postgres::{PostgresConfig, schema_sql};
use leasehold::{FencingToken, Released, clock};
use leasehold_chaos::postgres::{PgBouncer, PostgresServer, Session};
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use sqlx::{Connection as _, Executor as _, PgConnection};
use tokio::task::JoinHandle;
use tokio_postgres::{Client, NoTls};

const LATE: FencingToken = FencingToken::new(33);
const SUCCESSOR: FencingToken = FencingToken::new(34);
const SERIALIZATION_FAILURE: &str = "40001";

/// The SQLSTATE with which the fence failed, if it did.
type Outcome = Option<String>;

async fn bounded<T>(work: impl Future<Output = T>) -> T {
    clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), work).await.expect("it ends in time")
}

async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

fn server_with_schema() -> PostgresServer {
    let server = PostgresServer::start();
    server.sql(&schema_sql(&PostgresConfig::from_url(&server.url()).unwrap()));
    server
}

/// A read-modify-write that no constraint or row lock protects. The advisory lock pauses it in the middle.
fn add_invoice(token: FencingToken) -> String {
    format!(
        "DO $$ DECLARE seen bigint := (SELECT count(*) FROM invoices); BEGIN \
         PERFORM pg_advisory_xact_lock_shared(1); INSERT INTO invoices VALUES (seen + 1, {token}); END $$"
    )
}

// All three clients write and commit even if the fence fails.

async fn with_tokio_postgres(url: String, token: FencingToken) -> Outcome {
    let mut client = connect(&url).await;
    let transaction = client.transaction().await.unwrap();
    let raised = PostgresFence::default().raise(&transaction, &Name::new("bill").unwrap(), token).await;
    let _ = transaction.batch_execute(&add_invoice(token)).await;
    transaction.commit().await.unwrap();
    raised.err().map(|error| match error {
        FenceError::Database(error) => error.code().unwrap().code().to_owned(),
        _ => STALE_TOKEN.to_owned(),
    })
}

async fn with_sqlx(url: String, token: FencingToken) -> Outcome {
    let mut connection = Box::pin(PgConnection::connect(&url)).await.unwrap();
    let mut transaction = connection.begin().await.unwrap();
    let fence = PostgresFence::default();
    let raise =
        sqlx::query(sqlx::AssertSqlSafe(fence.statement())).bind("bill".as_bytes()).bind(i64::from(token));
    let raised = transaction.execute(raise).await;
    let _ = transaction.execute(sqlx::AssertSqlSafe(add_invoice(token))).await;
    transaction.commit().await.unwrap();
    raised.err().map(|error| error.as_database_error().unwrap().code().unwrap().into_owned())
}

fn with_plain_sql(mut session: Session, token: FencingToken) -> Outcome {
    let raised = session.try_sql(&format!("BEGIN; SELECT leasehold.raise_fence('bill', {token})"));
    let _ = session.try_sql(&add_invoice(token));
    session.sql("COMMIT");
    raised.err().map(|error| error[..5].to_owned())
}

/// Runs the second write while the first is paused between reading and writing. Returns the second's outcome.
async fn race(
    admin: &mut Session,
    write: impl Fn(FencingToken) -> JoinHandle<Outcome>,
    tokens: [FencingToken; 2],
) -> Outcome {
    admin.sql("SELECT pg_advisory_lock(1)");
    let mut started = 0;
    let [first, second] = tokens.map(|token| {
        let writer = write(token);
        started += 1;
        eventually("the writer waits", || {
            admin.sql("SELECT count(*) FROM pg_locks WHERE NOT granted") == started.to_string()
        });
        writer
    });
    admin.sql("SELECT pg_advisory_unlock(1)");
    assert_eq!(bounded(first).await.unwrap(), None);
    bounded(second).await.unwrap()
}

async fn check_races(server: &PostgresServer, write: impl Fn(FencingToken) -> JoinHandle<Outcome>) {
    let mut admin = server.session();
    admin.sql("CREATE TABLE invoices (number bigint, token bigint)");
    for isolation in ["read committed", "repeatable read", "serializable"] {
        admin.sql(&format!("ALTER ROLE tester SET default_transaction_isolation = '{isolation}'"));
        for (has_row, tokens, expected, invoices) in [
            (false, [LATE, SUCCESSOR], None, "1|33\n2|34"),
            (true, [LATE, SUCCESSOR], None, "1|33\n2|34"),
            (false, [SUCCESSOR, LATE], Some(STALE_TOKEN), "1|34"),
            (true, [SUCCESSOR, LATE], Some(STALE_TOKEN), "1|34"),
        ] {
            let case = format!("{isolation}, has_row: {has_row}, {tokens:?}");
            admin.sql("DELETE FROM invoices; DELETE FROM leasehold.fence");
            admin.sql(&format!("SELECT leasehold.raise_fence('bill', {LATE}) WHERE {has_row}"));
            let mut outcome = race(&mut admin, &write, tokens).await;
            if isolation != "read committed" {
                assert_eq!(outcome.as_deref(), Some(SERIALIZATION_FAILURE), "{case}");
                outcome = bounded(write(tokens[1])).await.unwrap();
            }
            assert_eq!(outcome.as_deref(), expected, "{case}");
            assert_eq!(admin.sql("SELECT * FROM invoices ORDER BY 1"), invoices, "{case}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn late_holder_commits_first_or_never_with_tokio_postgres() {
    let server = server_with_schema();
    check_races(&server, |token| tokio::spawn(with_tokio_postgres(server.url(), token))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn late_holder_commits_first_or_never_with_sqlx() {
    let server = server_with_schema();
    check_races(&server, |token| tokio::spawn(with_sqlx(server.url(), token))).await;
}

#[tokio::test]
async fn late_holder_commits_first_or_never_with_plain_sql() {
    let server = server_with_schema();
    let write = |token| {
        let session = server.session();
        tokio::task::spawn_blocking(move || with_plain_sql(session, token))
    };
    check_races(&server, write).await;
}

#[tokio::test]
async fn open_fenced_transaction_blocks_no_renewal_release_or_grant() {
    let server = PostgresServer::start();
    let url = format!("{}?timeout=20s", server.url());
    let locks = leasehold::connect(&url).await.unwrap();
    let guard = locks.mutex("bill").try_lock().await.unwrap();
    let mut open = server.session();
    open.sql(&format!("BEGIN; SELECT leasehold.raise_fence('bill', {})", guard.fencing_token()));

    assert!(guard.extend(Duration::from_secs(600)).await.unwrap() > Duration::from_secs(300));
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    let other = leasehold::connect(&url).await.unwrap();
    let next = other.mutex("bill").try_lock().await.unwrap();
    server.sql("SELECT leasehold.raise_fence('another name', 1)");

    // Only the successor's fence waits, and the documented timeout ends that.
    open.sql("SET LOCAL idle_in_transaction_session_timeout = '200ms'");
    server.sql(&format!("SELECT leasehold.raise_fence('bill', {})", next.fencing_token()));
    open.try_sql("COMMIT").unwrap_err();
}

#[tokio::test]
async fn fence_works_in_another_schema_with_few_rights_behind_pgbouncer() {
    let server = PostgresServer::start();
    let config = PostgresConfig::from_url(&format!("{}?lock_schema=user", server.url())).unwrap();
    server.sql(&schema_sql(&config));
    server.sql(
        r#"CREATE ROLE writer LOGIN; CREATE TABLE public.fence ();
           GRANT USAGE ON SCHEMA "user" TO writer; GRANT SELECT, INSERT, UPDATE ON "user".fence TO writer"#,
    );
    let pooler = PgBouncer::start(&server);
    let mut client = connect(&pooler.url_as("writer")).await;
    let (fence, name) = (PostgresFence::new(&config), Name::new(b"\xff\0'\\").unwrap());

    let transaction = client.transaction().await.unwrap();
    fence.raise(&transaction, &name, SUCCESSOR).await.unwrap();
    transaction.commit().await.unwrap();
    let transaction = client.transaction().await.unwrap();
    let error = fence.raise(&transaction, &name, LATE).await.unwrap_err();
    assert!(
        matches!(error, FenceError::Stale(StaleToken { presented: LATE, newest: SUCCESSOR })),
        "{error:?}"
    );
}

#[test]
fn fence_takes_names_verbatim_and_rejects_invalid_arguments() {
    let server = server_with_schema();
    let mut session = server.session();
    let mut raise = |arguments: &str| session.try_sql(&format!("SELECT leasehold.raise_fence({arguments})"));
    assert_eq!(raise(r"'\x41é', 34").unwrap(), "34");
    assert!(raise(r"'\x5c783431c3a9'::bytea, 33").unwrap_err().starts_with(STALE_TOKEN));
    raise("repeat('x', 512), 9007199254740991").unwrap();
    for invalid in
        ["NULL, 1", "'', 1", "repeat('x', 513), 1", r"'\x41é', NULL", "'a', -1", "'a', 9007199254740992"]
    {
        let error = raise(invalid).unwrap_err();
        assert!(error.starts_with("23"), "{invalid} does not violate a constraint: {error}");
    }
}
