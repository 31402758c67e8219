//! Failover under Sentinel, and errors in discovering the master.

use std::time::{Duration, Instant};

use leasehold::admin::Severity;
use leasehold::{Error, ErrorKind, Guard, Locks, Loss, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::sentinel::{Deployment, Layout, MASTER, url_via};
use leasehold_chaos::servers::{RedisServer, free_port};
use pollster::block_on;

use crate::helpers::{edit_replicas, now, wait_for_replicas};
use crate::support::faults::{HOUR, Waiter, assert_no_queue, connect, in_time, lock, lock_soon, ms, unlock};
use crate::support::redis::{call_count, serve_in_any_order, side_key};

fn connect_error(url: &str) -> Error {
    in_time("connecting ends", leasehold::connect(url)).expect_err("connecting fails")
}

/// Simulates replication lag by deleting the lock's keys on every replica.
fn fall_behind(deployment: &Deployment, name: &str) {
    let [fence, queue, alive] = ["fence", "queue", "alive"].map(|kind| side_key(name, kind));
    edit_replicas(deployment, |replica| {
        replica.cli(&["DEL", name, &fence, &queue, &alive]);
    });
}

/// Waits until the lease extends beyond `before`, its expiry when the old master stopped. Returns the time
/// elapsed since `since`.
fn wait_until_confirmed(guard: &Guard, before: clock::Instant, since: Instant) -> Duration {
    eventually("the lock is confirmed by the new master", || {
        guard.valid_until() > before && guard.status() == Status::Held
    });
    now() - since
}

/// Locks and unlocks, retrying transient errors. Returns the token and the time of the grant.
fn cycle(locks: &Locks, name: &str) -> (u64, Instant) {
    let deadline = now() + leasehold_chaos::WAIT_TIMEOUT;
    loop {
        match block_on(locks.mutex(name).lock_for(ms(5_000))).none_if_busy() {
            Ok(Some(guard)) => {
                let (token, when) = (guard.fencing_token().get(), now());
                let _ = block_on(guard.unlock());
                return (token, when);
            }
            Ok(None) => {}
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
        assert!(now() < deadline, "timed out acquiring the lock");
        block_on(clock::sleep(ms(5)));
    }
}

#[test]
fn replicated_lock_survives_a_master_crash() {
    let mut deployment = Deployment::start();
    let (locks, others) = (connect(&deployment.url()), connect(&deployment.url()));
    assert!(locks.guarantees().lost_at_failover);
    let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
    wait_for_replicas(&deployment, "a");
    let old = deployment.master();
    deployment.servers[old].kill9();
    let before = guard.valid_until();
    let (new, promoted) = deployment.promoted(old);
    wait_until_confirmed(&guard, before, promoted);
    assert!(block_on(others.mutex("a").try_lock()).none_if_busy().unwrap().is_none());
    assert_eq!(deployment.servers[new].cli(&["EXISTS", "a"]), "1");
    // The old master restarts empty and briefly acts as a master. No client may use it.
    deployment.revive(old);
    let token = guard.fencing_token().get();
    unlock(guard);
    assert!(cycle(&others, "a").0 > token);
    eventually("the old master is a replica", || deployment.is_replica(old));
    assert!(cycle(&locks, "a").0 > token);
    let commands = deployment.servers[old].cli(&["INFO", "commandstats"]);
    assert!(!commands.contains("cmdstat_eval"), "the old master was used: {commands}");
}

#[test]
fn unreplicated_lock_is_reported_lost_after_the_promotion() {
    let mut deployment = Deployment::start();
    let [locks, others] = [(); 2].map(|()| connect(&(deployment.url() + "?grace=off")));
    // Renewals are six minutes apart, so only the failover can reveal the loss.
    let guard = lock(&locks.mutex("a").ttl(ms(3_600_000)));
    let first_renewal = guard.changed();
    block_on(first_renewal);
    wait_for_replicas(&deployment, "a");
    fall_behind(&deployment, "a");
    let old = deployment.master();
    deployment.servers[old].kill9();
    let (_, promoted) = deployment.promoted(old);
    eventually("the loss is reported", || guard.status() == Status::Lost);
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    let waited = now() - promoted;
    println!("loss reported {waited:?} after the promotion");
    let (token, when) = cycle(&others, "a");
    println!("taken {:?} after the promotion", when - promoted);
    assert!(token > guard.fencing_token().get(), "tokens grow even though the counter was stale");
    let _ = block_on(guard.unlock());
}

#[test]
fn waiters_get_the_lock_from_the_new_master() {
    for behind in [false, true] {
        let mut deployment = Deployment::start();
        let (locks, others) = (connect(&deployment.url()), connect(&deployment.url()));
        let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
        let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&others.mutex("a").ttl(ms(20_000)))).collect();
        wait_for_replicas(&deployment, "a");
        let old = deployment.master();
        if behind {
            // Loses both the lock and its queue.
            fall_behind(&deployment, "a");
        }
        deployment.servers[old].kill9();
        let before = guard.valid_until();
        let (new, promoted) = deployment.promoted(old);
        wait_until_confirmed(&guard, before, promoted);
        // Once this is granted, the grace period is over.
        cycle(&others, "b");
        assert!(waiters.iter().all(|waiter| !waiter.has_ended()), "the lock is still held");
        let token = guard.fencing_token();
        unlock(guard);
        serve_in_any_order(token, waiters);
        assert_no_queue(&deployment.servers[new], "a");
    }
}

