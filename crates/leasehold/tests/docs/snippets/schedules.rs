//! The code of `docs/reference/schedules.md`.

use leasehold::once::Schedule;

#[tokio::test]
async fn job_runs_and_is_recorded() -> anyhow::Result<()> {
    let locks = leasehold::connect("memory:").await?;
    let send_report = async || anyhow::Ok(17);

    let daily = Schedule::cron("0 3 * * *")?.time_zone("Europe/Berlin")?;
    let outcome = locks.mutex("nightly").run_once(&daily, async |_held| send_report().await).await?;
    let sent = outcome.into_result()?; // None if it had succeeded already, and an error if it had failed

    assert_eq!(sent, Some(17));
    assert_eq!(locks.recorded_runs().await?.len(), 1);
    Ok(())
}
