//! Three runners on a real server, in real minutes. In each scenario runs never overlap, each tick succeeds exactly
//! once, and the job is never off schedule.

use std::fs;
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::site::{Kind, Server, Site};
use leasehold_chaos::wall_clock::WallClock;
use leasehold_chaos::{on_every_store, within};
use rustix::process::{Pid, Signal, kill_process};

use super::{Mark, Runner, marks, write_crontab};
use crate::common::{TestEnv, children, eventually, json_lines, with_env};
use crate::processes::stopping::assert_unused;

const TTL: Duration = Duration::from_secs(10);
const EVERY_MINUTE: &str = "# leasehold: --ttl 10s a\n* * * * * sh job";
/// For the next tick, and its run.
const PATIENCE: Duration = Duration::from_secs(150);

struct Fleet {
    runners: Vec<Runner>,
    env: TestEnv,
    /// The Unix time of a tick that came after all had started.
    first_tick: i64,
}

impl Fleet {
    fn start(server: &Site, crontab: &str) -> Self {
        Self::start_with(server, crontab, Runner::start)
    }

    fn start_with(server: &Site, crontab: &str, start: impl Fn(&TestEnv, usize) -> Runner) -> Self {
        let env = TestEnv::with_store(server.url());
        write_crontab(&env, crontab);
        let runners: Vec<_> = (0..3).map(|host| start(&env, host)).collect();
        eventually("the jobs are declared", || runners.iter().any(|it| it.log().contains("begins on")));
        Self { runners, env, first_tick: next_minute() }
    }

    /// Waits for the start of a run that goes on until [`release`](Self::release).
    fn hold_next_run(&self) -> Mark {
        let before = marks(&self.env, "start").len();
        fs::write(self.env.path("hold"), "").unwrap();
        self.watch("a run starts", || marks(&self.env, "start").len() > before);
        marks(&self.env, "start").remove(before)
    }

    fn release(&self) {
        fs::remove_file(self.env.path("hold")).unwrap();
    }

    /// Waits, while no job is off schedule or overdue.
    fn watch(&self, what: &str, is_done: impl Fn() -> bool) {
        let mut checked = 0;
        within(PATIENCE, what, || {
            if unix_time() >= checked + 5 {
                checked = unix_time();
                self.check_states();
            }
            is_done()
        });
    }

    fn check_states(&self) {
        for job in json_lines(&self.env.exits(0, ["jobs", "ls", "--json"]).stdout) {
            assert!(job["state"] != "overdue" && job["off_schedule_unix_ms"].is_null(), "{job}");
        }
    }

    fn await_success(&self, tick: i64) {
        self.watch("the tick succeeds", || self.successes("a").contains(&tick));
    }

    fn successes(&self, name: &str) -> Vec<i64> {
        marks(&self.env, "end")
            .iter()
            .filter(|run| run.name == name)
            .map(|run| run.tick.as_second())
            .collect()
    }

    /// Lets one more tick pass, and checks that each has succeeded once.
    fn finish(mut self) -> TestEnv {
        self.await_success(next_minute());
        self.runners.iter_mut().for_each(Runner::stop);
        let ticks = self.successes("a");
        assert!(
            ticks[0] <= self.first_tick && ticks.is_sorted_by(|tick, next| tick + 60 == *next),
            "{ticks:?}"
        );
        self.check_states();
        self.env.exits(0, ["jobs", "check"]);
        self.env
    }
}

fn unix_time() -> i64 {
    clock::wall().as_secs().cast_signed()
}

fn next_minute() -> i64 {
    (unix_time() / 60 + 1) * 60
}

fn descendants(pid: i32) -> Vec<i32> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    list.split_whitespace().flat_map(|child| descendants(child.parse().unwrap())).chain([pid]).collect()
}

fn killed_host(server: &mut Site) {
    let mut fleet = Fleet::start(server, EVERY_MINUTE);
    let run = fleet.hold_next_run();
    // As in a power cut, none of them gets to react to the death of another.
    let processes = descendants(fleet.runners[run.host].pid());
    for signal in [Signal::STOP, Signal::KILL] {
        for pid in &processes {
            let _ = kill_process(Pid::from_raw(*pid).unwrap(), signal);
        }
    }
    fleet.release();
    within(TTL + Duration::from_secs(5), "the run starts again", || marks(&fleet.env, "start").len() == 2);
    assert_eq!(marks(&fleet.env, "start")[1].tick, run.tick);
    fleet.runners[run.host] = Runner::start(&fleet.env, run.host);
    fleet.finish();
}

