//! The code of `docs/reference/stores/sentinel.md`.

use std::time::Duration;

use leasehold::{Guard, Locks, NoneIfBusy};
use leasehold_chaos::servers::RedisServer;

async fn replicated(locks: &Locks) -> leasehold::Result<Guard> {
    let report = locks.mutex("report").require_replicas(1, Duration::from_millis(200));
    let guard = report.lock().await?; // or an error, and no lock
    Ok(guard)
}

#[tokio::test]
#[ignore = "needs redis"]
async fn lock_is_not_taken_without_its_replica() -> leasehold::Result<()> {
    let server = RedisServer::start();
    let locks = leasehold::connect(&server.url()).await?;
    let error = replicated(&locks).await.unwrap_err();
    assert!(error.to_string().contains("replica"), "{error}");
    assert!(locks.mutex("report").lock_for(Duration::from_secs(5)).await.none_if_busy()?.is_some());
    Ok(())
}
