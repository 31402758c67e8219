//! Both versions share the jobs on Consul, through the changelog's upgrade and rollback.

use leasehold_chaos::consul::ConsulAgent;

use super::Host;
use crate::common::{LEASEHOLD, TestEnv, eventually, parse_json};
use crate::manual::book;
use crate::manual::steps::{Procedure, steps};

const UPGRADE: Procedure = &[
    ("durable-jobs", &["`durable_jobs=yes`", "repeat each pause", "24 hours"]),
    ("session-rule", &[SESSION_RULE]),
    ("register", &["`leasehold doctor`", NODE_RULE]),
    ("roll-back", &["`durable_jobs=yes`", "`durable_sessions=yes`"]),
];
const SESSION_RULE: &str = r#"session "leasehold-sessions" { policy = "write" }"#;
const NODE_RULE: &str = r#"node "leasehold-sessions" { policy = "write" }"#;

/// Both versions on Consul, each with an agent of its own.
fn share_jobs_on_consul(programs: [&str; 2], then: impl FnOnce(&Host<'_>, &Host<'_>)) {
    let server = ConsulAgent::start();
    let client = server.start_client();
    let envs = [client.url(), server.url()].map(|url| TestEnv::with_store(url + "?durable_jobs=yes"));
    let [first, second] = [0, 1].map(|at| Host { program: programs[at], env: &envs[at] });
    then(&first, &second);
}

/// A daily job, a slot, and a job that runs at every call. Each prints `ran`.
fn three_jobs() -> [String; 3] {
    let hour = (leasehold::clock::wall().as_secs() / 3600 + 12) % 24;
    let daily = format!("--once-per 1day --period-start {hour:02}:00 daily");
    [&daily, "--once-per 10m --slot v8 slot", "--record sync"].map(|job| format!("run {job} -- echo ran"))
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn each_version_honours_and_changes_the_others_jobs_on_consul() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    for programs in [[released.as_str(), LEASEHOLD], [LEASEHOLD, released.as_str()]] {
        share_jobs_on_consul(programs, |first, second| {
            let [daily, slot, sync] = three_jobs();
            let both = |job: &str| [first, second].map(|host| host.exits(0, job));
            for (job, name) in [(&daily, "daily"), (&slot, "slot")] {
                assert_eq!(both(job), ["ran", ""]);
                second.exits(0, &format!("jobs clear {name}"));
                assert_eq!(both(job), ["ran", ""]);
            }
            assert_eq!(both(&sync), ["ran", "ran"]);
            for (pausing, resuming) in [(first, second), (second, first), (first, first)] {
                pausing.exits(0, "jobs pause sync --for 12h");
                assert_eq!([first, second].map(|host| skips(host, &sync)), [true; 2]);
                resuming.exits(0, "jobs resume sync");
                assert_eq!(both(&sync), ["ran", "ran"]);
            }
            assert_eq!(both("jobs history --json sync").map(|runs| runs.lines().count()), [8, 8]);
            first.exits(0, "jobs pause daily --for 12h");
            assert_eq!(both("jobs --json").map(|jobs| jobs.lines().count()), [3, 3]);
            second.exits(0, "jobs forget *");
            assert_eq!(both("jobs --json"), ["", ""]);
        });
    }
}

/// For each note under the prefix: its key, its flags and its session.
fn forms_of_notes(agent: &ConsulAgent, prefix: &str) -> Vec<String> {
    let keys = parse_json(agent.ask("GET", &format!("/v1/kv/{prefix}/?recurse"), "").as_bytes());
    let notes = keys.as_array().unwrap().iter().filter(|it| it["Key"].as_str().unwrap().contains(":note:"));
    let form = |entry: &serde_json::Value| {
        let key = entry["Key"].as_str().unwrap().strip_prefix(prefix).unwrap();
        format!("{key} {} {}", entry["Flags"], entry["Session"])
    };
    notes.map(form).collect()
}

/// Whether the job is skipped. During a pause, the versions exit with different codes.
fn skips(host: &Host<'_>, job: &str) -> bool {
    let output = host.command(job).output().unwrap();
    assert!(matches!(output.status.code(), Some(0 | 125)), "{output:?}");
    output.stdout.is_empty()
}

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn both_versions_write_one_form_of_notes_on_consul() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let (agent, [daily, ..]) = (ConsulAgent::start(), three_jobs());
    let [old, new] = [("old", released.as_str()), ("new", LEASEHOLD)].map(|(prefix, program)| {
        let host =
            Host { program, env: &TestEnv::with_store(format!("{}/{prefix}?durable_jobs=yes", agent.url())) };
        host.exits(0, &daily);
        host.exits(0, "jobs pause daily --for 12h");
        forms_of_notes(&agent, prefix)
    });
    // The job's five notes, and the time of the last sweep.
    assert_eq!(new.len(), 6, "{new:#?}");
    assert_eq!(old, new);
}

