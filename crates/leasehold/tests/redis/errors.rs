//! Errors and diagnostics of the Redis store: permissions, TLS, memory, roles, restarts and timeouts.

use std::sync::Arc;
use std::time::Duration;

use leasehold::admin::{Finding, Query, Severity};
use leasehold::clock;
use leasehold::store::{Acquired, Grant, Held, Renewal, Store, Woken};
use leasehold::stores::redis::{FENCED_SET, RedisConfig, RedisStore};
use leasehold::{Error, ErrorKind, NoneIfBusy};
use leasehold::{FencingToken, Released};
use pollster::block_on;

use crate::support::redis::{multi_thread, renew, store_on};
use crate::support::redis_server;
use crate::support::redis_server::{Server, claim, granted, hold, openssl, store};

const TTL: Duration = Duration::from_secs(30);

async fn assert_fails(store: &RedisStore, name: &str, kind: ErrorKind, part: &str) -> Error {
    let error = store.acquire(&claim(name)).await.unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(part), "{error}");
    error
}

fn cmd<T: redis::FromRedisValue>(raw: &mut redis::Connection, words: &str) -> T {
    let mut words = words.split(' ');
    let mut cmd = redis::cmd(words.next().unwrap());
    for word in words {
        cmd.arg(word);
    }
    cmd.query(raw).unwrap()
}

fn worst(findings: &[Finding]) -> Severity {
    findings.iter().map(|finding| finding.severity).max().unwrap()
}

fn found<'a>(findings: &'a [Finding], check: &str) -> &'a Finding {
    findings.iter().find(|finding| finding.check == check).unwrap()
}

#[test]
fn diagnosing_a_healthy_server_gives_no_warnings_and_leaves_no_keys() {
    let server = Server::start(&["--appendonly", "yes"]);
    block_on(async {
        let store = store(&server.url()).await.unwrap();
        let findings = store.diagnose().await;
        for check in [
            "reach",
            "login",
            "version",
            "role",
            "persistence",
            "eviction policy",
            "memory",
            "grace",
            "clock",
            "round trip",
            "rights",
        ] {
            found(&findings, check);
        }
        assert!(worst(&findings) <= Severity::Note, "{findings:#?}");
        let keys: Vec<String> = redis::cmd("KEYS").arg("*").query(&mut server.raw()).unwrap();
        assert_eq!(keys, [leasehold_chaos::default_grace::RECORD]);
    });
}

#[test]
fn dead_server_is_reported_as_unavailable() {
    let mut server = Server::start(&[]);
    block_on(async {
        let store = store(&server.url()).await.unwrap();
        let held = Held::new(&claim("a"), &granted(&store, &claim("a")).await);
        server.kill();
        // The first call may still be sent on the dead connection. Later calls are not.
        let first = store.acquire(&claim("b")).await.unwrap_err();
        assert!(first.is_transient(), "{first}");
        assert_fails(&store, "b", ErrorKind::Unavailable, "connect").await;
        assert_eq!(store.release(&held).await.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(store.renew(&[held]).await[0].clone().unwrap_err().kind(), ErrorKind::Unavailable);
        let findings = store.diagnose().await;
        assert_eq!(found(&findings, "reach").severity, Severity::Failure);
        let error =
            RedisStore::connect(RedisConfig::from_url(&server.url()).unwrap(), redis_server::runtime())
                .await
                .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
    });
}

#[test]
fn restart_from_an_old_snapshot_starts_a_new_session_with_larger_tokens() {
    let mut server = Server::start(&[]);
    block_on(async {
        let store = store(&server.url()).await.unwrap();
        let mut last = FencingToken::new(0);
        for round in 0..5 {
            let mine = claim("a");
            let grant = granted(&store, &mine).await;
            assert!(grant.token > last);
            last = grant.token;
            assert_eq!(store.release(&Held::new(&mine, &grant)).await.unwrap(), Released::Released);
            if round == 1 {
                cmd::<()>(&mut server.raw(), "SAVE");
            }
        }
        let held = claim("held");
        let grant = granted(&store, &held).await;
        server.restart(&[]);
        let again = loop {
            match store.acquire(&claim("a")).await {
                Ok(Acquired::Granted(grant)) => break grant,
                Ok(other) => panic!("{other:?}"),
                Err(error) => assert!(error.is_transient(), "{error}"),
            }
        };
        assert!(again.token > last);
        assert!(again.session > grant.session);
        let held = Held::new(&held, &grant);
        assert_eq!(renew(&*store, &held).await, Renewal::Lost);
        assert_eq!(store.release(&held).await.unwrap(), Released::NotHeld);
    });
}

#[test]
fn concurrent_calls_share_one_reconnect() {
    let server = Server::start(&[]);
    block_on(async {
        let store = store(&server.url()).await.unwrap();
        let mut raw = server.raw();
        let received = |raw: &mut redis::Connection| {
            let info: String = cmd(raw, "INFO stats");
            let line = info
                .lines()
                .find_map(|line| line.strip_prefix("total_connections_received:"))
                .unwrap()
                .to_owned();
            line.parse::<u64>().unwrap()
        };
        let before = received(&mut raw);
        cmd::<i64>(&mut raw, "CLIENT KILL TYPE normal SKIPME yes");
        let tokens: Vec<Grant> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..20)
                .map(|number| {
                    let store = &store;
                    scope.spawn(move || {
                        block_on(async {
                            let mine = claim(format!("n{number}"));
                            loop {
                                match store.acquire(&mine).await {
                                    Ok(Acquired::Granted(grant)) => return grant,
                                    Ok(other) => panic!("{other:?}"),
                                    Err(error) => assert!(error.is_transient(), "{error}"),
                                }
                            }
                        })
                    })
                })
                .collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(tokens.iter().all(|grant| grant.session == 2), "{tokens:?}");
        assert_eq!(received(&mut raw) - before, 1);
    });
}

