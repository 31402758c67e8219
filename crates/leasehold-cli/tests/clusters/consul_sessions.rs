//! Consul removes a holder's agent, while the holder cannot hear of it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use leasehold_chaos::consul::{ConsulAgent, ConsulCluster};
use leasehold_chaos::network::{Host, Network};
use leasehold_chaos::{eventually, within};

use crate::jobs::{Job, overlap};

const LONG: Duration = Duration::from_secs(120);
const BUSY: i32 = 124;

/// One way to run the command.
#[derive(Clone, Copy, Debug)]
enum Client {
    Writer,
    Reader,
    AllPermits,
    NoLockDelay,
    Durable,
}

impl Client {
    fn start(self, host: &Host, agent: &ConsulAgent, arguments: &[&str]) -> Job {
        let (query, mode): (_, &[&str]) = match self {
            Self::Writer => ("?durable_sessions=no", &[]),
            Self::Reader => ("?durable_sessions=no", &["--shared"]),
            Self::AllPermits => ("?durable_sessions=no", &["--permits=2", "--take=2"]),
            Self::NoLockDelay => ("?durable_sessions=no&lock_delay=0s", &[]),
            Self::Durable => ("", &[]),
        };
        Job::start(host, &format!("{}{query}", agent.url()), &[mode, arguments].concat())
    }

    /// The longest TTL that the lock-delay covers leaves a slow machine the most time.
    fn hold(self, host: &Host, agent: &ConsulAgent, name: &str) -> Job {
        self.start(host, agent, &["--ttl=60s", name])
    }

    /// Keeps trying until it gets the lock, or is refused after the fault. Returns the last try.
    fn contend(self, agent: &ConsulAgent, name: &str, is_fault_over: &AtomicBool) -> Job {
        let mut last = None;
        within(LONG, "the rival is granted or refused", || {
            let is_final = is_fault_over.load(Ordering::Relaxed);
            let job = last.insert(self.start(agent.host(), agent, &["--nonblock", name]));
            within(LONG, "the try ends", || job.has_started() || job.exit_code().is_some());
            job.has_started() || (is_final && job.exit_code() == Some(BUSY))
        });
        last.unwrap()
    }
}

fn overlaps(holder: &Job, rival: &Job) -> bool {
    if rival.has_started() {
        eventually("the holder works on or ends", || {
            !overlap(holder, rival).is_zero() || !holder.is_working()
        });
    }
    !overlap(holder, rival).is_zero()
}

fn wait_until_removed(server: &ConsulAgent, agent: &ConsulAgent) {
    let path = format!("/v1/catalog/node/{}", agent.node());
    within(LONG, "the agent is removed", || server.call("GET", &path, "").body.trim() == "null");
}

/// Holders with their rivals, and how often the two have overlapped.
struct Races(Vec<(Client, Client, usize)>);

impl Races {
    fn new() -> Self {
        use Client::{AllPermits, NoLockDelay, Reader, Writer};
        let pairs = [
            (Writer, Writer),
            (Writer, Reader),
            (Writer, NoLockDelay),
            (Reader, Writer),
            (AllPermits, AllPermits),
        ];
        Self(pairs.into_iter().map(|(holder, rival)| (holder, rival, 0)).collect())
    }

    /// The rivals keep trying while `remove` takes the holders' agent out of the cluster.
    fn run(
        &mut self,
        run: usize,
        host: &Host,
        agent: &ConsulAgent,
        leader: &ConsulAgent,
        remove: impl FnOnce(),
    ) {
        let names: Vec<_> = (0..self.0.len()).map(|pair| format!("job-{run}-{pair}")).collect();
        let holders: Vec<_> =
            self.0.iter().zip(&names).map(|(it, name)| it.0.hold(host, agent, name)).collect();
        holders.iter().for_each(Job::wait_until_working);
        // This widens the time between the leader's check of a claim and its commit.
        let _slow = leader.slow_disk(Duration::from_millis(150));
        let is_removed = &AtomicBool::new(false);
        thread::scope(|scope| {
            for (((_, rival, count), name), holder) in self.0.iter_mut().zip(&names).zip(&holders) {
                scope.spawn(move || {
                    *count += usize::from(overlaps(holder, &rival.contend(leader, name, is_removed)));
                });
            }
            remove();
            is_removed.store(true, Ordering::Relaxed);
        });
        println!("overlaps after {} runs: {:?}", run + 1, self.0);
    }

