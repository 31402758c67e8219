//! A distant waiter gets its turn, although nearer workers take the lock in a loop.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use leasehold::{Error, Locks, Mode, MutexSet, NoneIfBusy, clock};
use leasehold_chaos::on_every_store;
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::relay::Relay;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};
use tokio::sync::watch;

const WORKERS: usize = 3;
const WORK: Duration = Duration::from_millis(50);
/// Several turns of the workers fit into the waiter's round trip, so it loses every race.
const ROUND_TRIP: Duration = Duration::from_millis(200);
/// A waiter that starves may still be lucky once.
const TURNS: usize = 2;
const LIMIT: Duration = Duration::from_secs(40);

/// The mode and the names that a caller asks for.
#[derive(Clone, Copy)]
struct Wish(Mode, &'static [&'static str]);

const MUTEX: Wish = Wish(Mode::Exclusive, &["b"]);
const READER: Wish = Wish(Mode::Shared, &["b"]);
const PERMIT: Wish = Wish(Mode::Permit { count: 1, of: 2 }, &["b"]);
const SET: Wish = Wish(Mode::Exclusive, &["a", "b"]);

/// Each case has its own locks, and gives the wishes of the waiter and of the workers.
const CASES: [(&str, Wish, Wish); 7] = [
    ("mutex-behind-mutexes", MUTEX, MUTEX),
    ("writer-behind-readers", MUTEX, READER),
    ("reader-behind-writers", READER, MUTEX),
    ("permit-behind-permits", PERMIT, PERMIT),
    ("set-behind-mutexes", SET, MUTEX),
    ("mutex-behind-sets", MUTEX, SET),
    ("set-behind-sets", SET, SET),
];

on_every_store! {
    distant_waiter_gets_its_turn; gate redis consul;
    except kubernetes: "its waiters race, because a queue would multiply the writes to the API server";
}

#[tokio::main(flavor = "current_thread")]
async fn distant_waiter_gets_its_turn(kind: Kind) {
    let site = Site::start(kind);
    let (url, _proxies) = distant_url(&site);
    let waiter = leasehold::connect(&url).await.unwrap();
    let url = site.patient_url();
    let workers = try_join_all((0..WORKERS).map(|_| leasehold::connect(&url))).await.unwrap();

    let is_supported = |wish: Wish| wish.0.is_exclusive() || waiter.guarantees().all_modes;
    let cases = CASES.into_iter().filter(|(_, waits, works)| is_supported(*waits) && is_supported(*works));
    let outcomes = cases.map(async |(case, waits, works)| {
        let workers: Vec<_> = workers.iter().map(|locks| works.of(locks, case)).collect();
        let outcome = Box::pin(compete(&waits.of(&waiter, case), &workers)).await;
        outcome.err().map(|failure| format!("{case}: {failure}"))
    });
    let failures: Vec<_> = join_all(outcomes).await.into_iter().flatten().collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

impl Wish {
    fn of(self, locks: &Locks, case: &str) -> Wanted {
        match self {
            Self(mode, [name]) => Wanted::One(locks.mutex(format!("{case}-{name}")).mode(mode)),
            Self(mode, names) => {
                Wanted::Set(locks.all(names.iter().map(|name| format!("{case}-{name}"))).mode(mode))
            }
        }
    }
}

enum Wanted {
    One(leasehold::Mutex),
    Set(MutexSet),
}

impl Wanted {
    /// Locks, works and unlocks. Returns `false` if the lock stays busy until `limit`.
    async fn take_turn(&self, limit: Duration) -> Result<bool, Error> {
        let guards = match self {
            Self::One(mutex) => mutex.lock_for(limit).await.none_if_busy()?.map(|guard| vec![guard]),
            Self::Set(set) => set.lock_for(limit).await.none_if_busy()?.map(leasehold::GuardSet::into_guards),
        };
        let Some(guards) = guards else { return Ok(false) };
        clock::sleep(WORK).await;
        try_join_all(guards.into_iter().map(leasehold::Guard::unlock)).await?;
        Ok(true)
    }
}

/// Runs the workers until the waiter has had its turns.
async fn compete(waiter: &Wanted, workers: &[Wanted]) -> Result<(), String> {
    let (counter, mut turns) = watch::channel(0);
    let waiting = async {
        for _ in 0..TURNS {
            // The workers must be looping when the waiter arrives.
            let before = *turns.borrow() + WORKERS;
            turns.wait_for(|turns| *turns >= before).await.unwrap();
            let reply = waiter.take_turn(LIMIT).await;
            let others = *turns.borrow() - before;
            match reply {
                Ok(true) => {}
                Ok(false) => return Err(format!("still busy after {others} turns of the workers")),
                Err(error) => return Err(format!("{error}, after {others} turns of the workers")),
            }
        }
        Ok(())
    };
    tokio::select! {
        outcome = waiting => outcome,
        Err(error) = try_join_all(workers.iter().map(|worker| work(worker, &counter))) => {
            Err(format!("a worker failed: {error}"))
        }
    }
}

async fn work(worker: &Wanted, turns: &watch::Sender<usize>) -> Result<Infallible, Error> {
    loop {
        if worker.take_turn(LIMIT).await? {
            turns.send_modify(|turns| *turns += 1);
        }
    }
}

/// The URL of a client that is a [`ROUND_TRIP`] away, and the proxies that it needs. SQLite is never distant.
fn distant_url(site: &Site) -> (String, Vec<Proxy>) {
    let mut ports = site.ports();
    if let Site::Sentinel(deployment) = site {
        ports.extend(deployment.sentinels.iter().map(RedisServer::port));
    }
    // These servers tell their clients where to connect, so proxies replace the ports in their replies.
    let proxies: Vec<_> = match site {
        Site::Sentinel(_) | Site::Cluster(_) => ports.iter().copied().map(Proxy::start).collect(),
        _ => Vec::new(),
    };
    let relay = |(at, &port): (usize, &u16)| {
        (port, Relay::start(proxies.get(at).map_or(port, Proxy::port), ROUND_TRIP).port())
    };
    let relayed: Vec<_> = ports.iter().enumerate().map(relay).collect();
    for proxy in &proxies {
        proxy.announce(&relayed);
    }
    let mut url = site.patient_url();
    for (port, relay) in relayed {
        url = url.replace(&format!(":{port}"), &format!(":{relay}"));
    }
    (url, proxies)
}
