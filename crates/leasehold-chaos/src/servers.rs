//! Real Redis and Valkey servers.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::network::{Host, Place};
pub use crate::ports::free_port;
use crate::process::{self, Process};
use crate::resp::{Client, Reply};
use crate::wall_clock::WallClock;
use crate::{WAIT_TIMEOUT, rented, tls};

/// The servers that `scripts/install-test-tools` installs, as names for [`Builder::program`].
pub const NEWER: [&str; 3] = ["valkey-8", "redis-8", "valkey-9"];

/// The default server binary: `LEASEHOLD_TEST_REDIS_SERVER`, interpreted as by [`Builder::program`], or else
/// `redis-server`.
pub fn default_program() -> String {
    program_named(&std::env::var("LEASEHOLD_TEST_REDIS_SERVER").unwrap_or_else(|_| "redis-server".into()))
}

/// Resolves a name in [`NEWER`] to its path. Other names are returned unchanged.
fn program_named(name: &str) -> String {
    if !NEWER.contains(&name) {
        return name.into();
    }
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/test-tools/servers");
    tools.join(name).to_string_lossy().into_owned()
}

fn install_hint(program: &str) -> &'static str {
    if program.contains("test-tools") {
        "run scripts/install-test-tools"
    } else if program.contains("valkey") {
        "apt-get install -y valkey-server"
    } else {
        "apt-get install -y redis-server"
    }
}

/// Options for a server. By default it has no password or persistence and listens only on a TCP port.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct Builder {
    place: Place,
    program: String,
    args: Vec<String>,
    password: Option<String>,
    unix_socket: bool,
    tls: bool,
    own_clock: bool,
    is_fresh: bool,
    /// The first contents of a server's configuration file, if it has one.
    file: Option<String>,
    /// The configuration, if this is a sentinel.
    sentinel: Option<String>,
    /// The prefix of the restricted user's keys, if the server is rented.
    rented: Option<String>,
}

impl Builder {
    /// Adds server arguments, such as `["--appendonly", "yes"]`.
    #[must_use]
    pub fn args<A: Into<String>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Runs the server on this host, with its standard port.
    #[must_use]
    pub fn on(mut self, host: &Host) -> Self {
        self.place = Place::On(host.clone());
        self
    }

    /// Selects the binary: one of [`NEWER`], or the name or path of a compatible server.
    #[must_use]
    pub fn program(mut self, program: &str) -> Self {
        self.program = program_named(program);
        self
    }

    /// Requires this password for the default user.
    #[must_use]
    pub fn requirepass(mut self, password: &str) -> Self {
        self.password = Some(password.into());
        self.args(["--requirepass", password])
    }

    /// Runs a sentinel with this configuration. The other server options do not apply.
    #[must_use]
    pub fn sentinel(mut self, conf: String) -> Self {
        self.sentinel = Some(conf);
        self
    }

    /// Gives the server a configuration file, which `CONFIG REWRITE` can change. Arguments override it.
    #[must_use]
    pub fn file(mut self, conf: String) -> Self {
        self.file = Some(conf);
        self
    }

    /// Sets the password for the test's connections, if the configuration file already requires one.
    #[must_use]
    pub fn client_password(mut self, password: &str) -> Self {
        self.password = Some(password.into());
        self
    }

    /// Adds a user with a rule as in `ACL SETUSER`, such as `app on >secret ~* &* +@all`.
    #[must_use]
    pub fn user(self, rule: &str) -> Self {
        let words = rule.split_whitespace().map(String::from).collect::<Vec<_>>();
        self.args(["--user".to_owned()]).args(words)
    }

    /// Imitates a [rented] server, whose restricted user may use the keys with this prefix. [`RedisServer::url`]
    /// logs in as that user, and the test's own commands run as the admin.
    #[must_use]
    pub fn rented(mut self, prefix: &str) -> Self {
        self.rented = Some(prefix.into());
        let rule = format!("{} on >{} {}", rented::USER, rented::PASSWORD, rented::permissions(prefix));
        self.args(rented::SETTINGS).requirepass(rented::ADMIN_PASSWORD).user(&rule)
    }

