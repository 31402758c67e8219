//! Receives the library's events as an application does that logs through the crate `log`.

use tracing::log::{self, LevelFilter, Log, Metadata, Record};

struct Logger<F>(F);

impl<F: Fn(String) + Send + Sync> Log for Logger<F> {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("leasehold")
    }

    fn log(&self, record: &Record<'_>) {
        let text = record.args().to_string();
        let is_span = text.starts_with("leasehold.");
        if self.enabled(record.metadata()) && !is_span {
            self.0(format!("{} {text}", record.level()));
        }
    }

    fn flush(&self) {}
}

/// Passes each event of the level info and above to `sink`, as a line.
pub(crate) fn log_to(sink: impl Fn(String) + Send + Sync + 'static) {
    log::set_logger(Box::leak(Box::new(Logger(sink)))).unwrap();
    log::set_max_level(LevelFilter::Info);
}
