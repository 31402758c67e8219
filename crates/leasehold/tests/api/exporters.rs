//! An application finds our metrics in its exporter, whichever version of `metrics` that reads.

use crate::common::isolate;

macro_rules! tests_with {
    ($module:ident, $facade:ident, $exporter:ident) => {
        mod $module {
            use std::sync::LazyLock;

            use ::$exporter::{PrometheusBuilder, PrometheusRecorder};
            use ::$facade::{
                Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
            };

            use super::{isolate, lock_and_scrape};

            static EXPORTER: LazyLock<PrometheusRecorder> =
                LazyLock::new(|| PrometheusBuilder::new().build_recorder());

            struct ZeroSized;

            impl Recorder for ZeroSized {
                fn describe_counter(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
                    EXPORTER.describe_counter(name, unit, help);
                }
                fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
                    EXPORTER.describe_gauge(name, unit, help);
                }
                fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
                    EXPORTER.describe_histogram(name, unit, help);
                }
                fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
                    EXPORTER.register_counter(key, metadata)
                }
                fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
                    EXPORTER.register_gauge(key, metadata)
                }
                fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
                    EXPORTER.register_histogram(key, metadata)
                }
            }

            #[tokio::test]
            async fn exporter_gets_every_kind_of_metric() {
                isolate!();
                let handle = PrometheusBuilder::new().install_recorder().unwrap();
                lock_and_scrape(|| handle.render()).await;
            }

            #[tokio::test]
            async fn zero_sized_recorder_gets_them_too() {
                isolate!();
                ::$facade::set_global_recorder(ZeroSized).unwrap();
                lock_and_scrape(|| EXPORTER.handle().render()).await;
            }
        }
    };
}

tests_with!(version_0_24, metrics, metrics_exporter_prometheus);
tests_with!(version_0_25, metrics_0_25, metrics_exporter_prometheus_0_19);

async fn lock_and_scrape(scrape: impl Fn() -> String) {
    use leasehold::observe::{ACQUISITIONS, HELD, HOLD, RECLAIMS};

    let mutex = leasehold::connect("memory:").await.unwrap().mutex("report");
    mutex.lock().await.unwrap().unlock().await.unwrap();
    let _guard = mutex.lock().await.unwrap();
    let page = scrape();
    for expected in [
        format!("# HELP {ACQUISITIONS} "),
        format!("{ACQUISITIONS}{{store=\"memory\",result=\"granted\"}} 2\n"),
        format!("{RECLAIMS}{{store=\"memory\"}} 0\n"),
        format!("{HELD}{{store=\"memory\"}} 1\n"),
        format!("{HOLD}_count{{store=\"memory\"}} 1\n"),
    ] {
        assert!(page.contains(&expected), "no {expected} in:\n{page}");
    }
}
