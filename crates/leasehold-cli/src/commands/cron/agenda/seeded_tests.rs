//! Three agendas and a model of the store, around a change of daylight saving. Clocks step, hosts are suspended,
//! runners restart or reload, and runs fail, crash or outlast their ticks. Times are Unix milliseconds.
//!
//! That no tick succeeds twice is up to the calls, and so to the simulator. These checks are of what an agenda owes.

use std::time::UNIX_EPOCH;

use fastrand::Rng;

use super::*;
use crate::arbitrary::check;
use crate::commands::cron::crontab::tests::jobs;
use crate::commands::cron::note::Note;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
/// Each with its usual gap.
const LINES: [(&str, u64); 5] = [
    ("* * * * *", MINUTE),
    ("*/20 * * * *", 20 * MINUTE),
    ("30 * * * *", HOUR),
    ("0,30 1-3 * * *", 4 * HOUR),
    ("30 2 * * *", 24 * HOUR),
];
/// The changes of 2027. Lord Howe's is by half an hour.
const CHANGES: [(&str, u64); 4] = [
    ("Europe/Berlin", 1_806_195_600_000),
    ("Europe/Berlin", 1_824_944_400_000),
    ("America/New_York", 1_805_007_600_000),
    ("Australia/Lord_Howe", 1_806_764_400_000),
];
/// How many gaps a seed lasts, on average.
const GAPS: u64 = 24;

fn time(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis)
}

fn millis(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_millis().try_into().unwrap()
}

struct Host {
    agenda: Agenda,
    /// How far its clock is ahead.
    skew: i64,
    suspended_until: u64,
    /// With the times at which they arrive.
    replies: Vec<(u64, Reply)>,
    /// The ticks that its agenda has been told are over, since its clock was last set back.
    ended: BTreeSet<SystemTime>,
    /// The tick of its last look or call.
    asked: SystemTime,
    /// Whether it has started or reloaded since its last declaration.
    may_declare: bool,
    /// The ticks that a line of its log accounts for.
    logged: Vec<std::ops::RangeInclusive<SystemTime>>,
}

struct World<'a> {
    random: &'a mut Rng,
    job: Arc<Job>,
    now: u64,
    longest_run: u64,
    is_calm: bool,
    held_until: u64,
    /// The tick of the last run.
    last_run: Option<SystemTime>,
    /// The tick and the code of each recorded run.
    records: Vec<(SystemTime, u8)>,
}

