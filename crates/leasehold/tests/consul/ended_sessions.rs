//! The keys that ended sessions leave behind, and sessions that outlast their agent.

use leasehold::admin::{Record, Severity};
use leasehold::store::Mode::{Exclusive, Shared};
use leasehold::store::{Claim, Name, Renewal, Store};
use leasehold::{Connector, ErrorKind, clock};
use leasehold_chaos::consul::{ConsulAgent, ConsulLock};
use pollster::block_on;
use serde_json::Value;

use crate::common::{LONG, Ledger, Waiter, open_store, proxied, store_at, until};
use crate::modes::{claim, keys, permits};
use crate::support::faults::{HOUR, connect, lock, unlock};
use crate::support::requests::consul::{about, acquires, watches};
use crate::support::store_calls::{busy, hold, release, renew};

const KEYS: &str = r#"key_prefix "app/" { policy = "write" }"#;

fn named(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), HOUR)
}

fn destroy_all_sessions(agent: &ConsulAgent) {
    let sessions: Vec<Value> = serde_json::from_str(&agent.ask("GET", "/v1/session/list", "")).unwrap();
    for session in sessions {
        agent.destroy_session(session["ID"].as_str().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_lived_clients_delete_only_what_ended_sessions_no_longer_need() {
    let agent = ConsulAgent::builder().acl().start();
    let token = agent.token("app", &format!(r#"{KEYS} session_prefix "" {{ policy = "write" }}"#));
    let url = format!("consul://:{token}@127.0.0.1:{}/app", agent.port());
    let brief = open_store(&format!("{url}?lock_delay=1ms")).await.unwrap();
    for (number, mode) in (0..90).zip([Exclusive, Shared, permits(2, 3)].into_iter().cycle()) {
        hold(&brief, &named(&format!("old{number}")).with_mode(mode)).await;
    }
    let mut cancelled = hold(&brief, &named("cancelled")).await;
    cancelled.suspect = true;
    release(&brief, &cancelled).await;
    let has_tombstones = || agent.call("GET", "/v1/kv/app/.gone/?keys", "").status == 200;
    assert!(has_tombstones());

    let nested = leasehold::connect(&format!("{url}/kept")).await.unwrap();
    nested.write_note("a", "test", &Record::default(), HOUR * 2).await.unwrap();
    agent.ask("PUT", &format!("/v1/kv/app/kept-theirs/.lock?flags={}", 0x2ddc_cbc0_58a5_0c18_u64), "");
    agent.ask("PUT", "/v1/kv/app/kept-data/.lock-member-1", "data");
    let store = open_store(&url).await.unwrap();
    hold(&store, &named("kept-delayed")).await;
    destroy_all_sessions(&agent);
    hold(&store, &named("kept-held")).await;
    hold(&store, &named("kept-read").with_mode(Shared)).await;
    let (kept, deadline) = (keys(&agent, "kept"), clock::now().plus(LONG));
    for _ in 0..100 {
        Connector::new(url.as_str()).defer_setup().connect().await.unwrap();
    }
    assert_eq!(keys(&agent, "/old").len(), 240, "a client that only inspects deletes nothing");
    while !keys(&agent, "/old").is_empty() || has_tombstones() {
        assert!(clock::now() < deadline, "{:?}", keys(&agent, ""));
        open_store(&url).await.unwrap();
    }
    assert_eq!(keys(&agent, ""), kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn consul_lock_takes_the_key_of_an_ended_session() {
    let agent = ConsulAgent::start();
    let store = open_store(&format!("{}?lock_delay=1ms", agent.url())).await.unwrap();
    let lost = hold(&store, &named("a")).await;
    destroy_all_sessions(&agent);
    assert_eq!(keys(&agent, ""), ["a/.lock"]);
    let _theirs = ConsulLock::start(&agent, &[], "a", "sleep 60");
    until("consul lock to hold", || agent.session_of("a/.lock").is_some()).await;
    assert!(busy(&store, &named("a")).await.to_string().contains("consul lock"));
    assert_eq!(renew(&store, &lost).await, Renewal::Lost);
}

#[test]
fn lock_delay_and_durable_sessions_add_no_request_to_a_free_lock_or_a_hand_off() {
    let (agent, ledger) = (ConsulAgent::start(), Ledger::default());
    for parameters in ["", "durable_sessions=no"] {
        let (proxy, locks) = proxied(&agent, parameters);
        unlock(lock(&locks.mutex("a")));
        assert_eq!(proxy.count(about("a")), 2, "{:?}", proxy.commands());
        let holder = ledger.lock(&connect(&agent.url()).mutex("a"));
        let waiter = Waiter::start(&locks.mutex("a"));
        proxy.wait_for(1, watches("a"));
        proxy.forget();
        ledger.unlock(holder);
        let guard = waiter.guard(&ledger);
        assert_eq!(proxy.count(acquires("a")), 1, "{:?}", proxy.commands());
        ledger.unlock(guard);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_durable_session_outlasts_its_agent() {
    let server = ConsulAgent::start();
    let agent = server.start_client();
    let durable = open_store(&format!("{}/app", agent.url())).await.unwrap();
    let plain = open_store(&format!("{}/app?durable_sessions=no", agent.url())).await.unwrap();
    for (store, severity) in [(&durable, Severity::Good), (&plain, Severity::Warning)] {
        let advice = store.diagnose().await.into_iter().find(|it| it.check == "durable_sessions");
        assert_eq!(advice.unwrap().severity, severity);
    }
    let held = hold(&durable, &claim(permits(2, 2))).await;
    hold(&plain, &named("b")).await;
    agent.leave();
    until("the agent's sessions to end", || server.session_of("app/b/.lock").is_none()).await;
    assert!(matches!(renew(&store_at(server.port()).await, &held).await, Renewal::Renewed(_)));
}

#[test]
fn durable_sessions_need_node_write_only_once() {
    let agent = ConsulAgent::builder().acl().start();
    let [app, admin] =
        [("app", ""), ("admin", r#"node "leasehold-sessions" { policy = "write" }"#)].map(|(name, more)| {
            let token = agent.bare_token(
                name,
                &format!(r#"{KEYS} session "leasehold-sessions" {{ policy = "write" }} {more}"#),
            );
            connect(&format!("consul://:{token}@127.0.0.1:{}/app", agent.port()))
        });
    let error = block_on(app.mutex("a").lock()).unwrap_err();
    let fix = r#"doctor` once, with a token that also has the rule `node "leasehold-sessions" { policy = "write" }`"#;
    assert!(error.kind() == ErrorKind::Rejected && error.to_string().contains(fix), "{error}");
    block_on(admin.diagnose());
    unlock(lock(&app.mutex("a")));
    block_on(app.write_note("a", "test", &Record::default(), HOUR)).unwrap();
}

#[test]
fn token_for_the_agents_node_alone_is_told_the_missing_rule_and_can_still_read() {
    let agent = ConsulAgent::builder().acl().start();
    let token = agent.token("app", &format!(r#"{KEYS} session "{}" {{ policy = "write" }}"#, agent.node()));
    let url = format!("consul://:{token}@127.0.0.1:{}/app", agent.port());
    let locks = connect(&url);
    let error = block_on(locks.mutex("a").lock()).unwrap_err();
    let fix = r#"add the rule `session "leasehold-sessions" { policy = "write" }`"#;
    assert!(error.kind() == ErrorKind::Rejected && error.to_string().contains(fix), "{error}");
    assert!(!error.to_string().contains(&token), "{error}");
    assert_eq!(block_on(locks.note("a", "test")).unwrap(), None);
    unlock(lock(&connect(&format!("{url}?durable_sessions=no")).mutex("a")));
}
