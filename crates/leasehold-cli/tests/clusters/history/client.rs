//! A client process. It holds three locks through each fault, and is a rival for those of the other clients. All
//! clients also contend for three more locks, which they hold briefly.

use std::io::Write as _;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use leasehold::{Guard, Locks, NoneIfBusy, clock};
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::history::{Caller, Kind, Log, Share};
use leasehold_chaos::network::Host;
use tokio::task::JoinSet;

use super::callers::{Client, Holding, PERMITS, mode_of, record_panics};

pub(super) const CLIENTS: usize = 3;
/// A mutex, a read-write lock and a semaphore, if the store has these.
const KINDS: usize = 3;
pub(super) const LOCKS: usize = KINDS * (1 + CLIENTS);
pub(super) const DEFAULT_TTL: Duration = Duration::from_secs(30);
const ORDERS: &str = "LEASEHOLD_TEST_HISTORY";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Contender,
    Holder,
    Waiter,
    Trier,
}

impl Role {
    /// The callers with this role, in all processes.
    pub(super) fn callers(self) -> impl Iterator<Item = Caller> {
        let all =
            (0..CLIENTS).flat_map(|client| (0..LOCKS).map(move |lock| Caller { client, lock, task: 0 }));
        all.filter(move |caller| self == Self::of(*caller))
    }

    fn of(caller: Caller) -> Self {
        let Some(holder) = (caller.lock / KINDS).checked_sub(1) else { return Self::Contender };
        [Self::Holder, Self::Waiter, Self::Trier][(CLIENTS + caller.client - holder) % CLIENTS]
    }
}

#[derive(Clone, Copy)]
pub(super) enum Order {
    /// The rivals stop, and the holders lock.
    Hold,
    /// The rivals start.
    Contend,
    /// More rivals try the first client's mutex, almost without a pause.
    Rush,
    /// The holders unlock, and a rush ends.
    Release,
}

/// What a waiter records when it has found its lock busy.
pub(super) fn waits(caller: Caller) -> Kind {
    Kind::Note(format!("{caller} waits"))
}

/// Killed on drop.
pub(super) struct ClientProcess(Child);

impl ClientProcess {
    pub(super) fn start(number: usize, host: &Host, url: &str, ttl: Duration, seed: u64, log: &Path) -> Self {
        let mut command = host.command(std::env::current_exe().unwrap());
        command.args(["--exact", "history::client::serve", "--nocapture"]);
        command.env(ORDERS, format!("{number}|{}|{seed}|{url}|{}", ttl.as_secs(), log.display()));
        Self(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap())
    }

    pub(super) fn order(&self, order: Order) {
        writeln!(self.0.stdin.as_ref().unwrap(), "{}", order as usize).unwrap();
    }
}

impl Drop for ClientProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The entry point of a client process. Does nothing when run as a test.
#[test]
fn serve() {
    let Ok(orders) = std::env::var(ORDERS) else { return };
    let [number, ttl, seed, url, log] = orders.splitn(5, '|').collect::<Vec<_>>()[..] else {
        panic!("{orders}")
    };
    let (number, ttl) = (number.parse().unwrap(), Duration::from_secs(ttl.parse().unwrap()));
    record_panics(log.as_ref());
    let client = Arc::new(Client { number, log: Log::open(log.as_ref()), ttl, is_strict: false, rest: 20 });
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (locks, mut rng) = (runtime.block_on(client.connect(url)), Rng::with_seed(seed.parse().unwrap()));
    let own = |role: Role| role.callers().filter(move |caller| caller.client == number);
    for caller in own(Role::Contender) {
        runtime.spawn(Arc::clone(&client).call_forever(locks.clone(), name(caller), caller, rng.fork()));
    }
    let mut task =
        |caller| Task { client: Arc::clone(&client), locks: locks.clone(), caller, rng: rng.fork() };
    let (mut until_release, mut rivals) = (JoinSet::new(), JoinSet::new());
    for line in std::io::stdin().lines() {
        let order: usize = line.unwrap().parse().unwrap();
        match [Order::Hold, Order::Contend, Order::Rush, Order::Release][order] {
            Order::Hold => {
                runtime.block_on(rivals.shutdown());
                for caller in own(Role::Holder) {
                    until_release.spawn_on(task(caller).hold(), runtime.handle());
                }
            }
            Order::Contend => {
                for caller in own(Role::Waiter).chain(own(Role::Trier)) {
                    rivals.spawn_on(task(caller).rival(2000), runtime.handle());
                }
            }
            Order::Rush => {
                for caller in own(Role::Trier).filter(|caller| caller.lock == KINDS) {
                    for rival in (1..=8).map(|task| Caller { task, ..caller }) {
                        until_release.spawn_on(task(rival).rival(300), runtime.handle());
                    }
                }
            }
            Order::Release => runtime.block_on(until_release.shutdown()),
        }
    }
}

pub(super) fn name(caller: Caller) -> String {
    format!("lock-{}", caller.lock)
}

/// A holder or a rival.
struct Task {
    client: Arc<Client>,
    locks: Locks,
    caller: Caller,
    rng: Rng,
}

impl Task {
    /// Makes one call. Rivals ask for the whole lock.
    async fn acquire(&self) -> Option<Guard> {
        let (caller, role) = (self.caller, Role::of(self.caller));
        let share = match (caller.lock % KINDS, role) {
            _ if !self.locks.guarantees().all_modes => Share::Exclusive,
            (1, Role::Holder) => Share::Reader,
            (2, Role::Holder) => Share::Permits(1, PERMITS),
            (2, _) => Share::Permits(PERMITS, PERMITS),
            _ => Share::Exclusive,
        };
        let mutex = self.locks.mutex(name(caller)).ttl(self.client.ttl).mode(mode_of(share));
        let (client, asked) = (Arc::clone(&self.client), boot_nanos());
        let result = match role {
            Role::Trier => mutex.try_lock().await.none_if_busy(),
            _ => mutex.on_wait(move |_| client.log.record(waits(caller))).lock().await.map(Some),
        };
        let guard = result.inspect_err(|error| self.client.note(caller, error)).ok()??;
        self.client.log.record(Kind::Granted { caller, share, token: guard.fencing_token().get(), asked });
        Some(guard)
    }

    /// Holds until it is cancelled, or has lost the lock.
    async fn hold(self) {
        let pause = Duration::from_millis(200);
        let guard = loop {
            match self.acquire().await {
                Some(guard) => break guard,
                None => clock::sleep(pause).await,
            }
        };
        let (log, caller) = (&self.client.log, self.caller);
        let _holding = Holding(log, caller);
        while self.client.record_lease(&guard, caller) {
            clock::sleep(pause).await;
        }
        log.record(Kind::Note(format!("{caller} is lost: {:?}", guard.lost().await)));
        // Only this TTL is promised to outlast a failover.
        if self.client.ttl == DEFAULT_TTL {
            log.record(Kind::Lost(caller, DEFAULT_TTL.as_nanos().try_into().unwrap()));
        }
    }

    async fn rival(mut self, longest_pause_ms: u64) {
        loop {
            if let Some(guard) = self.acquire().await {
                self.client.hold(&guard, self.caller, Duration::ZERO, &mut self.rng).await;
            }
            clock::sleep(Duration::from_millis(self.rng.u64(..longest_pause_ms))).await;
        }
    }
}
