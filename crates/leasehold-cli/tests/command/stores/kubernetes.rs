//! Kubernetes: a writer's reservation, and an admission webhook that hangs.

use std::net::TcpListener;
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::relay::Relay;
use serde_json::{Value, json};

use crate::common::{TestEnv, eventually, parse_json, text};

/// Kills a writer once it has reserved `x`, and makes that reservation outlast the test. Returns its claim.
fn leave_reservation(server: &ApiServer, env: &TestEnv) -> String {
    let mut writer = env.spawn(["run", "-w", "100s", "x", "--", "true"]);
    let mut state = Value::Null;
    eventually("the writer reserves the lock", || {
        let path = "-o=jsonpath={.metadata.annotations.leasehold/state}";
        state = parse_json(server.kubectl(&["get", "lease", "x", path]).as_bytes());
        state["reservation"].is_object()
    });
    writer.kill().unwrap();
    writer.wait().unwrap();
    let reservation = &mut state["reservation"];
    reservation["until"] = (reservation["until"].as_u64().unwrap() + 3_600_000_000).into();
    server.kubectl(&["annotate", "--overwrite", "lease", "x", &format!("leasehold/state={state}")]);
    state["reservation"]["claim"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs kubernetes"]
fn reservation_of_a_dead_writer_is_named_but_is_no_holder() {
    let server = ApiServer::start();
    let env = TestEnv::with_store(server.url());
    let reader = env.hold(&["--shared", "x"]);
    let claim = leave_reservation(&server, &env);
    let reservation = format!("a waiter's reservation (claim {claim})");

    let shown = text(&env.exits(0, ["show", "x"]).stdout).to_owned();
    assert!(shown.contains("state       held\n") && shown.contains(&reservation), "{shown}");
    let errors = env.expect("$L run -n --shared x -- true || echo busy", 0, "busy\n");
    assert!(errors.contains(&format!("(1 reader), with {reservation}")), "{errors}");

    reader.terminate();
    let errors = env.expect("$L run -n x -- true || echo busy", 0, "busy\n");
    assert!(errors.contains(&format!("x is held by {reservation}")), "{errors}");
    let shown = text(&env.exits(0, ["show", "x"]).stdout).to_owned();
    assert!(shown.contains("state       reserved\n") && shown.contains(&reservation), "{shown}");

    let shown = env.show();
    assert_eq!(json!([shown["held"], shown["holder"], shown["waiters"]]), json!([false, null, null]));
    assert_eq!(shown["queue"][0]["claim"], claim);
    env.expect("$L ls --json", 0, "");
    env.exits(0, ["wait", "--free", "x"]);
}

#[test]
#[ignore = "needs kubernetes, extra-time"]
fn distant_writer_behind_looping_readers_is_busy_at_its_limit() {
    let server = ApiServer::start();
    let near = TestEnv::with_store(server.url());
    let reader = near.hold(&["--shared", "x"]);
    let read = async || -> () {
        let lock = leasehold::connect(&server.url()).await.unwrap().rw_lock("x");
        loop {
            let guard = lock.read().await.unwrap();
            clock::sleep(Duration::from_millis(10)).await;
            guard.unlock().await.unwrap();
        }
    };
    let relay = Relay::start(server.port(), Duration::from_millis(100));
    let url = server.url().replace(&server.address(), &format!("127.0.0.1:{}", relay.port()));
    // The wait must be longer than the timeout, after which a transaction gives up.
    let distant = TestEnv::with_store(url.replace("timeout=30s", "timeout=5s"));
    let (sender, ended) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(distant.run(["run", "-w", "8s", "x", "--", "true"])));
    let output = pollster::block_on(async {
        tokio::select! {
            output = ended => output.unwrap(),
            _ = async { tokio::join!(read(), read(), read()) } => unreachable!("the readers never stop"),
        }
    });
    let errors = text(&output.stderr);
    assert!(errors.contains("gave up after 8s"), "{output:?}");
    reader.terminate();
}

#[test]
#[ignore = "needs kubernetes, extra-time"]
fn hanging_webhook_is_named_and_neither_invents_a_holder_nor_prolongs_the_wait() {
    let server = ApiServer::start();
    // The API server opens a connection for each write, and waits for a handshake that never comes.
    let webhook = TcpListener::bind("127.0.0.1:0").unwrap();
    webhook.set_nonblocking(true).unwrap();
    let writes = || webhook.incoming().map_while(Result::ok).count();
    let hook = json!({
        "name": "policy.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "failurePolicy": "Ignore", "clientConfig": { "url": format!("https://{}/", webhook.local_addr().unwrap()) },
        "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": "default" } },
        "rules": [{ "apiGroups": ["coordination.k8s.io"], "apiVersions": ["*"], "resources": ["*"], "operations": ["*"] }],
    });
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": { "name": "policy" }, "webhooks": [hook],
    });
    server.apply(&configuration.to_string());
    let lease =
        json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": { "name": "trial" } });
    eventually("the webhook applies", || {
        let path = "/apis/coordination.k8s.io/v1/namespaces/default/leases?dryRun=All&timeout=1s";
        let _ = server.try_kubectl(&["create", "--raw", path, "-f", "-"], &lease.to_string());
        writes() > 0
    });

    let env = TestEnv::with_store(server.url().replace("timeout=30s", "timeout=3s"));
    // The first wait ends during the first three writes, which are one attempt, and the second one after them.
    for (limit, most_writes) in [("4s", 5), ("13s", usize::MAX)] {
        let output = env.exits(125, ["run", "-w", limit, "x", "--", "true"]);
        let errors = text(&output.stderr);
        assert!(errors.contains("admission webhook") && !errors.contains("held by"), "{errors}");
        assert!(writes() <= most_writes, "{errors}");
    }
}
