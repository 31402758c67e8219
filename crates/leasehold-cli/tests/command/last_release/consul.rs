//! Both versions share the jobs on Consul.

use leasehold_chaos::consul::ConsulAgent;

use super::Host;
use crate::common::{LEASEHOLD, TestEnv, parse_json};

/// Both versions on Consul, each with an agent of its own.
fn share_jobs_on_consul(programs: [&str; 2], then: impl FnOnce(&Host<'_>, &Host<'_>)) {
    let server = ConsulAgent::start();
    let client = server.start_client();
    let envs = [client.url(), server.url()].map(TestEnv::with_store);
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
                assert_eq!([first, second].map(|host| host.exits(125, &sync)), ["", ""]);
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

#[test]
#[ignore = "uses the last release: scripts/test compatibility"]
fn both_versions_write_one_form_of_notes_on_consul() {
    let released = std::env::var("LEASEHOLD_TEST_RELEASED_COMMAND").expect("run scripts/test compatibility");
    let (agent, [daily, ..]) = (ConsulAgent::start(), three_jobs());
    let [old, new] = [("old", released.as_str()), ("new", LEASEHOLD)].map(|(prefix, program)| {
        let host = Host { program, env: &TestEnv::with_store(format!("{}/{prefix}", agent.url())) };
        host.exits(0, &daily);
        host.exits(0, "jobs pause daily --for 12h");
        forms_of_notes(&agent, prefix)
    });
    // The job's five notes, and the time of the last sweep.
    assert_eq!(new.len(), 6, "{new:#?}");
    assert_eq!(old, new);
}