    fn assert_no_overlap(&self) {
        assert!(self.0.iter().all(|(.., count)| *count == 0), "{:?}", self.0);
    }
}

fn servers(net: &Network, count: usize) -> ConsulCluster {
    ConsulAgent::builder().start_on(&net.hosts("server", count))
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn no_claim_escapes_the_lock_delay_when_an_agent_leaves() {
    let Some(net) = Network::isolated() else { return };
    let (cluster, app, mut races) = (servers(&net, 3), net.host("app"), Races::new());
    let mut agent = cluster.agents[0].start_client_on(&net.host("agent"));
    for run in 0..30 {
        let (leader, mut cut) = (&cluster.agents[cluster.leader()], None);
        races.run(run, &app, &agent, leader, || {
            cut = Some(net.isolate(&app));
            agent.terminate();
            wait_until_removed(leader, &agent);
        });
        agent.restart();
    }
    races.assert_no_overlap();
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn no_claim_escapes_the_lock_delay_when_autopilot_removes_a_server() {
    let Some(net) = Network::isolated() else { return };
    let mut races = Races::new();
    for run in 0..30 {
        // A new cluster is ready sooner than a removed server votes again.
        let cluster = ConsulAgent::builder().start_on(&net.hosts(&format!("server{run}"), 3));
        cluster.wait_for_all_voters();
        let (at, mut cut) = (cluster.leader(), None);
        let (leader, lost) = (&cluster.agents[at], &cluster.agents[(at + 1) % 3]);
        races.run(run, lost.host(), lost, leader, || {
            cut = Some(net.isolate(lost.host()));
            wait_until_removed(leader, lost);
        });
    }
    races.assert_no_overlap();
}

/// With one server, the one that has restarted is always the next leader.
#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn durable_session_keeps_its_lock_when_its_agent_leaves_and_the_leader_restarts() {
    let Some(net) = Network::isolated() else { return };
    let (mut server, app) = (servers(&net, 1).agents.remove(0), net.host("app"));
    let [mut agent, other] = ["agent", "other"].map(|name| server.start_client_on(&net.host(name)));
    let (folder, mut counts) = (tempfile::tempdir().unwrap(), [0, 0]);
    for run in 0..30 {
        let jobs = [Client::Durable, Client::Writer].map(|client| {
            let name = format!("{client:?}-{run}");
            let holder = client.hold(&app, &agent, &name);
            holder.wait_until_working();
            (holder, Client::Writer.start(other.host(), &other, &[&name]), name)
        });
        let _cut = net.isolate(&app);
        agent.terminate();
        wait_until_removed(&server, &agent);
        // In the other runs, the server replays the removal from its log.
        if run % 2 == 0 {
            let saved = server.consul().args(["snapshot", "save"]).arg(folder.path().join("backup")).output();
            assert!(saved.unwrap().status.success());
        }
        server.stop();
        server.restart();
        for ((holder, waiter, name), count) in jobs.iter().zip(&mut counts) {
            let rival = Client::Writer.contend(&server, name, &AtomicBool::new(true));
            *count += usize::from(overlaps(holder, &rival) || overlaps(holder, waiter));
        }
        println!("overlaps after {} runs, with and without the option: {counts:?}", run + 1);
        drop(jobs);
        agent.restart();
    }
    assert!(counts[0] == 0 && counts[1] > 0, "{counts:?}");
}