/// Ends a little after a timeout of `limit` is due. It takes many steps, so that a stall delays it as well.
async fn outlast(limit: Duration) {
    clock::sleep(limit).await;
    for _ in 0..25 {
        clock::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn queued_requests_time_out_individually() {
    let server = Server::start(&[]);
    let timeout = Duration::from_secs(4);
    let url = format!("{}?timeout={}ms", server.url(), timeout.as_millis());
    let runtime = multi_thread(2);
    runtime.block_on(async {
        let store = store(&url).await.unwrap();
        granted(&store, &claim("first")).await;
        server.freeze(true);
        // Send more claims than can be in flight, spread over an eighth of the timeout. Every third has a shorter
        // timeout (a third of its TTL) than the claims queued before it.
        let mut waiting = Vec::new();
        for number in 0..100 {
            let (store, mut claim) = (store.clone(), claim(format!("crowd-{number}")));
            if number % 3 == 0 {
                claim.ttl = Duration::from_secs(3);
            }
            let limit = timeout.min(claim.ttl / 3);
            waiting.push(tokio::spawn(async move {
                let started = clock::now();
                let error = tokio::select! {
                    biased;
                    reply = store.acquire(&claim) => reply.unwrap_err(),
                    () = outlast(limit) => panic!("claim {number} did not time out after {limit:?}"),
                };
                (error, clock::now().since(started), limit)
            }));
            clock::sleep(timeout / 800).await;
        }
        let mut sent = 0;
        for one in waiting {
            let (error, took, limit) = one.await.unwrap();
            // On a slow machine the last claims follow the first timeout, and wait for a new connection.
            let was_sent = error.kind() == ErrorKind::Unknown;
            let expected =
                if was_sent { "timed out waiting for a reply" } else { "could not connect in time" };
            assert!(error.to_string().contains(expected), "{error}");
            assert!(took >= limit, "{took:?} instead of {limit:?}");
            sent += u32::from(was_sent);
        }
        assert!(sent > 12, "only {sent} claims were sent or queued");
        server.freeze(false);
    });
}

#[test]
fn silent_server_causes_a_timeout_and_a_reconnect() {
    let server = Server::start(&[]);
    block_on(async {
        let patient = store(&format!("{}?timeout=10m", server.url())).await.unwrap();
        let store = store(&format!("{}?timeout=2s", server.url())).await.unwrap();
        let mine = claim("a");
        server.freeze(true);
        let error = store.acquire(&mine).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
        let mut short = claim("b");
        short.ttl = Duration::from_millis(30);
        let deadline = clock::now().plus(leasehold_chaos::WAIT_TIMEOUT);
        let reply = clock::timeout_at(deadline, patient.acquire(&short)).await;
        assert!(reply.expect("a third of the TTL is 10 ms").unwrap_err().is_transient());
        // Eventually the connection is abandoned and no more requests are sent on it.
        let mut timeouts = 0;
        while store.acquire(&claim("c")).await.unwrap_err().kind() != ErrorKind::Unavailable {
            timeouts += 1;
            assert!(timeouts < 10, "the connection was never abandoned");
        }
        server.freeze(false);
        let released = loop {
            match store.release(&Held::unanswered(&mine)).await {
                Ok(released) => break released,
                Err(error) => assert!(error.is_transient(), "{error}"),
            }
        };
        // The server either ran the late claim before the release or will reject it.
        assert_ne!(released, Released::HeldByOther);
        assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Rejected);
        assert!(granted(&store, &claim("a")).await.session > 1);
    });
}

#[test]
fn store_reports_that_its_runtime_has_shut_down() {
    let server = Server::start(&[]);
    let runtime = multi_thread(1);
    let store = store_on(&runtime, &server.url());
    drop(runtime);
    block_on(async {
        assert!(store.acquire(&claim("a")).await.unwrap_err().is_transient());
        assert_fails(&store, "a", ErrorKind::Unavailable, "runtime").await;
    });
}

/// The ACL command recommended in docs/reference/stores/redis.md.
pub(crate) fn documented_acl() -> String {
    let page = include_str!("../../../../docs/reference/stores/redis.md");
    let line = page.lines().find(|line| line.starts_with("ACL SETUSER ")).expect("the page has the line");
    line.to_owned()
}

/// The commands needed for locking and waiting.
const PERMISSIONS: [&str; 27] = [
    "evalsha",
    "eval",
    "set",
    "mget",
    "exists",
    "time",
    "get",
    "del",
    "pttl",
    "pexpire",
    "type",
    "zadd",
    "zrangebyscore",
    "zrem",
    "setrange",
    "rpush",
    "lpush",
    "lpop",
    "llen",
    "lrange",
    "lrem",
    "hset",
    "hget",
    "hkeys",
    "publish",
    "subscribe",
    "unsubscribe",
];

/// Queues two claims: the first leaves the queue, and the second is handed the lock and releases it.
async fn exercise_queue(store: &RedisStore, held: &Held) {
    let joined = async || {
        let mut mine = claim("a");
        mine.queue = true;
        match store.acquire(&mine).await.unwrap() {
            Acquired::Queued(ticket) => (mine, ticket),
            other => panic!("not queued: {other:?}"),
        }
    };
    let (gone, ticket) = joined().await;
    let (mine, my_ticket) = joined().await;
    assert_eq!(my_ticket.ahead(), Some(1));
    let queued = Held::queued(&gone, ticket.session);
    assert_eq!(store.release(&queued).await.unwrap(), Released::HeldByOther);
    assert_eq!(store.release(held).await.unwrap(), Released::Released);
    let Woken::Granted { grant, .. } = store.wait_for_grant(&my_ticket).await else { panic!("no hand-off") };
    assert_eq!(store.release(&Held::new(&mine, &grant)).await.unwrap(), Released::Released);
}

#[test]
fn documented_permissions_are_sufficient_and_necessary() {
    let server = Server::start(&["--appendonly", "yes"]);
    let mut raw = server.raw();
    let line = documented_acl().replace(">PASSWORD", ">hunter2");
    cmd::<()>(&mut raw, &line);
    let name = line.split(' ').nth(2).unwrap().to_owned();
    let url = format!("redis://{name}:hunter2@127.0.0.1:{}?prefix=lock:", server.port);
    block_on(async {
        let store = store(&url).await.unwrap();
        let mine = claim("a");
        let held = hold(&store, &mine).await;
        assert_eq!(renew(&*store, &held).await, Renewal::Renewed(TTL));
        let all = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
        assert_eq!(store.inspect(&all).await.unwrap().items.len(), 1);
        exercise_queue(&store, &held).await;
        store.fence().set(b"lock:data", b"x", held.token.unwrap()).await.unwrap().unwrap();
        let findings = store.diagnose().await;
        assert!(worst(&findings) <= Severity::Note, "{findings:#?}");
        assert_eq!(found(&findings, "login").found, format!("user {name}"));

        // Channels come first, because revoking them closes the user's subscribed connections.
        cmd::<()>(&mut raw, &format!("ACL SETUSER {name} resetchannels"));
        let no_channels = self::store(&url).await.unwrap();
        assert!(
            no_channels.diagnose().await.iter().any(|finding| finding.found.contains("channels leasehold:*"))
        );
        assert!(!no_channels.guarantees().fifo, "a queue needs push messages");
        cmd::<()>(&mut raw, &format!("ACL SETUSER {name} &leasehold:*"));
        let store = self::store(&url).await.unwrap();
        for permission in PERMISSIONS {
            cmd::<()>(&mut raw, &format!("ACL SETUSER {name} -{permission}"));
            let findings = store.diagnose().await;
            let missing: Vec<_> = findings
                .iter()
                .filter(|finding| finding.check == "rights")
                .map(|finding| &finding.found)
                .collect();
            assert!(
                missing[0].to_lowercase().contains(&format!("missing permission: {permission}")),
                "{permission}: {missing:?}"
            );
            assert_eq!(found(&findings, "rights").severity, Severity::Failure);
            if matches!(permission, "evalsha" | "set" | "get" | "time") {
                let error = assert_fails(&store, "a", ErrorKind::Rejected, &name).await;
                assert!(error.to_string().contains("permission"), "{error}");
                assert!(!format!("{error:?}").contains("hunter2"));
            }
            cmd::<()>(&mut raw, &format!("ACL SETUSER {name} +{permission}"));
        }
        cmd::<()>(&mut raw, &format!("ACL SETUSER {name} resetkeys ~other:*"));
        assert_fails(&store, "a", ErrorKind::Rejected, &name).await;
        assert!(store.diagnose().await.iter().any(|finding| finding.found.contains("leasehold:*")));
    });
}

#[test]
fn wrong_login_is_rejected_without_revealing_the_password() {
    let server = Server::start(&["--requirepass", "right-secret"]);
    block_on(async {
        for (login, part) in [(":hunter2@", "login"), ("nobody:hunter2@", "nobody"), ("", "login")] {
            let url = format!("redis://{login}127.0.0.1:{}", server.port);
            let error = store(&url).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
            assert!(error.to_string().contains(part), "{error}");
            assert!(!format!("{error} {error:?} {error:#?}").contains("hunter2"), "{error:?}");
        }
        let good = store(&format!("redis://:right-secret@127.0.0.1:{}", server.port)).await.unwrap();
        granted(&good, &claim("a")).await;
        let shown = format!("{good:?} {good:#?} {} {:?}", good.location(), good.diagnose().await);
        assert!(!shown.contains("right-secret"), "{shown}");

        std::fs::write(server.path("pw"), "right-secret\n").unwrap();
        let by_file =
            format!("redis://127.0.0.1:{}?password_file={}", server.port, server.path("pw").display());
        granted(&store(&by_file).await.unwrap(), &claim("b")).await;
        std::fs::remove_file(server.path("pw")).unwrap();
        let error = store(&by_file).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("password_file"), "{error}");
    });
}

