//! Leases as other programs and operators see them. These tests share one server.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leasehold::admin::{Record, Severity};
use leasehold::store::{Acquired, Claim, Grant, Held, Name, Renewal, Revoked, Store};
use leasehold::stores::kubernetes::KubernetesStore;
use leasehold::{ErrorKind, Locks, Mode, Released, clock};
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::proxy::{Command, Proxy};
use leasehold_chaos::{eventually, http, within};
use pollster::block_on;
use serde_json::json;

use super::helpers::{LONG, Tap, connect, edit_state, in_time, lease, server, try_lock, waiter};

const HOUR_MICROS: u64 = 3_600_000_000;

fn store(locks: &Locks) -> Arc<KubernetesStore> {
    locks.store().unwrap()
}

fn claim(name: &str, ttl: Duration) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), ttl)
}

/// Takes a lock that nothing renews.
fn take(store: &KubernetesStore, claim: &Claim) -> Grant {
    match block_on(store.acquire(claim)).unwrap() {
        Acquired::Granted(grant) => grant,
        other => panic!("{other:?}"),
    }
}

fn use_once(locks: &Locks, name: &str) -> u64 {
    let guard = try_lock(locks, name).unwrap().unwrap();
    let token = guard.fencing_token().get();
    block_on(guard.unlock()).unwrap();
    token
}

fn holder(server: &ApiServer, name: &str) -> String {
    lease(server, name)["spec"]["holderIdentity"].as_str().unwrap().to_owned()
}

/// Makes a Lease look two hours older.
fn age(server: &ApiServer, namespace: &str, name: &str) {
    edit_state(server, namespace, name, |state| {
        for field in ["written", "last_token"] {
            state[field] = (state[field].as_u64().unwrap() - 2 * HOUR_MICROS).into();
        }
    });
}

#[test]
#[ignore = "needs kubernetes"]
fn free_lock_takes_two_requests_and_a_release_one() {
    let server = server();
    let tap = Tap::start(&server);
    let locks = connect(&tap.url());
    let (store, methods) =
        (store(&locks), || tap.take("counted").iter().map(Command::name).collect::<Vec<_>>());
    for write in ["POST", "PUT"] {
        let claim = claim("counted", LONG);
        let held = Held::new(&claim, &take(&store, &claim));
        assert_eq!(methods(), ["GET", write]);
        assert_eq!(block_on(store.release(&held)).unwrap(), Released::Released);
        assert_eq!(methods(), ["PUT"]);
    }
}

#[test]
#[ignore = "needs kubernetes"]
fn waiters_share_one_watch_and_write_nothing() {
    let server = server();
    let (tap, locks) = (Tap::start(&server), connect(&server.url()));
    let (guard, others) = (try_lock(&locks, "watched").unwrap().unwrap(), connect(&tap.url()));
    let waiters: Vec<_> = (0..5).map(|_| waiter(&others, "watched")).collect();
    tap.proxy.wait_for(1, |command| command.contains("watch=true"));
    block_on(guard.extend(2 * LONG)).unwrap();
    let requests = tap.take("watched");
    assert!(requests.iter().all(|command| command.name() == "GET"), "{requests:?}");
    assert_eq!(requests.iter().filter(|command| command.contains("watch=true")).count(), 1, "{requests:?}");
    block_on(guard.unlock()).unwrap();
    for waiter in waiters {
        waiter.join().unwrap();
    }
}

#[test]
#[ignore = "needs kubernetes"]
fn event_wakes_a_waiter_long_before_it_would_poll() {
    let server = server();
    let (locks, others) = (connect(&server.url()), connect(&server.url()));
    let hand_off = |_| {
        let (guard, began) = (try_lock(&locks, "woken").unwrap().unwrap(), clock::now());
        let waiter = waiter(&others, "woken");
        block_on(guard.unlock()).unwrap();
        waiter.join().unwrap();
        clock::now().since(began)
    };
    // It polls after 5 s at the earliest.
    let quickest = (0..5).map(hand_off).min().unwrap();
    assert!(quickest < Duration::from_secs(4), "{quickest:?}");
}