fn clock_ahead(server: &mut Site) {
    let folder = tempfile::tempdir().unwrap();
    let wall_clock = WallClock::new(folder.path());
    wall_clock.set_offset(20_000_000);
    let mut fleet = Fleet::start_with(
        server,
        "# leasehold: a\n* * * * * sh job; env -i date +\\%s >> times",
        |env, host| {
            let mut command = env.leasehold(["cron", "crontab"]);
            if host == 0 {
                wall_clock.apply_to(&mut command);
            }
            Runner::of(command, env, host)
        },
    );
    fleet.runners[0].awaits("ahead of the store's");
    fleet.await_success(fleet.first_tick);
    // The next tick has only that host.
    fleet.runners.drain(1..).for_each(|mut runner| runner.stop());
    let env = fleet.finish();
    let times = fs::read_to_string(env.path("times")).unwrap();
    for (run, time) in marks(&env, "end").iter().zip(times.lines()) {
        assert!(time.parse::<i64>().unwrap() >= run.tick.as_second(), "{run:?} ran early, at {time}");
    }
}

fn rolling_restart(server: &mut Site) {
    let mut fleet = Fleet::start(server, EVERY_MINUTE);
    let run = fleet.hold_next_run();
    for host in [(run.host + 1) % 3, (run.host + 2) % 3] {
        fleet.runners[host].stop();
        fleet.runners[host] = Runner::start(&fleet.env, host);
        fleet.runners[host].awaits("a stands by");
    }
    fleet.runners[run.host].signal(Signal::TERM);
    fleet.runners[run.host].awaits("stopping after the end of a");
    fleet.release();
    fleet.runners[run.host].exits(0);
    fleet.runners[run.host] = Runner::start(&fleet.env, run.host);

    // And again and again, across the next tick.
    let tick = next_minute();
    fleet.watch("the tick is near", || unix_time() >= tick - 2);
    for host in (0..3).cycle().take_while(|_| unix_time() < tick + 2) {
        fleet.runners[host].stop();
        fleet.runners[host] = Runner::start(&fleet.env, host);
        fleet.runners[host].awaits("running 1 job");
    }
    let env = fleet.finish();
    assert_eq!(marks(&env, "start").len(), marks(&env, "end").len(), "a run was interrupted");
}

fn reloads(server: &mut Site) {
    let fleet = Fleet::start(server, &format!("{EVERY_MINUTE}\n# leasehold: b\n@yearly sh job"));
    let reload = |crontab: &str, expected: &str| {
        write_crontab(&fleet.env, crontab);
        for runner in &fleet.runners {
            runner.signal(Signal::HUP);
            runner.awaits(expected);
        }
    };
    let run = fleet.hold_next_run();
    reload("# leasehold: a\n0-59 * * * * sh job\n# leasehold: b\n* * * * * sh job", "reloaded crontab");
    fleet.release();
    let second = run.tick.as_second() + 60;
    fleet.watch("the edited line runs", || fleet.successes("b") == [second]);
    reload("# leasehold: a\n* * * * * date +%F", "previous version stays");
    fleet.watch("previous version stays", || fleet.successes("b") == [second, second + 60]);
    fleet.finish();
}

fn outage(server: &mut Site) {
    let fleet = Fleet::start(server, EVERY_MINUTE);
    let tick = fleet.first_tick + 60;
    fleet.await_success(fleet.first_tick);
    fleet.watch("the tick is near", || unix_time() >= tick - 10);
    server.each(Server::stop);
    for runner in &fleet.runners {
        within(PATIENCE, "it logs the outage", || runner.log().contains("a waits for the store"));
    }
    within(PATIENCE, "the outage has lasted 45 s", || unix_time() >= tick + 35);
    server.restart();
    within(PATIENCE, "the delayed tick succeeds", || fleet.successes("a").contains(&tick));
    fleet.finish();
}

fn short_outage_in_mid_run(server: &mut Site) {
    let fleet = Fleet::start(server, "# leasehold: --ttl 30s a\n* * * * * sh job");
    let run = fleet.hold_next_run();
    let started = unix_time();
    // The first renewal is due after a third of the lease.
    fleet.watch("a renewal is near", || unix_time() >= started + 7);
    server.each(Server::stop);
    within(PATIENCE, "a renewal has failed", || unix_time() >= started + 12);
    server.restart();
    within(PATIENCE, "the first lease is over", || unix_time() >= started + 35);
    fleet.release();
    let env = fleet.finish();
    assert_eq!(marks(&env, "start").iter().filter(|other| other.tick == run.tick).count(), 1);
    assert_eq!(marks(&env, "end")[0].pid, run.pid);
}

fn outage_across_the_end_of_a_run(server: &mut Site) {
    let fleet = Fleet::start(server, EVERY_MINUTE);
    let run = fleet.hold_next_run();
    for standby in [1, 2].map(|offset| &fleet.runners[(run.host + offset) % 3]) {
        standby.awaits("a stands by");
    }
    server.each(Server::stop);
    fleet.release();
    within(PATIENCE, "the lease is long over", || unix_time() >= run.tick.as_second() + 35);
    server.restart();
    fleet.runners[run.host].awaits("a has succeeded");
    let env = fleet.finish();
    let history = json_lines(&env.exits(0, ["jobs", "history", "--json", "a"]).stdout);
    let is_short_success = |run: &serde_json::Value| {
        run["state"] == "succeeded" && run["duration_ms"].as_u64().unwrap() < 20_000
    };
    assert!(history.iter().all(is_short_success), "{history:?}");
}

