//! Runs a schedule on one store, and has the history checked.

use std::path::PathBuf;
use std::time::Duration;

use fastrand::Rng;
use leasehold::{Locks, clock};
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::history::{Caller, Kind, Log, check, holds_now, unserved};
use leasehold_chaos::within;
use pollster::block_on;
use rustix::process::{Pid, Signal, WaitOptions, waitpid};

use super::client::{Orders, callers};
use super::schedule::{CLIENTS, ClientFault, Fault, Scope, Step, steps};
use super::setup::{Exception, Setup};
use crate::support::faults::client_process::ClientProcess;
use crate::support::faults::ms;

/// The TTL before the first fault. No lease ends and no request times out within it.
const CALM_TTL: Duration = Duration::from_secs(60);
/// Longer than anything lasts that a dead client leaves behind.
const CLEAN_UP: Duration = Duration::from_secs(60);

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

fn nanos(span: Duration) -> u64 {
    span.as_nanos().try_into().unwrap()
}

pub(super) fn run(start: fn() -> Setup) {
    let (seed, rounds) = (setting("LEASEHOLD_TEST_SEED", 1), setting("LEASEHOLD_TEST_ROUNDS", 0));
    println!("LEASEHOLD_TEST_SEED={seed} LEASEHOLD_TEST_ROUNDS={rounds}");
    let (mut setup, mut rng) = (start(), Rng::with_seed(seed));
    let file = tempfile::NamedTempFile::with_prefix("leasehold-history-").unwrap();
    let path = file.keep().unwrap().1;
    println!("the history stays in {} if the test fails", path.display());
    let mut clients = Clients::new(&setup, path.clone(), rng.fork());
    let steps = steps(&mut rng, &setup.faults, rounds);

    if let Some(url) = setup.servers.patient_url() {
        (0..CLIENTS).for_each(|client| clients.start_strict(client, &url));
        clients.expect(&|_| true);
        clients.close();
    }
    (0..CLIENTS).for_each(|client| clients.start(client, &setup.servers.url(client)));
    clients.expect(&|_| true);
    let guarantees = connect(&setup).guarantees();
    clients.death_frees = guarantees.frees_at_process_death;
    for step in &steps {
        if clients.has_stalled {
            break;
        }
        let began = clock::now();
        clients.log.record(Kind::Note(format!("{step:?}")));
        println!("{step:?}");
        suffer(&mut setup, &mut clients, *step);
        let healed = clock::now();
        clients.expect(&|_| true);
        println!("  for {:.1?}, all served {:.1?} later", healed.since(began), clock::now().since(healed));
        setup.network.forget();
    }
    if !clients.has_stalled {
        within(setup.patience, "readers or permit holders have shared a lock", || {
            !guarantees.all_modes || check(clients.log.events()).shared > 0
        });
        clients.close();
    }

    let report = check(clients.log.events());
    let (holds, shared, excused) = (report.holds, report.shared, report.excused);
    println!("{holds} holds, {shared} beside others, {excused} excused overlaps");
    report.violations.iter().take(10).for_each(|violation| println!("{violation:?}"));
    assert_eq!(report.violations.len(), 0, "violations with seed {seed}");
    assert_nothing_left(&setup);
    std::fs::remove_file(path).unwrap();
}

/// Causes the faults of one step, and repairs them.
fn suffer(setup: &mut Setup, clients: &mut Clients, step: Step) {
    let Step { fault, pick, .. } = step;
    let (victim, ttl) = (pick % CLIENTS, setup.ttl);
    let of_client = if let Fault::Client(fault) = fault { Some(fault) } else { step.beside };
    if let Some(fault) = of_client {
        clients.hit(victim, fault);
    }
    let spared_by_victim: Vec<_> = (0..CLIENTS)
        .flat_map(callers)
        .filter(|caller| {
            let spares = |fault| setup.servers.spares(Fault::Client(fault), pick, *caller);
            of_client.is_none_or(|fault| caller.client != victim && spares(fault))
        })
        .collect();
    let mut meanwhile = |spares: &dyn Fn(Caller) -> bool| {
        let end = clock::now().plus(ttl * step.percent / 100);
        if step.is_outlasted {
            clients.expect(&|caller| spares(caller) && spared_by_victim.contains(&caller));
        }
        block_on(clock::sleep_until(end));
    };
    match fault {
        Fault::Client(_) => meanwhile(&|_| true),
        Fault::Server(fault) => {
            if let Some(Exception { locks, from, until }) = setup.servers.suffer(fault, pick, &mut meanwhile)
            {
                for lock in locks {
                    clients.log.record_at(from, Kind::Void(lock, until + nanos(ttl)));
                }
            }
        }
        Fault::Network(kind, scope) => {
            let (network, minority) = (&setup.network, setup.servers.minority(pick));
            let is_cut_off =
                |client| scope == Scope::Clients && network.side_of(client) == network.side_of(pick);
            let affects =
                |side, server| is_cut_off(side) || scope == Scope::Servers && minority.contains(&server);
            network.suffer(kind, affects, (ttl / 5, setup.patience), || {
                meanwhile(&|caller| !is_cut_off(caller.client) && setup.servers.spares(fault, pick, caller));
            });
        }
        Fault::NextStage => {
            let moving = setup.servers.next_stage();
            for client in &moving {
                clients.hit(*client, ClientFault::Kill);
            }
            // The documented procedure: the locks of the old stage must have expired.
            block_on(clock::sleep(ttl));
            for client in &moving {
                clients.start(*client, &setup.servers.url(*client));
            }
        }
    }
    match of_client {
        Some(ClientFault::Kill) => clients.start(victim, &setup.servers.url(victim)),
        Some(ClientFault::Freeze) => clients.process(victim).signal(Signal::CONT),
        None => {}
    }
}

