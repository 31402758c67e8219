//! A single claim or release is sent immediately. Concurrent ones are batched into few commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::store::{Acquired, Claim, Held, Renewal, Store};
use leasehold::stores::redis::RedisStore;
use leasehold::{ErrorKind, Released};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::redis::{current_thread, store_on};
use crate::support::redis_server::{Server, calls, claim, cmd, fresh, hold, store};

#[test]
fn shutting_down_the_stores_runtime_fails_its_requests() {
    let server = Server::start(&[]);
    let runtime = current_thread();
    let store = store_on(&runtime, &server.url());
    let mine = claim("b");
    let mut acquiring = Box::pin(store.acquire(&mine));
    assert!(acquiring.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    drop(runtime);
    assert_eq!(block_on(acquiring).unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(block_on(store.acquire(&mine)).unwrap_err().kind(), ErrorKind::Unavailable);
}

#[test]
fn only_one_of_two_batched_releases_succeeds() {
    let (_server, store) = fresh();
    block_on(async {
        let mut held = Vec::new();
        for number in 0..40 {
            held.push(hold(&store, &claim(format!("n{number}"))).await);
        }
        // With this many in flight, most pairs land in the same command.
        let twice = held.iter().flat_map(|held| [store.release(held), store.release(held)]);
        let replies = join_all(twice).await;
        for pair in replies.chunks(2) {
            let mut pair = [pair[0].clone().unwrap(), pair[1].clone().unwrap()];
            pair.sort_by_key(|reply| *reply != Released::Released);
            assert_eq!(pair, [Released::Released, Released::NotHeld]);
        }
    });
}

#[test]
fn short_renewal_does_not_time_out_the_rest_of_its_batch() {
    let (server, store) = fresh();
    let mut raw = server.raw();
    block_on(async {
        let mut short = hold(&store, &claim("short")).await;
        let long = hold(&store, &claim("long")).await;
        short.extend = Some(Duration::from_millis(10));
        cmd::<()>(&mut raw, &[b"CLIENT", b"PAUSE", b"200"]);
        let replies = store.renew(&[short, long]).await;
        assert!(matches!(replies[1], Ok(Renewal::Renewed(_))), "{replies:?}");
    });
}

/// Builds 215 claims. With `distinct`, records and TTLs differ, which exposes any mix-up within a batch.
fn mixed_claims(distinct: bool, gone: Claim) -> Vec<Claim> {
    let twin = claim("twin");
    let mut claims: Vec<Claim> = (0..200).map(|number| claim(format!("n{number}"))).collect();
    if distinct {
        for (number, claim) in (1..).zip(&mut claims) {
            claim.record = format!("{{\"pid\":{number}}}").into();
            claim.ttl = Duration::from_secs(1_000 * number);
        }
    }
    claims.extend([claim("list"), claim("foreign"), gone, twin.clone(), twin]);
    // Ten claims for one name, of which exactly one may win.
    claims.extend((0..10).map(|_| claim("one")));
    claims
}

/// Submits all claims while the server is frozen, so that they are batched.
async fn submit_batched(
    server: &Server,
    store: &Arc<RedisStore>,
    claims: Vec<Claim>,
) -> Vec<(leasehold::Result<Acquired>, Claim)> {
    let begun = Arc::new(AtomicUsize::new(0));
    server.freeze(true);
    let tasks: Vec<_> = claims
        .into_iter()
        .map(|claim| {
            let (store, begun) = (store.clone(), begun.clone());
            tokio::spawn(async move {
                begun.fetch_add(1, Ordering::Relaxed);
                (store.acquire(&claim).await, claim)
            })
        })
        .collect();
    while begun.load(Ordering::Relaxed) < tasks.len() {
        tokio::task::yield_now().await;
    }
    server.freeze(false);
    let mut outcomes = Vec::new();
    for task in tasks {
        outcomes.push(task.await.unwrap());
    }
    outcomes
}

#[test]
fn batched_claims_get_individual_results() {
    let (server, store) = fresh();
    let mut raw = server.raw();
    cmd::<i64>(&mut raw, &[b"RPUSH", b"list", b"x"]);
    cmd::<()>(&mut raw, &[b"SET", b"foreign", b"x"]);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for round in 0..3 {
        let before = calls(&mut raw, "evalsha");
        let outcomes = runtime.block_on(async {
            let gone = claim("gone");
            let _ = store.release(&Held::unanswered(&gone)).await.unwrap();
            submit_batched(&server, &store, mixed_claims(round > 0, gone)).await
        });
        assert!(calls(&mut raw, "evalsha") - before < 60, "the claims are batched");
        let (mut tokens, mut ones, mut held) = (Vec::new(), 0, Vec::new());
        for (outcome, claim) in outcomes {
            match (claim.name.as_bytes(), outcome) {
                (b"list", Err(error)) => assert!(error.to_string().contains("Redisson"), "{error}"),
                (b"gone", Err(error)) => assert!(error.to_string().contains("withdrawn"), "{error}"),
                (b"foreign", Ok(Acquired::Busy(holder))) => assert_eq!(holder.foreign.as_deref(), Some("x")),
                (b"one", Ok(Acquired::Busy(holder))) => assert!(holder.id.is_some_and(|id| id != claim.id)),
                (name, Ok(Acquired::Granted(grant))) => {
                    ones += u32::from(name == b"one");
                    if name == b"twin" {
                        tokens.push(grant.token);
                    }
                    let value: String = cmd(&mut raw, &[b"GET", name]);
                    assert!(value.ends_with(&format!(":{}:{}", grant.token, claim.record)), "{value}");
                    let left: u64 = cmd(&mut raw, &[b"PTTL", name]);
                    assert!(claim.ttl.as_secs() - left / 1_000 < 30, "{left} ms");
                    held.push(Held::new(&claim, &grant));
                }
                (name, other) => panic!("{}: {other:?}", String::from_utf8_lossy(name)),
            }
        }
        assert_eq!((ones, held.len(), tokens[0]), (1, 203, tokens[1]));
        let released = runtime.block_on(async {
            let tasks: Vec<_> = held
                .into_iter()
                .map(|held| {
                    let store = store.clone();
                    tokio::spawn(async move { store.release(&held).await.unwrap() })
                })
                .collect();
            let mut released = 0;
            for task in tasks {
                released += u32::from(task.await.unwrap() == Released::Released);
            }
            released
        });
        // The duplicate claim's second release finds the lock free.
        assert_eq!(released, 202, "round {round}");
    }
}

#[test]
fn rejected_batch_fails_only_the_offending_claim() {
    let server = Server::start(&[]);
    let mut raw = server.raw();
    cmd::<()>(&mut raw, &[b"ACL", b"SETUSER", b"u", b"on", b">p", b"~ok*", b"~leasehold:*", b"+@all"]);
    let store = block_on(store(&format!("redis://u:p@127.0.0.1:{}", server.port))).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let tasks: Vec<_> = (0..60)
            .map(|number| {
                let store = store.clone();
                let mine = claim(format!("{}{number}", if number == 40 { "other" } else { "ok" }));
                tokio::spawn(async move { (number, store.acquire(&mine).await) })
            })
            .collect();
        for task in tasks {
            let (number, outcome) = task.await.unwrap();
            assert_eq!(outcome.is_err(), number == 40, "{number}: {outcome:?}");
        }
    });
}

#[test]
fn batch_that_would_wait_takes_the_shortcut_for_its_free_locks() {
    let server = RedisServer::start();
    let digest = server.cli(&["SCRIPT", "LOAD", leasehold::stores::redis::acquire_script()]);
    let acquire = |[a, b]: [&str; 2], id: u8| {
        let options = r#"{"tokens":1,"wait":{"process":"p:2","window":"600000","attempt":"1"}}"#;
        let keys = format!("{a} {b} leasehold:{{{a}}}:fence:{a} leasehold:{{{b}}}:fence:{b}");
        let call = format!("EVALSHA {digest} 4 {keys} lh1:{id:031}a: lh1:{id:031}b: {{}} 600000 {options}");
        server.cli(&call.split(' ').collect::<Vec<_>>())
    };
    // The rules create the clock key, which the shortcut needs.
    acquire(["y", "z"], 0);
    let reply = acquire(["a", "b"], 1);
    assert!(reply.parse::<u64>().is_ok(), "only the shortcut answers with one token for all: {reply}");
    acquire(["b", "c"], 2);
    assert_eq!(server.cli(&["LLEN", "leasehold:{b}:queue:b"]), "1");
    assert_eq!(server.cli(&["EXISTS", "a", "b", "c"]), "3");
}
