//! Requests that etcd rejects: wrong passwords, missing permissions, expired auth tokens and a full database.

use leasehold::admin::{Finding, Severity};
use leasehold::{ErrorKind, Locks, Loss, NoneIfBusy, Owner, Released, Status, clock};
use leasehold_chaos::etcd::{APP, APP_PASSWORD, EtcdCluster, EtcdServer, Version};
use leasehold_chaos::eventually;
use leasehold_chaos::grpc::{Fault, GrpcProxy, Message};
use pollster::block_on;

use crate::common::{Tokens, compact, keys, url_via, wait_for_renewal, wait_until_free, warm_up};
use crate::support::faults::{Waiter, abandon, connect, lock, lock_soon, ms, unlock};
use crate::waiting::{runtime, wait_in_order};

/// Starts a server with authentication. Also returns the URL of the user who may access `locks/`.
fn start_with_auth(builder: leasehold_chaos::etcd::Builder) -> (EtcdServer, String) {
    let mut server = builder.start();
    server.enable_auth("locks/");
    let url = format!("etcd://{APP}:{APP_PASSWORD}@127.0.0.1:{}/locks", server.port());
    (server, url)
}

/// That user's URL through the given proxies.
fn login_url_via(proxies: &[GrpcProxy], parameters: &str) -> String {
    url_via(proxies, parameters).replacen("etcd://", &format!("etcd://{APP}:{APP_PASSWORD}@"), 1)
}

/// Invalidates all auth tokens without closing connections.
fn invalidate_auth_tokens(server: &EtcdServer) {
    server.etcdctl(&["auth", "disable"]);
    server.etcdctl(&["auth", "enable"]);
}

fn logs_in(message: &Message) -> bool {
    message.method == "Authenticate"
}

#[test]
fn wrong_password_is_rejected_and_never_printed() {
    let (_server, url) = start_with_auth(EtcdServer::builder());
    for wrong in [
        url.replace(APP_PASSWORD, "opensesame"),
        url.replace(APP, "nobody").replace(APP_PASSWORD, "opensesame"),
    ] {
        let error =
            block_on(async { leasehold::connect(&wrong).await?.mutex("a").lock().await }).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        let text = format!("{error} {error:?}");
        assert!(!text.contains("opensesame"), "{text}");
    }
    let locks = connect(&url);
    let guard = lock(&locks.mutex("a"));
    let text = format!("{locks:?} {guard:?} {}", locks.location());
    assert!(!text.contains(APP_PASSWORD), "{text}");
    unlock(guard);
}

#[test]
fn missing_user_is_reported() {
    let (server, _) = start_with_auth(EtcdServer::builder());
    let error =
        block_on(async { leasehold::connect(&server.url()).await?.mutex("a").lock().await }).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("user"), "{error}");
}

#[test]
fn missing_permission_affects_only_the_locks_it_covers() {
    let (server, url) = start_with_auth(EtcdServer::builder());
    let locks = connect(&url);
    let guard = lock(&locks.mutex("a").ttl(ms(6_000)));
    let elsewhere = connect(&url.replace("/locks", "/elsewhere"));
    let error = block_on(elsewhere.mutex("a").lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("permission"), "{error}");
    let before = guard.valid_until();
    eventually("renewed", || guard.valid_until() > before);
    // Without the permission, the holder cannot verify that its key still exists.
    server.etcdctl(&["role", "revoke-permission", "locks", "--prefix=true", "locks/"]);
    assert_eq!(block_on(locks.mutex("b").lock()).unwrap_err().kind(), ErrorKind::Rejected);
    assert_eq!(block_on(guard.lost()), Loss::Expired);
    server.etcdctl(&["role", "grant-permission", "locks", "--prefix=true", "readwrite", "locks/"]);
    let next = lock_soon(&locks.mutex("a"));
    assert!(next.fencing_token() > guard.fencing_token());
}

#[test]
fn permission_for_a_single_lock_suffices_to_wait_and_unlock() {
    let mut server = EtcdServer::start();
    server.enable_auth("locks/a/");
    let withdrawn = "locks/leasehold:gone/";
    server.etcdctl(&["role", "grant-permission", "locks", "--prefix=true", "readwrite", withdrawn]);
    let url = format!("etcd://{APP}:{APP_PASSWORD}@127.0.0.1:{}/locks?timeout=30s", server.port());
    let (locks, others) = (connect(&url), connect(&url));
    let runtime = runtime();
    // Extra keys are written for a waiter with an owner and for a holder that waited behind eight others.
    for (count, owner) in [(1, Some("me")), (40, None), (12, Some("me"))] {
        let mutex = |locks: &Locks| match owner {
            Some(owner) => locks.mutex("a").owner(&Owner::new(owner)).deadlock_after(ms(50)),
            None => locks.mutex("a"),
        };
        let held = lock(&locks.mutex("a"));
        let mutexes = (0..count).map(|number| mutex(if number % 2 == 0 { &locks } else { &others }));
        let waiting = wait_in_order(&runtime, mutexes);
        unlock(held);
        for task in waiting {
            let guard = runtime.block_on(task).unwrap();
            assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released, "{count} {owner:?}");
        }
        assert_eq!(keys(&server, "locks/a"), []);
    }
}

