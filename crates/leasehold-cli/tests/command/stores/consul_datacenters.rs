//! Locks in another Consul datacenter than the agent's.

use leasehold_chaos::consul::ConsulAgent;

use super::servers::assert_has;
use crate::common::{TestEnv, text};

const ADVICE: &str = "a server agent, and a URL without durable_sessions=no";

fn has_session_node(agent: &ConsulAgent) -> bool {
    agent.ask("GET", "/v1/catalog/nodes", "").contains("leasehold-sessions")
}

#[test]
#[ignore = "needs consul"]
fn durable_sessions_lock_in_the_named_datacenter() {
    let (here, there) = ConsulAgent::builder().start_datacenters();
    let remote = TestEnv::with_store(format!("{}/p?dc=dc2", here.url()));
    remote.exits(0, ["acquire", "--ttl", "1m", "a"]);
    assert_eq!([&here, &there].map(has_session_node), [false, true]);
    TestEnv::with_store(format!("{}/p", there.url())).exits(124, ["run", "-n", "a", "--", "true"]);
}

#[test]
#[ignore = "needs consul"]
fn refusal_by_a_remote_datacenter_ends_a_wait_with_advice() {
    let (here, _there) = ConsulAgent::builder().start_datacenters();
    let env = TestEnv::with_store(format!("{}/p?dc=dc2&durable_sessions=no", here.url()));
    let output = env.exits(125, ["run", "-w", "20s", "a", "--", "true"]);
    let errors = text(&output.stderr);
    assert_has(&errors, ADVICE);
    assert!(!errors.contains("waiting"), "{errors}");
}

#[test]
#[ignore = "needs consul"]
fn refusal_is_an_outage_with_advice_if_the_agents_datacenter_is_unknown() {
    // Without a token, the client may not read the agent's configuration.
    let (here, _there) = ConsulAgent::builder().acl().start_datacenters();
    let env = TestEnv::with_store(format!("{}/p?dc=dc2&durable_sessions=no", here.url()));
    let output = env.exits(125, ["run", "-w", "3s", "a", "--", "true"]);
    let errors = text(&output.stderr);
    assert_has(&errors, "waiting for the store");
    assert_has(&errors, ADVICE);
    assert!(!errors.contains("held by"), "{errors}");
}
