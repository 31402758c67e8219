//! Locks on etcd while its leader stalls or dies.

use std::thread;
use std::time::Duration;

use leasehold::admin::Handle;
use leasehold::blocking::{Guard, Locks, connect};
use leasehold::store::Renewal;
use leasehold::{Mode, NoneIfBusy, Status, clock};
use leasehold_chaos::etcd::{APP, APP_PASSWORD, EtcdCluster, EtcdServer, Version};
use leasehold_chaos::network::{Host, Network};
use leasehold_chaos::{WAIT_TIMEOUT, eventually, within};
use pollster::block_on;

use crate::jobs::{Job, overlap};

const TTL: Duration = Duration::from_secs(12);
const CLUSTERS: usize = 5;
const STALLS_PER_CLUSTER: usize = 10;

fn pass(span: Duration) {
    block_on(clock::sleep(span));
}

fn url_from(cluster: &EtcdCluster, first: usize) -> String {
    let members: Vec<_> = (first..first + 3).map(|at| cluster.members[at % 3].address()).collect();
    format!("etcd://{}", members.join(","))
}

/// Locks of every kind, under one prefix.
struct Holders {
    locks: Locks,
    guards: Vec<Guard>,
    handle: Handle,
}

impl Holders {
    fn start(url: &str) -> Self {
        let locks = connect(url).unwrap();
        let lock = |name, mode| locks.mutex(name).mode(mode).ttl(TTL).wait_for_store(true).lock().unwrap();
        let guards = vec![
            lock("mutex", Mode::Exclusive),
            lock("reader", Mode::Shared),
            lock("permit", Mode::Permit { count: 1, of: 2 }),
            locks.election("leader").ttl(TTL).campaign().unwrap(),
        ];
        let handle = lock("handle", Mode::Exclusive).hand_over().unwrap();
        Self { locks, guards, handle }
    }

    /// Renews the handle every second, while a rival tries to take each lock.
    fn work(&self, span: Duration, rival: &Locks) {
        let end = clock::now().plus(span);
        while clock::now() < end {
            assert!(!matches!(self.locks.renew(&self.handle, TTL), Ok(Renewal::Lost)), "the handle is lost");
            for name in self.guards.iter().map(Guard::name).chain([self.handle.name()]) {
                let Ok(taken) = rival.mutex(name.as_bytes()).try_lock().none_if_busy() else { break };
                assert!(taken.is_none(), "a rival has taken {name}");
            }
            pass(Duration::from_secs(1));
        }
    }

    fn assert_kept(&self) {
        let guards = self.guards.iter().map(|guard| (guard.name(), guard.fencing_token()));
        for (name, token) in guards.chain([(self.handle.name(), self.handle.fencing_token())]) {
            let mut shown = None;
            eventually("etcd answers", || shown.insert(self.locks.show(name.as_bytes())).is_ok());
            assert_eq!(shown.unwrap().unwrap().holder.and_then(|holder| holder.token), Some(token), "{name}");
        }
        assert!(self.guards.iter().all(|guard| guard.status() != Status::Lost));
    }
}

