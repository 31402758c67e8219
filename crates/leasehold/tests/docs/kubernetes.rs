//! The Kubernetes guide suits `restricted` Pod Security, Bitnami's chart and the default TTL.

use crate::repo::read;

#[test]
fn every_container_is_restricted() {
    let page = read("docs/reference/stores/redis-helm.md");
    let containers: Vec<_> =
        page.split(" image: ").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert_ne!(containers, [] as [&str; 0]);
    for container in containers {
        for setting in [
            "runAsNonRoot: true",
            "allowPrivilegeEscalation: false",
            "capabilities: { drop: [ALL] }",
            "seccompProfile: { type: RuntimeDefault }",
        ] {
            assert!(container.contains(setting), "{setting} is missing from {container}");
        }
    }
}

#[test]
fn commands_read_the_charts_password_file() {
    let page = read("docs/reference/stores/redis-helm.md");
    let logins: Vec<_> = page.lines().filter(|line| line.contains("REDISCLI_AUTH")).collect();
    assert!(
        !logins.is_empty() && logins.iter().all(|line| line.contains("$REDIS_PASSWORD_FILE")),
        "{logins:?}"
    );
}

#[test]
fn failover_begins_well_within_the_default_ttl() {
    let page = read("docs/reference/stores/redis-helm.md");
    let value = page.lines().find_map(|line| line.trim().strip_prefix("downAfterMilliseconds: "));
    let millis: u128 = value.and_then(|value| value.parse().ok()).expect("the page sets it");
    assert!(millis <= leasehold::admin::DEFAULT_TTL.as_millis() / 3);
}

/// `scripts/test clusters` runs the chart's values, and the Sentinel page relies on that.
#[test]
fn sentinel_page_has_the_settings_of_the_chart() {
    let [chart, page] =
        ["docs/reference/stores/redis-helm.md", "docs/reference/stores/sentinel.md"].map(read);
    let value = |start, end| chart.split_once(start).unwrap().1.split_once(end).unwrap().0;
    let down_after = format!("down-after-milliseconds mymaster {}", value("downAfterMilliseconds: ", '\n'));
    let grace = format!("&grace={}", value("&grace=", '&'));
    for setting in value("commonConfiguration: |-\n", '`').lines().chain([&*down_after, &*grace]) {
        assert!(page.lines().any(|line| line.ends_with(setting.trim())), "the page lacks {setting}");
    }
}
