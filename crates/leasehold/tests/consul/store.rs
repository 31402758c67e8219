//! The `Store` methods against real Consul agents: requests sent, state left behind, and rejected input.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::admin::{Query, Severity};
use leasehold::clock;
use leasehold::store::{Acquired, Claim, Grant, Held, Name, Renewal, Store, Woken};
use leasehold::stores::consul::ConsulStore;
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{ErrorKind, NoneIfBusy, Released, Status};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::proxy::{Command, Fault, Proxy};

use crate::common::{begin_and_drop, open_store, store_at, store_for_load, until};
use crate::support::store_calls::{busy, granted, hold, queued, release, renew, view};

const TTL: Duration = Duration::from_secs(30);
/// The timeout for quick operations, generous enough for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;

fn claim(name: impl AsRef<[u8]>) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL)
}

/// A store without lock-delay that connects through a proxy.
async fn proxied(agent: &ConsulAgent) -> (Proxy, Arc<ConsulStore>) {
    agent.register_session_node();
    let proxy = Proxy::start_http(agent.port());
    let store = store_at(proxy.port()).await;
    proxy.forget();
    (proxy, store)
}

async fn setup() -> (ConsulAgent, Arc<ConsulStore>) {
    let agent = ConsulAgent::start();
    let store = store_at(agent.port()).await;
    (agent, store)
}

/// Waits and retries until the claim is granted.
async fn acquire_waiting(store: &ConsulStore, claim: &Claim) -> Grant {
    let deadline = clock::now().plus(WAIT_TIMEOUT);
    loop {
        match store.acquire(claim).await.unwrap() {
            Acquired::Granted(grant) => return grant,
            Acquired::Queued(ticket) => {
                let woken = clock::timeout_at(deadline, store.wait_for_grant(&ticket)).await;
                assert!(matches!(woken, Some(Woken::Look)), "{woken:?}");
            }
            Acquired::Busy(holder) => panic!("expected to be queued: {holder}"),
        }
    }
}

fn locks(command: &Command) -> bool {
    command.contains("\"lock\"") && command.contains("/.lock")
}

fn releases(command: &Command) -> bool {
    command.contains("\"delete\"")
}

fn waits(command: &Command) -> bool {
    command.contains("index=")
}

/// The JSON of a lock's key, or an empty string if the key does not exist.
fn key(agent: &ConsulAgent, name: &str) -> String {
    agent.call("GET", &format!("/v1/kv/app/{name}/.lock"), "").body
}