/// Stalls the leader for longer than the TTL. One waiter is granted just before it returns, and one afterwards.
/// Returns whether a lease was revoked although `etcdctl` kept it alive.
fn stall(cluster: &EtcdCluster, version: Version, app: &Host, round: usize) -> bool {
    cluster.wait_until_healthy();
    let index = cluster.leader();
    let (leader, follower) = (&cluster.members[index], &cluster.members[(index + 1) % 3]);
    let [url, healthy_url] =
        [index + round, index + 1].map(|first| format!("{}/{round}", url_from(cluster, first)));
    let rival = connect(&healthy_url).unwrap();
    let ttl = format!("--ttl={}s", TTL.as_secs());
    let [early, late] = ["early", "late"].map(|name| {
        let holder = Job::start(app, &url, &[&ttl, name]);
        holder.wait_until_working();
        let waiter = Job::start(app, &url, &[&ttl, name]);
        eventually("the job waits", || rival.show(name).is_ok_and(|view| view.waiters == 1));
        (holder, waiter)
    });
    let granted = follower.etcdctl(&["lease", "grant", &TTL.as_secs().to_string()]);
    let lease = granted.split(' ').nth(1).unwrap();
    let keep_alive = || follower.try_etcdctl(&["lease", "keep-alive", "--once", lease]);
    let holders = Holders::start(&url);

    // Later versions notice a stalled disk, but not that the whole process was frozen.
    let disk = matches!(version, Version::V3_4).then(|| leader.slow_disk(WAIT_TIMEOUT * 4));
    if disk.is_some() {
        drop(leader.try_etcdctl(&["--command-timeout=200ms", "put", "reaches", "the disk"]));
    } else {
        leader.pause();
    }
    cluster.leader_excluding(index);
    for _ in 0..2 {
        holders.work(TTL / 2, &rival);
        keep_alive().unwrap();
    }
    assert_eq!(early.0.finish(), 0);
    early.1.wait_until_working();
    drop(disk);
    leader.resume();
    holders.work(Duration::from_secs(3), &rival);

    let is_revoked = keep_alive().is_err_and(|error| error.contains("lease not found"));
    holders.assert_kept();
    assert_eq!(late.0.finish(), 0);
    for (holder, waiter) in [early, late] {
        waiter.wait_until_working();
        assert_eq!((waiter.finish(), overlap(&holder, &waiter)), (0, Duration::ZERO));
        assert!(waiter.token() < holders.guards[0].fencing_token().get(), "the waiter lost its place");
    }
    is_revoked
}

