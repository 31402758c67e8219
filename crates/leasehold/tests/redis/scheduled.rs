//! Three processes with `run_on_schedule`. Each run lasts until the test lets it finish.

use std::time::{Duration, UNIX_EPOCH};

use leasehold::once::{Schedule, State};
use leasehold::{Locks, clock};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{eventually, within};
use pollster::block_on;
use tokio::sync::{Notify, oneshot};

use crate::support::faults::client_process::{ClientProcess, child_url, send_to_parent};
use crate::support::faults::connect;
use crate::support::own_process::test_path;

const NAME: &str = "report";
/// In seconds. Only a test that waits for an expiry needs a short one.
const LONG_TTL: u64 = 120;

/// The child's entry point, not a real test. Its first order is `TTL CRON`, and the others are `finish` and `stop`.
#[test]
fn replica() {
    static FINISH: Notify = Notify::const_new();
    let Some(url) = child_url() else { return };
    let locks = connect(&url);
    send_to_parent("ready");
    let first = std::io::stdin().lines().next().unwrap().unwrap();
    let (ttl, line) = first.split_once(' ').unwrap();
    let (stop, stopped) = oneshot::channel();
    std::thread::spawn(move || {
        let mut stop = Some(stop);
        for order in std::io::stdin().lines().map_while(Result::ok) {
            match order.as_str() {
                "finish" => FINISH.notify_one(),
                _ => stop.take().unwrap().send(()).unwrap(),
            }
        }
        std::process::exit(1);
    });
    let shutdown = async {
        stopped.await.unwrap();
        send_to_parent("stopping");
    };
    let job = locks.mutex(NAME).ttl(Duration::from_secs(ttl.parse().unwrap()));
    let looping = job.run_on_schedule(&Schedule::cron_in(line, "UTC").unwrap(), shutdown, async |held| {
        let tick = held.tick().unwrap().duration_since(UNIX_EPOCH)?.as_secs();
        send_to_parent(&format!("began {tick}"));
        FINISH.notified().await;
        send_to_parent(&format!("completed {tick}"));
        anyhow::Ok(())
    });
    block_on(looping).unwrap();
    send_to_parent("returned");
}

struct Fleet {
    server: RedisServer,
    observer: Locks,
    replicas: Vec<ClientProcess>,
    first_order: String,
    /// The Unix time of the tick that the next scenario meets.
    tick: u64,
}

impl Fleet {
    /// Without a `period`, the first tick is in a few seconds, and a slow machine has an hour until the next.
    fn start(ttl: u64, period: Option<u64>) -> Self {
        let server = RedisServer::builder().args(["--appendonly", "yes", "--appendfsync", "always"]).start();
        let mut replicas = Vec::from([(); 3].map(|()| launch(&server)));
        let observer = connect(&server.url());
        let (tick, line) = if let Some(period) = period {
            eventually("a period has begun", || clock::wall().as_secs() % period < period / 2);
            ((clock::wall().as_secs() + 1).next_multiple_of(period), format!("*/{period} * * * * *"))
        } else {
            let tick = clock::wall().as_secs() + 5;
            (tick, format!("{} {} * * * *", tick % 60, tick / 60 % 60))
        };
        let first_order = format!("{ttl} {line}");
        for replica in &mut replicas {
            replica.order(&first_order);
        }
        eventually("the job is declared", || block_on(observer.job(NAME)).unwrap().is_some());
        Self { server, observer, replicas, first_order, tick }
    }

    fn add_replica(&mut self) {
        let mut replica = launch(&self.server);
        replica.order(&self.first_order);
        self.replicas.push(replica);
    }

    /// Waits until one replica has begun the tick and the others are queued, and takes it out of the list.
    fn runner(&mut self) -> ClientProcess {
        let mut said = Vec::new();
        within(Duration::from_secs(60), "a replica begins", || {
            for (index, replica) in self.replicas.iter().enumerate() {
                said.extend(replica.pending_messages().into_iter().map(|message| (index, message)));
            }
            !said.is_empty()
        });
        let [(index, message)] = &said[..] else { panic!("{said:?}") };
        assert_eq!(*message, format!("began {}", self.tick));
        let runner = self.replicas.remove(*index);
        let others = u64::try_from(self.replicas.len()).unwrap();
        eventually("the others wait", || {
            block_on(self.observer.show(NAME)).is_ok_and(|it| it.waiters == others)
        });
        runner
    }

    /// Lets the run finish, and checks that no replica repeats it.
    fn complete(&mut self, runner: &mut ClientProcess) {
        runner.order("finish");
        assert_eq!(runner.receive(), format!("completed {}", self.tick));
        eventually("all have had their turn", || {
            block_on(self.observer.show(NAME)).is_ok_and(|it| it.holder.is_none() && it.waiters == 0)
        });
        assert!(self.replicas.iter().all(|replica| replica.pending_messages().is_empty()));
        assert_eq!(block_on(self.observer.history(NAME)).unwrap().runs()[0].state, State::Succeeded);
    }

    fn restart_across_the_tick(&mut self) {
        self.server.stop();
        eventually("the tick has passed", || clock::wall().as_secs() > self.tick);
        self.server.restart();
        let mut runner = self.runner();
        self.complete(&mut runner);
        self.replicas.push(runner);
    }

    fn restart_during_the_run(&mut self) {
        let mut runner = self.runner();
        self.server.restart();
        self.complete(&mut runner);
        self.replicas.push(runner);
    }

    fn kill_the_runner(&mut self) {
        self.runner().kill9();
        let mut successor = self.runner();
        self.complete(&mut successor);
        self.replicas.push(successor);
        self.add_replica();
    }

    fn replace_all_replicas(&mut self) {
        let mut runner = self.runner();
        let mut standby = self.replicas.remove(0);
        standby.order("stop");
        assert_eq!([standby.receive(), standby.receive()], ["stopping", "returned"]);
        self.add_replica();
        runner.order("stop");
        assert_eq!(runner.receive(), "stopping");
        self.complete(&mut runner);
        assert_eq!(runner.receive(), "returned");
        self.add_replica();
        let mut sleeper = self.replicas.remove(0);
        sleeper.order("stop");
        assert_eq!([sleeper.receive(), sleeper.receive()], ["stopping", "returned"]);
        self.add_replica();
    }
}

fn launch(server: &RedisServer) -> ClientProcess {
    let mut replica = ClientProcess::start(test_path!("replica"), &server.url(), |_| {});
    assert_eq!(replica.receive(), "ready");
    replica
}

#[test]
fn tick_during_a_restart_completes_once() {
    Fleet::start(LONG_TTL, None).restart_across_the_tick();
}

#[test]
fn run_during_a_restart_completes_once() {
    Fleet::start(LONG_TTL, None).restart_during_the_run();
}

#[test]
fn tick_of_a_killed_replica_completes_once() {
    Fleet::start(5, None).kill_the_runner();
}

#[test]
fn tick_during_a_rolling_shutdown_completes_once() {
    Fleet::start(LONG_TTL, None).replace_all_replicas();
}

#[test]
#[ignore = "takes two minutes: scripts/test long"]
fn consecutive_ticks_complete_once_through_every_event() {
    const PERIOD: u64 = 20;
    let mut fleet = Fleet::start(8, Some(PERIOD));
    for event in [
        Fleet::restart_across_the_tick,
        Fleet::kill_the_runner,
        Fleet::replace_all_replicas,
        Fleet::restart_during_the_run,
        Fleet::restart_across_the_tick,
    ] {
        event(&mut fleet);
        fleet.tick += PERIOD;
    }
}
