//! The public API under Consul faults: data loss, deleted sessions and keys, elections and lost replies. A
//! `Ledger` checks that tokens keep growing throughout.

use leasehold::admin::Severity;
use leasehold::{ErrorKind, Loss, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::consul::{ConsulAgent, ConsulCluster, MASTER_TOKEN};
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::{eventually, within};
use pollster::block_on;

use crate::common::{LONG, Ledger, TTL, Waiter, cluster, connect_to, proxied};
use crate::support::faults::{connect, in_time, lock, ms, unlock};
use crate::support::requests::consul::{acquires, key, watches};

const KEEP_DEAD_SERVERS: &str = r#""autopilot": {"cleanup_dead_servers": false}"#;

#[test]
fn lock_is_lost_when_the_agent_loses_its_data() {
    let mut agent = ConsulAgent::start();
    let locks = connect_to(&agent);
    // The TTL must outlast the restart, or the loss would be reported as an expiry.
    let guard = lock(&locks.mutex("a").ttl(ms(60_000)));
    agent.restart();
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::NotHeld);
    // Consul has lost its indexes too, so tokens start over, but locking still works.
    unlock(Ledger::default().lock_with_retries(&locks.mutex("a")));
}

#[test]
fn destroyed_session_is_reported_and_the_waiter_observes_the_lock_delay() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let locks = connect(&format!("{}?lock_delay=4s", agent.url()));
    let guard = ledger.lock(&locks.mutex("a").ttl(TTL));
    let (proxy, others) = proxied(&agent, "lock_delay=4s");
    let waiter = Waiter::start(&others.mutex("a"));
    proxy.wait_for(1, watches("a"));
    proxy.forget();
    let destroyed = clock::now();
    agent.destroy_session(&agent.session_of(&key("a")).unwrap());
    assert_eq!(block_on(guard.lost()), Loss::Removed, "detected by renewal, not by expiry");
    let next = waiter.guard(&ledger);
    let waited = clock::now().since(destroyed);
    let claims = proxy.count(acquires("a"));
    println!("after a lock-delay of 4 s: {waited:?}, {claims} claims");
    assert!(waited >= ms(3_900), "granted during the lock-delay: {waited:?}");
    assert!(claims <= 8, "the waiter polled instead of sleeping: {claims} claims");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    ledger.unlock(next);
}

#[test]
fn waiter_waits_only_for_the_rest_of_the_holders_lock_delay() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    // The holder's lock-delay applies, whatever the waiter has configured. Its own would outlast the wait.
    for is_late in [true, false] {
        let guard = ledger.lock(&connect(&format!("{}?lock_delay=10s", agent.url())).mutex("a").ttl(TTL));
        let waiting = connect(&format!("{}?lock_delay=60s", agent.url()));
        let before = (!is_late).then(|| Waiter::start(&waiting.mutex("a")));
        let session = agent.session_of(&key("a")).unwrap();
        block_on(clock::sleep(ms(500)));
        let destroyed = clock::now();
        agent.destroy_session(&session);
        if is_late {
            block_on(clock::sleep(ms(7_000)));
        }
        let waiter = before.unwrap_or_else(|| Waiter::start(&waiting.mutex("a")));
        // A late waiter retries every second. One that saw the delay begin retries at 1, 3, 7 and 15 s.
        eventually("the waiter gets the lock", || waiter.has_ended());
        let next = waiter.guard(&ledger);
        let waited = clock::now().since(destroyed);
        assert!(waited >= ms(9_900), "granted during the lock-delay: {waited:?}");
        drop(guard);
        ledger.unlock(next);
    }
}

