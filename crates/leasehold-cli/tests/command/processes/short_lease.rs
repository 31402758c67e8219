//! A lease that is too short to stop the command in time.

use std::time::Duration;

use crate::common::{TestEnv, text};

/// Makes every write fail that would lengthen a claim's lease.
const REFUSE_EXTENSIONS: &str = "
    CREATE TRIGGER no_extension BEFORE UPDATE ON locks
    WHEN NEW.claim = OLD.claim AND NEW.expires > OLD.expires
    BEGIN SELECT RAISE(ABORT, 'no extension'); END";

#[test]
fn command_is_not_started_if_the_short_lease_of_a_hand_off_cannot_be_extended() {
    let env = TestEnv::new();
    let holder = env.hold(&["--ttl", "10m", "x"]);
    let waiter = env.spawn(["run", "--ttl", "10m", "--kill-after", "2m", "x", "--", "touch", "ran"]);
    env.await_waiters(1);
    let database = rusqlite::Connection::open(env.path("locks.db")).unwrap();
    database.busy_timeout(Duration::from_secs(10)).unwrap();
    database.execute_batch(REFUSE_EXTENSIONS).unwrap();
    holder.terminate();
    let output = waiter.wait_with_output().unwrap();
    let errors = text(&output.stderr);
    assert!(errors.contains("too little to stop the command in time"), "{errors}");
    assert_eq!(output.status.code(), Some(125));
    assert!(!env.path("ran").exists() && env.is_free());
}