#[test]
fn frozen_master_is_abandoned_and_ignored_when_it_resumes() {
    let deployment = Deployment::start();
    let (locks, others) = (connect(&deployment.url()), connect(&deployment.url()));
    let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
    wait_for_replicas(&deployment, "a");
    let old = deployment.master();
    deployment.servers[old].pause();
    let before = guard.valid_until();
    let (new, promoted) = deployment.promoted(old);
    // The connection to the frozen master stays open, so only the sentinels reveal the failover.
    let waited = wait_until_confirmed(&guard, before, promoted);
    let (_, when) = cycle(&others, "b");
    let served = when.saturating_duration_since(promoted);
    println!("confirmed {waited:?} and serving {served:?} after the promotion");
    deployment.servers[old].resume();
    let token = guard.fencing_token().get();
    unlock(guard);
    assert!(cycle(&others, "a").0 > token);
    eventually("the old master is a replica", || deployment.is_replica(old));
    assert_eq!(deployment.servers[new].cli(&["EXISTS", "a"]), "0");
    assert!(cycle(&locks, "a").0 > token);
}

#[test]
fn clients_switch_promptly_after_a_manual_failover() {
    let deployment = Deployment::start();
    // Some clients will query a sentinel that still names the old master.
    let all = [(); 6].map(|()| connect(&format!("{}?timeout=30s", deployment.url())));
    let locks = &all[0];
    let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
    wait_for_replicas(&deployment, "a");
    let old = deployment.master();
    // The old master cannot be demoted, so it never turns a client away.
    assert_eq!(deployment.servers[old].cli(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"]), "OK");
    // A client checks the role of each server that it dials.
    let dials = || call_count(&deployment.servers[old], "role");
    let dials_before = dials();
    assert!(dials_before >= 6, "{dials_before} dials");
    let new = deployment.fail_over();
    let promoted = now();
    for locks in &all {
        eventually("new locks go to the new master", || match block_on(locks.mutex("b").lock()) {
            Ok(held) => {
                let there = deployment.servers[new].cli(&["EXISTS", "b"]) == "1";
                let _ = block_on(held.unlock());
                there
            }
            Err(error) => {
                assert!(error.is_transient(), "{error}");
                false
            }
        });
    }
    assert_eq!(dials(), dials_before, "a client went back to the old master");
    let before = guard.valid_until();
    wait_until_confirmed(&guard, before, promoted);
    assert_ne!(old, new);
    unlock(guard);
    assert_eq!(deployment.servers[new].cli(&["EXISTS", "a"]), "0", "the lock is released on the new master");
}

#[test]
fn losing_all_sentinels_keeps_held_locks_but_fails_new_connections() {
    let mut deployment = Deployment::start();
    let url = deployment.url();
    let locks = connect(&url);
    let guard = lock(&locks.mutex("a").ttl(ms(3_000)));
    deployment.sentinels.iter_mut().for_each(RedisServer::kill9);
    let before = guard.valid_until();
    eventually("renewed on the old connection, for longer than its TTL", || {
        guard.valid_until() > before.plus(ms(4_000)) && guard.status() == Status::Held
    });
    unlock(lock(&locks.mutex("b")));
    // Retrying until the timeout would outlast the wait.
    let error = connect_error(&format!("{url}?timeout=10m"));
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    for sentinel in &deployment.sentinels {
        assert!(error.to_string().contains(&format!("127.0.0.1:{}", sentinel.port())), "{error}");
    }
    unlock(guard);
}

#[test]
fn unresponsive_sentinel_causes_no_delay() {
    let mut deployment = Deployment::start();
    let ports: Vec<_> = deployment.sentinels.iter().map(RedisServer::port).collect();
    // The first sentinel is frozen and the second does not exist, so only the third replies.
    deployment.sentinels[0].pause();
    let url = url_via(&[ports[0], free_port(), ports[2]]);
    // Waiting for the frozen sentinel would take the whole timeout.
    let locks = in_time("the client connects", leasehold::connect(&format!("{url}?timeout=10m"))).unwrap();
    let guard = lock(&locks.mutex("a").ttl(HOUR));
    wait_for_replicas(&deployment, "a");
    let old = deployment.master_according_to(2);
    deployment.servers[old].kill9();
    let before = guard.valid_until();
    let promoted = {
        eventually("a sentinel names another master", || deployment.master_according_to(2) != old);
        now()
    };
    let waited = wait_until_confirmed(&guard, before, promoted);
    println!("confirmed {waited:?} after the promotion");
    deployment.sentinels[0].resume();
    unlock(guard);
}

#[test]
fn wrong_login_or_master_name_gives_an_actionable_error() {
    let deployment = Layout::default().sentinel_password("hunter2").start();
    let url = deployment.url();
    for wrong in [url.clone(), format!("{url}?sentinel_password=hunter3")] {
        let error = connect_error(&wrong);
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        let text = format!("{error} {error:?}");
        assert!(text.contains("sentinel_password") && !text.contains("hunter"), "{text}");
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "hunter2\n").unwrap();
    for right in [
        format!("{url}?sentinel_password=hunter2"),
        format!("{url}?sentinel_password_file={}", file.path().display()),
    ] {
        let locks = connect(&right);
        unlock(lock(&locks.mutex("a")));
        assert_eq!(&*locks.location(), url);
        let text = format!("{locks:?}");
        assert!(!text.contains("hunter"), "{text}");
    }
    let stranger = url.replace(MASTER, "theirmaster") + "?sentinel_password=hunter2";
    let error = connect_error(&stranger);
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("no master named theirmaster"), "{error}");
    // This port belongs to a server, not a sentinel.
    let error = connect_error(&url_via(&[deployment.servers[0].port()]));
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("is it a sentinel?"), "{error}");
}

