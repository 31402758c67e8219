//! Jobs on Consul, whose sessions end when a host's agent leaves.

use leasehold_chaos::consul::ConsulAgent;

use super::servers::{assert_has, finding};
use crate::common::{TestEnv, eventually, text};
use crate::jobs::fleet::quiet_line;

pub(crate) const DURABLE: &str = "durable_jobs=yes";

pub(crate) fn durable(url: &str) -> TestEnv {
    TestEnv::with_store(format!("{url}?{DURABLE}"))
}

#[test]
#[ignore = "needs consul"]
fn jobs_keep_their_data_when_the_writing_host_leaves() {
    let server = ConsulAgent::start();
    let web = server.start_client();
    let [here, there] = [web.url(), server.url()].map(|url| durable(&url));
    let line = format!("--cron '{}' --time-zone UTC", quiet_line("*"));
    let jobs = format!(
        "$L run {line} report -- echo report && $L run --once-per 10m --slot v8 migrate -- echo migrate"
    );
    here.expect(&jobs, 0, "report\nmigrate\n");
    here.expect(&format!("$L run {line} broken -- false"), 1, "");
    here.expect("$L run --record purge -- true && $L jobs pause purge --for 12h >/dev/null", 0, "");

    web.leave();
    eventually("its sessions have ended", || server.sessions() == 0);
    there.expect(&jobs, 0, "");
    there.expect("$L run --record purge -- echo purge", 0, "");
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
        let env = durable(&format!("consul://:{token}@127.0.0.1:{}/prefix/{name}", agent.port()));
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
fn each_limit_of_sessions_advises_the_option() {
    let agent = ConsulAgent::start();
    let env = TestEnv::with_store(agent.url());
    env.expect("$L run --record x -- true", 0, "");
    for (code, arguments) in [
        (0, "jobs"),
        (0, "jobs check"),
        (0, "jobs pause x --for 24h"),
        (64, "jobs pause x --for 25h"),
        (64, "jobs declare y --cron @weekly"),
        (64, "run --once-per 30days --slot v8 y -- true"),
    ] {
        let output = env.exits(code, arguments.split(' '));
        assert_has(&text(&output.stderr), "24 hours");
        assert_has(&text(&output.stderr), DURABLE);
    }
    let advice = finding(&env, 0, "durable_jobs");
    assert_eq!(advice["severity"], "warning");
    assert_has(&advice["meaning"], DURABLE);
    assert_eq!(finding(&durable(&agent.url()), 0, "durable_jobs")["found"], "yes");
}

#[test]
#[ignore = "needs consul"]
fn hosts_with_and_without_the_option_share_their_jobs() {
    let agent = ConsulAgent::start();
    let (with, without) = (durable(&agent.url()), TestEnv::with_store(agent.url()));
    let daily = format!("$L run --cron '{}' --time-zone UTC daily -- echo ran", quiet_line("*"));
    let sync = "$L run --record sync -- echo ran";
    for (first, second) in [(&with, &without), (&without, &with)] {
        first.expect(&daily, 0, "ran\n");
        second.expect(&daily, 0, "");
        second.exits(0, ["jobs", "clear", "daily"]);
        first.expect(sync, 0, "ran\n");
        first.exits(0, ["jobs", "pause", "sync", "--for", "12h"]);
        second.expect(sync, 0, "");
        second.exits(0, ["jobs", "resume", "sync"]);
        first.expect(sync, 0, "ran\n");
    }

    // The list warns until a host with the option has written each job again.
    assert_has(&with.expect("$L jobs check >/dev/null", 0, ""), "without durable_jobs=yes");
    with.expect(&format!("{daily} && {sync}"), 0, "ran\nran\n");
    assert_eq!(with.expect("$L jobs check >/dev/null", 0, ""), "");
    without.exits(0, ["jobs", "forget", "*"]);
    with.expect("$L jobs --json", 0, "");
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