impl World<'_> {
    /// As the library decides.
    fn is_settled(&self, tick: SystemTime) -> bool {
        let retries = self.job.schedule.retries_failed();
        self.records.iter().any(|(other, code)| *other > tick || *other == tick && (*code == 0 || !retries))
    }

    fn serve(&mut self, host: &mut Host) {
        let local = time(self.now.saturating_add_signed(host.skew));
        host.replies.sort_by_key(|(at, _)| *at);
        let arrived = host.replies.partition_point(|(at, _)| *at <= self.now);
        for (_, reply) in host.replies.drain(..arrived) {
            if matches!(
                reply,
                Reply::Looked(Ok(Sight::Settled(_))) | Reply::Ended(Ending::Skipped | Ending::Exited { .. })
            ) && host.asked <= local
            {
                host.ended.insert(host.asked);
            }
            host.agenda.on_reply(&self.job.name, reply, local);
        }
        for Action { step, .. } in host.agenda.poll(local) {
            let soon = self.now + self.random.u64(1..50);
            match step {
                Step::Declare(tick) => {
                    assert!(std::mem::take(&mut host.may_declare), "a second declaration");
                    host.replies.extend([(soon, Reply::Stored), (soon, self.survey(tick))]);
                }
                Step::Survey(tick) => host.replies.push((soon, self.survey(tick))),
                Step::Look(tick) => {
                    assert!(!host.ended.contains(&tick), "a look for a tick that it has seen end");
                    host.asked = tick;
                    let sight = self.look(tick);
                    host.replies.push((soon, Reply::Looked(sight)));
                }
                Step::Call(tick) => {
                    assert_eq!(tick, self.job.period_at(local).start, "a backlog");
                    assert!(!host.ended.contains(&tick), "a call for a tick that it has seen end");
                    assert_eq!(tick, host.asked, "a call without a look");
                    self.call(host, tick);
                }
                Step::Log(note) => self.log(host, note, local),
            }
        }
        assert!(host.agenda.wake_at().is_none_or(|at| at > local), "a busy loop");
    }

    fn survey(&mut self, tick: SystemTime) -> Reply {
        Reply::Declared(match self.look(tick) {
            Ok(Sight::Held(_) | Sight::Settled(_) | Sight::Abandoned | Sight::InGrace) => {
                Ok(Progress::Unfinished)
            }
            Ok(Sight::Free) => Ok(Progress::Owed { since: self.last_run.unwrap_or(tick) }),
            Err(fault) => Err(fault),
        })
    }

    fn look(&mut self, tick: SystemTime) -> Result<Sight, Fault> {
        if !self.is_calm && self.random.u8(..20) == 0 {
            Err(Fault::Passing("down".into()))
        } else if self.now < self.held_until {
            Ok(Sight::Held("another".into()))
        } else if self.is_settled(tick) {
            Ok(Sight::Settled(millis(tick).to_string()))
        } else if self.last_run == Some(tick) {
            Ok(Sight::Abandoned)
        } else {
            Ok(Sight::Free)
        }
    }

    fn call(&mut self, host: &mut Host, tick: SystemTime) {
        assert!(self.job.schedule.clone().for_tick(tick).is_ok());
        if self.now < self.held_until {
            return host.replies.push((self.now + 1, Reply::Ended(Ending::Busy)));
        }
        if self.is_settled(tick) {
            // The call itself says so.
            host.logged.push(tick..=tick);
            return host.replies.push((self.now + 1, Reply::Ended(Ending::Skipped)));
        }
        self.held_until = self.now + self.random.u64(2..self.longest_run);
        self.last_run = Some(tick);
        let ending = match self.random.u8(..6) {
            0 if !self.is_calm => Ending::Unfinished,
            luck => Ending::Exited { code: u8::from(luck == 1 && !self.is_calm), is_recorded: true },
        };
        if let Ending::Exited { code, .. } = ending {
            self.records.push((tick, code));
        }
        host.replies.extend([(self.now + 1, Reply::Started), (self.held_until, Reply::Ended(ending))]);
    }

    fn log(&self, host: &mut Host, note: Note, local: SystemTime) {
        assert!(!note.text(&self.job).is_empty());
        match note {
            Note::Superseded(ticks) => {
                assert!(*ticks.end() < self.job.period_at(local).start, "{ticks:?} include the latest");
                host.logged.push(ticks);
            }
            Note::Left(tick) | Note::Missed(tick) | Note::Ended { tick, .. } => host.logged.push(tick..=tick),
            Note::Settled(tick) => {
                let tick = time(tick.parse().unwrap());
                host.logged.push(tick..=tick);
            }
            Note::SetBack(_) => host.ended.clear(),
            _ => {}
        }
    }

    fn disturb(&mut self, host: &mut Host, gap: u64) {
        let span = self.random.choice([1000, 20_000, gap / 2, 3 * gap]).unwrap();
        match self.random.u8(..5) {
            0 => host.skew += span.cast_signed(),
            1 => host.skew -= span.cast_signed(),
            2 => host.suspended_until = self.now + span,
            3 => self.load(host),
            _ => {
                // A runner that is killed logs nothing more.
                host.logged.push(UNIX_EPOCH..=time(self.now.saturating_add_signed(host.skew)));
                host.agenda = Agenda::new(Duration::from_millis(gap / 2));
                host.replies.clear();
                host.ended.clear();
                self.load(host);
            }
        }
    }

    fn load(&self, host: &mut Host) {
        host.agenda.load(std::slice::from_ref(&self.job), time(self.now.saturating_add_signed(host.skew)));
        host.may_declare = true;
        host.suspended_until = 0;
    }

    fn next_event(&self, host: &Host) -> Option<u64> {
        let wake_at = host.agenda.wake_at().map(|at| millis(at).saturating_add_signed(-host.skew));
        let first = host.replies.iter().map(|(at, _)| *at).chain(wake_at).min()?;
        Some(first.max(host.suspended_until).max(self.now))
    }

    fn run_until(&mut self, end: u64, hosts: &mut [Host]) {
        while self.now < end {
            for host in hosts.iter_mut() {
                if host.suspended_until <= self.now {
                    self.serve(host);
                }
            }
            self.now = hosts.iter().filter_map(|host| self.next_event(host)).fold(end, u64::min);
        }
    }
}

