//! The multi-process examples always succeed with the lock and always fail without it.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod programs;

use leasehold_chaos::on_every_store;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};

use crate::programs::{Outcome, run, sqlite};

const GUIDE: &str = include_str!("../../../../docs/guides/examples.md");

// The examples' last lines, which `docs/guides/examples.md` must quote.
const TEN_COUPONS: &str = "10 users have one of 10 coupons.";
const THREE_BILLS: &str = "3 bills were sent for 3 jobs.";
const FOUR_CHANGES: &str = "4 of 4 changes are there.";
const NONE_TOO_SOON: &str = "0 of them came within 1s of one before.";
const ALL_VIEWS: &str = "36 of 36 views of 12 pages were counted.";
const ONE_LEADER: &str = "One candidate was at work at a time.";
const THREE_RUNS: &str = "3 periods had 3 runs.";
const BY_THE_SECOND: &str = "The report was written by the second holder.";

#[track_caller]
fn assert_outcome(outcome: &Outcome, code: i32, verdict: &str) {
    assert_eq!((outcome.code, outcome.verdict()), (Some(code), verdict));
    assert!(GUIDE.contains(verdict), "docs/guides/examples.md lacks: {verdict}");
}

#[track_caller]
fn succeeds(example: &str, kind: Kind, verdict: &str) -> Outcome {
    let site = Site::start(kind);
    let outcome = run(example, &[&site.url()]);
    assert_outcome(&outcome, 0, verdict);
    outcome
}

#[track_caller]
fn fails_without_lock(example: &str, verdict: &str) {
    let (_folder, store) = sqlite();
    assert_outcome(&run(example, &[&store, "--without-lock"]), 1, verdict);
}

#[test]
#[ignore = "needs redis"]
fn commands_of_the_pages_end_with_the_lines_shown() {
    let server = RedisServer::rented();
    let steps = GUIDE.split("$ cargo run -q --example ").skip(1);
    // The others show their whole output, which `docs::examples` compares.
    let races: Vec<_> = steps.filter_map(|step| step.split("```").next()?.split_once("\n...\n")).collect();
    assert_eq!(races.len(), 4, "{races:?}");
    for (command, last_line) in races {
        let command = command.replace("redis://127.0.0.1:6379", &server.url());
        let (example, arguments) = command.split_once(" -- ").unwrap();
        let arguments: Vec<_> = arguments.split(' ').collect();
        assert_eq!(run(example, &arguments).verdict(), last_line.trim_end(), "{command}");
    }
}

on_every_store!(exactly_ten_coupons_are_issued; gate sqlite rented);

fn exactly_ten_coupons_are_issued(kind: Kind) {
    succeeds("coupon", kind, TEN_COUPONS);
}

#[test]
fn too_many_coupons_are_issued_without_the_lock() {
    fails_without_lock("coupon", "30 users have one of 10 coupons.");
}

on_every_store!(job_is_processed_once; gate sqlite rented);

fn job_is_processed_once(kind: Kind) {
    succeeds("process_job", kind, THREE_BILLS);
}

#[test]
fn job_is_processed_by_every_worker_without_the_lock() {
    fails_without_lock("process_job", "9 bills were sent for 3 jobs.");
}

on_every_store!(no_settings_update_is_lost; gate sqlite rented);

fn no_settings_update_is_lost(kind: Kind) {
    succeeds("tenant_settings", kind, FOUR_CHANGES);
}

#[test]
fn settings_updates_are_lost_without_the_lock() {
    fails_without_lock("tenant_settings", "1 of 4 changes are there.");
}

on_every_store! {
    rate_limit_holds; gate sqlite rented;
    except etcd consul kubernetes: "their shortest TTLs exceed the interval that the guide quotes";
}

fn rate_limit_holds(kind: Kind) {
    succeeds("rate_limit", kind, NONE_TOO_SOON);
}

#[test]
fn rate_limit_is_exceeded_without_the_lock() {
    let (_folder, store) = sqlite();
    let outcome = run("rate_limit", &[&store, "--without-lock"]);
    // Normally eight; fewer if the machine stalls for a second.
    let count = outcome.verdict().strip_suffix(" of them came within 1s of one before.").unwrap();
    assert!(outcome.code == Some(1) && count.parse::<u32>().unwrap() > 0, "{}", outcome.verdict());
}

on_every_store!(no_view_is_lost_under_striped_locks; gate sqlite rented);

fn no_view_is_lost_under_striped_locks(kind: Kind) {
    succeeds("striped_counter", kind, ALL_VIEWS);
}

#[test]
fn views_are_lost_without_the_lock() {
    fails_without_lock("striped_counter", "12 of 36 views of 12 pages were counted.");
}

/// The takeover times, in milliseconds.
fn takeovers(outcome: &Outcome) -> Vec<u64> {
    let number = |line: &str| line.split_once("killed, and ")?.1.split_once(" ms")?.0.parse().ok();
    outcome.printed.lines().filter_map(number).collect()
}

#[track_caller]
fn assert_prompt_takeovers(outcome: &Outcome) {
    let takeovers = takeovers(outcome);
    // The lease is 2 s; the rest is slack for a busy machine.
    assert!(takeovers.len() == 2 && takeovers.iter().all(|ms| *ms < 10_000), "{takeovers:?}");
}

on_every_store! {
    killed_leader_is_replaced; gate sqlite rented;
    except consul: "it takes 30 s to free the lock of a dead leader";
}

fn killed_leader_is_replaced(kind: Kind) {
    assert_prompt_takeovers(&succeeds("leader", kind, ONE_LEADER));
}

#[test]
fn all_lead_at_once_without_the_lock() {
    fails_without_lock("leader", "3 candidates were at work at once.");
}

on_every_store!(cron_runs_once_per_period; gate sqlite rented);

fn cron_runs_once_per_period(kind: Kind) {
    succeeds("cron", kind, THREE_RUNS);
}

#[test]
fn cron_runs_on_every_host_without_the_lock() {
    fails_without_lock("cron", "3 periods had 6 runs.");
}

/// The first holder's late write is rejected with the fence, and wins without it.
fn rejects_a_late_write(arguments: &[&str]) {
    let fenced = run("fenced_write", arguments);
    assert_outcome(&fenced, 0, BY_THE_SECOND);
    let token = |holder: &str| {
        let found = fenced.printed.lines().find_map(|line| {
            line.strip_prefix(&format!("The {holder} holder has the lock, with token "))?.strip_suffix('.')
        });
        found.unwrap_or_else(|| panic!("no token of the {holder} holder")).to_owned()
    };
    let refused =
        format!("fencing token {} is stale: the resource has seen {}.", token("first"), token("second"));
    assert!(fenced.printed.contains(&refused), "it does not say: {refused}");
    assert!(fenced.printed.contains("It finds that its lock is Lost."));

    let unfenced = run("fenced_write", &[arguments, &["--without-fence"]].concat());
    assert_outcome(&unfenced, 1, "The report was written by the first holder.");
}

#[test]
#[ignore = "needs postgres"]
fn postgresql_rejects_a_late_write() {
    let (server, (_folder, store)) = (PostgresServer::start(), sqlite());
    rejects_a_late_write(&[&store, "--into", &server.url()]);
    rejects_a_late_write(&["--into", &server.url()]);
}

#[test]
#[ignore = "needs redis"]
fn redis_rejects_a_late_write() {
    // The example writes its report with a plain client, which needs `SCRIPT LOAD` and does not reconnect.
    let (store, resource) = (RedisServer::rented(), RedisServer::start());
    rejects_a_late_write(&[&store.url(), "--into", &resource.url()]);
}