#[test]
#[ignore = "needs kubernetes"]
fn kubectl_shows_the_holder_and_other_fields_survive() {
    let server = server();
    let locks = connect(&server.url());
    let guard = try_lock(&locks, "Shown:7").unwrap().unwrap();
    let listing = server.kubectl(&["get", "leases"]);
    let line = listing.lines().find(|line| line.starts_with("shown-7-lh-")).unwrap();
    let [name, holder, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{line}") };
    assert!(
        holder.starts_with("leasehold/") && holder.ends_with(&format!(":{}", std::process::id())),
        "{line}"
    );
    server.kubectl(&["label", "lease", name, "team=billing"]);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let lease = lease(&server, name);
    assert_eq!(
        (&lease["spec"]["holderIdentity"], &lease["metadata"]["labels"]["team"]),
        (&"".into(), &"billing".into())
    );
}

#[test]
#[ignore = "needs kubernetes"]
fn one_shot_process_takes_over_from_a_dead_holder_and_tokens_outlast_a_deletion() {
    let (server, ttl) = (server(), Duration::from_secs(2));
    let locks = connect(&server.url());
    let sent = clock::now();
    let dead = take(&store(&locks), &claim("dead", ttl));
    // The deadline counts from the end of a round trip.
    let due = clock::now().plus(clock::now().since(sent)).plus(locks.guarantees().free_after(ttl));
    let next = loop {
        let (one_shot, asked) = (connect(&server.url()), clock::now());
        let next = claim("dead", LONG);
        match block_on(store(&one_shot).acquire(&next)).unwrap() {
            Acquired::Granted(grant) => break Held::new(&next, &grant),
            _ => assert!(asked < due, "still busy {:?} after the grant", asked.since(sent)),
        }
        block_on(clock::sleep(Duration::from_millis(100)));
    };
    println!("taken over {:?} after the TTL", clock::now().since(sent.plus(ttl)));
    assert!(clock::now() >= sent.plus(ttl) && next.token > Some(dead.token));

    server.kubectl(&["delete", "lease", "dead"]);
    assert!(matches!(block_on(store(&locks).renew(std::slice::from_ref(&next)))[..], [Ok(Renewal::Lost)]));
    assert!(use_once(&locks, "dead") > next.token.unwrap().get());
}

#[test]
#[ignore = "needs kubernetes"]
fn late_write_changes_nothing_and_re_creates_no_lease() {
    let server = server();
    let tap = Tap::start(&server);
    let locks = connect(&tap.url());
    use_once(&locks, "late");
    tap.take("late");
    use_once(&locks, "late");
    let grant = tap.take("late").into_iter().find(|command| command.name() == "PUT").unwrap();
    let [path, body] = [1, 2].map(|at| String::from_utf8(grant.args[at].clone()).unwrap());
    let json = [("Content-Type", "application/json")];
    let repeat = || http::request(tap.kubectl.port(), "PUT", &path, &json, &body).unwrap().status;
    assert_eq!(repeat(), 409);
    server.kubectl(&["delete", "lease", "late"]);
    assert_eq!(repeat(), 409);
    assert_eq!(server.kubectl(&["get", "lease", "late", "--ignore-not-found"]), "");
}

#[test]
#[ignore = "needs kubernetes"]
fn client_go_excludes_and_is_excluded() {
    let (server, name) = (server(), "shared-with-client-go");
    let locks = connect(&server.url());
    // Its own lease duration is shorter than this one, which is not renewed.
    let (sent, ttl) = (clock::now(), Duration::from_secs(20));
    take(&store(&locks), &claim(name, ttl));
    let scheduler = server.scheduler(name, 10);
    within(Duration::from_secs(90), "client-go takes over", || {
        !holder(&server, name).starts_with("leasehold/")
    });
    let taken = lease(&server, name);
    assert!(clock::now() >= sent.plus(ttl), "{taken}");

    // It keeps the lock for longer than its lease, although our annotation is still there.
    let (identity, end) = (holder(&server, name), clock::now().plus(Duration::from_secs(13)));
    while clock::now() < end {
        assert!(try_lock(&locks, name).unwrap().is_none());
        block_on(clock::sleep(Duration::from_millis(500)));
    }
    assert_eq!(block_on(locks.show(name)).unwrap().holder.unwrap().foreign, Some(identity));

    let killed = clock::now();
    drop(scheduler);
    let guard = in_time(locks.mutex(name).lock()).unwrap();
    assert!(clock::now().since(killed) > Duration::from_secs(5), "taken within its lease");
    assert!(guard.fencing_token().get() > 0 && holder(&server, name).starts_with("leasehold/"));
}

#[test]
#[ignore = "needs kubernetes"]
fn client_go_waits_for_a_renewed_lock_and_gets_it_at_its_release() {
    let (server, name) = (server(), "renewed-against-client-go");
    let locks = connect(&server.url());
    let guard = block_on(locks.mutex(name).ttl(Duration::from_secs(10)).lock()).unwrap();
    let _scheduler = server.scheduler(name, 10);
    let published = lease(&server, name)["spec"]["leaseDurationSeconds"].as_u64().unwrap();
    block_on(clock::sleep(Duration::from_secs(published + 2)));
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    eventually("client-go leads", || !holder(&server, name).is_empty());
}

#[test]
#[ignore = "needs kubernetes"]
fn one_shot_processes_take_over_from_a_dead_holder_of_another_program() {
    let server = server();
    server.apply(
        r#"{"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "foreign"}, "spec":
            {"holderIdentity": "other", "leaseDurationSeconds": 3, "renewTime": "2001-01-01T00:00:00.000000Z"}}"#,
    );
    let first = clock::now();
    eventually("the lock is free", || try_lock(&connect(&server.url()), "foreign").unwrap().is_some());
    assert!(clock::now().since(first) >= Duration::from_secs(3), "its own clock proves nothing");
}

