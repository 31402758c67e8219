//! A metrics file that several jobs share: each replaces only the series of its own locks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

use leasehold::clock;

/// How long a writer that hangs can delay another.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// Names that are used only once must not grow the file forever.
const MAX_OTHER_LOCKS: usize = 1000;

/// Keeps other writers out until it is dropped, where the system can lock a directory. The file itself cannot be
/// locked, because it is replaced.
pub(super) fn lock_directory(file: &Path) -> Option<File> {
    let directory = File::open(file.with_file_name(".")).ok()?;
    let deadline = clock::now().plus(MAX_WAIT);
    while matches!(directory.try_lock(), Err(TryLockError::WouldBlock)) && clock::now() < deadline {
        pollster::block_on(clock::sleep(Duration::from_millis(5)));
    }
    Some(directory)
}

/// `ours`, and the series in `earlier` of the other locks that have the metric `started`.
pub(super) fn merged(ours: &str, earlier: &str, started: &str) -> String {
    let own: BTreeSet<_> = ours.lines().filter_map(lock_of).collect();
    let starts = earlier.lines().filter(|line| line.starts_with(started));
    let mut others: Vec<_> =
        starts.filter_map(|line| Some((line.rsplit(' ').next()?, lock_of(line)?))).collect();
    others.retain(|(_, lock)| !own.contains(lock));
    // Unix times have equally many digits, so they sort as text.
    others.sort_unstable();
    let others: BTreeSet<_> = others.iter().rev().take(MAX_OTHER_LOCKS).map(|(_, lock)| *lock).collect();
    // The format wants the series of a metric together, below one head. An empty line ends each metric.
    let mut metrics = BTreeMap::new();
    for (text, is_ours) in [(ours, true), (earlier, false)] {
        for metric in text.split("\n\n") {
            let (head, mut series): (Vec<_>, Vec<_>) = metric.lines().partition(|line| line.starts_with('#'));
            series.retain(|line| is_ours || lock_of(line).is_some_and(|lock| others.contains(lock)));
            if let Some(name) =
                head.first().and_then(|line| line.split(' ').nth(2)).filter(|_| !series.is_empty())
            {
                metrics.entry(name).or_insert(head).extend(series);
            }
        }
    }
    metrics.values().map(|lines| lines.join("\n") + "\n\n").collect()
}

/// The value of the label `lock`, still escaped.
fn lock_of(line: &str) -> Option<&str> {
    let (_, value) = line.split_once("lock=\"")?;
    let mut is_escaped = false;
    let end = value.find(|character| {
        let is_end = character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_end
    })?;
    Some(&value[..end])
}