/// Connects for the test itself. On a busy machine that can time out.
fn connect(setup: &Setup) -> Locks {
    let mut locks = None;
    within(setup.patience, "the store is reachable", || {
        let result = block_on(leasehold::connect(&setup.servers.url(0)));
        locks = result.inspect_err(|error| assert!(error.is_transient(), "{error}")).ok();
        locks.is_some()
    });
    locks.unwrap()
}

fn assert_nothing_left(setup: &Setup) {
    let locks = connect(setup);
    let is_free = |name| block_on(locks.show(name)).is_ok_and(|view| view.holder.is_none());
    within(CLEAN_UP, "every lock is free", || setup.names.iter().all(is_free));
    block_on(locks.close());
    let deadline = clock::now().plus(CLEAN_UP);
    within(2 * CLEAN_UP, "nothing is left", || {
        let left = setup.servers.leftovers();
        assert!(left.is_empty() || clock::now() < deadline, "left behind: {left:?}");
        left.is_empty()
    });
}

/// The client processes and their history.
struct Clients {
    processes: [Option<ClientProcess>; CLIENTS],
    orders: Orders,
    rng: Rng,
    log: Log,
    patience: Duration,
    death_frees: bool,
    /// Set when callers were not served in time. The checker reports that, so nothing more is waited for.
    has_stalled: bool,
}

impl Clients {
    fn new(setup: &Setup, history: PathBuf, rng: Rng) -> Self {
        let (log, names) = (Log::open(&history), setup.names.clone());
        Self {
            processes: Default::default(),
            orders: Orders { client: 0, seed: 0, ttl: setup.ttl, is_strict: false, names, history },
            rng,
            log,
            patience: setup.patience,
            death_frees: false,
            has_stalled: false,
        }
    }

    fn next_orders(&mut self, client: usize) -> Orders {
        Orders { client, seed: self.rng.u64(..), ..self.orders.clone() }
    }

    fn start(&mut self, client: usize, url: &str) {
        self.processes[client] = Some(self.next_orders(client).start(url));
    }

    fn start_strict(&mut self, client: usize, url: &str) {
        let orders = Orders { ttl: CALM_TTL, is_strict: true, ..self.next_orders(client) };
        self.processes[client] = Some(orders.start(url));
    }

    fn process(&mut self, client: usize) -> &mut ClientProcess {
        self.processes[client].as_mut().unwrap()
    }

    fn close(&mut self) {
        self.processes.iter_mut().flatten().for_each(ClientProcess::send_line);
        for mut process in std::mem::take(&mut self.processes).into_iter().flatten() {
            assert_eq!(process.receive(), "closed");
        }
    }

    /// Records that these callers must be served, and waits until they are or it is too late.
    fn expect(&mut self, is_due: &dyn Fn(Caller) -> bool) {
        if self.has_stalled {
            return;
        }
        let (from, by) = (self.log.events().len(), boot_nanos() + nanos(self.patience));
        self.log.record(Kind::Due(by, (0..CLIENTS).flat_map(callers).filter(|it| is_due(*it)).collect()));
        loop {
            let (is_late, events) = (boot_nanos() > by, &self.log.events()[from..]);
            let due = events.iter().position(|event| matches!(event.kind, Kind::Due(..))).unwrap();
            self.has_stalled = !unserved(&events[due..]).is_empty();
            if !self.has_stalled || is_late {
                return;
            }
            block_on(clock::sleep(ms(50)));
        }
    }

    /// Freezes or kills a client at a moment when it holds a lock.
    fn hit(&mut self, client: usize, fault: ClientFault) {
        let from = self.log.events().len();
        within(self.patience, "the client is frozen while it holds a lock", || {
            let holds = |log: &mut Log| holds_now(&log.events()[from..], client, boot_nanos());
            if !holds(&mut self.log) {
                return false;
            }
            let process = self.processes[client].as_ref().unwrap();
            process.signal(Signal::STOP);
            waitpid(Some(Pid::from_child(&process.process)), WaitOptions::UNTRACED).unwrap();
            let still_holds = holds(&mut self.log);
            if !still_holds {
                process.signal(Signal::CONT);
            }
            still_holds
        });
        if fault == ClientFault::Kill {
            if self.death_frees {
                self.log.record(Kind::Freed(client));
            }
            self.process(client).kill9();
        }
    }
}