#[test]
fn replica_reported_as_master_is_not_used() {
    let deployment = Deployment::start();
    let replica = (deployment.master() + 1) % 3;
    let port = deployment.servers[replica].port();
    // A misconfigured sentinel with no peers to correct it.
    let lone = Layout::default().sentinels(1).watching(port);
    let error = connect_error(&url_via(&[lone.port()]));
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("its role is slave"), "{error}");
    // One correct sentinel is enough.
    let locks = connect(&url_via(&[lone.port(), deployment.sentinels[0].port()]));
    let guard = lock_soon(&locks.mutex("a"));
    assert_eq!(deployment.servers[deployment.master()].cli(&["EXISTS", "a"]), "1");
    // The connection may be replaced at this point, as the sentinels discover each other's epochs.
    match block_on(guard.unlock()) {
        Ok(released) => assert_eq!(released, Released::Released),
        Err(error) => assert_eq!(error.kind(), ErrorKind::Unknown, "{error}"),
    }
}

#[test]
fn doctor_checks_sentinels_replicas_and_clocks() {
    let mut deployment = Layout::default().own_clocks().start();
    let replica = (deployment.master() + 1) % 3;
    let port = deployment.servers[replica].port();
    deployment.servers[replica].set_clock_offset(-5_000_000);
    let findings = block_on(leasehold::admin::diagnose(&deployment.url()));
    let of = |check: &str| {
        let found: Vec<_> = findings.iter().filter(|finding| finding.check.starts_with(check)).collect();
        assert!(!found.is_empty(), "{check}: {findings:#?}");
        found
    };
    let sentinels = of("sentinel ");
    assert_eq!(sentinels.len(), 3);
    for finding in sentinels {
        assert_eq!(finding.severity, Severity::Good, "{finding:?}");
        assert!(finding.found.contains("2 replicas, 2 other sentinels, quorum 2"), "{finding:?}");
    }
    assert_eq!(of("min-replicas-to-write")[0].severity, Severity::Warning);
    assert_eq!(of("clock of replica").len(), 2);
    let off = of(&format!("clock of replica 127.0.0.1:{port}"))[0];
    assert_eq!(off.severity, Severity::Warning);
    assert!(off.found.contains("behind") && off.found.starts_with(['4', '5']), "{off:?}");
    assert_eq!(of("reach")[0].severity, Severity::Good);

    // With one sentinel left of three there is no quorum.
    deployment.sentinels[1].kill9();
    deployment.sentinels[2].kill9();
    eventually("the last sentinel notices", || {
        deployment.sentinels[0].cli(&["SENTINEL", "CKQUORUM", MASTER]).starts_with("NOQUORUM")
    });
    let findings = block_on(leasehold::admin::diagnose(&deployment.url()));
    let sentinels: Vec<_> =
        findings.iter().filter(|finding| finding.check.starts_with("sentinel ")).collect();
    assert_eq!(sentinels.len(), 3);
    for finding in sentinels {
        assert_eq!(finding.severity, Severity::Warning, "{finding:?}");
    }
}