    /// Also listens on the Unix socket [`RedisServer::socket`].
    #[must_use]
    pub fn unix_socket(mut self) -> Self {
        self.unix_socket = true;
        self
    }

    /// Also serves TLS, on [`RedisServer::tls_port`].
    #[must_use]
    pub fn tls(mut self) -> Self {
        self.tls = true;
        self
    }

    /// Replicates the server on this loopback port.
    #[must_use]
    pub fn replica_of(self, port: u16) -> Self {
        self.args(["--replicaof".to_owned(), "127.0.0.1".to_owned(), port.to_string()])
    }

    /// Enables [`RedisServer::set_clock_offset`]. Requires `cc`.
    #[must_use]
    pub fn own_clock(mut self) -> Self {
        self.own_clock = true;
        self
    }

    /// Leaves the server's first default grace period due. Otherwise only a restart or a promotion causes one.
    #[must_use]
    pub fn fresh(mut self) -> Self {
        self.is_fresh = true;
        self
    }

    /// Starts the server and waits until it is ready.
    #[track_caller]
    pub fn start(self) -> RedisServer {
        RedisServer::start_with(self)
    }
}

/// A running server, killed when dropped.
#[derive(Debug)]
pub struct RedisServer {
    builder: Builder,
    folder: TempDir,
    pub(crate) wall_clock: Option<WallClock>,
    port: u16,
    tls_port: u16,
    process: Option<(Process, Arc<Output>)>,
}

/// A server's log.
#[derive(Debug, Default)]
struct Output {
    state: Mutex<Printed>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Printed {
    last_lines: VecDeque<String>,
    ready: bool,
    ended: bool,
}

impl Output {
    fn follow(self: Arc<Self>, printed: impl Read + Send + 'static) {
        std::thread::spawn(move || {
            for line in BufReader::new(printed).lines().map_while(Result::ok) {
                let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
                // A sentinel logs its ID instead of a ready message.
                state.ready |=
                    line.contains("Ready to accept connections") || line.contains("Sentinel ID is");
                state.last_lines.push_back(line);
                if state.last_lines.len() > 40 {
                    state.last_lines.pop_front();
                }
                self.changed.notify_all();
            }
            self.state.lock().unwrap_or_else(PoisonError::into_inner).ended = true;
            self.changed.notify_all();
        });
    }

    /// Waits for the ready message. Returns the log on failure.
    fn wait_until_ready(&self) -> Result<(), String> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let (state, timeout) = self
            .changed
            .wait_timeout_while(state, WAIT_TIMEOUT, |state| !state.ready && !state.ended)
            .unwrap_or_else(PoisonError::into_inner);
        if state.ready && !state.ended && !timeout.timed_out() {
            return Ok(());
        }
        Err(state.last_lines.iter().fold(String::new(), |all, line| all + line + "\n"))
    }
}

impl RedisServer {
    /// Options for a server; its program is [`default_program`].
    #[must_use]
    pub fn builder() -> Builder {
        Builder {
            place: Place::Loopback,
            program: default_program(),
            args: Vec::new(),
            password: None,
            unix_socket: false,
            tls: false,
            own_clock: false,
            is_fresh: false,
            file: None,
            sentinel: None,
            rented: None,
        }
    }

