//! One table of network faults for every store, with a holder, a waiter and a new command.
//!
//! Each case has a client host, names and addresses of its own, so the cases of a store run side by side.
//! `docs/reference/tls.md` states the results.

use std::thread;
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::network::{self, Answer, Host, Network, Service};
use leasehold_chaos::site::Kind;
use leasehold_chaos::{on_every_store, within};

use crate::jobs::{Job, leasehold, overlap};
use crate::sites::{self, Addresses};

/// Longer than the default TTL, so that a holder which cannot renew is stopped.
pub(crate) const BEYOND_THE_TTL: u64 = 35;
const LIMIT: Duration = Duration::from_secs(90);
/// Longer than any job's `--wait`.
const START_LIMIT: Duration = Duration::from_secs(11 * 60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The names move, and the old addresses fall silent.
    NewIp,
    /// A stranger gets the old addresses, and DNS fails for 10 s before it has the new ones.
    ReusedIp,
    /// The names point to a stranger, while the open connections work.
    StaleDns,
    /// Lookups hang, and the open connections fall silent.
    DnsDown,
    SilentConnection,
    /// No packet passes for 15 s.
    Blackout,
    /// A tenth of the packets is lost in each direction.
    PacketLoss,
    BadServer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Works,
    /// It fails, and its error names the lookup.
    BlamesDns,
    Fails,
}

/// The outcomes for the holder, the waiter and the new command. `None` if the fault does not apply.
fn expected(store: Kind, fault: Fault) -> Option<[Outcome; 3]> {
    use Outcome::{BlamesDns, Works};
    match (store, fault) {
        // A single Redis has no other server. The others open connections at any time, for example after an idle
        // timeout, and so follow DNS at once.
        (Kind::Redis | Kind::Rented, Fault::BadServer)
        | (Kind::Rented | Kind::Consul | Kind::Kubernetes, Fault::StaleDns) => None,
        (Kind::Consul | Kind::Kubernetes, Fault::DnsDown) => Some([BlamesDns, Works, BlamesDns]),
        (_, Fault::DnsDown) => Some([Works, Works, BlamesDns]),
        _ => Some([Works; 3]),
    }
}

/// Lets a fault last.
pub(crate) fn pass(seconds: u64) {
    pollster::block_on(clock::sleep(Duration::from_secs(seconds)));
}

struct Case<'a> {
    net: &'a Network,
    site: &'a Addresses,
    /// The lock has its name.
    client: Host,
    addresses: Vec<Service>,
    url: String,
}

impl<'a> Case<'a> {
    fn new(net: &'a Network, site: &'a Addresses, name: &str) -> Self {
        let mut case =
            Self { net, site, client: net.host(name), addresses: Vec::new(), url: site.url.clone() };
        case.addresses = case.assign_addresses();
        for (at, address) in case.addresses.iter().enumerate() {
            case.url = case.url.replace(&format!("<{at}>"), &address.fqdn());
        }
        case
    }

    fn names(&self) -> impl Iterator<Item = String> {
        (0..self.site.backends.len()).map(|at| format!("{}-{at}", self.client.name()))
    }

    /// Points the names to new addresses of the servers.
    fn assign_addresses(&self) -> Vec<Service> {
        let assign = |(name, backends): (String, &Vec<Host>)| {
            let address = self.net.service(&name, [&self.client]);
            address.route_to(backends);
            address
        };
        self.names().zip(&self.site.backends).map(assign).collect()
    }

    fn move_servers(&self, successor: &Host) {
        self.assign_addresses();
        self.addresses.iter().for_each(|address| address.route_to([successor]));
    }

    fn dns(&self, answer: Answer) {
        self.names().for_each(|name| self.net.dns().answer(&name, answer));
    }

    /// The client's open connections, one on each line.
    fn connections(&self) -> String {
        let open = self.client.command("ss").args(["-Htn", "state", "established"]).output().unwrap().stdout;
        String::from_utf8(open).unwrap()
    }

    fn silence(&self) -> Vec<network::Fault> {
        let open = self.connections();
        let ports = open.lines().filter_map(|line| line.split_whitespace().nth(2)?.rsplit(':').next());
        let ports = ports.collect::<Vec<_>>().join(", ");
        ["sport", "dport"]
            .map(|end| self.net.drop_packets(&self.client, &format!("tcp {end} {{ {ports} }}")))
            .into()
    }

