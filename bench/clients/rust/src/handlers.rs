//! The README's example and its alternatives, as the handler of a web request.
//!
//! This module has a feature of its own, because the other modules are also built with libraries that lack
//! `Guard::spawn`.

use std::time::Duration;

use leasehold::{ErrorKind, Locks};
use serde_json::{Value, json};
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::arrivals::open_loop;
use crate::cycles::Round;
use crate::libraries::{Library as _, Refusal, Rslock};
use crate::{now, seconds, sleep_exactly};

/// How a handler does its work under the lock.
#[derive(Clone)]
enum Call {
    Spawn(Locks),
    Run(Locks),
    Rslock(Rslock),
}

#[derive(Clone)]
struct Handler {
    call: Call,
    ttl: Duration,
    max_wait: Option<Duration>,
    work: Duration,
}

pub(crate) fn serve(library: &str, mode: &str, urls: &[String], ttl: Duration) {
    let runtime = Builder::new_multi_thread().enable_all().build().unwrap();
    let connect = || runtime.block_on(leasehold::connect(&urls[0])).unwrap();
    let call = match (library, mode) {
        ("leasehold", "spawn") => Call::Spawn(connect()),
        ("leasehold", "run") => Call::Run(connect()),
        ("rslock", "handler") => Call::Rslock(Rslock::new(urls, ttl)),
        _ => panic!("{library} has no mode {mode}"),
    };
    let mut handler = Handler { call, ttl, max_wait: None, work: Duration::ZERO };
    crate::reply_to_requests(|request| runtime.block_on(handler.reply(request)));
}

impl Handler {
    async fn reply(&mut self, request: &[&str]) -> Value {
        match *request {
            ["work", span] => {
                self.work = seconds(span);
                Value::Null
            }
            ["max-wait", limit] => {
                self.max_wait = Some(seconds(limit));
                Value::Null
            }
            ["cycle", name, workers, ref bounds @ ..] => {
                let round = Round::start(bounds);
                let worker = |number: usize| self.clone().cycle(format!("{name}/{number}"), round);
                let workers: JoinSet<_> = (0..workers.parse().unwrap()).map(worker).collect();
                round.summary(workers.join_all().await.concat())
            }
            ["arrive", name, rate, span, patience] => {
                let (handler, name, patience) = (self.clone(), name.to_owned(), seconds(patience));
                let buyer = move |due| handler.clone().serve_buyer(name.clone(), patience, due);
                json!(tokio::spawn(open_loop(rate.parse().unwrap(), seconds(span), buyer)).await.unwrap())
            }
            _ => panic!("unknown request {request:?}"),
        }
    }

    async fn cycle(self, name: String, round: Round) -> Vec<Duration> {
        let mut times = Vec::new();
        loop {
            let began = std::time::Instant::now();
            assert!(self.handle(&name).await.is_ok(), "a free lock was refused");
            if round.record(&mut times, began) {
                return times;
            }
        }
    }

    /// Drops the handler when the buyer leaves, as a web server does.
    async fn serve_buyer(self, name: String, patience: Duration, due: f64) -> Value {
        let called = now();
        let answer = timeout(patience, self.handle(&name)).await;
        let answered = now();
        // The timer may fire late, and an answer that overtakes it is still too late.
        let is_in_time = answered - called <= patience.as_secs_f64();
        let outcome = match answer {
            Ok(Err(Refusal::Error)) => "failed",
            Ok(Ok(())) if is_in_time => "completed",
            Ok(Err(Refusal::Busy)) if is_in_time => "refused",
            _ => "left",
        };
        json!([due, called, answered, outcome])
    }

    async fn handle(&self, name: &str) -> Result<(), Refusal> {
        let work = self.work;
        match &self.call {
            Call::Spawn(locks) => {
                let guard = self.mutex(locks, name).lock().await?;
                let working = guard.spawn(async move |_guard| {
                    sleep_exactly(work).await;
                    Ok::<_, leasehold::Error>(())
                });
                working.await?;
            }
            Call::Run(locks) => self.mutex(locks, name).run(async |_guard| sleep_exactly(work).await).await?,
            Call::Rslock(rslock) => {
                let mut rslock = rslock.clone();
                let guard = match self.max_wait {
                    Some(limit) => rslock.lock_within(name, limit).await?,
                    None => rslock.lock(name).await,
                };
                sleep_exactly(work).await;
                rslock.unlock(name, guard).await;
            }
        }
        Ok(())
    }

    fn mutex(&self, locks: &Locks, name: &str) -> leasehold::Mutex {
        let mutex = locks.mutex(name).ttl(self.ttl);
        match self.max_wait {
            Some(limit) => mutex.max_wait(limit),
            None => mutex,
        }
    }
}

impl From<leasehold::Error> for Refusal {
    fn from(error: leasehold::Error) -> Self {
        if error.kind() == ErrorKind::Busy { Self::Busy } else { Self::Error }
    }
}