    /// Starts a server with the default options.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        Self::builder().start()
    }

    /// Starts a [fresh](Builder::fresh) server.
    #[must_use]
    #[track_caller]
    pub fn fresh() -> Self {
        Self::builder().fresh().start()
    }

    /// Starts a [rented](Builder::rented) server whose restricted user may use any key. It is
    /// [fresh](Builder::fresh), like that of someone who tries the manual's examples.
    #[must_use]
    #[track_caller]
    pub fn rented() -> Self {
        Self::builder().rented("").fresh().start()
    }

    /// Starts a cluster of one node, which rejects commands across slots like some managed endpoints.
    #[must_use]
    #[track_caller]
    pub fn enforcing_slots() -> Self {
        let bus = free_port().to_string();
        let server = Self::builder().args(["--cluster-enabled", "yes", "--cluster-port", &bus]).start();
        server.cli(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
        crate::eventually("the node serves", || {
            server.cli(&["CLUSTER", "INFO"]).contains("cluster_state:ok")
        });
        server
    }

    #[track_caller]
    fn start_with(builder: Builder) -> Self {
        let program = builder.program.as_str();
        for (program, help) in
            [(program, install_hint(program)), ("setpriv", "apt-get install -y util-linux")]
        {
            assert!(process::is_installed(program), "{program} is not installed: {help}");
        }
        let folder = process::temp_dir("redis");
        if builder.tls {
            tls::make_certificates(folder.path());
        }
        let wall_clock = builder.own_clock.then(|| WallClock::new(folder.path()));
        let mut server = Self { builder, folder, wall_clock, port: 0, tls_port: 0, process: None };
        process::retry_port_conflicts(&server.builder.program.clone(), || {
            let Builder { place, sentinel, .. } = &server.builder;
            server.port = place.port(if sentinel.is_some() { 26379 } else { 6379 });
            server.tls_port = place.port(6380);
            server.launch()
        });
        if !server.builder.is_fresh && server.builder.sentinel.is_none() {
            server.end_default_grace();
        }
        server
    }

    fn launch(&mut self) -> Result<(), String> {
        let output = self.launch_without_waiting()?;
        let ready = output.wait_until_ready();
        if ready.is_err() {
            self.kill9();
            return ready;
        }
        match self.command(&["PING"]) {
            Reply::Simple(pong) if pong == "PONG" => Ok(()),
            other => Err(format!("PING gave {other:?}")),
        }
    }

    fn launch_without_waiting(&mut self) -> Result<Arc<Output>, String> {
        let process = self.builder.place.start(&self.builder.program, |command| self.configure(command));
        let mut process = process.map_err(|error| error.to_string())?;
        let output = Arc::new(Output::default());
        if let Some(stdout) = process.stdout() {
            Arc::clone(&output).follow(stdout);
        }
        self.process = Some((process, Arc::clone(&output)));
        Ok(output)
    }

    fn configure(&self, command: &mut Command) {
        let path = |file: &str| self.folder.path().join(file).to_string_lossy().into_owned();
        let mut listen = vec!["--bind", self.builder.place.listen_ip()];
        if !self.builder.place.is_loopback() {
            listen.extend(["--protected-mode", "no"]);
        }
        if let Some(conf) = &self.builder.sentinel {
            let conf = write_conf(self.folder.path().join("sentinel.conf"), conf);
            command.arg(conf).arg("--sentinel").args(listen);
            command.args(["--port", &self.port.to_string(), "--dir", &path("")]);
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
            return;
        }
        if let Some(conf) = &self.builder.file {
            command.arg(write_conf(self.folder.path().join("redis.conf"), conf));
        }
        command.args(["--port", &self.port.to_string(), "--dir", &path("")]).args(listen);
        if self.builder.program.ends_with("kvrocks") {
            command.args(["--log-dir", "stdout", "--workers", "2"]);
        } else {
            command.args(["--save", "", "--repl-diskless-sync-delay", "0"]);
        }
        if self.builder.unix_socket {
            command.args(["--unixsocket", &path("redis.sock")]);
        }
        if self.builder.tls {
            command.args(["--tls-port", &self.tls_port.to_string(), "--tls-auth-clients", "no"]);
            command.args(["--tls-cert-file", &path("server.crt"), "--tls-key-file", &path("server.key")]);
            command.args(["--tls-ca-cert-file", &path("ca.crt")]);
        }
        command.args(&self.builder.args);
        if let Some(clock) = &self.wall_clock {
            clock.apply_to(command);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    }

    /// The plaintext port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Its address for clients, as `IP:PORT`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.builder.place.ip(), self.port)
    }

    /// The host that it was started on.
    #[track_caller]
    pub fn host(&self) -> &Host {
        self.builder.place.host()
    }

    pub(crate) fn ip(&self) -> String {
        self.builder.place.ip().to_string()
    }

    /// The TLS port, if TLS is enabled.
    pub fn tls_port(&self) -> u16 {
        self.tls_port
    }

    /// The CA certificate, if TLS is enabled.
    pub fn ca_certificate(&self) -> PathBuf {
        self.folder.path().join("ca.crt")
    }

    /// The Unix socket, if enabled.
    pub fn socket(&self) -> PathBuf {
        self.folder.path().join("redis.sock")
    }

    /// The working directory.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The store URL. Only that of a rented server has a login, and its user's prefix unless that is empty.
    pub fn url(&self) -> String {
        self.url_at(&self.address())
    }

    /// Like [`url`](Self::url), for another way to the server, such as a proxy's `HOST:PORT`.
    pub fn url_at(&self, address: &str) -> String {
        let login = format!("{}:{}", rented::USER, rented::PASSWORD);
        match self.builder.rented.as_deref() {
            None => format!("redis://{address}"),
            Some("") => format!("redis://{login}@{address}"),
            Some(prefix) => format!("redis://{login}@{address}?prefix={prefix}"),
        }
    }

    /// The ID of the running process.
    pub fn pid(&self) -> u32 {
        self.running().pid()
    }

    fn running(&self) -> &Process {
        &self.process.as_ref().expect("the server is running").0
    }

    /// The last lines of the log.
    pub fn printed(&self) -> String {
        let Some((_, output)) = &self.process else { return "not running\n".into() };
        let state = output.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.last_lines.iter().fold(String::new(), |all, line| all + line + "\n")
    }

    /// Whether the server has not been stopped or killed since it was last started.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Sends SIGTERM, on which the server saves its data if configured to, and waits for the exit.
    pub fn stop(&mut self) {
        self.process.take().expect("the server is running").0.stop_with(Signal::TERM);
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill9(&mut self) {
        if let Some((process, _)) = self.process.take() {
            process.kill();
        }
    }

    /// Kills the server if it is running and restarts it with the same port and directory.
    #[track_caller]
    pub fn restart(&mut self) {
        self.kill9();
        if let Err(printed) = self.launch() {
            panic!("the server failed to restart:\n{printed}");
        }
    }

    /// Like [`restart`](Self::restart), but returns once the port is open. The server may still be loading.
    #[track_caller]
    pub fn restart_without_waiting(&mut self) {
        self.kill9();
        if let Err(printed) = self.launch_without_waiting() {
            panic!("the server did not start again: {printed}");
        }
        crate::eventually("the server accepts connections", || {
            TcpStream::connect(self.builder.place.control(self.port)).is_ok()
        });
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub fn pause(&self) {
        self.running().pause();
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.running().resume();
    }

    /// Sets the offset of the server's wall clock from real time. Requires [`Builder::own_clock`].
    pub fn set_clock_offset(&self, microseconds: i64) {
        self.wall_clock.as_ref().expect("started with own_clock").set_offset(microseconds);
    }

    /// Records that a grace period of this length is over, so that a test need not wait for that.
    #[track_caller]
    pub fn end_grace(&self, length: Duration) {
        let info = self.cli(&["INFO", "replication"]);
        let id = info.lines().find_map(|line| line.strip_prefix("master_replid:")).expect("INFO has the id");
        assert_eq!(self.cli(&["SET", "leasehold:grace", &format!("{} {id}", length.as_millis())]), "OK");
    }

    /// The same on a cluster's master, for a prefix with the hash tag `{0}`.
    #[track_caller]
    pub fn end_grace_of_slot(&self, length: Duration) {
        let info = self.cli(&["INFO", "replication"]) + "\n" + &self.cli(&["CLUSTER", "INFO"]);
        let [id, epoch] = ["master_replid:", "cluster_my_epoch:"]
            .map(|field| info.lines().find_map(|line| line.strip_prefix(field)).expect("INFO has it"));
        let record = format!("{} {id}-{epoch}", length.as_millis());
        assert_eq!(self.cli(&["SET", "leasehold:{0}:grace", &record]), "OK");
    }

    /// Changes the password for the test's connections, after the server's has changed.
    pub fn set_client_password(&mut self, password: &str) {
        self.builder.password = Some(password.into());
    }

    /// Opens a connection as the default user.
    #[track_caller]
    pub fn connect(&self) -> Client {
        let mut client =
            Client::connect(self.builder.place.control(self.port)).expect("the server accepts connections");
        if let Some(password) = &self.builder.password {
            let reply = client.call(&["AUTH", password]).expect("the server replies");
            assert_eq!(reply, Reply::Simple("OK".into()), "AUTH");
        }
        client
    }

    /// Runs a command on a new connection. An error reply is returned like any other.
    #[track_caller]
    pub fn command<A: AsRef<[u8]>>(&self, args: &[A]) -> Reply {
        self.connect().call(args).expect("the server replies")
    }

    /// Like [`cli`](Self::cli), but returns an empty string if the connection fails. Sentinels disconnect a
    /// server's clients when they change its role.
    pub fn ask(&self, args: &[&str]) -> String {
        let reply = Client::connect(self.builder.place.control(self.port)).and_then(|mut client| {
            if let Some(password) = &self.builder.password {
                client.call(&["AUTH", password])?;
            }
            client.call(args)
        });
        reply.map_or_else(|_| String::new(), |reply| reply.to_string())
    }

    /// Runs a command and formats its reply like `redis-cli`.
    #[track_caller]
    pub fn cli(&self, args: &[&str]) -> String {
        self.command(args).to_string()
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        self.kill9();
    }
}

/// Writes a configuration file unless it exists, because the server or sentinel may have rewritten it.
fn write_conf(path: PathBuf, conf: &str) -> PathBuf {
    if !path.exists() {
        std::fs::write(&path, conf).expect("the temporary directory is writable");
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs redis"]
    fn restart_keeps_the_port_and_loses_the_data_by_default() {
        let mut server = RedisServer::start();
        assert_eq!(server.cli(&["SET", "a", "1"]), "OK");
        let (port, pid) = (server.port(), server.pid());
        server.stop();
        assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
        server.restart();
        assert_eq!((server.port(), server.cli(&["GET", "a"])), (port, String::new()));
        assert_ne!(server.pid(), pid);
    }

    #[test]
    #[ignore = "needs redis"]
    fn append_only_server_keeps_its_data_after_a_kill() {
        let mut server =
            RedisServer::builder().args(["--appendonly", "yes", "--appendfsync", "always"]).start();
        server.cli(&["SET", "a", "1"]);
        server.restart();
        assert_eq!(server.cli(&["GET", "a"]), "1");
    }

    #[test]
    #[ignore = "needs redis"]
    fn paused_server_replies_only_when_resumed() {
        let server = RedisServer::start();
        let mut client = server.connect();
        server.pause();
        client.send(&["PING"]).unwrap();
        assert!(client.receive_within(Duration::from_millis(50)).is_err());
        server.resume();
        assert_eq!(client.receive_within(WAIT_TIMEOUT).unwrap(), Reply::Simple("PONG".into()));
    }

    #[test]
    #[ignore = "needs redis"]
    fn passwords_and_acls_are_enforced() {
        let server = RedisServer::builder().requirepass("open").user("app on >secret ~app:* +get").start();
        let mut anonymous = Client::connect(("127.0.0.1", server.port())).unwrap();
        assert!(anonymous.call(&["GET", "a"]).unwrap().to_string().starts_with("NOAUTH"));
        assert_eq!(anonymous.call(&["AUTH", "app", "secret"]).unwrap(), Reply::Simple("OK".into()));
        assert!(anonymous.call(&["SET", "app:a", "1"]).unwrap().to_string().starts_with("NOPERM"));
        assert_eq!(server.cli(&["SET", "a", "1"]), "OK");
    }

    #[test]
    #[ignore = "needs redis"]
    fn replica_follows_its_master() {
        let master = RedisServer::start();
        let replica = RedisServer::builder().replica_of(master.port()).start();
        master.cli(&["SET", "a", "1"]);
        crate::eventually("the key is replicated", || replica.cli(&["GET", "a"]) == "1");
        assert!(replica.cli(&["SET", "a", "2"]).starts_with("READONLY"));
    }

    #[test]
    #[ignore = "needs redis"]
    fn clock_can_be_moved_while_the_server_runs() {
        let server = RedisServer::builder().own_clock().start();
        let seconds = || server.cli(&["TIME"]).lines().next().unwrap().parse::<i64>().unwrap();
        server.cli(&["SET", "a", "1", "EX", "60"]);
        let before = seconds();
        server.set_clock_offset(-3600 * 1_000_000 - 1);
        assert!((-3601..-3500).contains(&(seconds() - before)));
        assert_eq!(server.cli(&["EXISTS", "a"]), "1");
        server.set_clock_offset(3600 * 1_000_000 + 1);
        assert!((3600..3700).contains(&(seconds() - before)));
        assert_eq!(server.cli(&["EXISTS", "a"]), "0", "keys expire by the wall clock");
    }

    #[test]
    #[ignore = "needs redis"]
    fn tls_and_the_unix_socket_are_served() {
        use std::io::Write as _;
        let server = RedisServer::builder().tls().unix_socket().start();
        let mut socket = std::os::unix::net::UnixStream::connect(server.socket()).unwrap();
        socket.write_all(b"PING\r\n").unwrap();
        let mut pong = [0; 7];
        socket.read_exact(&mut pong).unwrap();
        assert_eq!(&pong, b"+PONG\r\n");
        let handshake = Command::new("openssl")
            .args(["s_client", "-brief", "-verify_return_error", "-verify_ip", "127.0.0.1", "-CAfile"])
            .arg(server.ca_certificate())
            .args(["-connect", &format!("127.0.0.1:{}", server.tls_port())])
            .stdin(Stdio::null())
            .output()
            .unwrap();
        assert!(handshake.status.success(), "{}", String::from_utf8_lossy(&handshake.stderr));
    }

    #[test]
    #[should_panic(expected = "apt-get install -y redis-server")]
    fn missing_program_has_an_install_hint() {
        let _ = RedisServer::builder().program("no-such-server").start();
    }

    #[test]
    #[should_panic(expected = "run scripts/install-test-tools")]
    fn missing_newer_server_has_an_install_hint() {
        let nowhere = NEWER[0].replace("valkey", "test-tools/valkey");
        let _ = RedisServer::builder().program(&nowhere).start();
    }

    #[test]
    #[ignore = "needs redis"]
    fn newer_servers_report_the_expected_versions() {
        for name in NEWER {
            let server = RedisServer::builder().program(name).start();
            let info = server.cli(&["INFO", "server"]);
            let (kind, major) = name.split_once('-').unwrap();
            assert!(info.contains(&format!("{kind}_version:{major}.")), "{name}: {info}");
        }
    }

    #[test]
    #[ignore = "needs redis"]
    fn dropped_server_is_killed() {
        let server = RedisServer::start();
        let port = server.port();
        drop(server);
        assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
    }
}
