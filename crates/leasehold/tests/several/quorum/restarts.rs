//! Constant contention for one lock during repeated restarts. `LEASEHOLD_TEST_RESTARTS` sets
//! the number of rounds (default 5).

use std::time::Duration;

use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;

use crate::support::contest::{Contest, restart_rounds, url_of};
use crate::support::redis::call_count;

const CLIENTS: usize = 4;
const NAME: &str = "restarts";
const TTL: Duration = Duration::from_secs(2);
/// The number of holds to wait for before and after each fault.
const HOLDS: usize = 5;

#[test]
fn quorum_survives_repeated_restarts_of_durable_nodes() {
    let durable = ["--appendonly", "yes", "--appendfsync", "always"];
    let mut servers: Vec<_> = (0..5).map(|_| RedisServer::builder().args(durable).start()).collect();
    let urls: Vec<_> = servers.iter().map(RedisServer::url).collect();
    let contest = Contest::start(&vec![url_of(&urls); CLIENTS], NAME, TTL);
    contest.wait_for_grants(HOLDS);
    for round in 0..restart_rounds() {
        // Every third round kills the largest possible minority.
        let dead = if round % 3 == 2 { vec![round % 5, (round + 2) % 5] } else { vec![round % 5] };
        for number in &dead {
            servers[*number].kill9();
        }
        contest.wait_for_grants(HOLDS);
        for number in dead {
            servers[number].restart();
            eventually("the node is used again", || call_count(&servers[number], "set") > 4 * CLIENTS as u64);
        }
        contest.wait_for_grants(HOLDS);
    }
    println!("{} holds over {} restarts", contest.stop_and_check(), restart_rounds());
}
