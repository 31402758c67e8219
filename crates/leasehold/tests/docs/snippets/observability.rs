//! The code of `docs/reference/observability.md`.

use leasehold::Locks;
use metrics_exporter_prometheus::PrometheusBuilder;

#[expect(clippy::let_and_return, reason = "the page shows the statement")]
fn labelled(locks: Locks) -> Locks {
    // tenant:17:report and tenant:18:report are both counted as tenant:report.
    let locks = locks.metric_labels(20, |name| {
        let name = name.to_string();
        let mut parts = name.split(':');
        Some(format!("{}:{}", parts.next()?, parts.nth(1)?))
    });
    locks
}

#[test]
fn tenants_share_one_label() -> anyhow::Result<()> {
    let recorder = PrometheusBuilder::new().build_recorder();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let work = async {
        let locks = labelled(leasehold::connect("memory:").await?);
        for name in ["tenant:17:report", "tenant:18:report"] {
            locks.mutex(name).lock().await?.unlock().await?;
        }
        anyhow::Ok(())
    };
    metrics::with_local_recorder(&recorder, || runtime.block_on(work))?;
    let text = recorder.handle().render();
    let mut lines = text.lines().filter(|line| line.starts_with("leasehold_acquisitions_total"));
    let granted = lines.find(|line| line.contains("tenant:report") && line.contains("granted"));
    assert!(granted.is_some_and(|line| line.ends_with(" 2")), "{text}");
    Ok(())
}