#[test]
fn tls_trusts_only_the_given_authority() {
    let folder = Arc::new(tempfile::tempdir().unwrap());
    let path = folder.path();
    let run = |command: &str| openssl(path, &command.split(' ').collect::<Vec<_>>());
    let request = "req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    for name in ["ca", "other"] {
        run(&format!("{request} -x509 -days 2 -keyout {name}.key -out {name}.crt -subj /CN=Authority"));
    }
    run(&format!("{request} -keyout server.key -out server.csr -subj /CN=localhost"));
    std::fs::write(path.join("names"), "subjectAltName=DNS:localhost,IP:127.0.0.1\n").unwrap();
    let authority = "-CA ca.crt -CAkey ca.key -CAcreateserial";
    run(&format!("x509 -req -in server.csr {authority} -days 2 -extfile names -out server.crt"));
    let port = leasehold_chaos::servers::free_port();
    let files = "--tls-cert-file server.crt --tls-key-file server.key --tls-ca-cert-file ca.crt";
    let options = format!("--tls-port {port} --tls-auth-clients no {files}");
    let server = Server::start_in(&folder, &options.split(' ').collect::<Vec<_>>());
    let url = |host: &str, ca: &str| format!("rediss://{host}:{port}?ca={}", path.join(ca).display());
    block_on(async {
        for host in ["127.0.0.1", "localhost"] {
            let store = store(&url(host, "ca.crt")).await.unwrap();
            granted(&store, &claim(host)).await;
        }
        let error = store(&url("127.0.0.1", "other.crt")).await.unwrap_err();
        assert!(error.to_string().to_lowercase().contains("certificate"), "{error}");
        let error = store(&format!("rediss://127.0.0.1:{port}")).await.unwrap_err();
        assert!(error.to_string().to_lowercase().contains("certificate"), "{error}");
        let error = store(&url("127.0.0.1", "none.crt")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("none.crt"), "{error}");
        std::fs::write(path.join("empty.crt"), "nothing").unwrap();
        assert!(store(&url("127.0.0.1", "empty.crt")).await.is_err());
        // This port does not speak TLS.
        assert!(
            store(&format!("rediss://127.0.0.1:{}?timeout=1s", server.port))
                .await
                .unwrap_err()
                .is_transient()
        );
    });
}

