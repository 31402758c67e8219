//! A real PostgreSQL server.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use super::installation::{Version, as_ordinary_user, create_data_dir, give_to_ordinary_user};
use super::session::Session;
use crate::network::{Host, Place};
use crate::process::{self, Process, run};
use crate::wall_clock::WallClock;
use crate::{eventually, tls};

/// Dynamic shared memory is kept in the data directory, so that a killed server leaks none.
const DEFAULTS: &str = "fsync = off\nshared_buffers = 16MB\nwal_keep_size = 32MB\n\
                        dynamic_shared_memory_type = mmap\n";

/// Options for a server. By default it trusts all local clients and has `fsync` off.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Builder {
    place: Place,
    version: Version,
    settings: Vec<String>,
    hba: Vec<String>,
    tls: bool,
    own_clock: bool,
}

impl Builder {
    /// Runs the server on this host, with its standard port.
    pub fn on(mut self, host: &Host) -> Self {
        self.place = Place::On(host.clone());
        self
    }

    /// Selects the installation.
    pub fn version(mut self, version: Version) -> Self {
        self.version = version;
        self
    }

    /// Adds a line to `postgresql.conf`.
    pub fn setting(mut self, name: &str, value: &str) -> Self {
        self.settings.push(format!("{name} = '{value}'\n"));
        self
    }

    /// Adds a line to `pg_hba.conf`, before those that trust everybody. [`PostgresServer::sql`] is exempt.
    pub fn hba(mut self, line: &str) -> Self {
        self.hba.push(format!("{line}\n"));
        self
    }

    /// Offers TLS, with `ca.crt`, `server.crt` and `server.key` in [`PostgresServer::folder`]. The
    /// certificate is also valid for a client named `localhost`.
    pub fn tls(mut self) -> Self {
        self.tls = true;
        self.setting("ssl", "on")
            .setting("ssl_ca_file", "../ca.crt")
            .setting("ssl_cert_file", "../server.crt")
            .setting("ssl_key_file", "../server.key")
    }

    /// Enables [`PostgresServer::set_clock_offset`]. Requires `cc`.
    pub fn own_clock(mut self) -> Self {
        self.own_clock = true;
        self
    }

    /// Starts the server and waits until it accepts connections.
    #[must_use]
    #[track_caller]
    pub fn start(self) -> PostgresServer {
        self.start_with(create_data_dir)
    }

    #[track_caller]
    fn start_with(self, create_data_dir: impl FnOnce(&Path, &Path)) -> PostgresServer {
        crate::assert_needs_are_declared();
        assert!(process::is_installed("setpriv"), "setpriv is not installed: apt-get install -y util-linux");
        let folder = process::temp_dir("postgres");
        let bin = self.version.bin_dir(folder.path());
        create_data_dir(&bin, folder.path());
        let hba = format!(
            "local all tester trust\n{}local all all trust\nlocal replication all trust\n\
             host {} trust\n",
            self.hba.concat(),
            if self.place.is_loopback() { "all all 127.0.0.1/32" } else { "all,replication all samenet" }
        );
        let settings = DEFAULTS.to_owned() + &self.settings.concat();
        for (file, text) in [("data/pg_hba.conf", hba), ("data/postgresql.conf", settings)] {
            fs::write(folder.path().join(file), text).expect("the temporary directory is writable");
        }
        if self.tls {
            tls::make_certificates(folder.path());
        }
        let wall_clock = self.own_clock.then(|| WallClock::new(folder.path()));
        give_to_ordinary_user(folder.path());
        let mut server = PostgresServer { builder: self, folder, bin, wall_clock, port: 0, process: None };
        process::retry_port_conflicts("postgres", || {
            server.port = server.builder.place.port(5432);
            server.launch()
        });
        server
    }
}

/// A throwaway server with the administrator `tester` and the database `postgres`. Stopped on drop.
#[derive(Debug)]
pub struct PostgresServer {
    builder: Builder,
    folder: TempDir,
    bin: PathBuf,
    wall_clock: Option<WallClock>,
    port: u16,
    process: Option<Process>,
}