fn patch_spec(server: &ApiServer, name: &str, spec: &str) {
    server.kubectl(&["patch", "lease", name, "--type=merge", "-p", &format!(r#"{{"spec": {spec}}}"#)]);
}

fn renewal(store: &KubernetesStore, held: &Held) -> Renewal {
    block_on(store.renew(std::slice::from_ref(held))).remove(0).unwrap()
}

#[test]
#[ignore = "needs kubernetes"]
fn hold_outlasts_a_reset_of_the_spec_and_is_published_again() {
    let (server, name) = (server(), "reapplied");
    let (locks, rival) = (connect(&server.url()), connect(&server.url()));
    let (store, claim) = (store(&locks), claim(name, LONG));
    let mut held = Held::new(&claim, &take(&store, &claim));
    // A renewal that only confirms the hold has no other reason to write.
    held.extend = None;
    let identity = holder(&server, name);
    let assert_published = |reset: &str| {
        let spec = lease(&server, name)["spec"].take();
        let lasts = spec["leaseDurationSeconds"].as_u64() > Some(LONG.as_secs() / 2);
        assert!(spec["holderIdentity"] == identity.as_str() && lasts, "after {reset}: {spec}");
    };
    let late_release = r#"{"holderIdentity": "", "leaseDurationSeconds": 1, "leaseTransitions": 0}"#;
    for reset in [r#"{"holderIdentity": ""}"#, "null", late_release, r#"{"leaseDurationSeconds": 15}"#] {
        patch_spec(&server, name, reset);
        assert!(try_lock(&rival, name).unwrap().is_none(), "two holders after {reset}");
        assert_published(reset);
        patch_spec(&server, name, reset);
        assert!(matches!(renewal(&store, &held), Renewal::Renewed(_)), "{reset}");
        assert_published(reset);
    }
    patch_spec(&server, name, "null");
    assert_eq!(block_on(store.release(&held)).unwrap(), Released::Released);
    use_once(&rival, name);
}

#[test]
#[ignore = "needs kubernetes"]
fn hold_that_another_program_has_overwritten_is_lost_but_keeps_rivals_out() {
    let (server, name) = (server(), "overwritten");
    let (locks, rival) = (connect(&server.url()), connect(&server.url()));
    let store = store(&locks);
    for is_noticed in [true, false] {
        let claim = claim(name, LONG);
        let held = Held::new(&claim, &take(&store, &claim));
        let count = lease(&server, name)["spec"]["leaseTransitions"].as_u64().unwrap() + 1;
        patch_spec(&server, name, &format!(r#"{{"holderIdentity": "other", "leaseTransitions": {count}}}"#));
        if is_noticed {
            assert_eq!(renewal(&store, &held), Renewal::Lost);
            assert_eq!(block_on(rival.show(name)).unwrap().holder.unwrap().foreign.unwrap(), "other");
        }
        patch_spec(&server, name, r#"{"holderIdentity": ""}"#);
        assert!(try_lock(&rival, name).unwrap().is_none(), "the first holder may still be working");
        assert_eq!(renewal(&store, &held), Renewal::Lost);
        assert_eq!(block_on(store.release(&held)).unwrap(), Released::NotHeld);
    }
    use_once(&rival, name);
}

#[test]
#[ignore = "needs kubernetes"]
fn hold_with_an_emptied_identity_can_be_broken() {
    let (server, name) = (server(), "emptied-and-broken");
    let locks = connect(&server.url());
    let (store, first) = (store(&locks), claim(name, LONG));
    let held = Held::new(&first, &take(&store, &first));
    patch_spec(&server, name, r#"{"holderIdentity": ""}"#);
    let revoked = block_on(store.revoke(&held, &claim(name, LONG))).unwrap();
    assert!(matches!(revoked, Revoked::Revoked(_)), "{revoked:?}");
    assert_eq!(renewal(&store, &held), Renewal::Lost);
}

#[test]
#[ignore = "needs kubernetes"]
fn missing_permission_names_the_commands_that_grant_it() {
    let server = server();
    let (url, namespace) = (server.url_as("nobody").replace("/default?", "/denied?"), "denied");
    server.kubectl(&["create", "namespace", namespace]);
    let locks = connect(&url);
    let error = try_lock(&locks, "a").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected);
    let finding = block_on(locks.diagnose()).into_iter().find(|it| it.check == "permissions").unwrap();
    assert!(
        finding.severity == Severity::Failure && finding.meaning.ends_with(error.advice().unwrap()),
        "{finding:?}"
    );
    for command in error.advice().unwrap().split("kubectl ").skip(1) {
        server.kubectl(&command.replace(['\'', ';'], "").split_whitespace().collect::<Vec<_>>());
    }
    eventually("the role applies", || try_lock(&locks, "a").is_ok());

    let missing = connect(&server.url_as("admin").replace("/default?", "/missing?"));
    assert!(try_lock(&missing, "a").unwrap_err().to_string().contains("create the namespace"));
}

#[test]
#[ignore = "needs kubernetes"]
fn holder_follows_the_rotation_of_its_token() {
    let (server, file) = (server(), tempfile::NamedTempFile::new().unwrap());
    server.kubectl(&["create", "secret", "generic", "rotated"]);
    let bound = ["create", "token", "default", "--bound-object-kind=Secret", "--bound-object-name=rotated"];
    let old = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&old, server.kubectl(&bound)).unwrap();
    std::fs::copy(&old, &file).unwrap();
    let locks = connect(&server.url_with(file.path()));
    let guard = try_lock(&locks, "rotated").unwrap().unwrap();
    std::fs::write(&file, server.kubectl(&bound[..3])).unwrap();
    server.kubectl(&["delete", "secret", "rotated"]);
    within(Duration::from_secs(60), "the old token is rejected", || {
        let refused = block_on(leasehold::connect(&server.url_with(old.path())));
        refused.is_err_and(|error| error.kind() == ErrorKind::Rejected && error.to_string().contains("401"))
    });
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}

#[test]
#[ignore = "needs kubernetes"]
fn connect_timeout_gives_a_slow_handshake_more_time() {
    let server = server();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, port) = (listener.local_addr().unwrap(), server.port());
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || {
                block_on(clock::sleep(Duration::from_secs(2)));
                let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
                std::thread::scope(|scope| {
                    scope.spawn(|| std::io::copy(&mut &client, &mut &server));
                    let _ = std::io::copy(&mut &server, &mut &client);
                });
            });
        }
    });
    let url = server.url().replace(&format!("127.0.0.1:{port}"), &address.to_string());
    let connect = |options| block_on(leasehold::connect(&url.replace("timeout=30s", options)));
    connect("timeout=1s&connect_timeout=60").unwrap();
    assert_eq!(connect("timeout=1s").unwrap_err().kind(), ErrorKind::Unavailable);
}

