//! Real etcd servers: a single member, or a cluster of three.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::disk::SlowDisk;
use crate::network::{Host, Place};
use crate::process::{self, Process, tool};
use crate::{WAIT_TIMEOUT, eventually, tls};

/// The etcd version to start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// etcd 3.4, which cannot turn off fsync.
    V3_4,
    /// etcd 3.5, or the program that `LEASEHOLD_TEST_ETCD_SERVER` names.
    #[default]
    V3_5,
    /// etcd 3.7, which `scripts/test clusters` builds.
    V3_7,
}

/// Options for etcd. The defaults are version 3.5 with its standard timeouts, without TLS or authentication.
#[derive(Clone, Debug, Default)]
pub struct Builder {
    version: Version,
    program: Option<PathBuf>,
    args: Vec<String>,
    threads: Option<u8>,
    tls: bool,
    client_certificates: bool,
}

impl Builder {
    /// Selects the version.
    #[must_use]
    pub fn version(mut self, version: Version) -> Self {
        self.version = version;
        self
    }

    /// Runs this program instead of that of the version.
    #[must_use]
    pub fn program(mut self, program: PathBuf) -> Self {
        self.program = Some(program);
        self
    }

    /// Lets the server run this many threads at once, whatever the number of processors.
    #[must_use]
    pub fn threads(mut self, count: u8) -> Self {
        self.threads = Some(count);
        self
    }

    /// Adds server arguments, such as `["--quota-backend-bytes", "1000000"]`.
    #[must_use]
    pub fn args<A: Into<String>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Serves clients over TLS, with a certificate signed by [`EtcdServer::ca_certificate`].
    #[must_use]
    pub fn tls(mut self) -> Self {
        self.tls = true;
        self
    }

    /// Enables TLS and requires a client certificate, such as [`EtcdServer::certificate`].
    #[must_use]
    pub fn client_certificates(mut self) -> Self {
        self.client_certificates = true;
        self.tls()
    }

    /// Starts one member and waits until it serves linearizable reads.
    #[must_use]
    #[track_caller]
    pub fn start(self) -> EtcdServer {
        self.start_members(&[Place::Loopback]).remove(0)
    }

    /// Starts three members and waits until each serves linearizable reads.
    #[must_use]
    #[track_caller]
    pub fn start_cluster(self) -> EtcdCluster {
        EtcdCluster { members: self.start_members(&vec![Place::Loopback; 3]) }
    }

    /// Starts a member on each host, with etcd's defaults for elections and syncing.
    #[must_use]
    #[track_caller]
    pub fn start_on(self, hosts: &[Host]) -> EtcdCluster {
        EtcdCluster { members: self.start_members(&Place::all(hosts)) }
    }

