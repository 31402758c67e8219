//! Jobs on Consul, where a host's agent can leave.

use leasehold_chaos::consul::ConsulAgent;

use super::servers::assert_has;
use crate::common::{TestEnv, eventually, parse_json};
use crate::jobs::fleet::quiet_line;

#[test]
#[ignore = "needs consul"]
fn jobs_keep_their_data_when_the_writing_host_leaves() {
    let server = ConsulAgent::start();
    let web = server.start_client();
    let [here, there] = [web.url(), server.url()].map(TestEnv::with_store);
    let line = format!("--cron '{}' --time-zone UTC", quiet_line("*"));
    let jobs = format!(
        "$L run {line} report -- echo report && $L run --once-per 10m --slot v8 migrate -- echo migrate"
    );
    here.expect(&jobs, 0, "report\nmigrate\n");
    here.expect(&format!("$L run {line} broken -- false"), 1, "");
    here.expect("$L run --record purge -- true && $L jobs pause purge --for 12h >/dev/null", 0, "");

    web.leave();
    let sessions = parse_json(server.ask("GET", "/v1/session/list", "").as_bytes());
    for session in sessions.as_array().unwrap() {
        server.destroy_session(session["ID"].as_str().unwrap());
    }
    there.expect(&jobs, 0, "");
    there.expect("$L run --record purge -- echo purge", 125, "");
    there.expect("$L jobs check >out; echo $?; grep -c broken out", 0, "1\n1\n");
    there.expect("$L jobs resume purge >/dev/null && $L run --record purge -- echo purge", 0, "purge\n");
}

#[test]
#[ignore = "needs consul"]
fn jobs_outlast_a_day_with_the_permissions_of_the_manual() {
    let agent = ConsulAgent::builder().acl().start();
    let page = include_str!("../../../../../docs/reference/stores/consul.md");
    let (rules, _) = page.split_once("```hcl\n").unwrap().1.split_once("```").unwrap();
    let (required, _) = rules.split_once("agent_prefix").unwrap();
    for (name, rules) in [("all", rules), ("required", required)] {
        let token = agent.token(name, &rules.replace('\n', "\\n"));
        let env = TestEnv::with_store(format!("consul://:{token}@127.0.0.1:{}/prefix/{name}", agent.port()));
        eventually("the token is known", || env.run(["run", "x", "--", "true"]).status.success());
        let jobs = format!(
            "$L run --cron '{}' --time-zone UTC weekdays -- echo a && $L run --once-per 30days --slot v8 x -- echo b",
            quiet_line("1-5")
        );
        assert_eq!(env.expect(&jobs, 0, "a\nb\n"), "");
        env.expect(&jobs, 0, "");
        // An agent for tests has no persistence, of which the pause warns.
        env.exits(0, ["jobs", "pause", "x", "--for", "30days"]);
        assert_eq!(env.expect("$L jobs --json | grep -c state...paused", 0, "1\n"), "");
    }
}

#[test]
#[ignore = "needs consul"]
fn overwritten_key_is_not_to_be_removed_while_a_session_holds_it() {
    let agent = ConsulAgent::start();
    let env = TestEnv::with_store(format!("consul://127.0.0.1:{}/prefix", agent.port()));
    env.exits(0, ["acquire", "--ttl", "10m", "held"]);
    let [held, free] = ["held", "free"].map(|name| {
        agent.ask("PUT", &format!("/v1/kv/prefix/{name}/.lock"), "data");
        env.expect(&format!("$L run -n {name} -- true"), 125, "")
    });
    assert!(held.contains("could admit a second holder") && !held.contains("remove the key"), "{held}");
    assert_has(&free, "remove the key");
}
