//! A process that holds a lock, and whose log a test reads.

use std::fs;
use std::future::pending;
use std::process::{Child, Stdio};
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::within;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;

use crate::support::log_bridge::log_to;
use crate::support::own_process::{rerun, test_path};

pub(super) const LOCK: &str = "job";
const URL: &str = "LEASEHOLD_TEST_HOLDER_URL";
const TTL: &str = "LEASEHOLD_TEST_HOLDER_TTL";

pub(super) struct Holder {
    child: Child,
    log: NamedTempFile,
}

impl Holder {
    pub(super) fn start(url: &str, ttl: Duration) -> Self {
        let log = NamedTempFile::new().unwrap();
        let mut command = rerun(test_path!("process"));
        command.env(URL, url).env(TTL, ttl.as_secs().to_string());
        let child = command.stdout(Stdio::null()).stderr(log.reopen().unwrap()).spawn().unwrap();
        let holder = Self { child, log };
        holder.wait_for("READY");
        holder
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap()
    }

    pub(super) fn wait_for(&self, text: &str) {
        within(Duration::from_secs(60), text, || self.log().contains(text));
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        println!("{}", self.log());
    }
}

/// Does nothing unless [`Holder::start`] runs it.
#[tokio::test]
async fn process() {
    let Ok(url) = std::env::var(URL) else { return };
    let ttl = Duration::from_secs(std::env::var(TTL).unwrap().parse().unwrap());
    log_to(|line| eprintln!("{line}"));
    let locks = leasehold::connect(&url).await.unwrap();
    let work = locks.mutex(LOCK).ttl(ttl).run(async |_| {
        eprintln!("READY");
        pending::<()>().await;
    });
    eprintln!("ERROR {}", work.await.unwrap_err());
    // Only a client that goes on sending requests sees the end of an outage.
    for _ in 0..600 {
        clock::sleep(Duration::from_millis(200)).await;
        let _ = locks.show(LOCK).await;
    }
}