#[test]
fn expired_auth_token_is_replaced_transparently() {
    // The minimum TTL. Each use extends a token, so the client must stay idle for longer.
    let (server, url) = start_with_auth(EtcdServer::builder().args(["--auth-token-ttl", "1"]));
    let locks = connect(&url);
    let mut tokens = Tokens::default();
    let guard = lock(&locks.mutex("a"));
    tokens.record(&guard);
    unlock(guard);
    let before = server.calls("Authenticate");
    block_on(clock::sleep(ms(4_000)));
    let guard = lock(&locks.mutex("a"));
    tokens.record(&guard);
    unlock(guard);
    assert!(server.calls("Authenticate") > before, "precondition: the auth token expired");
}

#[test]
fn client_logs_in_again_after_a_restart_and_keeps_its_locks() {
    for version in [Version::V3_4, Version::V3_5] {
        let (mut server, url) = start_with_auth(EtcdServer::builder().version(version));
        let locks = connect(&url);
        let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
        // Tokens are kept in memory only.
        server.restart();
        server.wait_until_healthy();
        let before = guard.valid_until();
        eventually("renewed on the new process", || {
            guard.valid_until() > before && guard.status() == Status::Held
        });
        let next = lock_soon(&locks.mutex("b"));
        assert!(next.fencing_token() > guard.fencing_token());
        unlock(guard);
    }
}

#[test]
fn holders_and_waiters_continue_when_authentication_is_switched_on_and_off() {
    for (builder, has_certificate) in [
        (EtcdServer::builder().version(Version::V3_4), false),
        (EtcdServer::builder(), false),
        // Without a login, etcd takes the name in the certificate for the user.
        (EtcdServer::builder().client_certificates(), true),
    ] {
        let (server, url) = start_with_auth(builder);
        let mut url = format!("{url}?timeout=30s");
        if has_certificate {
            let [ca, cert, key] = [server.ca_certificate(), server.certificate(), server.key()];
            let files = format!("&ca={}&cert={}&key={}", ca.display(), cert.display(), key.display());
            url = url.replacen("etcd:", "etcds:", 1) + &files;
        }
        server.etcdctl(&["auth", "disable"]);
        let mutex = || connect(&url).mutex("a").ttl(ms(20_000));
        let (first, second, idle) = (mutex(), mutex(), mutex());
        for switch in ["enable", "disable"] {
            let guard = lock(&first);
            let waiter = Waiter::start(&second);
            server.etcdctl(&["auth", switch]);
            assert!(block_on(idle.try_lock()).none_if_busy().unwrap().is_none());
            wait_for_renewal(&guard);
            unlock(guard);
            let guard = waiter.guard();
            // Its stream of watches dates from before the switch.
            let next = Waiter::start(&second);
            unlock(guard);
            unlock(next.guard());
        }
    }
}

#[test]
fn running_client_without_a_user_is_told_to_give_one() {
    let mut server = EtcdServer::start();
    let locks = connect(&server.url());
    server.enable_auth("locks/");
    let error = block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("give a user and its password"), "{error}");
}

#[test]
fn stalled_future_does_not_block_the_login() {
    let (server, _) = start_with_auth(EtcdServer::builder());
    let proxies = [GrpcProxy::start(server.port())];
    let locks = connect(&login_url_via(&proxies, "/locks"));
    let mutex = |name: &str| locks.mutex(name).ttl(ms(20_000));
    let guard = lock(&mutex("a"));
    // The next renewal is then two seconds away, so the acquire below is first to hit the invalid token.
    wait_for_renewal(&guard);
    let login = proxies[0].inject(Fault::HoldRequest, logs_in);
    invalidate_auth_tokens(&server);
    let stalled = mutex("b");
    let mut stalled = Box::pin(async move { stalled.lock().await });
    abandon(&mut stalled, || login.happened());
    // The future is not polled again.
    login.release();
    wait_for_renewal(&guard);
    drop(stalled);
    unlock(lock_soon(&mutex("b")));
    unlock(guard);
}