#[test]
fn unix_socket_and_database_number_are_supported() {
    let folder = Arc::new(tempfile::tempdir().unwrap());
    let socket = folder.path().join("s.sock");
    let server = Server::start_in(&folder, &["--unixsocket", socket.to_str().unwrap()]);
    block_on(async {
        let by_socket = store(&format!("redis+unix://{}?db=3", socket.display())).await.unwrap();
        let mine = claim("a");
        granted(&by_socket, &mine).await;
        assert!(by_socket.location().ends_with("s.sock?db=3"));
        let same = store(&format!("{}/3", server.url())).await.unwrap();
        assert!(matches!(same.acquire(&claim("a")).await.unwrap(), Acquired::Busy(_)));
        granted(&store(&server.url()).await.unwrap(), &claim("a")).await;
        let error = store(&format!("{}/99", server.url())).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        assert!(error.to_string().contains("database") || error.to_string().contains("DB"), "{error}");
    });
}

#[test]
fn server_without_hello_falls_back_to_resp2() {
    let server = Server::start(&["--appendonly", "yes", "--rename-command", "HELLO", ""]);
    block_on(async {
        let store = store(&server.url()).await.unwrap();
        let mine = claim("a");
        let held = hold(&store, &mine).await;
        assert_eq!(renew(&*store, &held).await, Renewal::Renewed(TTL));
        assert_eq!(store.inspect(&Query::One(mine.name.clone())).await.unwrap().items.len(), 1);
        assert_eq!(store.release(&held).await.unwrap(), Released::Released);
        assert!(worst(&store.diagnose().await) <= Severity::Note);
    });
}