#[test]
fn lock_delay_applies_after_a_loss_but_not_after_a_release() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let locks = connect(&format!("{}?lock_delay=60s", agent.url()));
    let mutex = locks.mutex("a");
    for _ in 0..3 {
        ledger.unlock(ledger.lock(&mutex));
    }
    // Dropping the guard does not trigger the lock-delay either.
    let guard = ledger.lock(&mutex);
    drop(guard);
    eventually("the dropped guard's lock is free at once", || {
        block_on(mutex.try_lock()).none_if_busy().unwrap().is_some_and(|guard| {
            ledger.unlock(ledger.record(guard));
            true
        })
    });
    let _lost = ledger.lock(&mutex);
    agent.destroy_session(&agent.session_of(&key("a")).unwrap());
    // The lock-delay outlasts these waits.
    assert!(
        in_time("the attempt ends", mutex.try_lock()).none_if_busy().unwrap().is_none(),
        "granted during the lock-delay"
    );
    assert!(in_time("the wait ends", mutex.lock_for(ms(1_500))).none_if_busy().unwrap().is_none());
}

#[test]
fn deleted_key_is_reported_and_the_next_token_is_larger() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let locks = connect_to(&agent);
    let guard = ledger.lock(&locks.mutex("a").ttl(TTL));
    agent.ask("DELETE", &format!("/v1/kv/{}", key("a")), "");
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::NotHeld);
    let next = ledger.lock(&locks.mutex("a"));
    assert_eq!(next.status(), Status::Held);
    ledger.unlock(next);
}

#[test]
fn unlock_after_a_manual_release_leaves_the_new_holder_alone() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let (locks, others) = (connect_to(&agent), connect_to(&agent));
    let guard = ledger.lock(&locks.mutex("a").ttl(TTL));
    let session = agent.session_of(&key("a")).unwrap();
    // Keep the flags, as Consul's own client does.
    let release = format!("/v1/kv/{}?release={session}&flags={}", key("a"), 0x2ddc_cbc0_58a5_0c18_u64);
    assert_eq!(agent.ask("PUT", &release, "").trim(), "true");
    let next = ledger.lock_soon(&others.mutex("a"));
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert!(agent.session_of(&key("a")).is_some(), "the new holder keeps the lock");
    ledger.unlock(next);
}

#[test]
fn holder_and_waiter_survive_a_killed_leader() {
    let (mut cluster, leader, mine) = cluster();
    let ledger = Ledger::default();
    let locks = connect_to(&cluster.agents[mine]);
    let others = connect_to(&cluster.agents[3 - leader - mine]);
    let guard = ledger.lock(&locks.mutex("a").ttl(ms(30_000)));
    let waiter = Waiter::start(&others.mutex("a").ttl(ms(60_000)));
    cluster.agents[leader].kill9();
    let new = cluster.leader_after(leader);
    assert_ne!(new, leader);
    let before = guard.valid_until();
    within(LONG, "renewed under the new leader", || {
        guard.valid_until() > before && guard.status() == Status::Held
    });
    assert!(!waiter.has_ended());
    ledger.unlock(guard);
    ledger.unlock(waiter.guard(&ledger));
    cluster.agents[leader].restart();
    // Repeat with the restarted server as a voter. The holder uses the agent that is never killed.
    cluster.wait_for_all_voters();
    let stays = connect_to(&cluster.agents[3 - leader - new]);
    let next = ledger.lock_with_retries(&stays.mutex("a").ttl(ms(60_000)));
    cluster.agents[new].kill9();
    cluster.leader_after(new);
    within(LONG, "held under the third leader", || next.status() == Status::Held);
    ledger.unlock(next);
}

#[test]
fn acquiring_survives_a_paused_leader_without_a_double_grant() {
    let (cluster, leader, mine) = cluster();
    let ledger = Ledger::default();
    let locks = connect_to(&cluster.agents[mine]);
    let mutex = locks.mutex("a").ttl(ms(30_000));
    ledger.unlock(ledger.lock(&mutex));
    cluster.agents[leader].pause();
    // The first attempt may be forwarded to the paused leader and time out.
    match block_on(mutex.lock()) {
        Ok(guard) => ledger.unlock(ledger.record(guard)),
        Err(error) => assert!(error.is_transient(), "{error}"),
    }
    let guard = ledger.lock_with_retries(&mutex);
    assert_ne!(cluster.leader_after(leader), leader);
    cluster.agents[leader].resume();
    // The old leader now processes the requests it received while paused.
    within(LONG, "the old leader follows", || cluster.agents[leader].is_ready());
    let before = guard.valid_until();
    within(LONG, "renewed afterwards", || guard.valid_until() > before);
    assert_eq!(guard.status(), Status::Held);
    ledger.unlock(guard);
    let others = connect_to(&cluster.agents[leader]);
    ledger.unlock(ledger.lock_with_retries(&others.mutex("a")));
}

