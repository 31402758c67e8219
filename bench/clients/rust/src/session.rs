//! Serves the requests. Every call to a library runs in a spawned task, as in a service.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leasehold::Mode;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::arrivals::{Caller, arrive};
use crate::cycles::Round;
use crate::libraries::{Library, Remedy};
use crate::{now, sleep_exactly};

/// Keeps the reply to `release` from competing with the hand-off for a processor.
const REPLY_DELAY: Duration = Duration::from_millis(2);

pub(crate) fn serve<L: Library>(runtime: &Runtime, connect: impl Future<Output = L>) {
    let library = runtime.block_on(connect);
    let mut session = Session {
        library,
        mode: Mode::Exclusive,
        work: Duration::ZERO,
        held: None,
        contenders: JoinSet::new(),
        stop: Arc::default(),
    };
    crate::reply_to_requests(|request| runtime.block_on(session.reply(request)));
}

struct Session<L: Library> {
    library: L,
    mode: Mode,
    /// How long `cycle`, `contend` and `arrive` hold each lock.
    work: Duration,
    held: Option<(String, L::Guard)>,
    contenders: JoinSet<Vec<[f64; 2]>>,
    stop: Arc<AtomicBool>,
}

impl<L: Library> Session<L> {
    async fn reply(&mut self, request: &[&str]) -> Value {
        let range = |count: &str| 0..count.parse::<usize>().unwrap();
        let mut library = self.library.clone();
        match *request {
            ["cycle", name, workers, ref bounds @ ..] => {
                let round = Round::start(bounds);
                let worker = |number| cycle(library.clone(), format!("{name}/{number}"), self.work, round);
                let workers: JoinSet<_> = range(workers).map(worker).collect();
                let times = workers.join_all().await;
                library.finish_releases().await;
                round.summary(times.concat())
            }
            ["work", seconds] => {
                self.work = crate::seconds(seconds);
                Value::Null
            }
            ["lock", name] => {
                let name = name.to_owned();
                let task = tokio::spawn(async move { (library.lock(&name).await, now(), name) });
                let (guard, granted, name) = task.await.unwrap();
                self.held = Some((name, guard));
                json!(granted)
            }
            ["release", delay] => {
                let (name, guard) = self.held.take().unwrap();
                json!(tokio::spawn(release(library, name, guard, crate::seconds(delay))).await.unwrap())
            }
            ["contend", name, workers] => {
                self.stop.store(false, Ordering::Relaxed);
                let worker = |_| contend(library.clone(), name.to_owned(), self.work, self.stop.clone());
                self.contenders = range(workers).map(worker).collect();
                Value::Null
            }
            ["stop"] => {
                self.stop.store(true, Ordering::Relaxed);
                json!(std::mem::take(&mut self.contenders).join_all().await)
            }
            ["arrive", name, rate, seconds, limit] => {
                let caller = Caller { name: name.to_owned(), limit: crate::seconds(limit), work: self.work };
                let callers = arrive(library.clone(), caller, rate.parse().unwrap(), crate::seconds(seconds));
                let reports = tokio::spawn(callers).await.unwrap();
                library.finish_releases().await;
                json!(reports)
            }
            ["max-queue", limit] => self.set_remedy(Remedy::MaxQueue(limit.parse().unwrap())),
            ["local-first", max] => self.set_remedy(Remedy::LocalFirst(max.parse().unwrap())),
            ["labels"] => self.set_remedy(Remedy::Labels),
            ["keep", name, count] => {
                let (name, numbers, is_exclusive) = (name.to_owned(), range(count), self.mode.is_exclusive());
                let task = tokio::spawn(async move {
                    for number in numbers {
                        let name = if is_exclusive { format!("{name}/{number}") } else { name.clone() };
                        library.keep(name).await;
                    }
                });
                task.await.unwrap();
                Value::Null
            }
            ["ttl", seconds] => self.set_ttl(crate::seconds(seconds)),
            ["kept"] => json!(library.kept()),
            ["mode", "exclusive"] => self.set_mode(Mode::Exclusive),
            ["mode", "shared"] => self.set_mode(Mode::Shared),
            ["mode", "permits", of] => self.set_mode(Mode::Permit { count: 1, of: of.parse().unwrap() }),
            _ => panic!("unknown request {request:?}"),
        }
    }

    fn set_remedy(&mut self, remedy: Remedy) -> Value {
        self.library.set_remedy(remedy);
        Value::Null
    }

    fn set_ttl(&mut self, ttl: Duration) -> Value {
        self.library.set_ttl(ttl);
        Value::Null
    }

    fn set_mode(&mut self, mode: Mode) -> Value {
        self.mode = mode;
        self.library.set_mode(mode);
        Value::Null
    }
}

async fn cycle(mut library: impl Library, name: String, work: Duration, round: Round) -> Vec<Duration> {
    let mut times = Vec::new();
    loop {
        let fresh = name.starts_with('*').then(|| format!("order:{}", fastrand::u64(..)));
        let name = fresh.as_ref().unwrap_or(&name);
        let began = Instant::now();
        let guard = library.lock(name).await;
        sleep_exactly(work).await;
        library.unlock(name, guard).await;
        if round.record(&mut times, began) {
            return times;
        }
    }
}

async fn release<L: Library>(mut library: L, name: String, guard: L::Guard, delay: Duration) -> f64 {
    sleep(delay).await;
    let called = now();
    library.unlock(&name, guard).await;
    sleep(REPLY_DELAY).await;
    called
}

async fn contend(
    mut library: impl Library,
    name: String,
    work: Duration,
    stop: Arc<AtomicBool>,
) -> Vec<[f64; 2]> {
    let mut waits = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let called = now();
        let guard = library.lock(&name).await;
        waits.push([called, now()]);
        sleep_exactly(work).await;
        library.unlock(&name, guard).await;
    }
    waits
}
