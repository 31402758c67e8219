//! Replicas and sentinels that are gone. `clusters::partitions` has the real partitions.

use leasehold::admin::{Severity, diagnose};
use leasehold::{ErrorKind, NoneIfBusy};
use leasehold_chaos::eventually;
use leasehold_chaos::sentinel::{Deployment, Layout, MASTER};
use pollster::block_on;

use crate::support::faults::{connect, lock, unlock};
use crate::support::redis::call_count;

/// Leaves only the first server and the first sentinel.
fn scale_down(deployment: &mut Deployment) {
    deployment.sentinels[1..]
        .iter_mut()
        .chain(&mut deployment.servers[1..])
        .for_each(leasehold_chaos::servers::RedisServer::kill9);
    eventually("the sentinel's last greetings are too old to count", || {
        let others = deployment.sentinels[0].cli(&["SENTINEL", "SENTINELS", MASTER]);
        let ages = others.lines().zip(others.lines().skip(1)).filter(|it| it.0 == "last-hello-message");
        ages.map(|it| it.1.parse::<u32>().unwrap()).all(|age| age > 6_000)
    });
}

fn warning(url: &str, check: &str) -> Option<String> {
    let finding = block_on(diagnose(url)).into_iter().find(|finding| finding.check == check)?;
    assert_eq!(finding.severity, Severity::Warning);
    Some(finding.found)
}

#[test]
fn scale_down_stops_locks_until_the_advice_is_followed() {
    let mut deployment = Layout::default().down_after_ms(5_000).start();
    let url = deployment.url();
    assert_eq!((warning(&url, "missing members"), warning(&url, "rights on sentinels")), (None, None));
    scale_down(&mut deployment);

    let locks = connect(&url);
    let mut refusal = None;
    eventually("the master counts as cut off", || {
        refusal = Some(
            block_on(locks.mutex("a").try_lock())
                .none_if_busy()
                .expect_err("the master may have been replaced"),
        );
        refusal
            .as_ref()
            .is_some_and(|error| error.kind() == ErrorKind::Unavailable && error.advice().is_some())
    });
    let advice = refusal.unwrap().advice().unwrap().to_owned();
    assert!(advice.contains("SENTINEL RESET") && advice.contains("grace=off"), "{advice}");
    let replica = format!("replica {}", deployment.servers[1].address());
    let sentinel = format!("sentinel {}", deployment.sentinels[2].address());
    // The sentinel flags each member as down at another moment.
    eventually("doctor names both", || {
        warning(&url, "missing members").is_some_and(|it| it.contains(&replica) && it.contains(&sentinel))
    });

    unlock(lock(&connect(&format!("{url}?grace=off")).mutex("b")));
    assert_eq!(deployment.sentinels[0].cli(&["SENTINEL", "RESET", "*"]), "1");
    unlock(lock(&locks.mutex("a").wait_for_store(true)));
}

#[test]
fn user_without_the_permissions_locks_as_if_unchecked_and_stops_asking() {
    let locks_user = ["--user", "locks", "on", ">pw", "~*", "&*", "+@all"];
    let layout = Layout::default().down_after_ms(5_000).args(locks_user);
    let mut deployment = layout.sentinel_user("watch on >pw allchannels +@all -sentinel|sentinels").start();
    let url = deployment.url().replace("://", "://locks:pw@") + "?sentinel_user=watch&sentinel_password=pw";
    assert!(warning(&url, "rights on sentinels").is_some());
    let locks = connect(&url);
    // A client that connects without this permission is refused.
    assert_eq!(deployment.servers[0].cli(&["ACL", "SETUSER", "locks", "-info"]), "OK");
    eventually("the client meets a refusal", || {
        unlock(lock(&locks.mutex("a")));
        deployment.servers[0].cli(&["ACL", "LOG"]).lines().any(|line| line == "info")
    });
    unlock(lock(&locks.mutex("a")));

    let refusals = |deployment: &Deployment| {
        let stats = deployment.servers[0].cli(&["INFO", "errorstats"]);
        stats.lines().find(|line| line.starts_with("errorstat_NOPERM")).unwrap().to_owned()
    };
    let before = (refusals(&deployment), call_count(&deployment.servers[0], "role"));
    scale_down(&mut deployment);
    unlock(lock(&locks.mutex("a")));
    // A client that has connected again asks again.
    let after = (refusals(&deployment), call_count(&deployment.servers[0], "role"));
    assert!(after.0 == before.0 || after.1 > before.1, "{before:?} became {after:?}");
}
