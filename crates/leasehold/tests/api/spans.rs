//! Spans and events: their names, fields and links, and the absence of secrets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use leasehold::observe::{ACQUIRE_SPAN, HOLD_SPAN, TARGET};
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::testing::World;
use leasehold::{Fairness, Locks, Mutex as Lock, NoneIfBusy};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::common::{isolate, memory, ms, until_true};
use crate::support::redis_server;

/// A recorded span or event.
#[derive(Clone, Debug, Default)]
struct Entry {
    name: String,
    level: Option<Level>,
    target: String,
    fields: BTreeMap<String, String>,
    follows: Vec<u64>,
    parent: Option<u64>,
    /// How often a value was added to the span.
    records: usize,
    handles: u32,
    closed: bool,
}

impl Visit for Entry {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        if field.name() == "message" {
            self.name = format!("{value:?}");
        } else {
            self.fields.insert(field.name().into(), format!("{value:?}"));
        }
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.insert(field.name().into(), value.into());
    }
}

impl Entry {
    fn of(metadata: &Metadata<'_>) -> Self {
        Self {
            name: metadata.name().into(),
            level: Some(*metadata.level()),
            target: metadata.target().into(),
            ..Self::default()
        }
    }

    fn keys(&self) -> Vec<&str> {
        self.fields.keys().map(String::as_str).collect()
    }

    fn get(&self, field: &str) -> &str {
        self.fields.get(field).map_or("", String::as_str)
    }
}

/// All spans and events of this process. A span's id is its index plus one.
#[derive(Debug, Default)]
struct Log {
    spans: Mutex<Vec<Entry>>,
    events: Mutex<Vec<Entry>>,
}

struct LogSubscriber(Arc<Log>);

impl LogSubscriber {
    fn change(&self, span: &Id, change: impl FnOnce(&mut Entry)) {
        let index = usize::try_from(span.into_u64()).unwrap() - 1;
        change(&mut self.0.spans.lock().unwrap()[index]);
    }
}

impl Subscriber for LogSubscriber {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }
    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let mut entry = Entry::of(attributes.metadata());
        attributes.record(&mut entry);
        entry.parent = attributes.parent().map(Id::into_u64);
        entry.handles = 1;
        let mut spans = self.0.spans.lock().unwrap();
        spans.push(entry);
        Id::from_u64(u64::try_from(spans.len()).unwrap())
    }
    fn record(&self, span: &Id, record: &Record<'_>) {
        self.change(span, |entry| {
            entry.records += 1;
            record.record(entry);
        });
    }
    fn record_follows_from(&self, span: &Id, follows: &Id) {
        // Some subscribers panic on a link to a closed span.
        self.change(follows, |entry| assert!(!entry.closed, "link to a closed span"));
        self.change(span, |entry| entry.follows.push(follows.into_u64()));
    }
    fn event(&self, event: &Event<'_>) {
        let mut entry = Entry::of(event.metadata());
        event.record(&mut entry);
        entry.parent = event.parent().map(Id::into_u64);
        self.0.events.lock().unwrap().push(entry);
    }
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
    fn try_close(&self, span: Id) -> bool {
        let mut is_last = false;
        self.change(&span, |entry| {
            entry.handles -= 1;
            is_last = entry.handles == 0;
            entry.closed |= is_last;
        });
        is_last
    }
    fn clone_span(&self, span: &Id) -> Id {
        self.change(span, |entry| {
            assert!(!entry.closed, "clone of a closed span");
            entry.handles += 1;
        });
        span.clone()
    }
}

fn install_log() -> Arc<Log> {
    let log = Arc::new(Log::default());
    tracing::subscriber::set_global_default(LogSubscriber(log.clone())).unwrap();
    log
}

impl Log {
    /// The spans called `name` for `lock`, with their ids.
    fn spans(&self, name: &str, lock: &str) -> Vec<(u64, Entry)> {
        let spans = self.spans.lock().unwrap().clone();
        (1..).zip(spans).filter(|(_, span)| span.name == name && span.get("lock") == lock).collect()
    }

    fn events(&self, name: &str, lock: &str) -> Vec<Entry> {
        let events = self.events.lock().unwrap().clone();
        events.into_iter().filter(|event| event.name == name && event.get("lock") == lock).collect()
    }
}

fn setup() -> (Arc<Log>, Arc<MemoryStore>, Locks) {
    let log = install_log();
    let (store, locks) = memory();
    (log, store, locks)
}

