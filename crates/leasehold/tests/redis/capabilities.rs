//! Server capabilities are detected by probing, never from the version number.

use std::time::Duration;

use leasehold::admin::Severity;
use leasehold::{ErrorKind, Locks, NoneIfBusy, clock};
use leasehold_chaos::servers::{Builder, RedisServer};
use leasehold_chaos::{WAIT_TIMEOUT, eventually};

use crate::support::faults::HOUR;
use crate::support::redis::call_count;

async fn connect(server: &RedisServer, user: &str) -> Locks {
    leasehold::connect(&server.url().replace("//", &format!("//{user}"))).await.unwrap()
}

/// Starts a server whose user `app` has all permissions, modified by `permissions`. Also returns the URL's login
/// part.
fn without(permissions: &str) -> (RedisServer, &'static str) {
    let server = RedisServer::builder().user(&format!("app on >secret ~* &* +@all {permissions}")).start();
    (server, "app:secret@")
}

fn renamed(command: &str) -> (RedisServer, &'static str) {
    (RedisServer::builder().args(["--rename-command", command, ""]).start(), "")
}

#[tokio::test]
async fn forbidden_scripts_report_the_missing_permission_or_command() {
    let cases = [
        ("evalsha", without("-evalsha"), "lacks a permission"),
        ("eval", without("-eval"), "lacks a permission"),
        ("evalsha", without("-@scripting"), "lacks a permission"),
        ("evalsha", renamed("EVALSHA"), "lacks a command"),
        ("eval", renamed("EVAL"), "lacks a command"),
    ];
    for (command, (server, user), what) in cases {
        let locks = connect(&server, user).await;
        let error = locks.mutex("a").try_lock().await.none_if_busy().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        let text = error.to_string();
        assert!(text.contains(what) && text.to_lowercase().contains(&format!("'{command}'")), "{text}");
        assert_eq!((text.contains("app"), text.contains("secret")), (!user.is_empty(), false), "{text}");
        let findings = locks.diagnose().await;
        let named = findings.iter().any(|finding| {
            finding.severity == Severity::Failure && finding.found.ends_with(&command.to_uppercase())
        });
        assert!(named, "{command}: {findings:#?}");
    }
}

#[tokio::test]
async fn waiters_poll_when_push_messages_are_unavailable() {
    let cases = [
        ("RESP3", renamed("HELLO")),
        ("SUBSCRIBE", renamed("SUBSCRIBE")),
        ("SUBSCRIBE", without("-subscribe")),
        ("SUBSCRIBE", without("resetchannels")),
    ];
    for (missing, (server, user)) in cases {
        let (holders, waiters) = (connect(&server, user).await, connect(&server, user).await);
        assert!(!waiters.guarantees().fifo, "{missing}");
        let guard = holders.mutex("a").lock().await.unwrap();
        let before = call_count(&server, "evalsha");
        let waiter =
            tokio::spawn(
                async move { waiters.mutex("a").lock_for(Duration::from_secs(60)).await.none_if_busy() },
            );
        let server = std::sync::Arc::new(server);
        let asked = server.clone();
        let asks = move || eventually("the waiter polls", || call_count(&asked, "evalsha") >= before + 3);
        tokio::task::spawn_blocking(asks).await.unwrap();
        assert_eq!(server.cli(&["KEYS", "leasehold:*queue*"]), "", "{missing}");
        guard.unlock().await.unwrap();
        assert!(waiter.await.unwrap().unwrap().is_some(), "{missing}");
        let findings = holders.diagnose().await;
        assert!(findings.iter().any(|finding| finding.found.contains(missing)), "{missing}: {findings:#?}");
    }
}

#[tokio::test]
async fn waiter_polls_after_losing_the_permission_to_subscribe() {
    let (server, user) = without("+ping");
    let locks = connect(&server, user).await;
    // No lease ends during the test, so only a poll can find the release.
    let guard = leasehold::connect(&server.url()).await.unwrap().mutex("a").ttl(HOUR).lock().await.unwrap();
    let mutex = locks.mutex("a").ttl(HOUR);
    let waiter = tokio::spawn(async move { mutex.lock().await });
    let server = std::sync::Arc::new(server);
    let there = server.clone();
    let cut = move || {
        eventually("the waiter is queued", || !there.cli(&["KEYS", "leasehold:*queue*"]).is_empty());
        assert_eq!(there.cli(&["ACL", "SETUSER", "app", "-subscribe"]), "OK");
        there.cli(&["CLIENT", "KILL", "USER", "app"]);
    };
    tokio::task::spawn_blocking(cut).await.unwrap();
    guard.unlock().await.unwrap();
    let got = clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), waiter).await;
    drop(got.expect("the waiter gets the lock").unwrap().unwrap());
}

