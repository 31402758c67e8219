//! Conversions of the small public types to text, numbers and JSON.

use std::sync::Arc;

use leasehold::keyed::{KeyedLocks, KeyedMutex};
use leasehold::store::Name;
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::redis::RedisStore;
use leasehold::{Connector, ErrorKind, FencingToken, Released, Status, connect, observe};
use leasehold_chaos::servers::RedisServer;

#[tokio::test]
async fn lock_view_serializes_to_json() {
    let locks = connect("memory:").await.unwrap();
    let guard = locks.mutex("a\n\u{e4}").label("why").lock().await.unwrap();
    let view = serde_json::to_value(locks.show("a\n\u{e4}").await.unwrap()).unwrap();
    assert_eq!(view["name"], "a\n\u{e4}");
    assert_eq!(view["last_token"], guard.fencing_token().get());
    let holder = &view["holder"];
    assert_eq!(holder["id"], guard.claim_id().to_string());
    assert_eq!((&holder["record"]["label"], &holder["foreign"]), (&"why".into(), &serde_json::Value::Null));
    assert!((1..=30_000).contains(&holder["remaining_ms"].as_u64().unwrap()), "{view}");
    assert_eq!(serde_json::to_value(Name::new(b"a\xff").unwrap()).unwrap(), "a\\xff");
    assert_eq!(serde_json::to_value(guard.status()).unwrap(), "held");
}

#[test]
fn small_types_display_and_convert() {
    assert_eq!(
        [Status::Held, Status::Unsure, Status::Lost].map(|each| each.to_string()),
        ["held", "unsure", "lost"]
    );
    assert_eq!(format!("{:>12}|{}", Released::NotHeld, ErrorKind::QueueFull), "    not held|queue full");
    assert_eq!("bill".parse::<Name>(), Name::new("bill"));
    assert!("".parse::<Name>().is_err());
    assert_eq!((i64::from(FencingToken::new(7)), u64::from(FencingToken::new(7))), (7, 7));
    assert_eq!(i64::from(FencingToken::new(u64::MAX)), i64::MAX);
    assert!(observe::BUCKETS.is_sorted());
}

#[tokio::test]
async fn keys_can_be_any_display_type() {
    let keys = KeyedLocks::in_memory().unwrap();
    let token = keys.acquire("a").await.unwrap();
    assert_eq!(keys.release_only(String::from("a"), token).await.unwrap(), Released::Released);
    keys.acquire(17).await.unwrap();
    let injected: Arc<dyn KeyedMutex> = Arc::new(keys.clone());
    assert_eq!(injected.release(format_args!("{}", 17)).await.unwrap(), Released::Released);
    let key = String::from("b");
    let task = tokio::spawn(async move {
        keys.acquire(&key).await.unwrap();
        keys.release(&key).await.unwrap()
    });
    assert_eq!(task.await.unwrap(), Released::Released);
}

#[tokio::test]
#[ignore = "needs redis"]
async fn connected_redis_store_provides_a_fence() {
    let server = RedisServer::start();
    let lazy = Connector::new(server.url()).connect_lazy().unwrap();
    assert!(lazy.store::<RedisStore>().is_none(), "not connected yet");
    for locks in [connect(&server.url()).await.unwrap(), lazy] {
        let guard = locks.mutex("bill").lock().await.unwrap();
        assert!(locks.store::<MemoryStore>().is_none());
        let fence = locks.store::<RedisStore>().unwrap().fence();
        fence.set(b"total", b"17", guard.fencing_token()).await.unwrap().unwrap();
        assert!(fence.set(b"total", b"18", FencingToken::new(1)).await.unwrap().is_err());
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn handle_travels_in_json() {
    let mutex = leasehold::connect("memory:").await.unwrap().mutex("a");
    let handle = mutex.lock().await.unwrap().hand_over().await.unwrap();
    let json = serde_json::to_string(&handle).unwrap();
    assert_eq!(json, format!("\"{handle}\""));
    assert!(mutex.take_over(&serde_json::from_str(&json).unwrap()).await.is_ok());
    assert!(serde_json::from_str::<leasehold::admin::Handle>("\"lh1.damaged\"").is_err());
}

#[test]
fn outcome_of_a_job_becomes_a_result_that_hides_no_error() {
    use leasehold::once::Outcome;
    let shown =
        |outcome: Outcome<anyhow::Result<u8>>| outcome.into_result().map_err(|error| error.to_string());
    let (failed, why) = (|| Err(anyhow::anyhow!("failed")), || leasehold::Error::invalid("unrecorded"));
    assert_eq!(shown(Outcome::Ran(Ok(17))), Ok(Some(17)));
    assert_eq!(shown(Outcome::Ran(failed())).unwrap_err(), "failed");
    assert_eq!(shown(Outcome::Unrecorded(failed(), why())).unwrap_err(), "failed");
    assert_eq!(shown(Outcome::Unrecorded(Ok(17), why())).unwrap_err(), why().to_string());
}

#[test]
fn states_of_jobs_and_runs_are_their_names_in_json() {
    use leasehold::once::{JobState, State};
    for state in [JobState::Failed, JobState::Overdue, JobState::Paused, JobState::Running, JobState::Ok] {
        assert_eq!(serde_json::to_value(state).unwrap(), state.as_str());
        assert_eq!(serde_json::from_value::<JobState>(state.as_str().into()).unwrap(), state);
    }
    assert_eq!(serde_json::to_value(State::Vanished).unwrap(), State::Vanished.as_str());
    assert_eq!(serde_json::from_str::<State>(r#""lost""#).unwrap(), State::Lost);
}

#[test]
fn work_that_returns_io_result_gets_the_errors_of_its_lock_as_io_errors() -> std::io::Result<()> {
    use std::io;
    let locks = leasehold::blocking::connect("memory:")?;
    let v8 = leasehold::once::Schedule::every(leasehold::once::DAY)?.slot("v8")?;
    let fail = || Err::<(), _>(io::Error::from(io::ErrorKind::StorageFull));
    let migrate = || locks.mutex("x").run_once(&v8, |_| fail())?.into_result();
    let [own, skipped]: [io::Error; 2] = [(); 2].map(|()| migrate().unwrap_err());
    assert_eq!(own.kind(), io::ErrorKind::StorageFull);
    assert_eq!(skipped.downcast::<leasehold::Error>()?.kind(), ErrorKind::RunFailed);
    let busy = io::Error::from(leasehold::Error::new(ErrorKind::Busy, "it is held"));
    assert_eq!((busy.kind(), busy.to_string()), (io::ErrorKind::ResourceBusy, "it is held".into()));
    Ok(())
}