fn fifty_stalls(version: Version) {
    let Some(net) = Network::isolated() else { return };
    // The revocation is a race between the old leader's threads.
    let start = |number| {
        EtcdServer::builder().version(version).threads(8).start_on(&net.hosts(&format!("etcd{number}"), 3))
    };
    let (clusters, app): (Vec<_>, _) = ((0..CLUSTERS).map(start).collect(), &net.host("app"));
    let outcomes: Vec<bool> = thread::scope(|scope| {
        let mut runs = Vec::new();
        for cluster in &clusters {
            let stalls = (0..STALLS_PER_CLUSTER).map(move |round| stall(cluster, version, app, round));
            runs.push(scope.spawn(|| stalls.collect::<Vec<_>>()));
        }
        runs.into_iter().flat_map(|run| run.join().unwrap()).collect()
    });
    let revoked = outcomes.iter().filter(|is_revoked| **is_revoked).count();
    println!("{version:?}: of {} stalls, {revoked} revoked a live lease", outcomes.len());
    assert!(revoked > 0 || !matches!(version, Version::V3_4), "the stalls were harmless");
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holders_and_waiters_survive_fifty_stalls_on_3_4() {
    fifty_stalls(Version::V3_4);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holders_and_waiters_survive_fifty_stalls_on_3_5() {
    fifty_stalls(Version::V3_5);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn holders_and_waiters_survive_fifty_stalls_on_3_7() {
    fifty_stalls(Version::V3_7);
}

/// Waits until each guard is lost, or has a renewal that was sent after this call.
fn wait_for_renewals<'a>(guards: impl Iterator<Item = (&'a Guard, Duration)>) {
    let now = clock::now();
    for (guard, ttl) in guards {
        let is_settled = || guard.status() == Status::Lost || guard.valid_until() > now.plus(ttl);
        within(WAIT_TIMEOUT + ttl, "the guard is renewed or lost", is_settled);
    }
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn guards_with_short_ttls_survive_elections() {
    const ELECTIONS: usize = 18;
    let Some(net) = Network::isolated() else { return };
    let mut cluster = EtcdServer::builder().version(Version::V3_5).start_on(&net.hosts("etcd", 3));
    let mut kept = [2, 3, 5, 10].map(|seconds| (Duration::from_secs(seconds), 0));
    for round in 0..ELECTIONS {
        // One client for each TTL and member.
        let guards = kept.map(|(ttl, _)| {
            [0, 1, 2].map(|first| {
                let mutex =
                    connect(&url_from(&cluster, first)).unwrap().mutex(format!("{round}-{first}-{ttl:?}"));
                (mutex.ttl(ttl).wait_for_store(true).lock().unwrap(), ttl)
            })
        });
        let all = || guards.iter().flatten().map(|(guard, ttl)| (guard, *ttl));
        wait_for_renewals(all());
        let (leader, began) = (cluster.leader(), clock::now());
        if round % 2 == 0 {
            cluster.members[leader].kill9();
        } else {
            cluster.members[leader].pause();
        }
        cluster.leader_excluding(leader);
        let election = clock::now().since(began);
        wait_for_renewals(all());
        for ((ttl, kept), guards) in kept.iter_mut().zip(&guards) {
            let held = guards.iter().filter(|(guard, _)| guard.status() != Status::Lost).count();
            *kept += held;
            let must_survive = ttl.as_secs() >= 5 && election < *ttl / 2;
            assert!(held == 3 || !must_survive, "a TTL of {ttl:?} was lost in an election of {election:?}");
        }
        cluster.members[leader].restart();
        cluster.wait_until_healthy();
    }
    println!("guards kept, of {} for each TTL: {kept:?}", ELECTIONS * 3);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn process_keeps_ten_thousand_locks_through_an_election() {
    let Some(net) = Network::isolated() else { return };
    let mut cluster = EtcdServer::builder().version(Version::V3_7).start_on(&net.hosts("etcd", 3));
    let locks = &connect(&format!(
        "{}/app",
        url_from(&cluster, cluster.leader()).replace("//", &format!("//{APP}:{APP_PASSWORD}@"))
    ))
    .unwrap();
    let guards: Vec<Guard> = thread::scope(|scope| {
        let lock = move |name: String| locks.mutex(name).wait_for_store(true).lock().unwrap();
        let start =
            |part| scope.spawn(move || (0..200).map(|at| lock(format!("{part}-{at}"))).collect::<Vec<_>>());
        (0..50).map(start).collect::<Vec<_>>().into_iter().flat_map(|part| part.join().unwrap()).collect()
    });
    // Checks of permissions make moves expensive. The client logs in when it leaves the dead leader.
    cluster.enable_auth("app/");
    let (leader, began) = (cluster.leader(), clock::now());
    cluster.members[leader].kill9();
    wait_for_renewals(guards.iter().map(|guard| (guard, leasehold::admin::DEFAULT_TTL)));
    println!("all were renewed {:.1?} after the leader's death", clock::now().since(began));
    assert_eq!(guards.iter().filter(|guard| guard.status() != Status::Lost).count(), 10_000);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn thousand_waiters_cost_few_raft_writes_and_keep_their_places() {
    let Some(net) = Network::isolated() else { return };
    let mut cluster = EtcdServer::builder().version(Version::V3_5).start_on(&net.hosts("etcd", 3));
    let locks = block_on(leasehold::connect(&cluster.url())).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let mutex = locks.mutex("a").wait_for_store(true).max_wait(WAIT_TIMEOUT * 20);
    let guard = block_on(mutex.lock()).unwrap();
    let wait =
        |mutex: leasehold::Mutex| runtime.spawn(async move { mutex.lock().await.unwrap().fencing_token() });
    let waiters: Vec<_> = vec![mutex; 1_000].into_iter().map(wait).collect();
    within(WAIT_TIMEOUT * 4, "all wait", || {
        pass(Duration::from_secs(1));
        block_on(locks.show("a")).is_ok_and(|view| view.waiters == 1_000)
    });
    let later = block_on(locks.mutex("b").lock()).unwrap();
    let leader = cluster.leader();
    let writes_in_one_ttl = |cluster: &EtcdCluster| {
        let committed =
            || cluster.members[(leader + 1) % 3].metric("etcd_server_proposals_committed_total", &[]);
        let before = committed();
        pass(leasehold::admin::DEFAULT_TTL);
        committed() - before
    };
    let calm = writes_in_one_ttl(&cluster);
    cluster.members[leader].kill9();
    println!("Raft writes in 30 s: {calm}, and {} with an election", writes_in_one_ttl(&cluster));
    assert!(calm < 100.0);
    drop(guard);
    for waiter in waiters {
        assert!(block_on(waiter).unwrap() < later.fencing_token(), "a waiter lost its place");
    }
}