#[tokio::test]
async fn queue_can_be_disabled_in_the_url() {
    let server = RedisServer::start();
    let locks = leasehold::connect(&format!("{}?line=no", server.url())).await.unwrap();
    assert!(!locks.guarantees().fifo);
    let findings = locks.diagnose().await;
    assert!(findings.iter().any(|finding| finding.found.contains("line=no")), "{findings:#?}");
    assert!(findings.iter().all(|finding| finding.severity < Severity::Failure), "{findings:#?}");
    assert!(leasehold::connect(&format!("{}?line=yes", server.url())).await.unwrap().guarantees().fifo);
    let error = leasehold::connect(&format!("{}?line=maybe", server.url())).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("yes or no"), "{error}");
}

#[tokio::test]
async fn acl_cannot_disable_resp3() {
    let (server, user) = without("-hello");
    assert!(connect(&server, user).await.guarantees().fifo, "HELLO needs no permission");
}

#[tokio::test]
async fn doctor_probes_for_optional_commands() {
    let extras = async |builder: Builder, user: &str| {
        let server = builder.start();
        let findings = connect(&server, user).await.diagnose().await;
        findings.into_iter().find(|finding| finding.check == "extras").unwrap().found
    };
    let push = "messages on the command connection (RESP3)";
    // Valkey reports its version as Redis 7.2.4.
    let newest = RedisServer::builder().program("valkey-9");
    assert_eq!(extras(newest, "").await, format!("{push}, WAIT, WAITAOF, DELIFEQ"));
    let newer = RedisServer::builder().program("redis-8");
    assert_eq!(extras(newer, "").await, format!("{push}, WAIT, WAITAOF"));
    let shut = RedisServer::builder().args(["--rename-command", "HELLO", "", "--rename-command", "WAIT", ""]);
    assert!(!extras(shut, "").await.split(", ").any(|extra| extra == "WAIT" || extra == push));
    let silent = RedisServer::builder().user("app on >secret ~* &* +@all -command");
    assert_eq!(extras(silent, "app:secret@").await, "not reported by the server");
}

#[test]
fn time_may_consist_of_integers_as_on_dragonfly() {
    let server = RedisServer::start();
    for micros in [0, 42, 999_999] {
        let imitation = format!(
            "local real = redis
             local function call(name, ...)
               if name == 'TIME' then return {{4000000000, {micros}}} end
               return real.call(name, ...)
             end
             local redis = setmetatable({{call = call}}, {{__index = real}})"
        );
        let script = format!("{imitation}\n{}", leasehold::stores::redis::acquire_script());
        let holder = format!("lh1:{:032}:", 1);
        let token = server.cli(&["EVAL", &script, "2", "a", "leasehold:{a}:fence:a", &holder, "{}", "60000"]);
        assert_eq!(token, format!("4000000000{micros:06}"));
        server.cli(&["FLUSHALL"]);
    }
}

#[tokio::test]
async fn persistence_is_judged_by_info_where_config_is_blocked() {
    for (appendonly, is_off) in [("yes", false), ("no", true)] {
        let arguments = ["--rename-command", "CONFIG", "", "--appendonly", appendonly];
        let server = RedisServer::builder().args(arguments).start();
        let locks = connect(&server, "").await;
        assert_eq!(locks.pause_warning().is_some(), is_off);
        assert_eq!(locks.guarantees().persistence, leasehold::store::Persistence::Unknown);
        let findings = locks.diagnose().await;
        let finding = findings.iter().find(|finding| finding.check == "persistence").unwrap();
        assert_eq!(finding.severity == Severity::Warning, is_off, "{finding:?}");
        assert_eq!(finding.meaning.contains("set appendonly yes"), is_off, "{finding:?}");
        assert_eq!(finding.meaning.contains("CONFIG SET first"), is_off, "{finding:?}");
    }
}