#[tokio::test]
async fn acquire_and_hold_spans_have_the_documented_fields() {
    isolate!();
    let (log, _store, locks) = setup();
    let guard = locks.mutex("s\n").lock().await.unwrap();
    let (token, claim) = (guard.fencing_token().to_string(), guard.claim_id().to_string());
    let acquired = log.spans(ACQUIRE_SPAN, "s\\u{a}");
    let [(number, acquire)] = &acquired[..] else { panic!("{acquired:?}") };
    assert_eq!(acquire.keys(), ["lock", "outcome", "store", "token", "ttl_ms", "waited_ms", "waits"]);
    assert_eq!(
        (acquire.get("outcome"), acquire.get("token"), acquire.get("ttl_ms")),
        ("granted", &*token, "30000")
    );
    assert_eq!(
        (acquire.get("store"), acquire.level, &*acquire.target),
        ("memory:", Some(Level::INFO), TARGET)
    );
    assert!(acquire.closed, "the span closes at the grant");
    let holds = log.spans(HOLD_SPAN, "s\\u{a}");
    let [(_, hold)] = &holds[..] else { panic!("{holds:?}") };
    assert_eq!(hold.keys(), ["claim", "lock", "store", "token"]);
    assert_eq!((hold.get("claim"), hold.get("token"), &hold.follows[..]), (&*claim, &*token, &[*number][..]));
    assert!(!hold.closed);
    guard.unlock().await.unwrap();
    let hold = log.spans(HOLD_SPAN, "s\\u{a}").remove(0).1;
    assert_eq!(hold.keys(), ["claim", "held_ms", "lock", "outcome", "store", "token"]);
    assert_eq!((hold.get("outcome"), hold.closed), ("unlocked", true));
    let counts = ["acquired", "released"].map(|name| log.events(name, "s\\u{a}").len());
    assert_eq!(counts, [1, 1]);
    assert!(locks.mutex("").lock().await.is_err());
    let rejected = log.spans(ACQUIRE_SPAN, "?");
    assert_eq!(rejected[0].1.get("outcome"), "invalid");
}

/// Spawns a waiter and returns once its span exists.
async fn waiter(log: &Log, mutex: &Lock) -> tokio::task::JoinHandle<leasehold::Guard> {
    let name = mutex.name().unwrap().to_string();
    let before = log.spans(ACQUIRE_SPAN, &name).len();
    let mutex = mutex.clone();
    let waiting = tokio::spawn(async move { mutex.lock().await.unwrap() });
    until_true("the span exists", || log.spans(ACQUIRE_SPAN, &name).len() > before).await;
    waiting
}

#[tokio::test]
async fn waiter_span_follows_from_the_hold_it_waited_for() {
    isolate!();
    let (log, _store, locks) = setup();
    let mutex = locks.mutex("waited").label("w\u{1b}hy");
    let guard = mutex.lock().await.unwrap();
    let (token, claim) = (guard.fencing_token().to_string(), guard.claim_id().to_string());
    let hold = log.spans(HOLD_SPAN, "waited")[0].0;
    let waiting = waiter(&log, &mutex).await;
    until_true("the span is linked", || log.spans(ACQUIRE_SPAN, "waited")[1].1.follows == [hold]).await;
    guard.unlock().await.unwrap();
    let next = waiting.await.unwrap();
    let span = log.spans(ACQUIRE_SPAN, "waited").remove(1).1;
    assert_eq!((span.get("holder_token"), span.get("holder_claim")), (&*token, &*claim));
    assert_eq!((span.get("position"), span.get("outcome")), ("0", "granted"));
    assert!(span.get("holder").contains("\"w\\u{1b}hy\""), "{span:?}");
    assert_eq!(log.events("acquired", "waited")[1].get("handed"), "true");
    drop(next);

    // The same holds for a local hand-off.
    let mutex = locks.mutex("passed").fairness(Fairness::LocalFirst { max: 3 });
    let guard = mutex.lock().await.unwrap();
    let waiting = waiter(&log, &mutex).await;
    let (hold, _) = log.spans(HOLD_SPAN, "passed").remove(0);
    // The waiter joins the queue in the poll that creates its span.
    tokio::task::yield_now().await;
    guard.unlock().await.unwrap();
    drop(waiting.await.unwrap());
    let spans = log.spans(ACQUIRE_SPAN, "passed");
    assert_eq!(spans[1].1.follows, [hold]);
    let holds = log.spans(HOLD_SPAN, "passed");
    assert_eq!((holds[0].1.get("outcome"), holds[0].1.closed, holds.len()), ("passed_on", true, 2));
    assert_eq!(log.events("passed on within the process", "passed").len(), 1);
}