#[test]
fn out_of_memory_rejects_acquire_but_allows_renew_and_release() {
    let server = Server::start(&[]);
    block_on(async {
        let store = store(&server.url()).await.unwrap();
        let mine = claim("a");
        let mut held = hold(&store, &mine).await;
        let mut raw = server.raw();
        cmd::<()>(&mut raw, "CONFIG SET maxmemory 1");
        assert_fails(&store, "b", ErrorKind::Rejected, "maxmemory").await;
        held.extend = Some(TTL * 2);
        assert_eq!(renew(&*store, &held).await, Renewal::Renewed(TTL * 2));
        held.suspect = true;
        assert_eq!(store.release(&held).await.unwrap(), Released::Released);
        assert_eq!(cmd::<i64>(&mut raw, "EXISTS a b"), 0);
        assert_eq!(found(&store.diagnose().await, "memory").severity, Severity::Failure);
        cmd::<()>(&mut raw, "CONFIG SET maxmemory 0");
        granted(&store, &claim("b")).await;
    });
}

#[test]
fn replica_rejects_locks_and_is_diagnosed() {
    let master = Server::start(&[]);
    let replica = Server::start(&["--replicaof", &format!("127.0.0.1 {}", master.port)]);
    block_on(async {
        let store = store(&replica.url()).await.unwrap();
        assert!(store.guarantees().lost_at_failover);
        assert_fails(&store, "a", ErrorKind::Unavailable, "replica").await;
        assert_eq!(found(&store.diagnose().await, "role").severity, Severity::Failure);
    });
}

#[test]
fn too_many_clients_gives_an_actionable_error() {
    let server = Server::start(&["--maxclients", "2"]);
    let _clients = [server.raw(), server.raw()];
    let error = block_on(store(&server.url())).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("maxclients"), "{error}");
}