#[test]
fn client_fails_over_from_a_member_that_ignores_logins() {
    let mut cluster = EtcdCluster::start();
    cluster.enable_auth("locks/");
    let proxies: Vec<_> = cluster.members.iter().map(|member| GrpcProxy::start(member.port())).collect();
    let locks = connect(&login_url_via(&proxies, "/locks"));
    let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
    let used = proxies.iter().find(|proxy| proxy.count(|message| message.method == "Txn") > 0).unwrap();
    used.mute("Authenticate", true);
    used.forget();
    invalidate_auth_tokens(&cluster.members[0]);
    used.wait_for(1, logs_in);
    wait_for_renewal(&guard);
    unlock(lock_soon(&locks.mutex("b")));
    unlock(guard);
}

#[test]
fn full_server_rejects_new_locks_but_renews_and_releases() {
    for version in [Version::V3_4, Version::V3_5] {
        let builder = EtcdServer::builder().version(version);
        let server = builder.args(["--quota-backend-bytes", "2000000"]).start();
        let locks = connect(&server.url());
        warm_up(&locks);
        let mut tokens = Tokens::default();
        let guard = lock(&locks.mutex("a").ttl(ms(20_000)));
        tokens.record(&guard);
        let filling = "x".repeat(100_000);
        eventually("the server is full", || server.try_etcdctl(&["put", "filling", &filling]).is_err());
        assert!(server.etcdctl(&["alarm", "list"]).contains("NOSPACE"));
        for attempt in [
            block_on(locks.mutex("b").lock()).map(Some),
            block_on(locks.mutex("b").try_lock()).none_if_busy(),
        ] {
            let error = attempt.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
            assert!(error.to_string().to_lowercase().contains("space"), "{error}");
        }
        let broken = block_on(locks.break_lock("a", guard.fencing_token(), "hangs", ms(1_000)));
        let error = broken.unwrap_err();
        assert!(error.to_string().to_lowercase().contains("space"), "{error}");
        let before = guard.valid_until();
        eventually("renewed on a full server", || guard.valid_until() > before);
        unlock(guard);
        assert_eq!(keys(&server, "a"), []);
        // Free space as an operator would.
        compact(&server);
        server.etcdctl(&["defrag"]);
        server.etcdctl(&["alarm", "disarm"]);
        let next = lock_soon(&locks.mutex("a"));
        tokens.record(&next);
        unlock(next);
        wait_until_free(&server, "b");
    }
}

fn finding_of(url: &str, check: &str) -> Option<Finding> {
    block_on(leasehold::admin::diagnose(url)).into_iter().find(|finding| finding.check == check)
}

#[test]
fn client_that_connects_to_a_full_server_reads_and_releases() {
    for version in [Version::V3_4, Version::V3_5] {
        // The minimum TTL is 3 s, which the client cannot find out.
        let options = ["--quota-backend-bytes", "2000000", "--election-timeout", "2000"];
        let server = EtcdServer::builder().version(version).args(options).start();
        let url = format!("{}?timeout=30s", server.url());
        let handle = block_on(lock(&connect(&url).mutex("a").ttl(ms(600_000))).hand_over()).unwrap();
        let filling = "x".repeat(100_000);
        eventually("the server is full", || server.try_etcdctl(&["put", "filling", &filling]).is_err());

        let locks = block_on(leasehold::connect(&url)).unwrap();
        assert_eq!(locks.guarantees().least_ttl, ms(2_000));
        assert!(block_on(locks.show("a")).unwrap().holder.is_some());
        assert_eq!(block_on(locks.release(&handle)).unwrap(), Released::Released);
        assert_eq!(keys(&server, "a"), []);
        assert_eq!(
            block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap_err().kind(),
            ErrorKind::Rejected
        );
        assert_eq!(finding_of(&url, "alarms").unwrap().severity, Severity::Failure);
        assert!(finding_of(&url, "least TTL").is_none());

        server.etcdctl(&["del", "filling"]);
        compact(&server);
        server.etcdctl(&["defrag"]);
        server.etcdctl(&["alarm", "disarm"]);
        drop(lock_soon(&locks.mutex("a").ttl(ms(2_000))));
        let findings = block_on(locks.diagnose());
        assert!(findings.iter().any(|it| it.check == "least TTL" && it.found == "3 s"), "{findings:?}");
    }
}

#[test]
fn doctor_warns_of_a_low_limit_on_transactions() {
    for (limit, severity) in [("127", Severity::Warning), ("128", Severity::Good)] {
        let (_server, url) = start_with_auth(EtcdServer::builder().args(["--max-txn-ops", limit]));
        let finding = finding_of(&format!("{url}?timeout=30s"), "transactions").unwrap();
        assert_eq!(finding.severity, severity, "{finding:?}");
    }
}
