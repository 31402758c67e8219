//! "A deploy lock in CI" of `docs/guides/scripts.md`, in several jobs of one GitHub workflow.

use std::fs;

use super::book::read;
use crate::common::{Running, TestEnv, eventually};

const PAGE: &str = "docs/guides/scripts.md";
const ACQUIRE: &str = "leasehold acquire deploy";
const RELEASE: &str = "leasehold release";
const CLEAN_UP: &str = "leasehold break deploy";

/// The page's command that begins with `start`.
fn printed(start: &str) -> String {
    let page = read(PAGE);
    let mut commands =
        page.lines().filter_map(|line| line.split_once("run: ").or_else(|| line.split_once("$ ")));
    commands.find(|(_, command)| command.starts_with(start)).unwrap().1.into()
}

/// A script for a step of the job with this id, in that job's own directory.
fn step(id: &str, script: &str) -> String {
    let first_step = printed("echo \"CI_JOB_ID=").replace("${{ job.check_run_id }}", id) + "\n";
    format!("set -e; mkdir -p job{id}; cd job{id}; GITHUB_ENV=variables\n{first_step}. ./variables\n{script}")
}

fn deploy(id: &str) -> String {
    step(id, &format!("{}\necho {id} >> ../deployments", printed(ACQUIRE)))
}

fn deployments(env: &TestEnv) -> String {
    fs::read_to_string(env.path("deployments")).unwrap_or_default()
}

#[test]
fn jobs_of_a_matrix_deploy_in_turn_despite_the_clean_up_of_a_third() {
    let env = TestEnv::new();
    env.expect(&deploy("1"), 0, "");
    let second = Running::start(env.shell(&format!("echo ready; {}", deploy("2"))));
    eventually("the second job waits", || env.show_lock("deploy")["waiters"] == 1);
    let clean_up = printed(CLEAN_UP).replace("4711", "$CI_JOB_ID");
    env.expect(&step("3", &format!("{clean_up} >&2")), 1, "");
    assert_eq!(deployments(&env), "1\n");
    env.expect(&step("1", &printed(RELEASE)), 0, "");
    second.exits(0);
    assert_eq!(deployments(&env), "1\n2\n");
}

#[test]
fn job_without_an_id_does_not_deploy() {
    let env = TestEnv::new();
    let errors = env.expect(&format!("({})", deploy("")), 1, "");
    assert!(errors.contains("CI_JOB_ID"), "{errors}");
    assert_eq!(deployments(&env), "");
}

#[test]
fn second_job_with_the_same_owner_is_told_why_it_fails() {
    let env = TestEnv::new();
    env.expect(&deploy("1"), 0, "");
    let errors = env.expect(&deploy("1"), 125, "");
    assert!(errors.contains("do two jobs share this owner?"), "{errors}");
    assert_eq!(deployments(&env), "1\n");
}