on_every_store! {
    [
        killed_host clock_ahead rolling_restart reloads
        outage short_outage_in_mid_run outage_across_the_end_of_a_run
    ];
    via with_site;
    ignore "takes minutes: scripts/test cron";
    except sqlite: "it has one host and no server";
    except sentinel cluster quorum ring changing_ring etcd consul kubernetes:
        "each takes minutes of real time, and `scripts/simulate --cron` runs their ticks";
}

fn with_site(kind: Kind, scenario: fn(&mut Site)) {
    scenario(&mut Site::durable(kind));
}

/// A hundred jobs that are due once an hour, at this Unix time.
fn hundred_jobs(tick: i64, command: &str) -> String {
    let job = |number| format!("# leasehold: job-{number}\n{} * * * * {command}\n", tick / 60 % 60);
    (0..100).map(job).collect()
}

#[test]
#[ignore = "takes minutes: scripts/test cron"]
fn hundred_jobs_of_one_minute_each_succeed_once_on_a_postgres_with_default_settings() {
    let server = PostgresServer::start();
    assert_eq!(server.sql("SHOW max_connections"), "100");
    let (server, tick) = (Site::Postgres(server), next_minute() + 60);
    let mut fleet = Fleet::start(&server, &hundred_jobs(tick, "sh job 1"));
    within(2 * PATIENCE, "all have ended", || marks(&fleet.env, "end").len() >= 100);
    fleet.runners.iter_mut().for_each(Runner::stop);
    assert_eq!(marks(&fleet.env, "start").len(), 100);
    for number in 0..100 {
        assert_eq!(fleet.successes(&format!("job-{number}")), [tick]);
    }
    fleet.env.exits(0, ["jobs", "check"]);
}

#[test]
#[ignore = "takes minutes: scripts/test cron"]
fn jobs_whose_connections_postgres_refuses_try_again_and_each_succeed_once() {
    let server = PostgresServer::start();
    server.sql("CREATE ROLE app LOGIN CONNECTION LIMIT 4; GRANT CREATE ON DATABASE postgres TO app");
    let (env, tick) = (TestEnv::with_store(server.url_as("app")), next_minute() + 60);
    let job = |number| format!("# leasehold: job-{number}\n{} * * * * sh job\n", tick / 60 % 60);
    write_crontab(&env, &(0..6).map(job).collect::<String>());
    fs::write(env.path("hold"), "").unwrap();
    let mut runner = Runner::start(&env, 0);
    within(PATIENCE, "a connection is refused", || runner.log().contains("too many connections"));
    fs::remove_file(env.path("hold")).unwrap();
    within(PATIENCE, "all succeed", || runner.log().matches("has succeeded").count() == 6);
    runner.stop();
    let starts = marks(&env, "start");
    assert!(starts.len() == 6 && starts.iter().all(|run| run.tick.as_second() == tick), "{starts:?}");
}

#[test]
#[ignore = "takes minutes: scripts/test cron"]
fn hundred_long_jobs_do_not_keep_another_from_starting() {
    let (server, tick) = (Site::durable(Kind::Redis), next_minute() + 60);
    let env = TestEnv::with_store(server.url());
    let other = format!("# leasehold: other\n{} * * * * sh job", (tick / 60 + 1) % 60);
    write_crontab(&env, &(hundred_jobs(tick, "exec sleep 600") + &other));
    let mut runner = Runner::start(&env, 0);
    within(2 * PATIENCE, "the other job succeeds", || runner.log().contains("other has succeeded"));
    assert_eq!(runner.log().matches("has started").count(), 101);
    eventually("the hundred still run", || children(runner.pid()).len() == 100);
    runner.signal(Signal::TERM);
    runner.awaits("stopping after");
    runner.stop();
}

on_every_store! {
    stopped_runners_leave_no_holder_and_no_waiter; via with_env; ignore "takes minutes: scripts/test cron";
    except consul kubernetes: "they do not count waiters";
}

fn stopped_runners_leave_no_holder_and_no_waiter(env: &TestEnv) {
    write_crontab(env, "# leasehold: a\n* * * * * sh job");
    fs::write(env.path("hold"), "").unwrap();
    let mut runners = [0, 1].map(|host| Runner::start(env, host));
    within(Duration::from_secs(150), "the job starts", || !marks(env, "start").is_empty());
    runners.swap(0, marks(env, "start")[0].host);
    let [working, standby] = &mut runners;
    standby.awaits("a stands by");
    standby.stop();
    working.signal(Signal::TERM);
    fs::remove_file(env.path("hold")).unwrap();
    working.exits(0);
    assert_unused(env, "a");
}