#[test]
#[ignore = "needs kubernetes"]
fn throttled_request_waits_and_is_sent_again() {
    let server = server();
    server.apply(
        "---\n{apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: PriorityLevelConfiguration, metadata: {name: none},
          spec: {type: Limited, limited: {nominalConcurrencyShares: 0, lendablePercent: 0, borrowingLimitPercent: 0,
          limitResponse: {type: Reject}}}}",
    );
    server.apply(
        "---\n{apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: FlowSchema, metadata: {name: none}, spec: {
          priorityLevelConfiguration: {name: none}, matchingPrecedence: 500, rules: [{
          subjects: [{kind: User, user: {name: throttled}}], resourceRules: [{
          apiGroups: ['*'], resources: [leases], verbs: ['*'], namespaces: ['*']}]}]}}",
    );
    // This level still admits one request at a time.
    let locks = connect(&server.url_as("throttled"));
    within(Duration::from_secs(120), "a request is throttled", || {
        std::thread::scope(|scope| {
            for name in ["throttled-a", "throttled-b", "throttled-c"] {
                let locks = &locks;
                scope.spawn(move || use_once(locks, name));
            }
        });
        server.kubectl(&["get", "--raw", "/metrics"]).contains("rejected_requests_total{flow_schema=\"none\"")
    });
}