    /// Returns when the new command is due.
    fn inject(&self, fault: Fault) -> Vec<network::Fault> {
        let mut lasting = Vec::new();
        match fault {
            Fault::NewIp => {
                let nobody = self.net.host("nobody");
                nobody.power_off();
                self.move_servers(&nobody);
                lasting = self.silence();
            }
            Fault::ReusedIp => {
                self.dns(Answer::Failure);
                self.move_servers(&self.site.stranger);
                lasting = self.silence();
                pass(10);
                self.dns(Answer::Records);
            }
            Fault::StaleDns => {
                self.names().for_each(|name| self.net.dns().set(&name, &[self.site.stranger.ip()]));
                pass(15);
                self.assign_addresses();
            }
            Fault::DnsDown => {
                self.dns(Answer::Silence);
                lasting = self.silence();
            }
            Fault::SilentConnection => lasting = self.silence(),
            Fault::Blackout => {
                let _blackout = self.net.isolate(&self.client);
                pass(15);
            }
            Fault::PacketLoss => lasting.push(self.net.lose(&self.client, 10)),
            Fault::BadServer => {}
        }
        lasting
    }

    fn job(&self, arguments: &[&str]) -> Job {
        Job::start(&self.client, &self.url, arguments)
    }
}

/// Lets a job start and end.
fn outcome(job: &Job) -> Outcome {
    within(START_LIMIT, "the job starts or gives up", || job.has_started() || job.exit_code().is_some());
    match job.finish() {
        0 if job.has_started() => Outcome::Works,
        _ if job.stderr().contains("DNS lookup") => Outcome::BlamesDns,
        _ => Outcome::Fails,
    }
}

fn check(net: &Network, site: &Addresses, fault: Fault, spoil: impl FnOnce() -> Option<network::Fault>) {
    let Some(expected) = expected(site.store, fault) else { return };
    let name = format!("{fault:?}").to_lowercase();
    let case = Case::new(net, site, &name);
    let holder = case.job(&["--wait", "1m", &name]);
    holder.wait_until_working();
    let waiter = case.job(&["--wait", "10m", &name]);
    within(LIMIT, "the waiter waits", || waiter.stderr().contains("held by"));
    if site.store == Kind::Sentinel {
        // Each job polls three sentinels and subscribes to one, on connections that it opens in the background.
        // Like a new client, it would trust a stranger that the names lead to by then.
        within(LIMIT, "both watch the sentinels", || case.connections().matches(":26379").count() >= 2 * 4);
    }

    let _faults = (spoil(), case.inject(fault));
    // With a pod's search list, a lookup takes 16 packets, so four in five lose one and then outlast the timeout.
    // On Consul an attempt takes 6 s, and about one command in ten needs more than a minute.
    let wait: &[&str] = if fault == Fault::PacketLoss { &["--wait", "10m"] } else { &[] };
    let new = case.job(&[wait, &[&format!("{name}-new")]].concat());
    pass(BEYOND_THE_TTL);
    let [of_new, of_holder] = [&new, &holder].map(outcome);
    case.dns(Answer::Records);
    let outcomes = [of_holder, outcome(&waiter), of_new];
    println!("{:?}, {fault:?}: {outcomes:?}", site.store);
    assert_eq!(overlap(&holder, &waiter), Duration::ZERO, "{fault:?}");
    assert_eq!(outcomes, expected, "{fault:?}");
    assert!(waiter.token() > holder.token(), "{fault:?}");
}

/// An idle connection survives lost probes and a firewall, and so can still carry a release.
fn check_idle_connection(net: &Network, site: &Addresses) {
    let case = Case::new(net, site, "idle");
    case.client.forget_idle_flows(Duration::from_secs(22));
    let holder = case.job(&["--wait", "1m", "--ttl", "30m", "idle"]);
    holder.wait_until_working();
    pass(8);
    let probes = net.drop_packets(&case.client, "ip length 52");
    pass(5);
    probes.heal();
    pass(20);
    let handshakes = net.drop_packets(&case.client, "tcp flags syn");
    assert_eq!(holder.finish(), 0);
    handshakes.heal();
    let next =
        leasehold(&case.client, &case.url).args(["run", "--wait", "20s", "idle", "--", "true"]).status();
    assert!(next.unwrap().success(), "the idle connection was lost");
}

fn through_every_fault(store: Kind) {
    use Fault::{BadServer, Blackout, DnsDown, NewIp, PacketLoss, ReusedIp, SilentConnection, StaleDns};
    let Some(net) = &Network::isolated() else { return };
    let (site, spoil) = &sites::start(net, store);
    let failures = thread::scope(|scope| {
        let faults = [NewIp, ReusedIp, StaleDns, DnsDown, SilentConnection, Blackout, PacketLoss];
        let cases = faults.map(|fault| scope.spawn(move || check(net, site, fault, || None)));
        let idle = scope.spawn(|| check_idle_connection(net, site));
        cases.into_iter().chain([idle]).filter_map(|case| case.join().err()).count()
    });
    check(net, site, BadServer, spoil);
    assert_eq!(failures, 0);
}

on_every_store! {
    through_every_fault; ignore "takes minutes: scripts/test clusters";
    except sqlite: "it has no network";
    except ring changing_ring: "they reach each node as a single server";
}