fn is_waiting<F: Future + Unpin>(wait: &mut F) -> bool {
    Pin::new(wait).poll(&mut Context::from_waker(Waker::noop())).is_pending()
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_and_unlock_reuse_one_session_and_one_connection() {
    let agent = ConsulAgent::start();
    let (proxy, store) = proxied(&agent).await;
    let first = hold(&store, &claim("a")).await;
    release(&store, &first).await;
    assert_eq!(proxy.commands().len(), 3, "the first lock creates a session: {:?}", proxy.commands());
    proxy.forget();
    let mut last = first.token;
    for name in ["a", "b", "a"] {
        let held = hold(&store, &claim(name)).await;
        assert!(held.token > last);
        last = held.token;
        release(&store, &held).await;
    }
    let sent = proxy.commands();
    assert_eq!((sent.len(), proxy.count(locks), proxy.count(releases)), (6, 3, 3), "{sent:?}");
    assert_eq!(agent.sessions(), 1, "the session is reused");
    assert_eq!(proxy.accepted(), 1, "the connection is reused");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_uses_the_consul_lock_key_and_deletes_it_on_release() {
    let (agent, store) = setup().await;
    let held = hold(&store, &claim("a/b")).await;
    let entry = key(&agent, "a/b");
    assert!(entry.replace(' ', "").contains(&format!("\"Flags\":{LOCK_FLAGS}")), "{entry}");
    let token = held.token.unwrap();
    assert!(entry.replace(' ', "").contains(&format!("\"ModifyIndex\":{token}")), "{token}: {entry}");
    assert!(agent.session_of("app/a/b/.lock").is_some());
    // A failing health check would invalidate the session while the holder still trusts its lease.
    let session = agent.ask("GET", "/v1/session/list", "");
    assert!(session.contains("leasehold") && !session.contains("serfHealth"), "{session}");
    release(&store, &held).await;
    assert_eq!(key(&agent, "a/b"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn consul_lock_key_is_free_without_a_session_and_busy_with_one() {
    let (agent, store) = setup().await;
    agent.ask("PUT", &format!("/v1/kv/app/a/.lock?flags={LOCK_FLAGS}"), "left");
    let before = view(&store, &Name::new("a").unwrap()).await;
    assert!(before.holder.is_none());
    let held = hold(&store, &claim("a")).await;
    assert!(held.token > before.last_token);
    let session: String = agent.ask("PUT", "/v1/session/create", "{\"Name\": \"theirs\"}");
    let session = session.split('"').nth(3).unwrap();
    agent.ask("PUT", &format!("/v1/kv/app/b/.lock?flags={LOCK_FLAGS}&acquire={session}"), "");
    let holder = busy(&store, &claim("b")).await;
    assert!(holder.foreign.as_ref().is_some_and(|text| text.contains("consul lock")), "{holder}");
    assert_eq!((holder.id, holder.token), (None, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn key_with_foreign_flags_is_rejected_and_left_unchanged() {
    let (agent, store) = setup().await;
    for (name, flags, kind) in
        [("a", 0xe0f6_9a2b_aa41_4de0_u64, "semaphore"), ("b", 7, "0x7"), ("c", 0, "0x0")]
    {
        agent.ask("PUT", &format!("/v1/kv/app/{name}/.lock?flags={flags}"), "theirs");
        let before = key(&agent, name);
        for queue in [false, true] {
            let error = store.acquire(&claim(name).with_queue(queue)).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Rejected);
            let text = error.to_string();
            assert!(text.contains(kind) && text.contains(&format!("app/{name}/.lock")), "{text}");
        }
        assert_eq!(key(&agent, name), before);
    }
    assert_eq!(store.remembered().0, 0, "rejected claims leave no state");
}

#[tokio::test(flavor = "multi_thread")]
async fn longer_lease_moves_to_another_session_and_keeps_its_token() {
    let (agent, store) = setup().await;
    let held = hold(&store, &claim("a")).await;
    let before = agent.session_of("app/a/.lock").unwrap();
    let mut longer = held.clone();
    longer.extend = Some(TTL * 4);
    let Renewal::Renewed(left) = renew(&store, &longer).await else { panic!("the lock should be held") };
    assert!(left > TTL * 3 && left <= TTL * 4, "{left:?}");
    assert_ne!(agent.session_of("app/a/.lock").unwrap(), before);
    let seen = view(&store, &held.name).await;
    assert_eq!((seen.holder.unwrap().token, seen.last_token), (held.token, held.token));
    // A second store stands in for another process.
    let other = store_at(agent.port()).await;
    assert_eq!(busy(&other, &claim("a")).await.token, held.token);
    assert!(matches!(renew(&other, &held).await, Renewal::Renewed(_)));
    release(&other, &held).await;
    assert_eq!(renew(&store, &held).await, Renewal::Lost);
    assert!(hold(&store, &claim("a")).await.token > held.token);
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_retried_after_a_lost_reply_returns_the_same_grant() {
    let agent = ConsulAgent::start();
    let (proxy, store) = proxied(&agent).await;
    let mine = claim("a");
    let cut = proxy.inject(Fault::CutBeforeReply, locks);
    assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
    assert!(cut.happened());
    let before = key(&agent, "a");
    proxy.forget();
    let grant = granted(&store, &mine).await;
    let reads = proxy.count(|command| command.contains("\"get\""));
    assert_eq!((proxy.count(locks), reads), (1, 1), "expected one failed lock request and one read");
    assert_eq!(key(&agent, "a"), before, "a second lock request would have changed the token");
    assert!(before.replace(' ', "").contains(&format!("\"ModifyIndex\":{}", grant.token)));
    let mut suspect = Held::new(&mine, &grant);
    suspect.suspect = true;
    release(&store, &suspect).await;
    assert_eq!((agent.sessions(), store.remembered()), (0, (0, 0, 0)), "a suspect session is destroyed");
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_arriving_after_its_release_creates_nothing() {
    let agent = ConsulAgent::start();
    let (proxy, store) = proxied(&agent).await;
    let mine = claim("a");
    let late = proxy.inject(Fault::HoldRequest, locks);
    begin_and_drop(store.acquire(&mine), &late).await;
    assert_eq!(store.release(&Held::unanswered(&mine)).await.unwrap(), Released::NotHeld);
    assert_eq!(agent.sessions(), 0, "the session must be destroyed to block late requests");
    late.release();
    late.wait();
    until("the late request", || proxy.count(locks) == 1).await;
    let next = hold(&store, &claim("a")).await;
    release(&store, &next).await;
    assert_eq!(key(&agent, "a"), "");
    assert!(store.acquire(&mine).await.is_err(), "a withdrawn claim must stay withdrawn");
}

#[tokio::test(flavor = "multi_thread")]
async fn session_is_not_reused_after_a_lost_release_reply() {
    let agent = ConsulAgent::start();
    let (proxy, store) = proxied(&agent).await;
    let held = hold(&store, &claim("a")).await;
    let session = agent.session_of("app/a/.lock").unwrap();
    let cut = proxy.inject(Fault::CutBeforeReply, releases);
    assert_eq!(store.release(&held).await.unwrap_err().kind(), ErrorKind::Unknown);
    assert!(cut.happened());
    assert_eq!(store.release(&held).await.unwrap(), Released::NotHeld);
    let next = hold(&store, &claim("a")).await;
    assert_ne!(
        agent.session_of("app/a/.lock").unwrap(),
        session,
        "a late release could free the next holder"
    );
    assert!(matches!(renew(&store, &next).await, Renewal::Renewed(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn renewing_a_thousand_locks_takes_sixteen_requests() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = store_for_load(proxy.port()).await;
    // A long TTL, so that no session is due for renewal during the test.
    let claims: Vec<_> = (0..1_000)
        .map(|n| {
            Claim::new(Name::new(format!("n{n}")).unwrap(), clock::claim_id(), Duration::from_secs(3600))
        })
        .collect();
    let held = join_all(claims.iter().map(|claim| hold(&store, claim))).await;
    proxy.forget();
    let replies = store.renew(&held).await;
    assert!(replies.iter().all(|reply| matches!(reply, Ok(Renewal::Renewed(_)))));
    assert_eq!((proxy.commands().len(), replies.len()), (16, 1_000));
    agent.ask("DELETE", "/v1/kv/app/n7/.lock", "");
    let replies = store.renew(&held).await;
    let lost: Vec<_> = (0..1_000).filter(|at| matches!(replies[*at], Ok(Renewal::Lost))).collect();
    assert_eq!(lost, [7]);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_is_renewed_after_a_third_of_its_ttl() {
    let agent = ConsulAgent::builder().session_ttl_min(Duration::from_secs(1)).start();
    let (proxy, store) = proxied(&agent).await;
    let renewals = |proxy: &Proxy| proxy.count(|command| command.contains("/session/renew/"));
    let mine = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(6));
    let held = hold(&store, &mine).await;
    assert!(matches!(renew(&store, &held).await, Renewal::Renewed(_)));
    assert_eq!(renewals(&proxy), 0);
    clock::sleep(Duration::from_secs(2)).await;
    let Renewal::Renewed(left) = renew(&store, &held).await else { panic!("the lock should be held") };
    assert!(left > Duration::from_secs(4), "{left:?}");
    assert_eq!(renewals(&proxy), 1);
    let mut confirm = held;
    confirm.extend = None;
    assert!(matches!(renew(&store, &confirm).await, Renewal::Renewed(_)));
    assert_eq!(renewals(&proxy), 1, "confirming must not renew the session");
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_detects_a_destroyed_session_or_deleted_key() {
    let (agent, store) = setup().await;
    for (by_session, is_taken) in [(true, false), (true, true), (false, false), (false, true)] {
        let held = hold(&store, &claim("a")).await;
        if by_session {
            agent.destroy_session(&agent.session_of("app/a/.lock").unwrap());
        } else {
            agent.ask("DELETE", "/v1/kv/app/a/.lock", "");
        }
        let (other, next) = (claim("a"), claim("a"));
        if is_taken {
            let other = hold(&store, &other).await;
            assert_eq!(renew(&store, &held).await, Renewal::Lost);
            release(&store, &other).await;
        } else {
            assert_eq!(renew(&store, &held).await, Renewal::Lost);
        }
        let next = hold(&store, &next).await;
        assert_eq!(renew(&store, &held).await, Renewal::Lost);
        assert_eq!(store.release(&held).await.unwrap(), Released::HeldByOther);
        release(&store, &next).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_in_one_process_share_a_query_and_try_one_at_a_time() {
    let agent = ConsulAgent::start();
    let holder = store_at(agent.port()).await;
    let held = hold(&holder, &claim("a")).await;
    let (proxy, store) = proxied(&agent).await;
    let claims: Vec<_> = (0..20).map(|_| claim("a").with_queue(true)).collect();
    let mut tickets = Vec::new();
    for claim in &claims {
        tickets.push(queued(&store, claim).await);
    }
    assert!(tickets.iter().all(|ticket| !ticket.is_queued() && ticket.ahead().is_none()));
    proxy.forget();
    let waiters: Vec<_> = claims
        .iter()
        .zip(tickets)
        .map(|(claim, ticket)| {
            let (store, claim) = (store.clone(), claim.clone());
            tokio::spawn(async move {
                let _ = store.wait_for_grant(&ticket).await;
                let grant = acquire_waiting(&store, &claim).await;
                release(&store, &Held::new(&claim, &grant)).await;
                grant.token
            })
        })
        .collect();
    until("the query", || proxy.count(waits) > 0).await;
    assert_eq!((proxy.count(waits), proxy.count(locks)), (1, 0), "the waiters share one query");
    release(&holder, &held).await;
    let mut tokens = Vec::new();
    for waiter in waiters {
        tokens.push(waiter.await.unwrap());
    }
    let in_order = tokens.clone();
    tokens.sort_unstable();
    assert_eq!(in_order, tokens, "within a process, first come, first served");
    assert!(proxy.count(locks) <= 40, "{} requests for twenty turns", proxy.count(locks));
    until("the waiters to be removed", || store.remembered().1 == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_waiter_passes_its_turn_to_the_next() {
    let (_agent, store) = setup().await;
    let held = hold(&store, &claim("a")).await;
    let (first, second) = (claim("a").with_queue(true), claim("a").with_queue(true));
    let tickets = [queued(&store, &first).await, queued(&store, &second).await];
    let (mut waiting, mut next) = (store.wait_for_grant(&tickets[0]), store.wait_for_grant(&tickets[1]));
    assert!(is_waiting(&mut waiting) && is_waiting(&mut next));
    release(&store, &held).await;
    // The first waiter is woken but never retries.
    let _ = waiting.await;
    assert!(is_waiting(&mut next), "both waiters were woken");
    assert_eq!(store.release(&Held::queued(&first, 0)).await.unwrap(), Released::NotHeld);
    assert!(clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), next).await.is_some());
    assert!(Some(granted(&store, &second).await.token) > held.token);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_sleeps_through_the_lock_delay() {
    let agent = ConsulAgent::start();
    let delay = Duration::from_secs(3);
    let proxy = Proxy::start_http(agent.port());
    let store = open_store(&format!("consul://127.0.0.1:{}/app?lock_delay=3s", proxy.port())).await.unwrap();
    let held = hold(&store, &claim("a")).await;
    let waiter = claim("a").with_queue(true);
    let waiting = tokio::spawn({
        let (store, waiter) = (store.clone(), waiter.clone());
        async move { acquire_waiting(&store, &waiter).await }
    });
    until("the query", || proxy.count(waits) > 0).await;
    proxy.forget();
    let lost = clock::now();
    agent.destroy_session(&agent.session_of("app/a/.lock").unwrap());
    let holder = busy(&store, &claim("a")).await;
    assert!(holder.foreign.is_some_and(|text| text.contains("lock-delay")));
    let grant = waiting.await.unwrap();
    assert!(clock::now().since(lost) >= delay, "granted during the lock-delay");
    assert!(Some(grant.token) > held.token);
    let tries = proxy.count(locks);
    assert!((3..=5).contains(&tries), "{tries} lock requests, including the test's own");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_claims_are_rejected_without_a_request() {
    let agent = ConsulAgent::start();
    let (proxy, store) = proxied(&agent).await;
    for ttl in [Duration::from_secs(9), Duration::from_secs(24 * 3600 + 1)] {
        let error =
            store.acquire(&Claim::new(Name::new("a").unwrap(), clock::claim_id(), ttl)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("10s"), "{error}");
    }
    let error = store.acquire(&claim("a").with_tokens(2)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    let error = store.acquire(&claim("a").with_record("x".repeat(5000).into())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(proxy.commands().is_empty(), "{:?}", proxy.commands());
    let guarantees = store.guarantees();
    assert!(!guarantees.fifo && !guarantees.takes_ballots);
    assert!(guarantees.free_after(TTL) >= TTL * 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn quorum_and_resizing_ring_reject_consul_nodes() {
    let (_agent, store) = setup().await;
    let consul: Arc<dyn Store> = store;
    let memory = || Arc::new(MemoryStore::new()) as Arc<dyn Store>;
    let nodes = vec![
        NodeSource::over("consul", consul.clone()),
        NodeSource::over("memory:1", memory()),
        NodeSource::over("memory:2", memory()),
    ];
    let refused = QuorumStore::connect(nodes, tokio::runtime::Handle::current()).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Unsupported, "{refused}");
    let changing = RingStore::new(vec![Node::new(consul.clone()), Node::new(memory()).adding()]);
    let refused = changing.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Unsupported, "{refused}");
    let ring = RingStore::new(vec![Node::new(consul), Node::new(memory())]).unwrap();
    assert!(!ring.guarantees().takes_ballots);
}

#[tokio::test(flavor = "multi_thread")]
async fn error_and_doctor_name_the_missing_permission_but_not_the_token() {
    let agent = ConsulAgent::builder().acl().start();
    let write = "key_prefix \"app/\" { policy = \"write\" }";
    let read = "key_prefix \"app/\" { policy = \"read\" }";
    let session = "session_prefix \"\" { policy = \"write\" }";
    let token = |name: &str, rules: &str| agent.token(name, rules);
    let at = |token: &str| format!("consul://:{token}@127.0.0.1:{}/app?lock_delay=0s", agent.port());
    for (name, rules, missing) in [
        ("no-session", write.to_owned(), "session write"),
        ("no-write", format!("{read} {session}"), "key write"),
    ] {
        let token = token(name, &rules);
        let store = open_store(&at(&token)).await.unwrap();
        let error = store.acquire(&claim("a")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        assert!(error.to_string().contains(missing), "{error}");
        let findings = store.diagnose().await;
        let finding = findings.iter().find(|finding| finding.check == missing).unwrap();
        assert_eq!(finding.severity, Severity::Failure);
        assert!(!format!("{error:?} {store:?} {findings:?}").contains(&token));
    }
    let unknown = "00000000-1111-2222-3333-444444444444";
    let error = match open_store(&at(unknown)).await {
        Ok(store) => store.acquire(&claim("a")).await.unwrap_err(),
        Err(error) => error,
    };
    assert_eq!(error.kind(), ErrorKind::Rejected);
    assert!(!format!("{error} {error:?}").contains(unknown));
    let enough = token("enough", &format!("{write} {session}"));
    let store = open_store(&at(&enough)).await.unwrap();
    let held = hold(&store, &claim("a")).await;
    assert!(matches!(renew(&store, &held).await, Renewal::Renewed(_)));
    assert_eq!(store.inspect(&everything()).await.unwrap().items.len(), 1);
    release(&store, &held).await;
    let failures = store.diagnose().await.into_iter().filter(|one| one.severity == Severity::Failure);
    assert_eq!(failures.map(|one| one.found).collect::<Vec<_>>(), Vec::<String>::new());
}

fn everything() -> Query {
    Query::Prefix { prefix: Vec::new(), after: None, limit: 100 }
}

#[tokio::test(flavor = "multi_thread")]
async fn paged_listing_shows_each_lock_once_and_skips_foreign_keys() {
    let (agent, store) = setup().await;
    let names: [&[u8]; 7] = [b"a", b"a/", b"a/b", b"a//b", b"b\xff", b"b%", b"c d"];
    for name in names {
        let _ = hold(&store, &claim(name)).await;
    }
    for foreign in ["app/.lock", "app/plain", "app/x/.lock", "apple/a/.lock", "app/%61/.lock"] {
        agent.ask("PUT", &format!("/v1/kv/{}", foreign.replace('%', "%25")), "");
    }
    let (mut seen, mut after) = (Vec::new(), None);
    loop {
        let page = store.inspect(&Query::Prefix { prefix: Vec::new(), after, limit: 3 }).await.unwrap();
        assert!(page.items.len() <= 3);
        seen.extend(page.items.iter().map(|view| view.name.as_bytes().to_vec()));
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    let mut sorted = names.map(<[u8]>::to_vec).to_vec();
    sorted.sort();
    assert_eq!(seen, sorted);
    let below =
        store.inspect(&Query::Prefix { prefix: b"a/".to_vec(), after: None, limit: 9 }).await.unwrap();
    assert_eq!(below.items.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_agent_is_unavailable() {
    let agent = ConsulAgent::start();
    let (proxy, store) = proxied(&agent).await;
    let held = hold(&store, &claim("a")).await;
    proxy.refuse(true);
    proxy.cut_all();
    let error = store.acquire(&claim("b")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let reply = store.renew(std::slice::from_ref(&held)).await.remove(0).unwrap_err();
    assert!(reply.is_transient());
    proxy.refuse(false);
    assert!(matches!(renew(&store, &held).await, Renewal::Renewed(_)));
    release(&store, &held).await;
    drop(proxy);
    let nobody =
        open_store(&format!("consul://127.0.0.1:{}", Proxy::start_http(1).port())).await.unwrap_err();
    assert_eq!(nobody.kind(), ErrorKind::Unavailable, "{nobody}");
}

#[tokio::test(flavor = "multi_thread")]
async fn contending_clients_never_overlap_and_all_finish() {
    let agent = ConsulAgent::start();
    let url = format!("{}/app?lock_delay=0s", agent.url());
    let (inside, last) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU64::new(0)));
    let contenders = (0..6).map(|_| {
        let (url, inside, last) = (url.clone(), inside.clone(), last.clone());
        tokio::spawn(async move {
            let locks = leasehold::connect(&url).await.unwrap();
            for _ in 0..20 {
                let guard = locks.mutex("a").lock().await.unwrap();
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two holders at once");
                let token = guard.fencing_token().get();
                assert!(last.swap(token, Ordering::SeqCst) < token, "tokens grow");
                inside.fetch_sub(1, Ordering::SeqCst);
                guard.unlock().await.unwrap();
            }
        })
    });
    for contender in contenders.collect::<Vec<_>>() {
        contender.await.unwrap();
    }
    assert_eq!(key(&agent, "a"), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_is_renewed_until_its_session_is_destroyed() {
    let agent = ConsulAgent::builder().session_ttl_min(Duration::from_secs(1)).start();
    let url = format!("{}/app?lock_delay=0s", agent.url());
    let (locks, others) = (leasehold::connect(&url).await.unwrap(), leasehold::connect(&url).await.unwrap());
    let ttl = Duration::from_secs(6);
    let guard = locks.mutex("a").ttl(ttl).lock().await.unwrap();
    let before = agent.sessions();
    for _ in 0..20 {
        assert!(others.mutex("a").ttl(ttl).try_lock().await.none_if_busy().unwrap().is_none());
    }
    assert_eq!(agent.sessions(), before + 1, "all attempts share one session");
    // Consul keeps an unrenewed session for up to twice its TTL, so wait longer than that.
    clock::sleep(ttl * 2 + Duration::from_secs(2)).await;
    assert_eq!(guard.status(), Status::Held);
    agent.destroy_session(&agent.session_of("app/a/.lock").unwrap());
    assert!(clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), guard.lost()).await.is_some());
    let next = others.mutex("a").ttl(ttl).lock().await.unwrap();
    assert!(next.fencing_token() > guard.fencing_token());
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_that_keeps_losing_the_race_returns_busy() {
    let agent = ConsulAgent::start();
    let direct = store_at(agent.port()).await;
    let proxy = Proxy::start_http(agent.port());
    let url = format!("consul://127.0.0.1:{}/app?lock_delay=0s&timeout=1m", proxy.port());
    let store = open_store(&url).await.unwrap();
    let mut held = hold(&direct, &claim("a")).await;
    let is_read = |command: &Command| command.contains("\"get\"");
    let mut read = proxy.inject(Fault::HoldRequest, is_read);
    let long = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(600));
    let contender = tokio::spawn(async move { store.acquire(&long).await });
    loop {
        until("the read request", || read.happened()).await;
        release(&direct, &held).await;
        let trying = proxy.inject(Fault::HoldRequest, locks);
        read.release();
        until("the next try", || trying.happened() || contender.is_finished()).await;
        if contender.is_finished() {
            break;
        }
        held = hold(&direct, &claim("a")).await;
        read = proxy.inject(Fault::HoldRequest, is_read);
        trying.release();
    }
    let reply = contender.await.unwrap();
    assert!(matches!(&reply, Ok(Acquired::Busy(holder)) if holder.id.is_none()), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn late_release_does_not_free_the_next_holder() {
    let agent = ConsulAgent::start();
    let (proxy, store) = proxied(&agent).await;
    let held = hold(&store, &claim("a")).await;
    let late = proxy.inject(Fault::HoldRequest, releases);
    begin_and_drop(store.release(&held), &late).await;
    release(&store, &held).await;
    // The session is reused, so only the modify index distinguishes the two holders.
    let next = hold(&store, &claim("a")).await;
    assert_eq!(agent.sessions(), 1);
    late.release();
    assert!(matches!(renew(&store, &next).await, Renewal::Renewed(_)), "freed by the late release");
    release(&store, &next).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn session_used_by_two_processes_is_not_reused() {
    let (agent, first) = setup().await;
    let second = store_at(agent.port()).await;
    for (releaser, other) in [(&second, &first), (&first, &second)] {
        let held = hold(&first, &claim("a")).await;
        assert!(matches!(renew(&second, &held).await, Renewal::Renewed(_)), "handed over");
        release(releaser, &held).await;
        let next = hold(releaser, &claim("b")).await;
        assert_eq!(renew(other, &held).await, Renewal::Lost);
        assert_eq!(other.release(&held).await.unwrap(), Released::NotHeld);
        let contender = claim("b").with_queue(true);
        let taken = clock::timeout_at(clock::now().plus(TTL / 20), acquire_waiting(other, &contender));
        assert!(taken.await.is_none(), "the other lock was freed under its holder");
        release(releaser, &next).await;
    }
}