#[test]
#[ignore = "needs kubernetes"]
fn only_idle_leases_that_leasehold_created_are_cleaned_up() {
    let server = server();
    server.kubectl(&["create", "namespace", "tidy"]);
    let url = server.url_as("admin").replace("/default?", "/tidy?");
    let kubectl = |args: &[&str]| server.kubectl(&[&["-n", "tidy"], args].concat());
    let locks = connect(&url);
    use_once(&locks, "idle");
    use_once(&locks, "recent");
    use_once(&locks, "adopted");
    take(&store(&locks), &claim("held", LONG));
    kubectl(&["label", "lease", "adopted", "app.kubernetes.io/managed-by-"]);
    for name in ["idle", "adopted", "held"] {
        age(&server, "tidy", name);
    }
    let other = connect(&url);
    use_once(&other, "new");
    let names = || kubectl(&["get", "leases", "-o=jsonpath={.items[*].metadata.name}"]);
    eventually("a process that creates a Lease cleans up", || !names().contains("idle"));
    assert_eq!(block_on(store(&other).clean_up()).unwrap(), 0);
    assert_eq!(names(), "adopted held new recent");
}

#[test]
#[ignore = "needs kubernetes"]
fn lock_per_order_is_refused_until_there_is_room() {
    let server = server();
    server.kubectl(&["create", "namespace", "orders"]);
    let url = server.url_as("admin").replace("/default?", "/orders?max_leases=3&");
    let names =
        || server.kubectl(&["-n", "orders", "get", "leases", "-o=jsonpath={.items[*].metadata.name}"]);
    let service = connect(&url);
    for name in ["a", "b", "c"] {
        use_once(&connect(&url), name);
    }
    let one_shot = connect(&url);
    let error = try_lock(&one_shot, "d").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected);
    assert!(error.to_string().contains("has 3 Leases") && error.advice().unwrap().contains("max_leases"));
    let finding = block_on(one_shot.diagnose()).into_iter().find(|it| it.check == "leases").unwrap();
    assert_eq!(finding.severity, Severity::Warning);
    use_once(&one_shot, "a");
    assert_eq!(names(), "a b c");

    age(&server, "orders", "b");
    use_once(&connect(&url), "d");
    assert_eq!(names(), "a c d");

    block_on(connect(&url).write_note("a", "done", &Record::of_this_process(), LONG)).unwrap();

    // It connected to an empty namespace, so it may create Leases until it has counted again.
    assert!((0..4).any(|number| try_lock(&service, &format!("order-{number}")).is_err()));
    server.kubectl(&["-n", "orders", "delete", "leases", "--all"]);
    eventually("it notices that there is room", || try_lock(&service, "e").is_ok());
}

#[test]
#[ignore = "needs kubernetes"]
fn note_at_the_limit_makes_room_before_its_process_can_exit() {
    let server = server();
    server.kubectl(&["create", "namespace", "records"]);
    let kubectl = server.kubectl_proxy();
    let binding =
        ["-n", "records", "create", "rolebinding", "app", "--clusterrole=cluster-admin", "--user=app"];
    server.kubectl(&binding);
    let url = |port| format!("kubernetes+http://127.0.0.1:{port}/records?max_leases=3&timeout=30s");
    let locks = connect(&url(kubectl.port()));
    eventually("the role applies", || block_on(locks.show("job")).is_ok());
    // Leases that earlier runs have left. No process of the store creates them, so none cleans up.
    let leave = |name: &str| {
        let state =
            json!({ "format": 1, "name": name, "identity": "", "written": 1, "last_token": 1, "holds": [] });
        let metadata = json!({
            "name": name,
            "namespace": "records",
            "labels": { "app.kubernetes.io/managed-by": "leasehold" },
            "annotations": { "leasehold/state": state.to_string() },
        });
        json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata }).to_string()
    };
    server.apply(&["old-1", "old-2", "old-3"].map(leave).concat());
    let proxy = Proxy::start_http(kubectl.port());
    let one_shot = connect(&url(proxy.port()));
    block_on(one_shot.write_note("job", "done", &Record::of_this_process(), LONG)).unwrap();
    let deletions = proxy.commands().into_iter().filter(|command| command.name() == "DELETE").count();
    assert!(deletions >= 3, "{deletions} Leases were deleted by the time that the note was written");
    assert_eq!(server.kubectl(&["-n", "records", "get", "leases", "-o=name"]).lines().count(), 1);
}