#[test]
fn losing_the_majority_expires_locks_and_causes_transient_errors() {
    let (mut cluster, leader, mine) = cluster();
    let ledger = Ledger::default();
    let locks = connect_to(&cluster.agents[mine]);
    let guard = ledger.lock(&locks.mutex("a").ttl(TTL));
    let third = 3 - leader - mine;
    cluster.agents[leader].kill9();
    cluster.agents[third].kill9();
    assert_eq!(block_on(guard.lost()), Loss::Expired);
    let error = block_on(locks.mutex("b").lock()).unwrap_err();
    assert!(error.is_transient(), "{error}");
    let findings = block_on(leasehold::admin::diagnose(&cluster.agents[mine].url()));
    let text = format!("{findings:?}").to_lowercase();
    assert!(findings.iter().any(|finding| finding.severity == Severity::Failure), "{text}");
    println!("{text}");
    cluster.agents[leader].restart_without_waiting();
    cluster.agents[third].restart_without_waiting();
    ledger.unlock(ledger.lock_with_retries(&locks.mutex("a")));
}

#[test]
fn killed_server_does_not_free_a_lock_before_its_lease_expires() {
    // Removing the dead server would invalidate its sessions. The next test covers that case.
    let builder = ConsulAgent::builder().setting(KEEP_DEAD_SERVERS);
    let mut cluster = builder.start_cluster();
    let leader = cluster.leader();
    let mine = (leader + 1) % 3;
    let ledger = Ledger::default();
    let locks = connect_to(&cluster.agents[mine]);
    let guard = ledger.lock(&locks.mutex("a").ttl(ms(20_000)));
    let waiter = Waiter::start(&connect_to(&cluster.agents[leader]).mutex("a").ttl(ms(60_000)));
    cluster.agents[mine].kill9();
    // With Consul's default health check, the session would be invalidated within seconds.
    assert_eq!(block_on(guard.lost()), Loss::Expired);
    assert!(!waiter.has_ended(), "granted while the holder's lease was valid");
    // Consul itself would take another TTL.
    let leader = &cluster.agents[leader];
    leader.destroy_session(&leader.session_of(&key("a")).expect("the session outlives its server"));
    ledger.unlock(waiter.guard(&ledger));
}

#[test]
fn default_lock_delay_protects_the_holder_when_its_agent_leaves() {
    let cluster = ConsulCluster::start();
    let leader = cluster.leader();
    let mine = (leader + 1) % 3;
    let ledger = Ledger::default();
    // The lock-delay defaults to the TTL.
    let proxy = Proxy::start_http(cluster.agents[mine].port());
    let locks = connect(&format!("consul://127.0.0.1:{}?timeout=3s&durable_sessions=no", proxy.port()));
    // Longer than leaving and Consul's own default lock-delay of 15 s together.
    let guard = ledger.lock(&locks.mutex("a").ttl(ms(28_000)));
    let waiter = Waiter::start(&connect(&cluster.agents[leader].url()).mutex("a").ttl(ms(60_000)));
    // Keep the holder from learning of the loss through the leaving agent.
    proxy.black_hole(true);
    let mut leaving = cluster.agents[mine].consul().arg("leave").spawn().unwrap();
    eventually("the session is invalidated", || cluster.agents[leader].session_of(&key("a")).is_none());
    let ended = clock::now();
    assert!(guard.valid_until() > ended, "precondition: the lease outlives the session");
    block_on(guard.lost());
    assert!(!waiter.has_ended(), "granted while the holder's lease was valid");
    ledger.unlock(waiter.guard(&ledger));
    let _ = leaving.kill();
    leaving.wait().unwrap();
}

