//! A client process and its orders.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use leasehold_chaos::history::{Caller, Log};

use super::callers::{Client, record_panics};
use super::setup::LOCKS;
use crate::support::faults::client_process::{ClientProcess, child_url, send_to_parent, wait_for_parent};
use crate::support::faults::ms;
use crate::support::own_process::test_path;

const ORDERS: &str = "LEASEHOLD_TEST_HISTORY";

/// In half of the processes each lock has two callers.
pub(super) fn callers(client: usize) -> impl Iterator<Item = Caller> {
    (0..LOCKS).flat_map(move |lock| (0..=client / 2).map(move |task| Caller { client, lock, task }))
}

#[derive(Clone)]
pub(super) struct Orders {
    pub(super) client: usize,
    pub(super) seed: u64,
    pub(super) ttl: Duration,
    /// Whether even transient errors are failures.
    pub(super) is_strict: bool,
    pub(super) names: [String; LOCKS],
    pub(super) history: PathBuf,
}

impl Orders {
    /// Starts the process. After a line on its input it lets go of everything and replies `closed`.
    pub(super) fn start(&self, url: &str) -> ClientProcess {
        let Self { client, seed, ttl, is_strict, names, history } = self;
        let (ttl, names, history) = (ttl.as_millis(), names.join("|"), history.display());
        ClientProcess::start(test_path!("serve"), url, |command| {
            command.env(ORDERS, format!("{client}|{seed}|{ttl}|{is_strict}|{history}|{names}"));
        })
    }

    fn received() -> Self {
        let text = std::env::var(ORDERS).unwrap();
        let mut fields = text.split('|');
        let mut next = || fields.next().unwrap();
        Self {
            client: next().parse().unwrap(),
            seed: next().parse().unwrap(),
            ttl: ms(next().parse().unwrap()),
            is_strict: next().parse().unwrap(),
            history: next().into(),
            names: std::array::from_fn(|_| next().into()),
        }
    }
}

/// The entry point of a client process. Does nothing when run as a test.
#[test]
fn serve() {
    let Some(url) = child_url() else { return };
    let Orders { client: number, seed, ttl, is_strict, names, history } = Orders::received();
    record_panics(&history);
    let client = Arc::new(Client { number, log: Log::open(&history), ttl, is_strict, rest: 1 });
    let runtime = crate::support::redis::multi_thread(2);
    let locks = runtime.block_on(client.connect(&url));
    let mut rng = Rng::with_seed(seed);
    let spawn = |caller: Caller| {
        runtime.spawn(Arc::clone(&client).call_forever(
            locks.clone(),
            names[caller.lock].clone(),
            caller,
            rng.fork(),
        ))
    };
    let tasks: Vec<_> = callers(number).map(spawn).collect();
    wait_for_parent();
    for task in tasks {
        task.abort();
        assert!(runtime.block_on(task).unwrap_err().is_cancelled());
    }
    runtime.block_on(locks.close());
    send_to_parent("closed");
}
