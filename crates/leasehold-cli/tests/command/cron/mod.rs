//! `leasehold cron`. The tests in `rules` set the store's clock, and those in `fleet` take real minutes.

mod by_hand;
mod examples;
mod fleet;
mod hosts;
mod migration;
mod passwords;
mod repeats;
mod rules;

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};

use rustix::process::Signal;

use crate::common::{TestEnv, eventually, send};

/// A job that notes its start and its end in `runs`, and works for as long as the file `hold` exists.
const JOB: &str = r#"
exec 9>> "$LEASEHOLD_NAME.guard"
flock -n 9 || echo "overlap $LEASEHOLD_NAME $LEASEHOLD_TICK $HOST $$" >> runs
echo "start $LEASEHOLD_NAME $LEASEHOLD_TICK $HOST $$" >> runs
while [ -e hold ]; do sleep 0.1; done
sleep "${1-0}"
echo "end $LEASEHOLD_NAME $LEASEHOLD_TICK $HOST $$" >> runs
"#;

/// Replaces the file `crontab`, whose ticks are in UTC, and whose commands can use `sh job`.
fn write_crontab(env: &TestEnv, text: &str) {
    if !env.path("job").exists() {
        fs::write(env.path("job"), JOB).unwrap();
    }
    fs::write(env.path("crontab"), format!("CRON_TZ=UTC\n{text}\n")).unwrap();
}

/// A line of `runs`.
#[derive(Clone, Debug)]
struct Mark {
    name: String,
    tick: jiff::Timestamp,
    host: usize,
    pid: i32,
}

/// The lines of `runs` that start with this word.
fn marks(env: &TestEnv, word: &str) -> Vec<Mark> {
    let text = fs::read_to_string(env.path("runs")).unwrap_or_default();
    assert!(!text.contains("overlap"), "{text}");
    let mark = |line: &str| {
        let [name, tick, host, pid] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("{text}")
        };
        Mark {
            name: name.into(),
            tick: tick.parse().unwrap(),
            host: host.parse().unwrap(),
            pid: pid.parse().unwrap(),
        }
    };
    text.lines().filter_map(|line| line.strip_prefix(word)).map(mark).collect()
}

/// A runner of `crontab`, which is killed when it is dropped.
struct Runner {
    child: Child,
    log: PathBuf,
}

impl Runner {
    fn start(env: &TestEnv, host: usize) -> Self {
        Self::of(env.leasehold(["cron", "crontab"]), env, host)
    }

    /// Its standard error and its output go to one file.
    fn of(mut command: Command, env: &TestEnv, host: usize) -> Self {
        let log = env.path(&format!("log-{host}"));
        let file = File::create(&log).unwrap();
        command.env("HOST", host.to_string()).stdout(file.try_clone().unwrap()).stderr(file);
        Self { child: command.spawn().unwrap(), log }
    }

    fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    fn signal(&self, signal: Signal) {
        send(self.pid(), signal);
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    #[track_caller]
    fn awaits(&self, text: &str) {
        eventually(&format!("the log has {text:?}"), || self.log().contains(text));
    }

    #[track_caller]
    fn exits(&mut self, code: i32) {
        eventually("the runner exits", || self.child.try_wait().unwrap().is_some());
        assert_eq!(self.child.wait().unwrap().code(), Some(code));
    }

    #[track_caller]
    fn stop(&mut self) {
        self.signal(Signal::TERM);
        self.exits(0);
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            println!("{}:\n{}", self.log.display(), fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}
