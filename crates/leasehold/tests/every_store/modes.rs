//! Semaphores, read-write locks and elections through the public API, with several clients of each store.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::admin::Broken;
use leasehold::store::Mode;
use leasehold::{ErrorKind, FencingToken, Guard, Locks, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::on_every_store;
use leasehold_chaos::site::{Kind, Site};

const TIMEOUT: Duration = Duration::from_secs(90);
const LIMIT: u32 = 3;

on_every_store!([every_mode]; gate sqlite redis; except quorum: "it has only mutexes");

#[tokio::main(worker_threads = 2)]
async fn every_mode(kind: Kind) {
    let site = Site::start(kind);
    let clients = connect(&site.patient_url()).await;
    in_time("contention", contention(&clients)).await;
    // A Lease has room for 32 holders.
    let readers = if kind == Kind::Kubernetes { 20 } else { 1_000 };
    in_time("readers", many_readers(&clients, readers)).await;
    in_time("loss", one_permit_is_lost(&clients)).await;
    in_time("election", election(&clients)).await;
}

#[tokio::test]
async fn quorum_has_elections_and_rejects_readers_and_permits() {
    let site = Site::start(Kind::Quorum);
    let clients = connect(&site.patient_url()).await;
    in_time("election", election(&clients)).await;
    for reply in [clients[0].rw_lock("a").read().await, clients[0].semaphore("a", 2).acquire().await] {
        assert_eq!(reply.unwrap_err().kind(), ErrorKind::Unsupported);
    }
}

async fn connect(url: &str) -> Vec<Locks> {
    join_all((0..3).map(|_| async { leasehold::connect(url).await.unwrap() })).await
}

async fn in_time(what: &str, work: impl Future<Output = ()>) {
    let start = clock::now();
    assert!(clock::timeout_at(start.plus(TIMEOUT), Box::pin(work)).await.is_some(), "{what} timed out");
    println!("{what}: {:.1?}", clock::now().since(start));
}

async fn unlock(guard: Guard) {
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
}

/// The protected resource, which checks each guard that enters.
#[derive(Default)]
struct Resource {
    inside: BTreeMap<FencingToken, Mode>,
    history: BTreeMap<FencingToken, Mode>,
    most_inside: usize,
}

impl Resource {
    fn enter(&mut self, token: FencingToken, mode: Mode) {
        assert!(mode.can_join(self.inside.values().copied()), "{mode} entered beside {:?}", self.inside);
        let conflict = self.history.range(token..).find(|(_, earlier)| !mode.can_join([**earlier]));
        assert_eq!(conflict, None, "{mode} came later, with the smaller token {token}");
        assert_eq!(self.history.insert(token, mode), None, "token {token} was repeated");
        self.inside.insert(token, mode);
        self.most_inside = self.most_inside.max(self.inside.len());
    }
}

/// One name in all modes, with some waits cancelled at random moments.
async fn contention(clients: &[Locks]) {
    let resource = Arc::new(Mutex::new(Resource::default()));
    let tasks = (0..12).zip(clients.iter().cycle()).map(|(seed, locks)| {
        let (mutex, resource) = (locks.mutex("mixed"), resource.clone());
        tokio::spawn(async move {
            let mut random = fastrand::Rng::with_seed(seed);
            for _ in 0..15 {
                let mode = match random.u8(..10) {
                    0 => Mode::Exclusive,
                    1..=3 => Mode::Shared,
                    choice => Mode::Permit { count: if choice == 4 { 2 } else { 1 }, of: LIMIT },
                };
                let patience =
                    if random.u8(..5) == 0 { Duration::from_millis(random.u64(..30)) } else { TIMEOUT };
                let mutex = mutex.clone().mode(mode);
                let Some(guard) = clock::timeout_at(clock::now().plus(patience), mutex.lock()).await else {
                    continue;
                };
                let guard = guard.unwrap();
                resource.lock().unwrap().enter(guard.fencing_token(), mode);
                clock::sleep(Duration::from_millis(random.u64(..30))).await;
                resource.lock().unwrap().inside.remove(&guard.fencing_token());
                unlock(guard).await;
            }
        })
    });
    join_all(tasks).await.into_iter().for_each(Result::unwrap);
    assert!(resource.lock().unwrap().most_inside > 1, "holders never overlapped");
    let last =
        clients[0].mutex("mixed").lock_for(leasehold::admin::DEFAULT_TTL / 2).await.none_if_busy().unwrap();
    unlock(last.expect("a cancelled claim was left behind")).await;
}

async fn many_readers(clients: &[Locks], count: usize) {
    let prices = clients[0].rw_lock("prices");
    let writer = prices.write().await.unwrap();
    let spawn = |locks: &Locks| {
        let prices = locks.rw_lock("prices").wait_for_store(true);
        tokio::spawn(async move { prices.read().await.unwrap() })
    };
    let readers: Vec<_> = clients.iter().cycle().take(count).map(spawn).collect();
    while clients[0].guarantees().fifo && clients[0].show("prices").await.unwrap().waiters < count as u64 {
        clock::sleep(Duration::from_millis(100)).await;
    }
    unlock(writer).await;
    let mut readers: Vec<_> = join_all(readers).await.into_iter().map(Result::unwrap).collect();
    let tokens: BTreeSet<_> = readers.iter().map(|reader| Some(reader.fencing_token())).collect();
    assert_eq!(tokens.len(), count);
    let view = clients[0].show("prices").await.unwrap();
    assert!(view.holders().map(|holder| &holder.token).eq(&tokens), "{} shown", view.holders().count());

    let last = readers.swap_remove(count / 2);
    join_all(readers.into_iter().map(unlock)).await;
    assert!(prices.try_write().await.none_if_busy().unwrap().is_none());
    unlock(last).await;
    let writer = prices.try_write().await.unwrap();
    assert!(Some(writer.fencing_token()) > *tokens.last().unwrap());
    unlock(writer).await;
}

async fn one_permit_is_lost(clients: &[Locks]) {
    let resizing = clients[0].semaphore("resize", 2);
    let (stays, stuck) = (resizing.acquire().await.unwrap(), resizing.acquire().await.unwrap());
    let _ = clients[1].ask("resize", "maintenance").await.unwrap();
    for permit in [&stays, &stuck] {
        assert_eq!(permit.asked().await.why(), "maintenance");
    }
    let broken =
        clients[1].break_lock("resize", stuck.fencing_token(), "stuck", Duration::ZERO).await.unwrap();
    let Broken::Broken(broken) = broken else { panic!("{broken:?}") };
    broken.pass_on().await.unwrap();
    stuck.lost().await;
    let next = resizing.acquire().await.unwrap();
    assert!(resizing.try_acquire().await.none_if_busy().unwrap().is_none());
    assert_eq!(stays.status(), Status::Held);
    let handle = stays.hand_over().await.unwrap().to_string().parse().unwrap();
    assert_eq!(clients[2].release(&handle).await.unwrap(), Released::Released);
    unlock(next).await;
}

async fn election(clients: &[Locks]) {
    let candidate = |at: usize| clients[at].election("leader").label(at.to_string());
    let mut leaders = candidate(2).observe().interval(Duration::from_millis(20));
    let mut until_leading = async |label: &str| {
        while leaders.changed().await.unwrap().and_then(|it| it.record?.label).as_deref() != Some(label) {}
    };
    let start = |at| {
        let (election, (stop, stopped)) =
            (candidate(at).ttl(2 * TIMEOUT), tokio::sync::oneshot::channel::<()>());
        let work = async |_: &Guard| std::future::pending::<()>().await;
        (stop, tokio::spawn(async move { election.run_until(stopped, work).await }))
    };
    let (stop_first, first) = start(0);
    until_leading("0").await;
    let (stop_second, second) = start(1);
    while clients[2].guarantees().fifo && clients[2].show("leader").await.unwrap().waiters == 0 {
        clock::sleep(Duration::from_millis(20)).await;
    }
    drop(stop_first);
    until_leading("1").await;
    drop(stop_second);
    for candidate in [first, second] {
        assert_eq!(candidate.await.unwrap().unwrap(), None);
    }
}