impl PostgresServer {
    /// Options for a server.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Starts a server with the default options.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        Self::builder().start()
    }

    /// Returns the log on failure.
    fn launch(&mut self) -> Result<(), String> {
        let configure = |command: &mut Command| {
            self.builder.place.enter(command);
            as_ordinary_user(command.arg("setpriv"), &self.bin.join("postgres")).current_dir(self.folder());
            command.args(["-D", "data", "-h", self.builder.place.listen_ip(), "-p", &self.port.to_string()]);
            command.arg("-k").arg(self.folder());
            if let Some(clock) = &self.wall_clock {
                clock.apply_to(command);
            }
        };
        let log = self.folder().join("log");
        self.process = Some(Process::start_logged("env", configure, &log, "is ready to accept")?);
        Ok(())
    }

    /// The TCP port, which is also part of the socket's name.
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

    /// The URL for the administrator. No password is needed.
    pub fn url(&self) -> String {
        self.url_as("tester")
    }

    /// The URL for `role` or `role:password`.
    pub fn url_as(&self, role: &str) -> String {
        format!("postgres://{role}@{}/postgres", self.address())
    }

    /// The directory with the Unix socket, the certificates and `data`.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The directory of the server's programs. The system's also has `psql` and `pg_dump`.
    pub fn programs(&self) -> &Path {
        &self.bin
    }

    /// The CA certificate, if TLS is enabled.
    pub fn ca_certificate(&self) -> PathBuf {
        self.folder().join("ca.crt")
    }

    /// The log since the last start.
    pub fn printed(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.folder().join("log")).unwrap_or_default()).into_owned()
    }

    /// Opens a connection as the administrator.
    #[track_caller]
    pub fn session(&self) -> Session {
        let socket = self.folder().join(format!(".s.PGSQL.{}", self.port));
        Session::connect(&socket).expect("the server accepts connections")
    }

    /// Calls [`Session::sql`] on a new connection.
    #[track_caller]
    pub fn sql(&self, sql: &str) -> String {
        self.session().sql(sql)
    }

    /// Changes a setting of the running server. Open connections adopt it before their next statement.
    #[track_caller]
    pub fn set(&self, name: &str, value: &str) {
        let mut session = self.session();
        session.sql(&format!("ALTER SYSTEM SET {name} = '{value}'"));
        session.sql("SELECT pg_reload_conf()");
        eventually("the setting is loaded", || self.sql(&format!("SHOW {name}")) == value);
    }

    /// Starts an asynchronous standby with the same options, and waits until it is streaming.
    #[must_use]
    #[track_caller]
    pub fn standby(&self) -> Self {
        self.start_standby(self.builder.clone(), self.folder().as_os_str())
    }

    /// The same on another host. It replicates over the network.
    #[must_use]
    #[track_caller]
    pub fn standby_on(&self, host: &Host) -> Self {
        self.start_standby(self.builder.clone().on(host), self.host().ip().to_string().as_ref())
    }

    #[track_caller]
    fn start_standby(&self, builder: Builder, primary: &OsStr) -> Self {
        let standby = builder.start_with(|bin, folder| {
            run(Command::new(bin.join("pg_basebackup"))
                .args(["--write-recovery-conf", "--checkpoint=fast", "--wal-method=fetch", "--no-sync"])
                .args(["--no-manifest", "-D", "data", "-U", "tester", "-p", &self.port.to_string(), "-h"])
                .arg(primary)
                .current_dir(folder));
        });
        let mut session = self.session();
        eventually("the standby is streaming", || {
            session.sql("SELECT bool_and(state = 'streaming') FROM pg_stat_replication") == "t"
        });
        standby
    }

    /// Waits until this standby has replayed everything that `primary` has flushed.
    #[track_caller]
    pub fn catch_up_with(&self, primary: &Self) {
        // The flushed position can be inside a record. Switching files completes it.
        let (position, mut session) = (primary.sql("SELECT pg_current_wal_flush_lsn()"), self.session());
        primary.sql("SELECT pg_switch_wal()");
        eventually("the standby has caught up", || {
            session.sql(&format!("SELECT pg_last_wal_replay_lsn() >= '{position}'")) == "t"
        });
    }

    /// Turns this standby into a primary.
    #[track_caller]
    pub fn promote(&self) {
        assert_eq!(self.sql("SELECT pg_promote()"), "t");
    }

    /// Sends SIGKILL to all of the server's processes and waits until they are dead.
    pub fn kill9(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        if process.has_exited() {
            return;
        }
        // Stopped first, so that none of them reacts to the death of another.
        process.pause();
        process.signal_children(Signal::STOP);
        process.signal_children(Signal::KILL);
        process.kill();
        // The seventh line names a shared memory segment, which would leak.
        let pid_file = fs::read_to_string(self.folder().join("data/postmaster.pid")).unwrap_or_default();
        if let Some(segment) = pid_file.lines().nth(6).and_then(|line| line.split_whitespace().nth(1)) {
            let _ = Command::new("ipcrm").args(["-m", segment]).output();
        }
    }

    /// Shuts down cleanly, which disconnects all clients.
    pub fn stop(&mut self) {
        self.process.take().expect("the server is running").stop_with(Signal::INT);
    }

    /// Kills the server if it is running, and restarts it with the same port and data.
    #[track_caller]
    pub fn restart(&mut self) {
        self.kill9();
        if let Err(printed) = self.launch() {
            panic!("the server failed to restart:\n{printed}");
        }
    }

    /// Takes a base backup for [`restore`](Self::restore), which replaces any earlier one.
    #[track_caller]
    pub fn back_up(&self) {
        let _ = fs::remove_dir_all(self.folder().join("backup"));
        run(Command::new(self.bin.join("pg_basebackup"))
            .args(["--checkpoint=fast", "--wal-method=fetch", "--no-sync", "--no-manifest"])
            .args(["-D", "backup", "-U", "tester", "-p", &self.port.to_string(), "-h"])
            .arg(self.folder())
            .current_dir(self.folder()));
    }

    /// Kills the server, and restarts it from the last [backup](Self::back_up).
    #[track_caller]
    pub fn restore(&mut self) {
        self.kill9();
        let data = self.folder().join("data");
        fs::remove_dir_all(&data).expect("the server has data");
        fs::rename(self.folder().join("backup"), &data).expect("there is a backup");
        give_to_ordinary_user(&data);
        self.restart();
    }

    /// Sends SIGSTOP to all of the server's processes and waits until they have stopped.
    pub fn pause(&self) {
        self.running().pause();
        self.running().signal_children(Signal::STOP);
    }

    /// Sends SIGCONT to all of the server's processes.
    pub fn resume(&self) {
        self.running().signal_children(Signal::CONT);
        self.running().resume();
    }

    /// Sets the offset of the server's wall clock from real time. Requires [`Builder::own_clock`].
    pub fn set_clock_offset(&self, microseconds: i64) {
        self.wall_clock.as_ref().expect("started with own_clock").set_offset(microseconds);
    }

    fn running(&self) -> &Process {
        self.process.as_ref().expect("the server is running")
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take()
            && !process.has_exited()
        {
            // Immediate shutdown, in which the server reaps its children. They may be paused.
            process.pause();
            process.signal_children(Signal::CONT);
            process.resume();
            process.stop_with(Signal::QUIT);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    #[ignore = "needs postgres"]
    fn server_accepts_connections_until_dropped() {
        let server = PostgresServer::start();
        let port = server.port;
        TcpStream::connect(("127.0.0.1", port)).unwrap();
        server.pause();
        drop(server);
        assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
    }

    #[test]
    #[ignore = "needs postgres"]
    fn data_survives_a_kill_and_a_promotion() {
        let mut server = PostgresServer::builder().tls().start();
        server.sql("CREATE TABLE t AS VALUES (1, NULL)");
        server.restart();
        let standby = server.standby();
        server.sql("INSERT INTO t VALUES (2, 'b')");
        standby.catch_up_with(&server);
        assert!(standby.session().try_sql("DELETE FROM t").unwrap_err().starts_with("25006"));
        standby.promote();
        assert_eq!(standby.sql("DELETE FROM t RETURNING *"), "1|\n2|b");
    }

    #[test]
    #[ignore = "needs postgres"]
    fn newer_server_reports_the_expected_version() {
        let server = PostgresServer::builder().version(Version::Newest).start();
        assert!(server.sql("SHOW server_version_num").parse::<u32>().unwrap() >= 180_000);
    }
}
