//! The troubleshooting page: its alerts, and its recipe against a crash.

use super::book::read;
use super::steps::step;
use crate::common::{Running, TestEnv, eventually};

const PAGE: &str = "docs/reference/trouble.md";

#[test]
fn every_alert_has_a_row_and_names_the_same_first_step() {
    let page = read(PAGE);
    let rows = page.lines().filter(|line| line.starts_with("| `Leasehold"));
    let mut rows: Vec<Vec<_>> =
        rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect();
    for file in ["leasehold", "leasehold-jobs"] {
        for rule in read(&format!("packaging/prometheus/{file}.rules.yml")).split("- alert: ").skip(1) {
            let name = format!("`{}`", rule.lines().next().unwrap());
            let row =
                rows.iter().position(|row| row[0] == name).unwrap_or_else(|| panic!("{name} has no row"));
            let [_, meaning, start, then] = rows.remove(row)[..] else { panic!("{name} needs four cells") };
            assert!(!meaning.is_empty() && !then.is_empty(), "{name}");
            let step = format!("`{}`", start.split('`').nth(1).unwrap());
            let advice =
                rule.split_once("Start with ").unwrap_or_else(|| panic!("{name} has no first step")).1;
            assert!(advice.lines().next().unwrap().contains(&step), "{name} does not start with {step}");
        }
    }
    assert!(rows.is_empty(), "there are no such alerts: {rows:?}");
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn recorded_crash_stops_the_queue_until_a_repair() {
    let (env, page) = (TestEnv::new(), read(PAGE));
    let mut commands = page.lines().filter_map(|line| line.strip_prefix("$ "));
    let recipe = commands.find(|it| it.contains("jobs check") && it.contains("./deploy")).unwrap();
    let deploy = |work: &str| format!("exec {}", recipe.replace("./deploy", work));
    let advice = step(&page, "repair");
    let repair = advice.split('`').find(|span| span.ends_with("-- true")).unwrap();

    let mut crashing = Running::start(env.script("bash", &deploy("echo began && sleep 300")));
    let queued = [(); 2].map(|()| env.shell(&deploy("echo damage")).spawn().unwrap());
    eventually("both wait", || env.show_lock("deploy")["waiters"] == 2);
    crashing.child.kill().unwrap();
    crashing.finish();
    for waiter in queued {
        let output = waiter.wait_with_output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(printed.starts_with("deploy has failed") && !printed.contains("damage"), "{printed}");
    }
    env.expect(repair, 0, "");
    env.expect(&deploy("echo deployed"), 0, "no trouble in 1 job\ndeployed\n");
}