    #[track_caller]
    fn start_members(self, places: &[Place]) -> Vec<EtcdServer> {
        let program = match self.version {
            Version::V3_4 => tool("etcd-3.4"),
            Version::V3_5 => {
                std::env::var_os("LEASEHOLD_TEST_ETCD_SERVER").map_or_else(|| tool("etcd-3.5"), PathBuf::from)
            }
            Version::V3_7 => {
                let path = Path::new(env!("CARGO_MANIFEST_DIR"))
                    .join("../../target/test-servers/etcd-3.7.5/bin/etcd");
                assert!(path.exists(), "etcd-3.7 is missing: run scripts/test clusters");
                path
            }
        };
        assert!(process::is_installed("setpriv"), "setpriv is not installed: apt-get install -y util-linux");
        let authority = self.tls.then(|| {
            let folder = process::temp_dir("etcd");
            tls::make_certificates(folder.path());
            Arc::new(folder)
        });
        process::retry_port_conflicts("etcd", || {
            let ports: Vec<_> =
                places.iter().map(|at| (at.port(2379), at.port(2380), at.port(2381))).collect();
            let all: Vec<_> = (0..)
                .zip(&ports)
                .map(|(number, (_, peer, _)): (usize, _)| {
                    format!("m{number}=http://{}:{peer}", places[number].ip())
                })
                .collect();
            let mut members: Vec<_> = (0..)
                .zip(&ports)
                .map(|(number, (client, peer, metrics)): (usize, _)| EtcdServer {
                    place: places[number].clone(),
                    builder: self.clone(),
                    program: self.program.as_ref().unwrap_or(&program).clone(),
                    number,
                    folder: process::temp_dir("etcd"),
                    authority: authority.clone(),
                    ports: Ports { client: *client, peer: *peer, metrics: *metrics },
                    all: all.join(","),
                    root_password: None,
                    process: None,
                })
                .collect();
            members.iter_mut().for_each(EtcdServer::launch);
            members.iter().try_for_each(EtcdServer::wait_until_ready).map(|()| members)
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct Ports {
    client: u16,
    peer: u16,
    metrics: u16,
}

type Lines = Arc<Mutex<VecDeque<String>>>;

/// A running member, killed on drop.
#[derive(Debug)]
pub struct EtcdServer {
    place: Place,
    builder: Builder,
    program: PathBuf,
    number: usize,
    folder: TempDir,
    authority: Option<Arc<TempDir>>,
    ports: Ports,
    /// Names and addresses of all members.
    all: String,
    root_password: Option<String>,
    process: Option<(Process, Lines)>,
}

impl EtcdServer {
    /// Options for a server.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Starts one member with the default options.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        Self::builder().start()
    }

    fn launch(&mut self) {
        let mut process = self
            .place
            .start(&self.program.to_string_lossy(), |command| {
                self.configure(command);
            })
            .expect("a process can be started");
        let lines = Lines::default();
        if let Some(printed) = process.stderr() {
            let lines = Arc::clone(&lines);
            std::thread::spawn(move || {
                let lines_of = BufReader::new(printed).lines().map_while(Result::ok);
                // Skip the warnings about health checks during start-up.
                for line in lines_of.filter(|line| !line.contains("etcdhttp")) {
                    let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
                    lines.push_back(line);
                    if lines.len() > 40 {
                        lines.pop_front();
                    }
                }
            });
        }
        self.process = Some((process, lines));
    }

    fn configure(&self, command: &mut Command) {
        command.envs(self.builder.threads.map(|count| ("GOMAXPROCS", count.to_string())));
        let (Ports { client, peer, metrics }, scheme) = (self.ports, self.scheme());
        let (listen, ip) = (self.place.listen_ip(), self.place.ip());
        command.args(["--name", &format!("m{}", self.number)]).arg("--data-dir").arg(self.folder.path());
        command.arg(format!("--listen-client-urls={scheme}://{listen}:{client}"));
        command.arg(format!("--advertise-client-urls={scheme}://{ip}:{client}"));
        command.arg(format!("--listen-peer-urls=http://{listen}:{peer}"));
        command.arg(format!("--initial-advertise-peer-urls=http://{ip}:{peer}"));
        command.args(["--initial-cluster", &self.all, "--initial-cluster-state", "new"]);
        // A separate plaintext port keeps the test's queries apart from client traffic.
        command.args(["--listen-metrics-urls", &format!("http://{listen}:{metrics}")]);
        command.args(["--logger", "zap", "--log-level", "warn"]);
        if self.place.is_loopback() {
            // A member that was paused must not depose the leader when it returns.
            command.arg("--pre-vote=true");
        }
        // At the default cost, password hashing dominates some tests.
        command.args(["--bcrypt-cost", "4"]);
        if self.place.is_loopback() && !self.program.ends_with("etcd-3.4") {
            command.arg("--unsafe-no-fsync");
        }
        if let Some(authority) = &self.authority {
            let file = |name: &str| authority.path().join(name);
            command.arg("--cert-file").arg(file("server.crt")).arg("--key-file").arg(file("server.key"));
            command.arg("--trusted-ca-file").arg(file("ca.crt"));
            if self.builder.client_certificates {
                command.arg("--client-cert-auth");
            }
        }
        command.args(&self.builder.args);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    }

    /// Waits until the member is healthy. Returns its log on failure.
    fn wait_until_ready(&self) -> Result<(), String> {
        let deadline = Instant::now() + 2 * WAIT_TIMEOUT;
        while !self.is_healthy() {
            let printed = self.printed();
            if printed.contains("\"level\":\"fatal\"") || Instant::now() > deadline {
                return Err(printed);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Whether the member reports that it serves linearizable reads and has no alarm.
    pub fn is_healthy(&self) -> bool {
        self.http("/health").is_ok_and(|body| body.contains(r#""health":"true""#))
    }

    /// Waits until [`is_healthy`](Self::is_healthy) is true.
    #[track_caller]
    pub fn wait_until_healthy(&self) {
        eventually("the member is healthy", || self.is_healthy());
    }

    /// Sends a GET request to the metrics port.
    fn http(&self, path: &str) -> std::io::Result<String> {
        let mut stream = TcpStream::connect(self.place.control(self.ports.metrics))?;
        // Longer than etcd's own timeout when there is no leader.
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply)?;
        Ok(reply)
    }

    /// The sum of a metric over all series with these labels, each given as `name="value"`.
    #[track_caller]
    pub fn metric(&self, name: &str, labels: &[&str]) -> f64 {
        let text = self.http("/metrics").expect("the member replies");
        let series = text.lines().filter(|line| {
            line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']))
                && labels.iter().all(|label| line.contains(label))
        });
        series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }

    /// The number of started calls of a gRPC method, such as `Txn`. A stream counts as one call.
    #[track_caller]
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a counter")]
    pub fn calls(&self, method: &str) -> u64 {
        self.metric("grpc_server_started_total", &[&format!("grpc_method=\"{method}\"")]) as u64
    }

    /// Whether the member considers itself the leader.
    pub fn is_leader(&self) -> bool {
        let text = self.http("/metrics").unwrap_or_default();
        text.lines().any(|line| line == "etcd_server_is_leader 1")
    }

    /// The client port.
    pub fn port(&self) -> u16 {
        self.ports.client
    }

    /// Its address for clients, as `IP:PORT`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.place.ip(), self.ports.client)
    }

    /// The host that it was started on.
    #[track_caller]
    pub fn host(&self) -> &Host {
        self.place.host()
    }

    fn scheme(&self) -> &'static str {
        if self.builder.tls { "https" } else { "http" }
    }

    /// The HTTP or HTTPS endpoint for etcd's own tools. Without TLS, it bypasses a network's faults.
    pub fn endpoint(&self) -> String {
        let address =
            if self.builder.tls { self.address() } else { self.place.control(self.port()).to_string() };
        format!("{}://{address}", self.scheme())
    }

    /// The store URL, without a user. With TLS it includes the CA certificate.
    pub fn url(&self) -> String {
        url_of(std::slice::from_ref(self))
    }

    /// The store URL for [`APP`] and the prefix `app`. Requires authentication, and no TLS.
    pub fn app_url(&self) -> String {
        format!("etcd://{APP}:{APP_PASSWORD}@{}/app", self.address())
    }

    /// The CA certificate. Requires TLS.
    pub fn ca_certificate(&self) -> PathBuf {
        self.certificates().join("ca.crt")
    }

    /// The server's certificate for `localhost`, which is also valid for clients. Requires TLS.
    pub fn certificate(&self) -> PathBuf {
        self.certificates().join("server.crt")
    }

    /// The key of [`certificate`](Self::certificate).
    pub fn key(&self) -> PathBuf {
        self.certificates().join("server.key")
    }

    fn certificates(&self) -> &Path {
        self.authority.as_ref().expect("started with TLS").path()
    }

    /// The ID of the running process.
    pub fn pid(&self) -> u32 {
        self.running().pid()
    }

    fn running(&self) -> &Process {
        &self.process.as_ref().expect("the member is running").0
    }

    /// The last lines of the log.
    pub fn printed(&self) -> String {
        let Some((_, lines)) = &self.process else { return "not running\n".into() };
        let lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.iter().fold(String::new(), |all, line| all + line + "\n")
    }

    /// Whether the member has not been stopped or killed since it was last started.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Sends SIGTERM, on which a leader transfers leadership, and waits for the exit.
    pub fn stop(&mut self) {
        self.process.take().expect("the member is running").0.stop_with(Signal::TERM);
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill9(&mut self) {
        if let Some((process, _)) = self.process.take() {
            process.kill();
        }
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub fn pause(&self) {
        self.running().pause();
    }

    /// Delays each of its writes to disk.
    #[track_caller]
    pub fn slow_disk(&self, delay: Duration) -> SlowDisk {
        SlowDisk::start(self.running(), delay)
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.running().resume();
    }

    /// Kills the member if it is running and restarts it with the same ports and data. Does not [wait until
    /// it is healthy](Self::wait_until_healthy).
    pub fn restart(&mut self) {
        self.kill9();
        self.launch();
    }

    /// Saves a snapshot for [`restore`](Self::restore).
    #[track_caller]
    pub fn back_up(&self) {
        self.etcdctl(&["snapshot", "save", &self.folder.path().join("backup").to_string_lossy()]);
    }

    /// Kills a single member, and restarts it from the last [backup](Self::back_up), or empty if there is none.
    /// Its revisions then repeat. Waits until it is healthy.
    #[track_caller]
    pub fn restore(&mut self) {
        self.kill9();
        let path = |name: &str| self.folder.path().join(name).to_string_lossy().into_owned();
        std::fs::remove_dir_all(path("member")).expect("the member has data");
        if Path::new(&path("backup")).exists() {
            let (name, peer) = self.all.split_once('=').expect("a name and a URL");
            let member =
                ["--name", name, "--initial-advertise-peer-urls", peer, "--initial-cluster", &self.all];
            let restore = ["snapshot", "restore", &path("backup"), "--data-dir", &path("restored")];
            self.etcdctl(&[&restore[..], &member].concat());
            std::fs::rename(path("restored/member"), path("member")).expect("etcdctl has written the data");
        }
        self.launch();
        self.wait_until_healthy();
    }

    /// Runs `etcdctl` against this member, as root if authentication is on. Returns stdout without the final
    /// newline.
    #[track_caller]
    pub fn etcdctl(&self, args: &[&str]) -> String {
        run(self.etcdctl_command(), args).unwrap_or_else(|error| panic!("etcdctl {args:?}: {error}"))
    }

    /// Like [`etcdctl`](Self::etcdctl), but returns stderr on failure instead of panicking.
    pub fn try_etcdctl(&self, args: &[&str]) -> Result<String, String> {
        run(self.etcdctl_command(), args)
    }

    /// An `etcdctl` command configured for this member.
    pub fn etcdctl_command(&self) -> Command {
        etcdctl_for(std::slice::from_ref(self))
    }

    /// Enables authentication with two users: root, and [`APP`], which may only access keys under `prefix`.
    #[track_caller]
    pub fn enable_auth(&mut self, prefix: &str) {
        enable_auth(std::slice::from_mut(self), prefix);
    }
}

impl Drop for EtcdServer {
    fn drop(&mut self) {
        // The log helps to diagnose a failed test.
        if std::thread::panicking() && self.is_running() {
            println!("member {} at {}:\n{}", self.number, self.endpoint(), self.printed());
        }
        self.kill9();
    }
}

/// The restricted user that [`EtcdServer::enable_auth`] creates.
pub const APP: &str = "app";
/// The password of [`APP`].
pub const APP_PASSWORD: &str = "hunter2";
/// The password of root, once auth is on.
pub const ROOT_PASSWORD: &str = "open";

fn enable_auth(members: &mut [EtcdServer], prefix: &str) {
    let steps: [&[&str]; 8] = [
        &["user", "add", &format!("root:{ROOT_PASSWORD}")],
        &["role", "add", "root"],
        &["user", "grant-role", "root", "root"],
        &["role", "add", "locks"],
        &["role", "grant-permission", "locks", "--prefix=true", "readwrite", prefix],
        &["user", "add", &format!("{APP}:{APP_PASSWORD}")],
        &["user", "grant-role", APP, "locks"],
        &["auth", "enable"],
    ];
    for step in steps {
        run(etcdctl_for(members), step).unwrap_or_else(|error| panic!("etcdctl {step:?}: {error}"));
    }
    for member in members {
        member.root_password = Some(ROOT_PASSWORD.into());
    }
}

fn run(mut command: Command, args: &[&str]) -> Result<String, String> {
    let output = command.args(args).stdin(Stdio::null()).output().expect("etcdctl can be started");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches('\n').to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[track_caller]
fn etcdctl_for(members: &[EtcdServer]) -> Command {
    let mut command = Command::new(tool("etcdctl"));
    let endpoints: Vec<_> = members.iter().map(EtcdServer::endpoint).collect();
    command.env("ETCDCTL_API", "3").env("ETCDCTL_ENDPOINTS", endpoints.join(","));
    if let Some(password) = &members[0].root_password {
        command.env("ETCDCTL_USER", "root").env("ETCDCTL_PASSWORD", password);
    }
    if members[0].builder.tls {
        command.env("ETCDCTL_CACERT", members[0].ca_certificate());
        command.env("ETCDCTL_CERT", members[0].certificate()).env("ETCDCTL_KEY", members[0].key());
    }
    command
}

fn url_of(members: &[EtcdServer]) -> String {
    let hosts: Vec<_> = members.iter().map(EtcdServer::address).collect();
    let hosts = hosts.join(",");
    match &members[0].authority {
        Some(_) => format!("etcds://{hosts}?ca={}", members[0].ca_certificate().display()),
        None => format!("etcd://{hosts}"),
    }
}

/// The members of a cluster, killed on drop.
#[derive(Debug)]
pub struct EtcdCluster {
    /// The members.
    pub members: Vec<EtcdServer>,
}

impl EtcdCluster {
    /// Starts three members with the default options.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        EtcdServer::builder().start_cluster()
    }

    /// The store URL with all members in order, without a user.
    pub fn url(&self) -> String {
        url_of(&self.members)
    }

    /// Waits until exactly one running member claims to lead, and returns its index. If a member is paused,
    /// use [`leader_excluding`](Self::leader_excluding).
    #[track_caller]
    pub fn leader(&self) -> usize {
        self.leader_excluding(usize::MAX)
    }

    /// Like [`leader`](Self::leader), but ignores the member `excluded`.
    #[track_caller]
    pub fn leader_excluding(&self, excluded: usize) -> usize {
        let mut leader = None;
        eventually("a member leads", || {
            let asked = (0..).zip(&self.members).filter(|(number, _)| *number != excluded);
            let leaders: Vec<usize> = asked
                .filter(|(_, member)| member.is_running() && member.is_leader())
                .map(|(number, _)| number)
                .collect();
            leader = (leaders.len() == 1).then(|| leaders[0]);
            leader.is_some()
        });
        leader.expect("the wait succeeded")
    }

    /// Waits until all running members serve linearizable reads.
    #[track_caller]
    pub fn wait_until_healthy(&self) {
        self.members.iter().filter(|member| member.is_running()).for_each(EtcdServer::wait_until_healthy);
    }

    /// Like [`EtcdServer::etcdctl`], with all running members as endpoints.
    #[track_caller]
    pub fn etcdctl(&self, args: &[&str]) -> String {
        let mut command = etcdctl_for(&self.members);
        let running = self.members.iter().filter(|member| member.is_running());
        let endpoints: Vec<_> = running.map(EtcdServer::endpoint).collect();
        command.env("ETCDCTL_ENDPOINTS", endpoints.join(","));
        run(command, args).unwrap_or_else(|error| panic!("etcdctl {args:?}: {error}"))
    }

    /// Like [`EtcdServer::enable_auth`], for all members.
    #[track_caller]
    pub fn enable_auth(&mut self, prefix: &str) {
        enable_auth(&mut self.members, prefix);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs etcd"]
    fn both_versions_start_and_keep_their_data_after_a_kill() {
        for (version, expected) in [(Version::V3_4, "3.4."), (Version::V3_5, "3.5.")] {
            let mut server = EtcdServer::builder().version(version).start();
            let status = server.etcdctl(&["endpoint", "status", "-w", "json"]);
            assert!(status.contains(&format!("\"version\":\"{expected}")), "{status}");
            let before = server.calls("Put");
            assert_eq!(server.etcdctl(&["put", "a", "1"]), "OK");
            assert_eq!(server.calls("Put"), before + 1);
            assert!(server.is_leader());
            server.restart();
            server.wait_until_healthy();
            assert_eq!(server.etcdctl(&["get", "a", "--print-value-only"]), "1");
        }
    }

    #[test]
    #[ignore = "needs etcd"]
    fn killed_leader_is_replaced_and_rejoins() {
        let mut cluster = EtcdCluster::start();
        let old = cluster.leader();
        cluster.members[old].kill9();
        assert_ne!(cluster.leader(), old);
        assert_eq!(cluster.etcdctl(&["put", "a", "1"]), "OK");
        cluster.members[old].restart();
        cluster.wait_until_healthy();
        assert_eq!(cluster.members[old].etcdctl(&["get", "a", "--print-value-only"]), "1");
    }

    #[test]
    #[ignore = "needs etcd"]
    fn paused_leader_is_replaced() {
        let cluster = EtcdCluster::start();
        let old = cluster.leader();
        cluster.members[old].pause();
        assert_ne!(cluster.leader_excluding(old), old);
        cluster.members[old].resume();
        cluster.wait_until_healthy();
    }

    #[test]
    #[ignore = "needs etcd"]
    fn tls_requires_a_client_certificate() {
        let server = EtcdServer::builder().client_certificates().start();
        assert_eq!(server.etcdctl(&["put", "a", "1"]), "OK");
        assert!(server.url().starts_with("etcds://127.0.0.1:"), "{}", server.url());
        let mut without = server.etcdctl_command();
        without.env_remove("ETCDCTL_CERT").env_remove("ETCDCTL_KEY").args([
            "--command-timeout",
            "1s",
            "get",
            "a",
        ]);
        assert!(!without.output().unwrap().status.success());
    }

    #[test]
    #[ignore = "needs etcd"]
    fn restricted_user_can_only_access_its_prefix() {
        let mut server = EtcdServer::start();
        server.enable_auth("locks/");
        let as_app = |args: &[&str]| {
            let mut command = server.etcdctl_command();
            command.env("ETCDCTL_USER", APP).env("ETCDCTL_PASSWORD", APP_PASSWORD);
            run(command, args)
        };
        assert_eq!(as_app(&["put", "locks/a", "1"]).unwrap(), "OK");
        assert!(as_app(&["put", "a", "1"]).unwrap_err().contains("permission denied"));
        assert_eq!(server.etcdctl(&["get", "locks/a", "--print-value-only"]), "1");
    }
}
