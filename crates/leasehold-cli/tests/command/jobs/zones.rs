//! Hosts whose time zone databases differ agree on a job's ticks.

use std::fs;

use jiff::Timestamp;
use serde_json::Value;

use crate::common::{TestEnv, parse_json};

/// The variables of a host whose database has only these zones, each always so many hours east of UTC.
fn host_with(env: &TestEnv, zones: &[(&str, i32)]) -> String {
    for (name, hours) in zones {
        // RFC 8536, version 1: no transitions, one type of local time, and four bytes for its abbreviation.
        let counts = [0, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
        let file = [b"TZif", &[0; 16][..], &counts, &(hours * 3600).to_be_bytes(), b"\0\0XYZ\0"].concat();
        let path = env.path("zoneinfo").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, file).unwrap();
    }
    "TZDIR=\"$PWD/zoneinfo\"".into()
}

/// The only job, as a host with these variables lists it.
fn listed(env: &TestEnv, host: &str) -> Value {
    parse_json(&env.shell(&format!("{host} $L jobs --json")).output().unwrap().stdout)
}

/// The hour of its next tick, in UTC.
fn next_hour(job: &Value) -> String {
    let next = job["next_tick_unix_ms"].as_i64().unwrap_or_else(|| panic!("{job}"));
    Timestamp::from_millisecond(next).unwrap().strftime("%H").to_string()
}

/// As after `docker run -v /etc/localtime:/etc/localtime` in Shanghai, which replaces the target of that link.
fn container(env: &TestEnv) -> String {
    host_with(env, &[("Etc/UTC", 8)]) + " TZ=Etc/UTC"
}

#[test]
fn job_in_a_container_with_a_mounted_zone_has_the_same_ticks_elsewhere() {
    let env = TestEnv::new();
    let container = container(&env);
    env.expect(&format!("{container} $L run --cron '0 12 * * *' x -- true"), 0, "");
    for host in ["", &container] {
        let job = listed(&env, host);
        assert_eq!(next_hour(&job), "04", "{host}: {job}");
        assert_eq!(job["schedule"], "0 12 * * * (local time)");
    }
}

#[test]
fn name_keeps_its_meaning_in_a_container_with_a_mounted_zone() {
    let env = TestEnv::new();
    let container = container(&env);
    for writer in ["", &container] {
        let run = "$L run --cron '0 12 * * *' --time-zone Etc/UTC x -- echo ran";
        env.expect(&format!("{writer} {run}"), 0, "ran\n");
        for reader in ["", &container] {
            assert_eq!(next_hour(&listed(&env, reader)), "12", "from {writer} to {reader}");
        }
        env.exits(0, ["jobs", "clear", "x"]);
    }
}

#[test]
fn zone_that_the_system_lacks_is_bundled() {
    let env = TestEnv::new();
    let slim = host_with(&env, &[("Etc/UTC", 0)]);
    for run in ["$L run --time-zone US/Hawaii", "TZ=US/Hawaii $L run", "TZ=:US/Hawaii $L run"] {
        env.expect(&format!("{slim} {run} --cron '0 12 * * *' x -- echo ran"), 0, "ran\n");
        let job = listed(&env, &slim);
        assert_eq!(job["schedule"], "0 12 * * * (US/Hawaii)");
        assert_eq!(next_hour(&job), "22");
        env.exits(0, ["jobs", "clear", "x"]);
    }
    let errors = env.expect(&format!("{slim} TZ=US/Atlantis $L run --cron @daily x -- echo ran"), 64, "");
    assert!(errors.contains("unknown zone"), "{errors}");
}

#[test]
fn zone_that_is_newer_than_the_reader_is_listed_by_its_offset() {
    let env = TestEnv::new();
    let newer = host_with(&env, &[("Atlantic/Atlantis", -2)]);
    env.expect(&format!("{newer} $L run --cron '0 12 * * *' --time-zone Atlantic/Atlantis x -- true"), 0, "");
    assert_eq!(listed(&env, &newer)["schedule"], "0 12 * * * (Atlantic/Atlantis)");
    assert_eq!(next_hour(&listed(&env, "")), "14");
}

#[test]
fn call_without_a_zone_is_refused_on_a_host_whose_zone_has_other_ticks() {
    let env = TestEnv::new();
    env.expect("TZ=Asia/Tokyo $L run --cron @yearly x -- echo ran", 0, "ran\n");
    for call in ["run --cron @yearly x -- echo ran", "jobs declare --cron @yearly x"] {
        let errors = env.expect(&format!("TZ=America/Lima $L {call}"), 64, "");
        assert!(errors.contains("America/Lima") && errors.contains("--time-zone Asia/Tokyo"), "{errors}");
    }
    env.expect("TZ=Japan $L run --cron @yearly x -- echo ran", 0, "");
    env.expect("TZ=America/Lima $L run --cron @yearly --time-zone Asia/Tokyo x -- echo ran", 0, "");
    env.expect("TZ=America/Lima $L jobs declare --cron @yearly --time-zone local x >/dev/null", 0, "");
    env.expect("TZ=Asia/Tokyo $L run --cron @yearly x -- echo ran", 64, "");
}