#[test]
fn loading_or_busy_server_is_unavailable() {
    let folder = Arc::new(tempfile::tempdir().unwrap());
    {
        let server = Server::start_in(&folder, &["--enable-debug-command", "yes"]);
        let mut raw = server.raw();
        cmd::<()>(&mut raw, "DEBUG POPULATE 2000 k 100");
        cmd::<()>(&mut raw, "SAVE");
    }
    let slow = ["--key-load-delay", "20000", "--loading-process-events-interval-bytes", "1024"];
    let loading = Server::start_until("Loading RDB", &folder, &slow);
    block_on(async {
        let store = store(&loading.url()).await.unwrap();
        assert_fails(&store, "a", ErrorKind::Unavailable, "loading").await;
    });

    let busy = Server::start(&["--lua-time-limit", "5"]);
    block_on(async {
        let store = store(&busy.url()).await.unwrap();
        let mut raw = busy.raw();
        let mut other = busy.raw();
        let script = std::thread::spawn(move || {
            redis::cmd("EVAL").arg("while true do end").arg(0).query::<redis::Value>(&mut other).unwrap_err()
        });
        let error = loop {
            match store.acquire(&claim("a")).await {
                Ok(_) => {}
                Err(error) => break error,
            }
        };
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains("script"), "{error}");
        cmd::<()>(&mut raw, "SCRIPT KILL");
        script.join().unwrap();
        granted(&store, &claim("b")).await;
    });
}

#[test]
fn fenced_set_rejects_a_stale_holder() {
    let server = Server::start(&[]);
    block_on(async {
        let store = store(&server.url()).await.unwrap();
        let stale = granted(&store, &claim("a")).await.token;
        // The first holder loses the lock without noticing.
        cmd::<i64>(&mut server.raw(), "DEL a");
        let newer = granted(&store, &claim("a")).await.token;
        for key in [&b"data"[..], b"d{a}ta", b"d}a{ta"] {
            let fence = store.fence();
            fence.set(key, b"old", stale).await.unwrap().unwrap();
            fence.set(key, b"new", newer).await.unwrap().unwrap();
            fence.set_for(key, b"newer\0", newer, Duration::from_secs(60)).await.unwrap().unwrap();
            let error = fence.set(key, b"late", stale).await.unwrap().unwrap_err();
            assert_eq!((error.presented, error.newest), (stale, newer));
            let mut raw = server.raw();
            let kept: Vec<u8> = redis::cmd("GET").arg(key).query(&mut raw).unwrap();
            assert_eq!(kept, b"newer\0");
            let left: i64 = redis::cmd("PTTL").arg(key).query(&mut raw).unwrap();
            assert!(left > 0);
        }
        // Any client can run the script directly.
        let mut raw = server.raw();
        let mut run = |token: &str| {
            let mut call = redis::cmd("EVAL");
            call.arg(FENCED_SET).arg(2).arg("x").arg("x:token").arg(token).arg("value");
            call.query::<redis::Value>(&mut raw)
        };
        assert_eq!(run("9007199254740991").unwrap(), redis::Value::Int(1));
        assert_eq!(run("7").unwrap(), redis::Value::BulkString(b"9007199254740991".to_vec()));
        for wrong in ["", "x", "-1", "1.5", "nan", "inf", "9007199254740992"] {
            assert!(run(wrong).is_err(), "{wrong}");
        }
        cmd::<i64>(&mut server.raw(), "RPUSH list x");
        assert_eq!(store.fence().set(b"list", b"x", newer).await.unwrap_err().kind(), ErrorKind::Rejected);
    });
}

#[test]
fn waiters_poll_without_the_permission_to_publish() {
    let server = Server::start(&[]);
    let mut raw = server.raw();
    cmd::<()>(&mut raw, "ACL SETUSER mute on >pw ~* &* +@all -publish");
    let url = format!("redis://mute:pw@127.0.0.1:{}", server.port);
    block_on(async {
        let (one, other) = (leasehold::connect(&url).await.unwrap(), leasehold::connect(&url).await.unwrap());
        assert!(!one.guarantees().fifo);
        let held = one.mutex("a").lock().await.unwrap();
        let waiter = std::thread::spawn(move || {
            block_on(other.mutex("a").lock_for(Duration::from_secs(20))).none_if_busy()
        });
        assert!(one.diagnose().await.iter().any(|finding| finding.found.contains("PUBLISH")));
        held.unlock().await.unwrap();
        let guard = waiter.join().unwrap().unwrap().expect("the lock is free");
        guard.unlock().await.unwrap();
    });
}