#[test]
fn changelog_has_the_steps_that_are_tested() {
    let page = book::read("CHANGELOG.md");
    let text = page.split_once("**If you use Consul**").unwrap().1.split("\n**").next().unwrap();
    steps("CHANGELOG.md", text, UPGRADE);
}

/// With the policy of 0.1.11's manual, which covers every node or only the agent's.
#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn upgrade_and_rollback_on_three_servers_repeat_no_job() {
    for covers_every_node in [true, false] {
        upgrade_and_roll_back(covers_every_node);
    }
}

fn upgrade_and_roll_back(covers_every_node: bool) {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let cluster = ConsulAgent::builder().acl().start_cluster();
    let server = &cluster.agents[0];
    // A new cluster starts in the legacy mode of ACLs.
    let has_policies = |agent: &ConsulAgent| agent.call("GET", "/v1/acl/policies", "").status == 200;
    eventually("the servers accept policies", || cluster.agents.iter().all(has_policies));
    let web = server.start_client();
    let keys = r#"key_prefix "prefix/" { policy = "write" }"#;
    let sessions = if covers_every_node {
        r#"session_prefix """#.into()
    } else {
        format!(r#"session "{}""#, web.node())
    };
    let rules = format!(r#"{keys} {sessions} {{ policy = "write" }} agent_prefix "" {{ policy = "read" }}"#);
    let env = |agent: &ConsulAgent, name: &str, rules: &str, query: &str| {
        let token = server.bare_token(name, rules);
        let env = TestEnv::with_store(format!("consul://:{token}@127.0.0.1:{}/prefix{query}", agent.port()));
        eventually("the token is known", || env.run(["ls"]).status.success());
        env
    };
    let [daily, slot, sync] = three_jobs();
    let runs = |program: &str, env: &TestEnv, suffix: &str| {
        [&daily, &slot]
            .map(|job| Host { program, env }.exits(0, &job.replace(" -- ", &format!("{suffix} -- "))))
    };

    let before = env(&web, "before", &rules, "");
    assert_eq!(runs(&released, &before, "-old"), ["ran"; 2]);
    assert_eq!(Host { program: &released, env: &before }.exits(0, &sync), "ran");
    Host { program: &released, env: &before }.exits(0, "jobs pause sync --for 12h");

    let prepared = env(&web, "prepared", &rules, "?durable_jobs=yes");
    Host { program: &released, env: &prepared }.exits(0, "jobs pause sync --for 30days");
    assert_eq!(runs(&released, &prepared, "-prepared"), ["ran"; 2]);
    // Too early: nothing runs.
    assert_eq!(Host { program: LEASEHOLD, env: &prepared }.exits(125, "run x -- echo ran"), "");
    let rules = if covers_every_node { rules } else { format!("{rules} {SESSION_RULE}") };
    env(server, "admin", &format!("{rules} {NODE_RULE}"), "").run(["doctor"]);

    // The records that have sessions are honoured too, which the 24 hours would have ended.
    let upgraded = env(&web, "upgraded", &rules, "");
    assert_eq!(["-old", "-prepared"].map(|suffix| runs(LEASEHOLD, &upgraded, suffix)), [[""; 2]; 2]);
    assert_eq!(runs(LEASEHOLD, &upgraded, "-new"), ["ran"; 2]);
    assert_eq!(runs(&released, &prepared, "-new"), [""; 2]);

    web.leave();
    let path = format!("/v1/session/node/{}", web.node());
    eventually("its sessions have ended", || !server.ask("GET", &path, "").contains("ID"));
    let rolled_back = env(&cluster.agents[1], "back", &rules, "?durable_jobs=yes&durable_sessions=yes");
    for program in [LEASEHOLD, &released] {
        assert_eq!(["-prepared", "-new"].map(|suffix| runs(program, &rolled_back, suffix)), [[""; 2]; 2]);
        assert!(skips(&Host { program, env: &rolled_back }, &sync));
    }
    Host { program: &released, env: &rolled_back }.exits(0, "jobs declare planned --cron @weekly");
    let reader = env(server, "reader", r#"key_prefix "prefix/" { policy = "read" }"#, "");
    let listed = Host { program: LEASEHOLD, env: &reader }.exits(0, "jobs --json");
    for name in ["daily-prepared", "daily-new", "slot-prepared", "slot-new", "sync", "planned"] {
        assert!(listed.contains(&format!("\"{name}\"")), "{name}: {listed}");
    }
}