#[test]
fn waiters_survive_a_master_with_too_few_replicas() {
    let deployment = Layout::default().args(["--min-replicas-to-write", "2"]).start();
    let locks = connect(&deployment.url());
    let master = &deployment.servers[deployment.master()];
    let guard = lock(&locks.mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a"));
    let replicas: Vec<_> =
        (0..3).filter(|number| *number != deployment.master()).map(|n| &deployment.servers[n]).collect();
    assert_eq!(master.cli(&["CONFIG", "SET", "min-replicas-max-lag", "1"]), "OK");
    replicas[0].pause();
    eventually("the master rejects writes", || master.cli(&["SET", "x", "1"]).starts_with("NOREPLICAS"));
    let error = block_on(locks.mutex("b").lock()).expect_err("the master rejects writes");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("NOREPLICAS"), "{error}");
    replicas[0].resume();
    // Replicas report once a second, so a healthy one can briefly exceed a limit of one second.
    assert_eq!(master.cli(&["CONFIG", "SET", "min-replicas-max-lag", "10"]), "OK");
    eventually("the master accepts writes again", || master.cli(&["SET", "x", "1"]) == "OK");
    unlock(guard);
    unlock(waiter.guard());
}

#[test]
fn unreplicated_release_is_repeated_on_the_new_master() {
    let mut deployment = Deployment::start();
    let locks = connect(&deployment.url());
    let guard = lock(&locks.mutex("a").ttl(ms(3_600_000)));
    wait_for_replicas(&deployment, "a");
    let value = deployment.servers[deployment.master()].cli(&["GET", "a"]);
    unlock(guard);
    let old = deployment.master();
    wait_for_replicas(&deployment, "a");
    // Undo the release on the replicas.
    edit_replicas(&deployment, |replica| {
        assert_eq!(replica.cli(&["SET", "a", &value, "PX", "3600000"]), "OK");
    });
    deployment.servers[old].kill9();
    let (new, _) = deployment.promoted(old);
    eventually("the lock is free long before it expires", || {
        deployment.servers[new].cli(&["EXISTS", "a"]) == "0"
    });
}

