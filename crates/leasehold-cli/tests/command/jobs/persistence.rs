//! A store that can forget a job's data says so beforehand.

use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, text};
use crate::stores::permissions::GRACE;
use crate::stores::servers::{assert_has, finding};

/// What pausing a job prints on standard error.
fn pause(env: &TestEnv) -> String {
    env.run(["jobs", "resume", "purge"]);
    env.exits(0, ["run", "--record", "purge", "--", "true"]);
    text(&env.exits(0, ["jobs", "pause", "purge", "--for", "1h"]).stderr).to_owned()
}

#[track_caller]
fn assert_doctor_warns(env: &TestEnv, check: &str) {
    let found = finding(env, 0, check);
    assert_eq!(found["severity"], "warning", "{found}");
    assert_has(&found["meaning"], "pauses and finished runs");
}

#[test]
#[ignore = "needs redis"]
fn pause_and_doctor_warn_of_a_redis_that_forgets() {
    for options in [String::new(), format!("?grace={GRACE:?}")] {
        let server = RedisServer::start();
        server.end_grace(GRACE);
        let env = TestEnv::with_store(server.url() + &options);
        for (snapshots, warning) in [("", "its restart can end the pause"), ("3600 1", "its crash can end")] {
            assert_eq!(server.cli(&["CONFIG", "SET", "save", snapshots]), "OK");
            assert_has(&pause(&env), warning);
            assert_doctor_warns(&env, "persistence");
            assert_eq!(env.expect("$L jobs resume purge", 0, "purge is resumed\n"), "");
        }
        assert_eq!(server.cli(&["CONFIG", "SET", "appendonly", "yes"]), "OK");
        assert_eq!(pause(&env), "");
        assert_eq!(finding(&env, 0, "persistence")["severity"], "good");
    }
}

#[test]
#[ignore = "needs redis"]
fn one_node_without_persistence_is_enough_for_the_warning() {
    let nodes = ["yes", "yes", "no"].map(|log| RedisServer::builder().args(["--appendonly", log]).start());
    for node in &nodes {
        node.end_grace(GRACE);
    }
    let urls = nodes.each_ref().map(|node| format!("{}%3Fgrace={GRACE:?}", node.url()));
    for scheme in ["quorum", "ring"] {
        let env = TestEnv::with_store(format!("{scheme}:?node={}", urls.join("&node=")));
        assert_has(&pause(&env), "its restart can end the pause");
        assert_has(&text(&env.exits(0, ["doctor"]).stdout), "which a grace does not protect");
    }
}