#[test]
fn acl_errors_name_the_cause_but_not_the_token() {
    let agent = ConsulAgent::builder().acl().start();
    let rules = [
        ("nothing", "agent_prefix \"\" { policy = \"read\" }", ["session", "key"]),
        ("no-session", "key_prefix \"\" { policy = \"write\" }", ["session", "session"]),
        ("no-key", "session_prefix \"\" { policy = \"write\" }", ["key", "key"]),
        (
            "read-only",
            "key_prefix \"\" { policy = \"read\" } session_prefix \"\" { policy = \"write\" }",
            ["key", "key"],
        ),
    ];
    let mut tokens: Vec<_> =
        rules.iter().map(|(name, rules, words)| (agent.token(name, rules), *words)).collect();
    // A token that Consul does not know.
    tokens.push(("6f0d6c5e-5c3a-4f0e-9b5e-1d6a0c0ffeed".into(), ["ACL", "token"]));
    for (token, words) in tokens {
        let url = format!("consul://:{token}@127.0.0.1:{}", agent.port());
        let outcome = block_on(async { leasehold::connect(&url).await?.mutex("a").lock().await.map(drop) });
        let error = outcome.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        let text = format!("{error} {error:?}");
        println!("{error}");
        assert!(words.iter().any(|word| text.contains(word)), "{text} names none of {words:?}");
        assert!(!text.contains(&token), "{text}");
    }
    assert_eq!(agent.session_of(&key("a")), None);
}

#[test]
fn lock_is_lost_when_permissions_are_revoked() {
    let agent = ConsulAgent::builder().acl().start();
    let ledger = Ledger::default();
    let rules = "key_prefix \"\" { policy = \"write\" } session_prefix \"\" { policy = \"write\" }";
    let token = agent.token("app", rules);
    let locks = connect(&format!("consul://:{token}@127.0.0.1:{}?lock_delay=0s", agent.port()));
    let guard = ledger.lock(&locks.mutex("a").ttl(TTL));
    let list = agent.ask("GET", "/v1/acl/policy/name/app", "");
    let policy = serde_json::from_str::<serde_json::Value>(&list).unwrap()["ID"].as_str().unwrap().to_owned();
    agent.ask("DELETE", &format!("/v1/acl/policy/{policy}"), "");
    block_on(guard.lost());
    assert_eq!(guard.status(), Status::Lost);
    let error = block_on(locks.mutex("b").lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    let operator = connect(&format!("consul://:{MASTER_TOKEN}@127.0.0.1:{}", agent.port()));
    ledger.unlock(ledger.lock_soon(&operator.mutex("a")));
}

#[test]
fn lock_survives_a_temporary_loss_of_read_permission() {
    let agent = ConsulAgent::builder().acl().start();
    let ledger = Ledger::default();
    let all = "key_prefix \"\" { policy = \"write\" } session_prefix \"\" { policy = \"write\" }";
    let token = agent.token("app", all);
    let locks = connect(&format!("consul://:{token}@127.0.0.1:{}?lock_delay=0s", agent.port()));
    let guard = ledger.lock(&locks.mutex("a").ttl(ms(60_000)));
    let kept = ledger.lock(&locks.mutex("kept").ttl(ms(60_000)));
    let list = agent.ask("GET", "/v1/acl/policy/name/app", "");
    let id = serde_json::from_str::<serde_json::Value>(&list).unwrap()["ID"].as_str().unwrap().to_owned();
    let rules = |rules: &str| {
        let policy = serde_json::json!({ "ID": id, "Name": "app", "Rules": rules }).to_string();
        agent.ask("PUT", &format!("/v1/acl/policy/{id}"), &policy);
    };
    rules("key_prefix \"kept\" { policy = \"write\" } session_prefix \"\" { policy = \"write\" }");
    let mut error = None;
    within(ms(20_000), "the agent sees the new rules", || {
        error = block_on(guard.extend(ms(60_000))).err();
        error.is_some()
    });
    let error = error.unwrap();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("key"), "the error must name the permission: {error}");
    block_on(kept.extend(ms(60_000))).unwrap();
    let error = block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    rules(all);
    within(ms(20_000), "renewal works again", || block_on(guard.extend(ms(60_000))).is_ok());
    ledger.unlock(guard);
    ledger.unlock(kept);
}
