//! An application's data under the name of a lock.

use leasehold::{ErrorKind, NoneIfBusy, connect};
use leasehold_chaos::servers::RedisServer;
use tracing::Level;

use crate::common::{capture_log, isolate, ms};

#[tokio::test]
#[ignore = "needs redis"]
async fn errors_and_the_log_advise_a_prefix_and_leave_the_value_to_inspection() {
    isolate!();
    let (server, log) = (RedisServer::start(), capture_log(|_| true));
    server.cli(&["SET", "cached", "private-words", "EX", "3600"]);
    server.cli(&["SET", "stored", "private-words"]);
    for name in ["cached", "stored"] {
        let locks = connect(&server.url()).await.unwrap();
        assert!(locks.mutex(name).try_lock().await.none_if_busy().unwrap().is_none());
        let mut lines = std::mem::take(&mut *log.lock().unwrap());
        assert!(
            lines.iter().any(|(level, line)| *level == Level::WARN && line.contains("prefix")),
            "{lines:?}"
        );

        for error in [
            locks.mutex(name).max_wait(ms(0)).lock().await.unwrap_err(),
            locks.mutex(name).max_wait(ms(300)).lock().await.unwrap_err(),
            locks.all([name, "free"]).max_wait(ms(300)).lock().await.unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Busy);
            let message = error.to_string();
            assert!(message.contains("prefix") && !message.contains("private"), "{message}");
        }
        lines.append(&mut log.lock().unwrap());
        assert!(lines.iter().all(|(_, line)| !line.contains("private")), "{lines:?}");

        let holder = locks.show(name).await.unwrap().holder.unwrap();
        assert_eq!(holder.foreign.as_deref(), Some("private-words"));
        assert!(format!("{holder:#}").contains("private-words"));
    }
}
