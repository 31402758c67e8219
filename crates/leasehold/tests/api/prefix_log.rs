//! The warning about a Redis prefix with a stray character. Nothing here connects.

use leasehold::stores::redis::{ClusterConfig, RedisConfig};
use tracing::Level;

use crate::common::{capture_log, isolate};

#[test]
fn prefix_with_a_stray_character_logs_a_warning() {
    isolate!();
    let log = capture_log(|event| *event.level() == Level::WARN);
    for (prefix, warnings) in
        [("app:\r", 2), (" app:", 2), ("app:\x1b", 2), ("\u{feff}app:", 2), ("my app:", 0), ("", 0)]
    {
        RedisConfig::from_url("redis://h").unwrap().with_prefix(prefix).unwrap();
        ClusterConfig::from_url("redis+cluster://h").unwrap().with_prefix(prefix).unwrap();
        let lines = std::mem::take(&mut *log.lock().unwrap());
        assert_eq!(lines.len(), warnings, "{prefix:?}");
        for (_, line) in lines {
            assert!(line.contains("app:") && !line.contains(char::is_control), "{line:?}");
        }
    }
}