/// The permissions on the line of `page` that starts with `prefix`.
fn permissions<'a>(page: &'a str, prefix: &str) -> &'a str {
    let line = page.lines().find(|line| line.starts_with(prefix)).expect("the page has the line");
    line.strip_prefix(prefix).unwrap_or_default()
}

#[test]
fn documented_sentinel_permissions_are_sufficient() {
    let servers = permissions(
        include_str!("../../../../docs/reference/stores/redis.md"),
        "ACL SETUSER locks on >PASSWORD ~lock:*",
    );
    let sentinels = permissions(
        include_str!("../../../../docs/reference/stores/sentinel.md"),
        "ACL SETUSER watch on >PASSWORD",
    );
    let user = format!("locks on >hunter2 ~lock:* {servers} +role +wait");
    let words = ["--user".to_owned()].into_iter().chain(user.split_whitespace().map(str::to_owned));
    let mut deployment =
        Layout::default().args(words).sentinel_user(&format!("watch on >hunter3 {sentinels}")).start();
    let hosts = deployment.url().replace("redis+sentinel://", "");
    let url = format!(
        "redis+sentinel://locks:hunter2@{hosts}?prefix=lock:&sentinel_user=watch&sentinel_password=hunter3"
    );
    for finding in block_on(leasehold::admin::diagnose(&url)) {
        let is_right = !finding.found.contains("NOPERM") && finding.severity != Severity::Failure;
        assert!(is_right, "{finding:?}");
    }
    let locks = connect(&url);
    assert!(locks.guarantees().fifo);
    let guard = lock(&locks.mutex("a").ttl(HOUR).replicas(2, ms(2_000)));
    assert_eq!(guard.replicas(), Some(2));
    let waiter = Waiter::start(&locks.mutex("a").ttl(ms(20_000)));
    eventually("the client subscribes to failovers", || {
        deployment.sentinels.iter().any(|sentinel| {
            let clients = sentinel.cli(&["CLIENT", "LIST"]);
            clients.lines().any(|client| client.contains(" user=watch") && client.contains(" sub=2 "))
        })
    });
    let old = deployment.master();
    deployment.servers[old].kill9();
    let before = guard.valid_until();
    let (_, promoted) = deployment.promoted(old);
    wait_until_confirmed(&guard, before, promoted);
    unlock(guard);
    unlock(waiter.guard());
}

#[test]
fn lack_of_replicas_is_blamed_neither_on_a_failover_nor_on_permissions() {
    let master =
        leasehold_chaos::servers::RedisServer::builder().args(["--min-replicas-to-write", "1"]).start();
    let sentinel = Layout::default().down_after_ms(60_000).watching(master.port());
    let url = format!("redis+sentinel://127.0.0.1:{}/{MASTER}?timeout=30s", sentinel.port());
    let error = block_on(connect(&url).mutex("a").try_lock()).none_if_busy().unwrap_err();
    assert!(error.to_string().contains("min-replicas-to-write"), "{error}");
    let findings = block_on(leasehold::admin::diagnose(&url));
    let rights: Vec<_> = findings.iter().filter(|finding| finding.check == "rights").collect();
    assert!(matches!(rights[..], [only] if only.found.contains("NOREPLICAS")), "{rights:#?}");
}

#[test]
fn doctor_warns_if_an_isolated_master_would_outlast_the_failover() {
    let master =
        leasehold_chaos::servers::RedisServer::builder().args(["--min-replicas-to-write", "1"]).start();
    let sentinel = Layout::default().down_after_ms(5_000).watching(master.port());
    let url = format!("redis+sentinel://127.0.0.1:{}/{MASTER}", sentinel.port());
    for (lag, severity) in [("10", Severity::Warning), ("0", Severity::Warning), ("3", Severity::Good)] {
        assert_eq!(master.cli(&["CONFIG", "SET", "min-replicas-max-lag", lag]), "OK");
        let findings = block_on(leasehold::admin::diagnose(&url));
        let found = findings.iter().find(|finding| finding.check == "min-replicas-max-lag");
        assert_eq!(found.map(|found| found.severity), Some(severity), "{findings:#?}");
    }
}
