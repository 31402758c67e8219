//! Helpers shared by the Sentinel tests.

use std::time::Instant;

use leasehold_chaos::eventually;
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::servers::RedisServer;

pub(super) fn now() -> Instant {
    #[expect(clippy::disallowed_methods, reason = "compared with instants that the deployment reports")]
    Instant::now()
}

/// Waits until every replica has the master's value for `name`.
pub(super) fn wait_for_replicas(deployment: &Deployment, name: &str) {
    eventually("the replicas catch up", || {
        let values: Vec<_> = deployment.servers.iter().map(|server| server.cli(&["GET", name])).collect();
        values.iter().all(|value| *value == values[0])
    });
}

/// Calls `edit` for each replica while it is temporarily writable.
pub(super) fn edit_replicas(deployment: &Deployment, edit: impl Fn(&RedisServer)) {
    let master = deployment.master();
    for (_, replica) in deployment.servers.iter().enumerate().filter(|(index, _)| *index != master) {
        replica.cli(&["CONFIG", "SET", "replica-read-only", "no"]);
        edit(replica);
        replica.cli(&["CONFIG", "SET", "replica-read-only", "yes"]);
    }
}
