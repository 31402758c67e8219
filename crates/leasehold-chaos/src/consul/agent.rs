//! A single Consul agent, or a cluster of servers.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::disk::SlowDisk;
use crate::http::{self, Response};
use crate::network::{Host, Place};
use crate::process::{self, Process};
use crate::{WAIT_TIMEOUT, tls, within};

/// The management token of agents started with [`Builder::acl`].
pub const MASTER_TOKEN: &str = "6f0d6c5e-5c3a-4f0e-9b5e-1d6a0c0ffee0";

/// The timeout for an agent to find a leader and accept writes. Elections are randomized and may repeat.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The path of the `consul` binary.
#[track_caller]
pub fn program() -> PathBuf {
    process::tool("consul")
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Tls {
    #[default]
    Off,
    On,
    Mutual,
}

/// Options for an agent. By default it keeps its data in memory and uses neither TLS nor ACLs.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct Builder {
    place: Place,
    program: Option<PathBuf>,
    persistent: bool,
    pub(super) acl: bool,
    tls: Tls,
    session_ttl_min: Option<Duration>,
    settings: Vec<String>,
    is_client: bool,
    /// Whether it listens for the servers of other datacenters.
    pub(super) is_federated: bool,
}

impl Builder {
    /// Runs this program instead of `consul`.
    #[must_use]
    pub fn program(mut self, program: PathBuf) -> Self {
        self.program = Some(program);
        self
    }

    /// Stores data on disk, so that it survives a [`restart`](ConsulAgent::restart).
    #[must_use]
    pub fn persistent(mut self) -> Self {
        self.persistent = true;
        self
    }

    /// Enables ACLs that deny by default. See [`MASTER_TOKEN`] and [`ConsulAgent::token`].
    #[must_use]
    pub fn acl(mut self) -> Self {
        self.acl = true;
        self
    }

    /// Also serves HTTPS, on [`ConsulAgent::tls_port`].
    #[must_use]
    pub fn tls(mut self) -> Self {
        self.tls = Tls::On;
        self
    }

    /// Also serves HTTPS and requires a client certificate, such as [`ConsulAgent::certificate`].
    #[must_use]
    pub fn client_certificates(mut self) -> Self {
        self.tls = Tls::Mutual;
        self
    }

    /// Sets the minimum session TTL. Consul's default is 10 s.
    #[must_use]
    pub fn session_ttl_min(mut self, min: Duration) -> Self {
        self.session_ttl_min = Some(min);
        self
    }

    /// Adds a JSON member to the configuration, such as `"limits": {"http_max_conns_per_client": 10}`.
    #[must_use]
    pub fn setting(mut self, json: &str) -> Self {
        self.settings.push(json.into());
        self
    }

    /// Starts one agent and waits until it can create sessions.
    #[track_caller]
    #[must_use]
    pub fn start(self) -> ConsulAgent {
        let _ = program();
        process::retry_port_conflicts("consul", || {
            let mut agent = ConsulAgent::new(self.clone(), Ports::find(&self.place), &[]);
            agent.launch();
            agent.settle().map(|()| agent)
        })
    }

    /// Starts three servers and waits until each can create sessions.
    #[track_caller]
    #[must_use]
    pub fn start_cluster(self) -> ConsulCluster {
        self.start_servers(&vec![Place::Loopback; 3])
    }

    /// Starts a server on each host, with Consul's default timing.
    #[track_caller]
    #[must_use]
    pub fn start_on(self, hosts: &[Host]) -> ConsulCluster {
        self.start_servers(&Place::all(hosts))
    }