#[tokio::test]
async fn events_of_a_hold_belong_to_its_span() {
    isolate!();
    let (log, store, locks) = setup();
    let guard = locks.mutex("job").ttl(ms(3000)).lock().await.unwrap();
    let hold = Some(log.spans(HOLD_SPAN, "job")[0].0);
    store.inject(Verb::Renew, [Fault::Refuse]);
    until_true("a renewal fails", || !log.events("renewal failed, trying again", "job").is_empty()).await;
    store.forget_everything();
    guard.lost().await;
    until_true("the loss is logged", || !log.events("lock lost", "job").is_empty()).await;
    let failed = log.events("renewal failed, trying again", "job").remove(0);
    assert_eq!((failed.keys(), failed.parent), (vec!["error", "lock", "margin_ms", "token"], hold));
    let lost = log.events("lock lost", "job");
    assert_eq!((lost.len(), lost[0].keys(), lost[0].parent), (1, vec!["lock", "loss", "token"], hold));
    assert_eq!((lost[0].level, &*lost[0].target), (Some(Level::WARN), TARGET));
    guard.unlock().await.unwrap();

    // Renewals fail until less than half of the lease is left.
    let world = World::new();
    let guard = world.locks().mutex("late").ttl(ms(3000)).lock().await.unwrap();
    world.store().inject(Verb::Renew, vec![Fault::Refuse; 8]);
    world.advance(ms(2500)).await;
    let late = log.events("renewed late", "late").remove(0);
    assert_eq!((late.keys(), late.get("ttl_ms")), (vec!["lock", "margin_ms", "token", "ttl_ms"], "3000"));
    drop(guard);
    // Lateness is relative to the granted TTL, not the requested one.
    store.grant_at_most(ms(4000));
    let guard = locks.mutex("little").ttl(ms(100_000)).lock().await.unwrap();
    guard.extend(ms(100_000)).await.unwrap();
    assert!(log.events("renewed late", "little").is_empty());
    drop(guard);
}

#[tokio::test]
async fn long_waits_and_timeouts_log_the_reason() {
    isolate!();
    let (log, world) = (install_log(), World::new());
    let locks = world.locks();
    let guard = locks.mutex("slow").label("stuck").lock().await.unwrap();
    let waiting =
        world.until(locks.mutex("slow").tell_after(ms(20)).lock_for(ms(400))).await.none_if_busy().unwrap();
    assert!(waiting.is_none());
    let still = log.events("still waiting", "slow");
    // After 20, 40, 80, 160 and 320 ms.
    assert_eq!(still.len(), 5, "{still:?}");
    let gave_up = log.events("gave up waiting", "slow");
    assert_eq!((gave_up.len(), gave_up[0].level), (1, Some(Level::INFO)));
    for event in still.iter().chain(&gave_up) {
        assert_eq!(event.keys(), ["lock", "waited_ms", "why"]);
        let why = event.get("why");
        assert!(
            why.starts_with("held by ") && why.contains("\"stuck\"") && why.contains("; waited "),
            "{why}"
        );
        assert!(why.ends_with("first in the queue"), "{why}");
    }
    // `try_lock` logs neither event, and a short wait logs no progress.
    assert!(locks.mutex("slow").try_lock().await.none_if_busy().unwrap().is_none());
    assert_eq!(log.events("gave up waiting", "slow").len(), 1);
    assert!(world.until(locks.mutex("slow").lock_for(ms(20))).await.none_if_busy().unwrap().is_none());
    assert_eq!(log.events("still waiting", "slow").len(), still.len());
    drop(guard);
}

#[tokio::test]
#[ignore = "needs redis"]
async fn spans_and_events_contain_no_password() {
    isolate!();
    let log = install_log();
    let server = redis_server::Server::start(&["--requirepass", "s3cret-w0rd"]);
    let url = format!("redis://:s3cret-w0rd@127.0.0.1:{}", server.port);
    let locks = leasehold::connect(&url).await.unwrap();
    let guard = locks.mutex("secret").lock().await.unwrap();
    locks.mutex("secret").max_wait(ms(50)).lock().await.unwrap_err();
    guard.unlock().await.unwrap();
    locks.close().await;
    let spans = log.spans(ACQUIRE_SPAN, "secret");
    assert_eq!((spans.len(), spans[0].1.get("store")), (2, &*format!("redis://127.0.0.1:{}", server.port)));
    let all = format!("{:?} {:?}", log.spans.lock().unwrap(), log.events.lock().unwrap());
    assert!(!all.contains("s3cret-w0rd"), "the password was logged");
}

#[tokio::test]
async fn lock_that_is_taken_over_has_its_spans() {
    isolate!();
    let (log, _store, locks) = setup();
    let handle = locks.mutex("a").lock().await.unwrap().hand_over().await.unwrap();
    locks.mutex("a").take_over(&handle).await.unwrap().unlock().await.unwrap();
    assert!(locks.mutex("a").take_over(&handle).await.is_err());
    let outcomes =
        |name| log.spans(name, "a").iter().map(|(_, it)| it.get("outcome").to_owned()).collect::<Vec<_>>();
    assert_eq!(outcomes(ACQUIRE_SPAN), ["granted", "granted", "lost"]);
    assert_eq!(outcomes(HOLD_SPAN), ["left", "unlocked"]);
}

#[tokio::test]
async fn long_wait_records_each_field_once() {
    isolate!();
    let (log, world) = (install_log(), World::new());
    let mutex = world.locks().mutex("a").ttl(ms(1000));
    let _held = mutex.lock().await.unwrap();
    assert!(world.until(mutex.lock_for(ms(20_000))).await.none_if_busy().unwrap().is_none());
    assert!(world.store().calls(Verb::Acquire) > 5, "the waiter learns its position repeatedly");
    let span = log.spans(ACQUIRE_SPAN, "a").remove(1).1;
    // The position, three fields of the holder, the outcome and the duration.
    assert_eq!((span.get("position"), span.records), ("0", 6));
}
