//! Tests of the test network. A fault that has no effect would let the other tests pass.

use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, TcpStream, ToSocketAddrs as _, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::network::{Answer, Host, Network};
use leasehold_chaos::resp::Client;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use pollster::block_on;

use crate::jobs::{Job, leasehold, overlap};

/// How long to wait for something that must not come.
const SILENCE: Duration = Duration::from_millis(500);

/// A Redis that can tell its name.
fn redis(host: &Host) -> RedisServer {
    let server = RedisServer::builder().on(host).start();
    server.cli(&["SET", "name", host.name()]);
    server
}

fn connect(host: &str) -> Client {
    let mut client = Client::connect((host, 6379)).unwrap();
    client.call(&["PING"]).unwrap();
    client
}

fn name(client: &mut Client) -> String {
    client.call(&["GET", "name"]).unwrap().to_string()
}

fn is_silent(client: &mut Client) -> bool {
    client.send(&["INCR", "arrived"]).unwrap();
    client.receive_within(SILENCE).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

fn is_unused(ip: Ipv4Addr) -> bool {
    let result = TcpStream::connect_timeout(&(ip, 6379).into(), SILENCE);
    result.is_err_and(|error| error.kind() == std::io::ErrorKind::TimedOut)
}

#[test]
#[ignore = "tests the tools: scripts/test clusters"]
fn cuts_drop_only_their_packets_until_healed() {
    let Some(net) = Network::isolated() else { return };
    let [a, _b] = ["a", "b"].map(|name| redis(&net.host(name)));
    let mut client = connect("a");
    let cut = net.cut([net.local()], [a.host()]);
    assert!(is_silent(&mut client));
    assert_eq!((a.cli(&["GET", "arrived"]), name(&mut connect("b"))), (String::new(), "b".into()));
    cut.heal();
    client.receive_within(WAIT_TIMEOUT).unwrap();

    let cut = net.cut_one_way([a.host()], [net.local()]);
    assert!(is_silent(&mut client));
    eventually("the request arrives", || a.cli(&["GET", "arrived"]) == "2");
    cut.heal();
    client.receive_within(WAIT_TIMEOUT).unwrap();

    let _silence = net.silence_connections(net.local(), a.host());
    assert!(is_silent(&mut client));
    assert_eq!(name(&mut connect("a")), "a");
    let _isolation = net.isolate(a.host());
    assert!(is_unused(a.host().ip()));
}

#[test]
#[ignore = "tests the tools: scripts/test clusters"]
fn lossy_link_drops_some_packets() {
    let Some(net) = Network::isolated() else { return };
    let (host, socket) = (net.host("a"), UdpSocket::bind((net.local().ip(), 9000)).unwrap());
    let _loss = net.lose(&host, 50);
    let send = format!("for n in {{1..100}}; do echo >/dev/udp/{}/9000; done", net.local().ip());
    assert!(host.command("bash").args(["-c", &send]).status().unwrap().success());
    socket.set_read_timeout(Some(SILENCE)).unwrap();
    let arrived = std::iter::from_fn(|| socket.recv(&mut [0]).ok()).count();
    assert!((15..85).contains(&arrived), "{arrived}");
}

#[test]
#[ignore = "tests the tools: scripts/test clusters"]
fn addresses_vanish_move_and_are_reused() {
    let Some(net) = Network::isolated() else { return };
    let mut a = redis(&net.host("a"));
    let mut client = connect("a");
    a.host().power_off();
    assert!(is_silent(&mut client) && is_unused(a.host().ip()));
    assert_eq!(a.ask(&["PING"]), "");
    a.host().power_on();
    a.restart();
    a.cli(&["SET", "name", "restarted"]);

    let old = net.renumber(a.host());
    assert!(is_unused(old));
    assert_eq!(name(&mut connect(&a.host().fqdn())), "restarted");
    let _stranger = redis(&net.host_at("stranger", old));
    assert_eq!(name(&mut connect(&old.to_string())), "stranger");
}

#[test]
#[ignore = "tests the tools: scripts/test clusters"]
fn names_move_fail_and_hang() {
    let Some(net) = Network::isolated() else { return };
    let look_up =
        |name: &str| (name, 0).to_socket_addrs().map(|all| all.map(|it| it.ip()).collect::<Vec<_>>());
    let (a, b) = (net.host("a"), net.host("b"));
    net.dns().set("a", &[b.ip()]);
    assert_eq!(look_up("a").unwrap(), [IpAddr::from(b.ip())]);
    assert!(look_up("c").unwrap_err().to_string().contains("not known"));
    net.dns().answer("a", Answer::Failure);
    assert!(look_up("a").unwrap_err().to_string().contains("Temporary failure"));
    net.dns().answer("a", Answer::Silence);
    assert_eq!(a.command("timeout").args(["2", "getent", "hosts", "a"]).status().unwrap().code(), Some(124));
    assert!(look_up("b").is_ok());
    net.dns().answer_all(Answer::Records);
    assert!(a.command("getent").args(["hosts", "a"]).status().unwrap().success());
}

#[test]
#[ignore = "tests the tools: scripts/test clusters"]
fn service_moves_only_new_connections() {
    let Some(net) = Network::isolated() else { return };
    let [a, b] = ["a", "b"].map(|name| redis(&net.host(name)));
    let service = net.service("redis", [net.local()]);
    service.route_to([a.host(), b.host()]);
    let mut first = connect("redis");
    assert_eq!(name(&mut connect("redis")), "b");
    service.route_to([b.host()]);
    assert_eq!([name(&mut first), name(&mut connect(&service.fqdn()))], ["a", "b"]);
}

#[test]
#[ignore = "tests the tools: scripts/test clusters"]
fn firewall_forgets_an_idle_connection() {
    let Some(net) = Network::isolated() else { return };
    let (a, idle) = (redis(&net.host("a")), Duration::from_secs(3));
    a.host().forget_idle_flows(idle);
    let mut client = connect("a");
    block_on(clock::sleep(idle + 2 * SILENCE));
    assert!(is_silent(&mut client));
    assert_eq!(name(&mut connect("a")), "a");
}

#[test]
#[ignore = "tests the tools: scripts/test clusters"]
fn hosts_have_routes_only_to_each_other() {
    let Some(net) = Network::isolated() else { return };
    for host in [net.local(), &net.host("a")] {
        let routes = String::from_utf8(host.command("ip").arg("route").output().unwrap().stdout).unwrap();
        let targets: Vec<_> = routes.lines().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(targets, ["10.77.0.0/24", "10.78.0.0/24"]);
    }
}

#[test]
#[ignore = "tests the tools: scripts/test clusters"]
fn nothing_outlives_a_killed_test() {
    const LOCK_FILE: &str = "LEASEHOLD_TEST_LOCK_FILE";
    if let Some(file) = std::env::var_os(LOCK_FILE) {
        let Some(net) = Network::isolated() else { return };
        let daemon = ["sh", "-c", "echo; echo started $(mktemp); sleep 100"];
        net.host("a").command("setsid").arg("flock").arg(file).args(daemon).status().unwrap();
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", std::thread::current().name().unwrap(), "--ignored", "--nocapture"]);
    let mut test = command.env(LOCK_FILE, file.path()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(test.stdout.take().unwrap()).lines().map(Result::unwrap);
    let Some(temporary) = lines.find_map(|line| line.strip_prefix("started ").map(String::from)) else {
        return assert!(test.wait().unwrap().success(), "it neither started nor was skipped");
    };
    assert!(file.as_file().try_lock().is_err());
    test.kill().unwrap();
    test.wait().unwrap();
    eventually("the daemon is gone", || file.as_file().try_lock().is_ok());
    assert!(!std::fs::exists(temporary).unwrap());
}

#[test]
#[ignore = "tests the tools: scripts/test clusters"]
fn jobs_overlap_only_under_different_locks() {
    let Some(net) = Network::isolated() else { return };
    let (server, app) = (redis(&net.host("a")), net.host("app"));
    let start = |name| Job::start(&app, &server.url(), &[name]);
    let (first, other) = (start("job"), start("other"));
    eventually("both work", || !overlap(&first, &other).is_zero());
    let second = start("job");
    assert_eq!(first.finish(), 0);
    second.wait_until_working();
    assert!(overlap(&first, &second).is_zero() && first.token() < second.token());
    assert!(leasehold(&app, &server.url()).arg("ls").output().unwrap().status.success());
}