#[test]
fn no_tick_is_asked_for_after_its_end_each_that_does_not_run_is_logged_and_there_is_no_backlog() {
    check(120, |random| {
        let ((line, gap), (zone, change)) = (random.choice(LINES).unwrap(), random.choice(CHANGES).unwrap());
        let retry = random.choice(["", "--retry-failed"]).unwrap();
        let job = jobs(&format!("CRON_TZ={zone}\n# leasehold: {retry} a\n{line} true")).remove(0);
        let (start, is_calm) = (change - random.u64(gap..gap * GAPS / 2), random.u8(..4) == 0);
        let longest_run = if is_calm { 20_000 } else { random.choice([1000, 3 * MINUTE]).unwrap() };
        let mut hosts = [(); 3].map(|()| {
            let mut agenda = Agenda::new(Duration::ZERO);
            agenda.load(std::slice::from_ref(&job), time(start));
            Host {
                agenda,
                skew: 0,
                suspended_until: 0,
                replies: vec![],
                ended: BTreeSet::new(),
                asked: UNIX_EPOCH,
                may_declare: true,
                logged: vec![],
            }
        });
        let mut world = World {
            random,
            job,
            now: start,
            longest_run,
            is_calm,
            held_until: 0,
            last_run: None,
            records: vec![],
        };
        for _ in 0..GAPS / 2 {
            let end = world.now + world.random.u64(gap..3 * gap);
            world.run_until(end, &mut hosts);
            if !is_calm {
                let host = world.random.usize(..hosts.len());
                world.disturb(&mut hosts[host], gap);
            }
        }
        let end = world.now;
        for host in &mut hosts {
            host.agenda.stop(time(end.saturating_add_signed(host.skew)));
        }
        world.run_until(end + 3 * gap + longest_run + MINUTE, &mut hosts);
        check_ticks(&world, &hosts, start..end);
    });
}

fn check_ticks(world: &World<'_>, hosts: &[Host], span: std::ops::Range<u64>) {
    let ticks_until = |end| {
        let ticks =
            std::iter::successors(Some(time(span.start)), |tick| Some(world.job.period_at(*tick).end));
        ticks.skip(1).take_while(move |tick| *tick < time(end))
    };
    let successes: Vec<_> =
        world.records.iter().filter(|(_, code)| *code == 0).map(|(tick, _)| *tick).collect();
    if world.is_calm {
        let due: Vec<_> = ticks_until(span.end - 1000).collect();
        assert!(successes.starts_with(&due) && due.len() > 5, "{successes:?} instead of {due:?}");
    }
    for host in hosts {
        assert_eq!(host.agenda.running().count(), 0);
        for tick in ticks_until(span.end.saturating_add_signed(host.skew)) {
            assert!(
                host.logged.iter().any(|ticks| ticks.contains(&tick)),
                "{tick:?} is not in {:?}",
                host.logged
            );
        }
    }
}