    #[track_caller]
    fn start_servers(self, places: &[Place]) -> ConsulCluster {
        let _ = program();
        process::retry_port_conflicts("consul", || {
            let all: Vec<_> = places.iter().map(|place| (place.clone(), Ports::find(place))).collect();
            let lan: Vec<_> = all.iter().map(|(place, ports)| (place.ip(), ports.serf_lan).into()).collect();
            let new =
                |(place, ports)| ConsulAgent::new(Self { place, ..self.clone().persistent() }, ports, &lan);
            let mut cluster = ConsulCluster { agents: all.into_iter().map(new).collect() };
            cluster.agents.iter_mut().for_each(ConsulAgent::launch);
            cluster.agents.iter_mut().try_for_each(ConsulAgent::settle).map(|()| cluster)
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct Ports {
    http: u16,
    https: u16,
    serf_lan: u16,
    serf_wan: u16,
    server: u16,
}

impl Ports {
    fn find(at: &Place) -> Self {
        let [http, https, serf_lan, serf_wan, server] = [8500, 8501, 8301, 8302, 8300].map(|it| at.port(it));
        Self { http, https, serf_lan, serf_wan, server }
    }
}

/// A running agent, killed on drop. It is a server, unless it comes from [`start_client`](Self::start_client).
#[derive(Debug)]
pub struct ConsulAgent {
    pub(super) builder: Builder,
    folder: TempDir,
    ports: Ports,
    process: Option<Process>,
}

impl ConsulAgent {
    /// Options for an agent.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Starts an agent with the default options.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        Self::builder().start()
    }

    /// Starts a client agent of this server, as on another host.
    #[track_caller]
    #[must_use]
    pub fn start_client(&self) -> Self {
        self.start_client_at(Place::Loopback)
    }

    /// Starts a client agent of this server on a host.
    #[track_caller]
    #[must_use]
    pub fn start_client_on(&self, host: &Host) -> Self {
        self.start_client_at(Place::On(host.clone()))
    }

    #[track_caller]
    fn start_client_at(&self, place: Place) -> Self {
        let join = format!("\"retry_join\": [\"{}:{}\"]", self.builder.place.ip(), self.ports.serf_lan);
        Builder { place, is_client: true, acl: self.builder.acl, ..Builder::default() }.setting(&join).start()
    }

    /// Makes the agent leave its cluster, which then ends its sessions.
    #[track_caller]
    pub fn leave(&self) {
        self.ask("PUT", "/v1/agent/leave", "");
    }

    /// The name of its node.
    pub fn node(&self) -> String {
        match &self.builder.place {
            Place::Loopback => format!("node-{}", self.ports.http),
            Place::On(host) => host.name().into(),
        }
    }

    /// `join` lists the gossip addresses of all servers. It is empty for a single agent.
    fn new(builder: Builder, ports: Ports, join: &[SocketAddr]) -> Self {
        let folder = process::temp_dir("consul");
        if builder.tls != Tls::Off {
            tls::make_certificates(folder.path());
        }
        let agent = Self { builder, folder, ports, process: None };
        fs::write(agent.file("agent.json"), agent.configuration(join))
            .expect("the temporary directory is writable");
        agent
    }

    fn configuration(&self, join: &[SocketAddr]) -> String {
        let Ports { http, https, serf_lan, serf_wan, server } = self.ports;
        let serf_wan = if self.builder.is_federated { i32::from(serf_wan) } else { -1 };
        let https = if self.builder.tls == Tls::Off { -1 } else { i32::from(https) };
        let path = |file: &str| self.file(file).to_string_lossy().into_owned();
        let (listen, ip, node) = (self.builder.place.listen_ip(), self.builder.place.ip(), self.node());
        let mut settings = self.builder.settings.clone();
        settings.push(format!(
            "\"bind_addr\": \"{listen}\", \"client_addr\": \"{listen}\", \"advertise_addr\": \"{ip}\", \
             \"node_name\": \"{node}\", \
             \"ports\": {{\"http\": {http}, \"https\": {https}, \"dns\": -1, \"grpc\": -1, \
             \"serf_lan\": {serf_lan}, \"serf_wan\": {serf_wan}, \"server\": {server}}}, \
             \"disable_update_check\": true, \"disable_host_node_id\": true"
        ));
        if self.builder.is_client {
            settings.push(format!("\"data_dir\": \"{}\"", path("data")));
        } else if self.builder.persistent {
            if self.builder.place.is_loopback() {
                // The low multiplier replaces a silent leader after one second instead of five.
                settings.push("\"performance\": {\"raft_multiplier\": 1}".into());
            }
            settings.push(format!(
                "\"server\": true, \"data_dir\": \"{}\", \
                 \"leave_on_terminate\": false, \"skip_leave_on_interrupt\": true",
                path("data")
            ));
            settings.push(if join.is_empty() {
                "\"bootstrap\": true".into()
            } else {
                let hosts: Vec<_> = join.iter().map(|address| format!("\"{address}\"")).collect();
                let hosts = hosts.join(", ");
                format!(
                    "\"bootstrap_expect\": {}, \"retry_join\": [{hosts}], \"retry_interval\": \"1s\"",
                    join.len()
                )
            });
        }
        if self.builder.acl {
            settings.push(format!(
                "\"primary_datacenter\": \"dc1\", \"acl\": {{\"enabled\": true, \"default_policy\": \"deny\", \
                 \"tokens\": {{\"master\": \"{MASTER_TOKEN}\", \"agent\": \"{MASTER_TOKEN}\"}}}}"
            ));
        }
        if self.builder.tls != Tls::Off {
            settings.push(format!(
                "\"ca_file\": \"{}\", \"cert_file\": \"{}\", \"key_file\": \"{}\", \"verify_incoming_https\": {}",
                path("ca.crt"),
                path("server.crt"),
                path("server.key"),
                self.builder.tls == Tls::Mutual
            ));
        }
        if let Some(min) = self.builder.session_ttl_min {
            settings.push(format!("\"session_ttl_min\": \"{}ms\"", min.as_millis()));
        }
        format!("{{{}}}\n", settings.join(",\n"))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    #[track_caller]
    fn launch(&mut self) {
        let log = fs::File::create(self.file("log")).expect("the temporary directory is writable");
        let errors = log.try_clone().expect("the log handle can be cloned");
        let conf = self.file("agent.json");
        let dev = (!self.builder.persistent && !self.builder.is_client).then_some("-dev");
        let program = self.builder.program.clone().unwrap_or_else(program);
        let process = self.builder.place.start(&program.to_string_lossy(), |command: &mut Command| {
            command.arg("agent").args(dev).arg("-config-file").arg(conf);
            command.stdin(Stdio::null()).stdout(log).stderr(errors);
        });
        self.process =
            Some(process.unwrap_or_else(|error| panic!("setpriv: {error}: apt-get install -y util-linux")));
    }

    /// Waits until the agent is ready. Returns its log on failure.
    fn settle(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while !self.is_ready() {
            let ended = self.process.as_mut().is_none_or(Process::has_exited);
            if ended || Instant::now() > deadline {
                return Err(self.printed());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Whether the agent can create sessions, which requires it to be registered with a leader.
    pub fn is_ready(&self) -> bool {
        let put = |path: &str| {
            let token = ("X-Consul-Token", MASTER_TOKEN);
            let reply =
                http::request_within(Duration::from_secs(5), self.control(), "PUT", path, &[token], "")
                    .ok()?;
            (reply.status == 200).then_some(reply.body)
        };
        let session = put("/v1/session/create").and_then(|reply| text_field(&reply, "ID"));
        session.is_some_and(|id| put(&format!("/v1/session/destroy/{id}")).is_some())
    }

    /// The HTTP port.
    pub fn port(&self) -> u16 {
        self.ports.http
    }

    /// Its address for clients, as `IP:PORT`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.builder.place.ip(), self.ports.http)
    }

    /// The host that it was started on.
    #[track_caller]
    pub fn host(&self) -> &Host {
        self.builder.place.host()
    }

    fn control(&self) -> SocketAddr {
        self.builder.place.control(self.ports.http)
    }

    pub(super) fn wan_port(&self) -> u16 {
        self.ports.serf_wan
    }

    /// The HTTPS port, if TLS is enabled.
    pub fn tls_port(&self) -> u16 {
        self.ports.https
    }

    /// The CA certificate, if TLS is enabled.
    pub fn ca_certificate(&self) -> PathBuf {
        self.file("ca.crt")
    }

    /// The server's certificate, which is also valid for clients.
    pub fn certificate(&self) -> PathBuf {
        self.file("server.crt")
    }

    /// The private key of [`certificate`](Self::certificate).
    pub fn certificate_key(&self) -> PathBuf {
        self.file("server.key")
    }

    /// The store URL, without a token.
    pub fn url(&self) -> String {
        format!("consul://{}", self.address())
    }

    /// The value of `CONSUL_HTTP_ADDR` for other clients. It bypasses a network's faults.
    pub fn http_address(&self) -> String {
        format!("http://{}", self.control())
    }

    /// A `consul` command for this agent, with the management token if ACLs are enabled.
    pub fn consul(&self) -> Command {
        let mut command = Command::new(program());
        command.env("CONSUL_HTTP_ADDR", self.http_address());
        if self.builder.acl {
            command.env("CONSUL_HTTP_TOKEN", MASTER_TOKEN);
        }
        command
    }

    /// Sends a request with the management token on a new connection.
    #[track_caller]
    pub fn call(&self, method: &str, path: &str, body: &str) -> Response {
        let token: &[_] = if self.builder.acl { &[("X-Consul-Token", MASTER_TOKEN)] } else { &[] };
        http::request_within(WAIT_TIMEOUT, self.control(), method, path, token, body)
            .unwrap_or_else(|error| panic!("{method} {path}: {error}\n{}", self.printed()))
    }

    /// Like [`call`](Self::call), but asserts status 200 and returns the body.
    #[track_caller]
    pub fn ask(&self, method: &str, path: &str, body: &str) -> String {
        let reply = self.call(method, path, body);
        assert_eq!(reply.status, 200, "{method} {path}: {}", reply.body);
        reply.body
    }

    /// The session that holds a key, if any.
    pub fn session_of(&self, key: &str) -> Option<String> {
        text_field(&self.call("GET", &format!("/v1/kv/{key}"), "").body, "Session")
    }

    /// Destroys a session.
    #[track_caller]
    pub fn destroy_session(&self, session: &str) {
        assert_eq!(self.ask("PUT", &format!("/v1/session/destroy/{session}"), "").trim(), "true");
    }

    /// The number of sessions.
    pub fn sessions(&self) -> usize {
        self.ask("GET", "/v1/session/list", "").matches("\"ID\"").count()
    }

    fn raft_address(&self) -> String {
        format!("{}:{}", self.builder.place.ip(), self.ports.server)
    }

    /// The Raft address of the leader, or an empty string if the agent knows none.
    pub fn leader(&self) -> String {
        let reply =
            http::request_within(Duration::from_secs(5), self.control(), "GET", "/v1/status/leader", &[], "");
        reply.map_or_else(|_| String::new(), |reply| reply.body.trim().trim_matches('"').to_owned())
    }

    /// The last lines of the log.
    pub fn printed(&self) -> String {
        let text = fs::read_to_string(self.file("log")).unwrap_or_default();
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    /// The ID of the running process.
    pub fn pid(&self) -> u32 {
        self.running().pid()
    }

    fn running(&self) -> &Process {
        self.process.as_ref().expect("the agent is running")
    }

    /// Whether the agent has not been killed since it was last started.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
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

    /// Sends SIGTERM, on which a client agent leaves its cluster and a server only exits.
    pub fn terminate(&self) {
        self.running().signal(Signal::TERM);
    }

    /// Sends SIGTERM and waits for the exit.
    pub fn stop(&mut self) {
        self.process.take().expect("the agent is running").stop_with(Signal::TERM);
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill9(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }

    /// Kills the agent if it is running, restarts it with the same ports and data, and waits until it is
    /// ready.
    #[track_caller]
    pub fn restart(&mut self) {
        self.restart_without_waiting();
        if let Err(printed) = self.settle() {
            panic!("consul failed to restart:\n{printed}");
        }
    }

    /// Like [`restart`](Self::restart), but does not wait.
    #[track_caller]
    pub fn restart_without_waiting(&mut self) {
        self.kill9();
        self.launch();
    }
}

impl Drop for ConsulAgent {
    fn drop(&mut self) {
        // The log helps to diagnose a failed test.
        if std::thread::panicking() {
            println!("consul at {}:\n{}", self.address(), self.printed());
        }
        self.kill9();
    }
}

/// The servers of a cluster, killed on drop.
#[derive(Debug)]
pub struct ConsulCluster {
    /// The servers.
    pub agents: Vec<ConsulAgent>,
}

impl ConsulCluster {
    /// Starts three servers with the default options.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        ConsulAgent::builder().start_cluster()
    }

    /// Waits until the running servers agree on a leader, and returns its index.
    #[track_caller]
    pub fn leader(&self) -> usize {
        self.leader_seen_by(0..self.agents.len())
    }

    /// Like [`leader`](Self::leader), but ignores the server `old`.
    #[track_caller]
    pub fn leader_after(&self, old: usize) -> usize {
        self.leader_seen_by((0..self.agents.len()).filter(|number| *number != old))
    }

    /// Runs `consul join` on each server that is not ready, and returns whether all were ready. Without this,
    /// a server that Autopilot has removed can stay "leaving" for good (hashicorp/consul#13379).
    pub fn rejoin(&self) -> bool {
        let neighbours = self.agents.iter().zip(self.agents.iter().cycle().skip(1));
        let missing: Vec<_> = neighbours.filter(|(server, _)| !server.is_ready()).collect();
        for (server, next) in &missing {
            let gossip = format!("{}:{}", next.builder.place.ip(), next.ports.serf_lan);
            let (path, token) = (format!("/v1/agent/join/{gossip}"), ("X-Consul-Token", MASTER_TOKEN));
            // A server that has just restarted may not listen yet.
            drop(http::request_within(WAIT_TIMEOUT, server.control(), "PUT", &path, &[token], ""));
        }
        missing.is_empty()
    }

    /// Waits until every server is a voter. A server that was down for long regains its vote about ten
    /// seconds after it returns. Until then the cluster tolerates no further failure.
    #[track_caller]
    pub fn wait_for_all_voters(&self) {
        within(SETTLE_TIMEOUT, "every server has a vote", || {
            // A former leader may not know yet that it was removed, so ask them all.
            self.agents.iter().filter(|agent| agent.is_running()).all(|agent| {
                let reply = agent.call("GET", "/v1/operator/raft/configuration", "");
                reply.body.matches("\"Voter\":true").count() == self.agents.len()
            })
        });
    }

    #[track_caller]
    fn leader_seen_by(&self, numbers: impl Iterator<Item = usize>) -> usize {
        let numbers: Vec<_> = numbers.filter(|number| self.agents[*number].is_running()).collect();
        let mut leader = None;
        within(SETTLE_TIMEOUT, "the running servers agree on a leader and are ready", || {
            let seen: Vec<_> = numbers.iter().map(|number| self.agents[*number].leader()).collect();
            leader = numbers.iter().copied().find(|number| seen[0] == self.agents[*number].raft_address());
            leader.is_some()
                && seen.iter().all(|other| *other == seen[0])
                && numbers.iter().all(|number| self.agents[*number].is_ready())
        });
        leader.expect("the wait succeeded")
    }
}

/// Extracts a string field from JSON.
pub(super) fn text_field(json: &str, field: &str) -> Option<String> {
    let (_, rest) = json.split_once(&format!("\"{field}\":"))?;
    let (text, _) = rest.trim_start().strip_prefix('"')?.split_once('"')?;
    Some(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs consul"]
    fn data_survives_a_restart_only_if_persistent() {
        for (builder, kept) in [(ConsulAgent::builder(), 404), (ConsulAgent::builder().persistent(), 200)] {
            let mut agent = builder.start();
            assert_eq!(agent.ask("PUT", "/v1/kv/a", "1").trim(), "true");
            agent.restart();
            assert_eq!(agent.call("GET", "/v1/kv/a", "").status, kept);
        }
    }

    #[test]
    #[ignore = "needs consul"]
    fn paused_agent_is_silent_until_resumed() {
        let agent = ConsulAgent::start();
        agent.pause();
        let silent = Duration::from_millis(200);
        assert!(http::request_within(silent, agent.control(), "GET", "/v1/status/leader", &[], "").is_err());
        agent.resume();
        assert!(agent.is_ready());
    }

    #[test]
    #[ignore = "needs consul"]
    fn acl_tokens_are_required_and_scoped() {
        let agent = ConsulAgent::builder().acl().start();
        let nobody = http::request(agent.port(), "PUT", "/v1/kv/a", &[], "1").unwrap();
        assert_eq!(nobody.status, 403, "{nobody:?}");
        let token = agent.token("app", "key_prefix \"app/\" { policy = \"write\" }");
        let put = |key: &str| {
            http::request(agent.port(), "PUT", &format!("/v1/kv/{key}"), &[("X-Consul-Token", &token)], "1")
        };
        crate::eventually("the token is known", || put("app/a").unwrap().status == 200);
        assert_eq!(put("b").unwrap().status, 403);
        let out = agent.consul().args(["kv", "get", "app/a"]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&out.stdout).trim(), "1");
    }

    #[test]
    #[ignore = "needs consul"]
    fn tls_requires_a_client_certificate() {
        let agent = ConsulAgent::builder().client_certificates().start();
        let address = format!("https://127.0.0.1:{}", agent.tls_port());
        let info = |command: &mut Command| {
            command.env("CONSUL_HTTP_ADDR", &address).env("CONSUL_CACERT", agent.ca_certificate());
            command.args(["kv", "get", "-recurse", ""]).output().unwrap().status.success()
        };
        assert!(!info(&mut Command::new(program())), "a client certificate is required");
        let (certificate, key) = (agent.certificate(), agent.certificate_key());
        assert!(info(
            Command::new(program()).env("CONSUL_CLIENT_CERT", certificate).env("CONSUL_CLIENT_KEY", key)
        ));
    }

    #[test]
    #[ignore = "needs consul"]
    fn minimum_session_ttl_can_be_lowered() {
        let short = "{\"TTL\": \"1s\"}";
        let agent = ConsulAgent::start();
        let refused = agent.call("PUT", "/v1/session/create", short);
        assert!(refused.body.contains("Invalid Session TTL"), "{refused:?}");
        let agent = ConsulAgent::builder().session_ttl_min(Duration::from_secs(1)).start();
        assert_eq!(agent.call("PUT", "/v1/session/create", short).status, 200);
        assert_eq!(agent.sessions(), 1);
    }

    #[test]
    #[ignore = "needs consul"]
    fn three_servers_elect_another_leader_when_theirs_is_killed() {
        let mut cluster = ConsulCluster::start();
        let old = cluster.leader();
        cluster.agents[old].kill9();
        let new = cluster.leader_after(old);
        assert_ne!(new, old);
        assert_eq!(cluster.agents[new].ask("PUT", "/v1/kv/a", "1").trim(), "true");
        cluster.agents[old].restart();
        assert_eq!(cluster.agents[old].ask("GET", "/v1/kv/a?raw", ""), "1");
        assert_eq!(cluster.leader(), new);
    }

    #[test]
    #[should_panic(expected = "run scripts/install-test-tools")]
    fn missing_program_has_an_install_hint() {
        let _ = process::tool("no-such-tool");
    }
}
