//! Runs faults on one cluster, and has the history checked.

use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::history::{Caller, Kind, Log, check, longest_outage, unserved};
use leasehold_chaos::network::{Host, Network};
use leasehold_chaos::within;
use pollster::block_on;

use super::client::{CLIENTS, ClientProcess, DEFAULT_TTL, LOCKS, Order, Role, name, waits};
use super::faults::Fault;
use super::plain::PlainClient;
use super::sites::{Exception, Topology};

/// Consul can keep a dead holder's lock for 160 s.
const PATIENCE: Duration = Duration::from_secs(200);

fn setting(name: &str) -> u64 {
    std::env::var(name).map_or(1, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

fn nanos(span: Duration) -> u64 {
    span.as_nanos().try_into().unwrap()
}

/// `start` is given the hosts of the clients.
pub(super) fn run<S: Topology>(start: fn(&Network, &[Host]) -> S, faults: &[(Fault, Duration)]) {
    run_with_ttl(DEFAULT_TTL, start, faults);
}

pub(super) fn run_with_ttl<S: Topology>(
    ttl: Duration,
    start: fn(&Network, &[Host]) -> S,
    faults: &[(Fault, Duration)],
) {
    let Some(net) = Network::isolated() else { return };
    let (seed, rounds) = (setting("LEASEHOLD_TEST_SEED"), setting("LEASEHOLD_TEST_ROUNDS").max(1));
    let hosts = net.hosts("client", CLIENTS);
    let mut site = start(&net, &hosts);
    site.settle();
    let file = tempfile::NamedTempFile::with_prefix_in("history-", env!("CARGO_TARGET_TMPDIR"));
    let path = file.unwrap().keep().unwrap().1;
    println!("LEASEHOLD_TEST_SEED={seed}; the history stays in {} if the test fails", path.display());
    let mut rng = fastrand::Rng::with_seed(seed);
    let clients = hosts.iter().enumerate().map(|(number, host)| {
        let process = ClientProcess::start(number, host, &site.url(number), ttl, rng.u64(..), &path);
        (process, PlainClient::start(number, host.clone(), site.plain_writes(number), Log::open(&path)))
    });
    let clients = clients.collect();
    let mut run = Run { net, hosts, clients, log: Log::open(&path), ttl };
    run.expect(Role::Contender.callers().collect());
    for (fault, span) in (0..rounds).flat_map(|_| faults) {
        run.suffer(&mut site, *fault, *span);
    }
    run.clients.clear();

    let report = check(run.log.events());
    println!("{} holds, {} excused overlaps", report.holds, report.excused);
    report.violations.iter().take(10).for_each(|violation| println!("{violation:?}"));
    assert_eq!(report.violations.len(), 0, "violations");
    std::fs::remove_file(path).unwrap();
}

struct Run {
    net: Network,
    hosts: Vec<Host>,
    clients: Vec<(ClientProcess, PlainClient)>,
    log: Log,
    ttl: Duration,
}

fn is_grant(kind: &Kind, to: Caller) -> bool {
    matches!(kind, Kind::Granted { caller, .. } if *caller == to)
}

impl Run {
    fn suffer(&mut self, site: &mut dyn Topology, fault: Fault, span: Duration) {
        site.prepare(fault, &self.net);
        let first = self.order(Order::Hold);
        self.wait_for(first, Role::Holder, "the holders have their locks", is_grant);
        let unrenewed = boot_nanos() + nanos(self.ttl);
        self.wait_for(first, Role::Holder, "the holders have renewed", |kind, it| match *kind {
            Kind::Lease(holder, until) => holder == it && until > unrenewed,
            _ => *kind == Kind::Ended(it),
        });
        site.wait_until_redundant(&Role::Holder.callers().map(name).collect::<Vec<_>>());
        let next = self.order(Order::Contend);
        self.wait_for(next, Role::Waiter, "the rivals wait", |kind, it| {
            *kind == waits(it) || is_grant(kind, it)
        });
        self.wait_for_plain_writes(first);
        if fault == Fault::AgentLeaves {
            self.order(Order::Rush);
        }

        let from = boot_nanos();
        self.log.record(Kind::Note(format!("{fault:?} begins")));
        fault.inflict(span, site, &self.net, &self.hosts);
        self.log.record(Kind::Note(format!("{fault:?} ends")));
        site.settle();
        if let Some(exception) = site.exception(fault) {
            self.admit(exception, from);
        }
        let next = self.log.events().len();
        // A server can do harm on its return, so the holders stay for two more renewals.
        block_on(clock::sleep(self.ttl / 5));
        self.wait_for_plain_writes(next);

        let events = self.log.events();
        let is_kept =
            |holder: &Caller| events[first..].iter().all(|event| event.kind != Kind::Ended(*holder));
        let kept = Role::Holder.callers().filter(is_kept).count();
        let outage = |client| Duration::from_nanos(longest_outage(events, client, from..boot_nanos()));
        let outages: Vec<_> = (0..CLIENTS).map(outage).collect();
        let violations = check(events).violations.len();
        println!(
            "{fault:?} for {span:?}: outages {outages:.0?}, {kept} locks kept, {violations} violations so far"
        );
        self.order(Order::Release);
        self.expect(Role::Contender.callers().chain(Role::Waiter.callers()).collect());
    }

    fn admit(&self, exception: Exception, from: u64) {
        if exception == Exception::TwoHolders {
            let until = boot_nanos() + nanos(self.ttl);
            (0..LOCKS).for_each(|lock| self.log.record_at(from, Kind::Void(lock, until)));
        }
        for holder in
            Role::Holder.callers().filter(|it| exception != Exception::FirstClientLoses || it.client == 0)
        {
            self.log.record_at(from, Kind::MayLose(holder));
        }
    }

    /// Returns the index of the first event that can follow from the order.
    fn order(&mut self, order: Order) -> usize {
        let next = self.log.events().len();
        self.clients.iter().for_each(|(process, _)| process.order(order));
        next
    }

    /// Waits until each caller with this role has a matching event, from the index `first` on.
    fn wait_for(&mut self, first: usize, role: Role, what: &str, matches: impl Fn(&Kind, Caller) -> bool) {
        within(PATIENCE, what, || {
            let events = &self.log.events()[first..];
            role.callers().all(|caller| events.iter().any(|event| matches(&event.kind, caller)))
        });
    }

    /// A plain client that never writes would excuse every loss.
    fn wait_for_plain_writes(&mut self, first: usize) {
        self.wait_for(first, Role::Holder, "the plain clients write", |kind, it| {
            *kind == Kind::Wrote(it.client)
        });
    }

    /// Records that these callers must be served, and waits until they are.
    fn expect(&mut self, callers: Vec<Caller>) {
        let (first, by) = (self.log.events().len(), boot_nanos() + nanos(PATIENCE));
        self.log.record(Kind::Due(by, callers));
        within(2 * PATIENCE, "the callers are served", || {
            let (is_late, events) = (boot_nanos() > by, &self.log.events()[first..]);
            let due = events.iter().position(|event| matches!(event.kind, Kind::Due(..))).unwrap();
            let waiting = unserved(&events[due..]);
            assert!(waiting.is_empty() || !is_late, "not served: {waiting:?}");
            waiting.is_empty()
        });
    }
}
