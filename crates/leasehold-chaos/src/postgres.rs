//! A real PostgreSQL server.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Signal, geteuid};
use tempfile::TempDir;

use crate::WAIT_TIMEOUT;
use crate::process::{self, Process};
use crate::servers::free_port;

/// The user `nobody`. Tests may run as root, which PostgreSQL refuses to do.
const ORDINARY_USER: u32 = 65_534;

/// A throwaway server that trusts all local clients. Stopped on drop.
#[derive(Debug)]
pub struct PostgresServer {
    folder: TempDir,
    bin: PathBuf,
    port: u16,
    process: Option<Process>,
}

impl PostgresServer {
    /// Starts a server and waits until it accepts connections.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let bin = find_bin_dir(Path::new("/usr/lib/postgresql"), &path);
        assert!(process::is_installed("setpriv"), "setpriv is not installed: apt-get install -y util-linux");
        let folder = process::temp_dir("postgres");
        if geteuid().is_root() {
            let user = Some(ORDINARY_USER);
            chown(folder.path(), user, user).expect("root can change the owner");
        }
        let mut server = Self { folder, bin, port: 0, process: None };
        server.init_db();
        process::retry_port_conflicts("postgres", || server.launch());
        server
    }

    /// The connection URL. No password is needed.
    pub fn url(&self) -> String {
        format!("postgres://tester@127.0.0.1:{}/postgres", self.port)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The command line that runs `program` as an unprivileged user.
    fn as_ordinary_user(&self, program: &str) -> Vec<String> {
        let mut line = Vec::new();
        if geteuid().is_root() {
            let user = ORDINARY_USER.to_string();
            let setpriv = ["setpriv", "--reuid", &user, "--regid", &user, "--clear-groups"];
            // Changing the user clears the parent-death signal, so set it again.
            line.extend(
                setpriv.map(String::from).into_iter().chain(["--pdeathsig", "KILL", "--"].map(String::from)),
            );
        }
        line.push(self.bin.join(program).to_string_lossy().into_owned());
        line
    }

    #[track_caller]
    fn init_db(&self) {
        let line = self.as_ordinary_user("initdb");
        let output = Command::new(&line[0])
            .args(&line[1..])
            .args([
                "--auth",
                "trust",
                "--username",
                "tester",
                "--encoding",
                "UTF8",
                "--no-locale",
                "--no-sync",
                "-D",
            ])
            .arg(self.path("data"))
            .current_dir(self.folder.path())
            .output()
            .expect("initdb can be started");
        assert!(output.status.success(), "initdb: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Starts the server on a free port. Returns its log on failure.
    fn launch(&mut self) -> Result<(), String> {
        self.port = free_port();
        let log = fs::File::create(self.path("log")).map_err(|error| error.to_string())?;
        let line = self.as_ordinary_user("postgres");
        let process = Process::start(&line[0], |command| {
            command.args(&line[1..]).arg("-D").arg(self.path("data")).current_dir(self.folder.path());
            command.args(["-h", "127.0.0.1", "-p", &self.port.to_string(), "-k", "", "-F"]);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        });
        let mut process = process.map_err(|error| error.to_string())?;
        let printed = || fs::read_to_string(self.path("log")).unwrap_or_default();
        let mut has_exited = false;
        crate::within(WAIT_TIMEOUT, "postgres is ready or ends", || {
            has_exited = process.has_exited();
            has_exited || printed().contains("ready to accept connections")
        });
        if has_exited {
            return Err(printed());
        }
        self.process = Some(process);
        Ok(())
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        if let Some(process) = self.process.take() {
            // Immediate shutdown, including child processes. SIGKILL would leak shared memory.
            process.stop_with(Signal::QUIT);
        }
    }
}

/// Finds PostgreSQL's binaries on `path`, or in Debian's per-version directories under `versions`.
#[track_caller]
fn find_bin_dir(versions: &Path, path: &OsStr) -> PathBuf {
    let entries = fs::read_dir(versions).into_iter().flatten().flatten();
    let mut folders: Vec<_> = entries.map(|entry| entry.path().join("bin")).collect();
    folders.sort_unstable();
    folders.extend(std::env::split_paths(path));
    let found = folders.into_iter().rev().find(|folder| folder.join("initdb").exists());
    found.unwrap_or_else(|| panic!("PostgreSQL is not installed: apt-get install -y postgresql"))
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn server_accepts_connections_until_dropped() {
        let server = PostgresServer::start();
        let port = server.port;
        TcpStream::connect(("127.0.0.1", port)).unwrap();
        drop(server);
        assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
    }

    #[test]
    #[should_panic(expected = "apt-get install -y postgresql")]
    fn missing_server_has_an_install_hint() {
        let _ = find_bin_dir(Path::new("/no/such/folder"), OsStr::new("/nor/this"));
    }
}