#[test]
#[ignore = "needs kubernetes"]
fn doctor_accepts_a_role_for_some_names_if_one_of_them_works() {
    let server = server();
    server.kubectl(&["create", "namespace", "named"]);
    let kubectl =
        |line: &str| server.kubectl(&["-n", "named"].into_iter().chain(line.split(' ')).collect::<Vec<_>>());
    kubectl("create role job --verb=get,update,watch --resource=leases --resource-name=job");
    kubectl("create rolebinding job --role=job --user=nobody");
    let in_namespace = |user| server.url_as(user).replace("/default?", "/named?");
    let (url, locks) = (in_namespace("nobody"), connect(&in_namespace("nobody")));
    eventually("the role applies", || block_on(locks.show("job")).is_ok());
    let worst =
        || block_on(leasehold::admin::diagnose(&url)).into_iter().max_by_key(|it| it.severity).unwrap();
    assert_eq!(worst().severity, Severity::Failure, "the Lease is missing, and may not be created");

    use_once(&connect(&in_namespace("admin")), "job");
    use_once(&locks, "job");
    let findings = block_on(leasehold::admin::diagnose(&url));
    assert!(findings.iter().all(|it| it.severity < Severity::Failure), "{findings:#?}");
    assert!(findings.iter().any(|it| it.found.ends_with("Leases: job")), "{findings:#?}");
}

#[test]
#[ignore = "needs kubernetes"]
fn exceeded_limits_get_clear_errors() {
    let server = server();
    let locks = connect(&server.url());
    let (store, reader) = (store(&locks), || claim("crowded", LONG).with_mode(Mode::Shared));
    for _ in 0..32 {
        take(&store, &reader());
    }
    let error = block_on(store.acquire(&reader())).unwrap_err();
    assert!(error.kind() == ErrorKind::Rejected && error.to_string().contains("32 holders"), "{error}");
    let permit = claim("permits", Duration::from_secs(2)).with_mode(Mode::Permit { count: 1, of: 11 });
    assert!(block_on(store.acquire(&permit)).unwrap_err().to_string().contains("at most 10"));
    let permit = claim("permits", LONG).with_mode(Mode::Permit { count: 1, of: 33 });
    let error = block_on(store.acquire(&permit)).unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("at most 32"), "{error}");

    let token = use_once(&locks, "skewed");
    edit_state(&server, "default", "skewed", |state| state["written"] = (token + HOUR_MICROS).into());
    let error = try_lock(&locks, "skewed").unwrap_err().to_string();
    assert!(error.contains("synchronise the clocks"), "{error}");
    edit_state(&server, "default", "skewed", |state| state["format"] = 2.into());
    let error = try_lock(&locks, "skewed").unwrap_err().to_string();
    assert!(error.contains("unknown format"), "{error}");
}

#[test]
#[ignore = "needs kubernetes"]
fn manifests_pass_a_dry_run_under_restricted_pod_security() {
    let (server, root) = (server(), Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    server.kubectl(&["create", "namespace", "restricted"]);
    let labels = ["enforce", "warn"].map(|mode| format!("pod-security.kubernetes.io/{mode}=restricted"));
    server.kubectl(&["label", "namespace", "restricted", &labels[0], &labels[1]]);
    let dry_run = |manifest: &str| {
        // For a workload, as opposed to a pod, a violation is only a warning.
        let options = ["--dry-run=server", "--warnings-as-errors", "--validate=strict"];
        server.try_kubectl(&[&["-n", "restricted", "create", "-f", "-"][..], &options].concat(), manifest)
    };
    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap();
    let files = ["rbac", "deployment", "cronjob", "flowschema", "cron"]
        .map(|it| read(&format!("packaging/kubernetes/{it}.yaml")));
    let unrestricted = files[1].replace("allowPrivilegeEscalation: false", "");
    eventually("a violation is noticed", || {
        dry_run(&unrestricted).is_err_and(|it| it.contains("PodSecurity"))
    });
    let guide = read("docs/reference/stores/redis-helm.md");
    let blocks = guide.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
    let blocks: Vec<_> = blocks.filter(|block| block.contains("apiVersion")).collect();
    assert_ne!(blocks, [] as [&str; 0]);
    for manifest in files.iter().map(String::as_str).chain(blocks) {
        dry_run(manifest).unwrap_or_else(|errors| panic!("{manifest}\n{errors}"));
    }
}
