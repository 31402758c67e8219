//! Shows that a long wait is alive. Some CI systems end a step that prints nothing for ten minutes.

use std::time::Duration;

use leasehold::clock;

use super::text;

const INTERVAL: Duration = Duration::from_secs(60);

/// Awaits `wait`, and reports every minute that it is still waiting for `what`.
pub(crate) async fn reminding<T>(what: &str, report: impl Fn(&str), wait: impl Future<Output = T>) -> T {
    every(INTERVAL, what, report, wait).await
}

async fn every<T>(interval: Duration, what: &str, report: impl Fn(&str), wait: impl Future<Output = T>) -> T {
    let (started, mut wait) = (clock::now(), Box::pin(wait));
    loop {
        if let Some(done) = clock::timeout_at(clock::now().plus(interval), &mut wait).await {
            return done;
        }
        report(&format!("still waiting for {what} after {}", text::duration(clock::now().since(started))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reminders_repeat_until_the_wait_ends() {
        let (sender, mut lines) = tokio::sync::mpsc::unbounded_channel();
        let wait = async { [lines.recv().await.unwrap(), lines.recv().await.unwrap()] };
        let report = |line: &str| drop(sender.send(line.to_owned()));
        let lines =
            crate::runtime::block_on(every(Duration::from_millis(1), "deploy", report, wait)).unwrap();
        assert!(lines.iter().all(|line| line.starts_with("still waiting for deploy after ")), "{lines:?}");
    }
}
