//! A real `PgBouncer` in transaction mode.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use super::installation::{as_ordinary_user, give_to_ordinary_user};
use super::server::PostgresServer;
use crate::process::{self, Process};
use crate::servers::free_port;

/// A pooler that rotates through up to four server connections per role. Killed on drop.
#[derive(Debug)]
pub struct PgBouncer {
    _folder: TempDir,
    port: u16,
    process: Option<Process>,
}

impl PgBouncer {
    /// Starts a pooler that trusts the roles that exist on `server` now.
    #[must_use]
    #[track_caller]
    pub fn start(server: &PostgresServer) -> Self {
        let folder = process::temp_dir("pgbouncer");
        let (tools, script) = relative_script();
        let write = |file: &str, text: String| {
            fs::write(folder.path().join(file), text + "\n").expect("the temporary directory is writable");
        };
        write("users", server.sql(r#"SELECT format('"%s" ""', rolname) FROM pg_roles WHERE rolcanlogin"#));
        let (port, process) = process::retry_port_conflicts("pgbouncer", || {
            let (port, upstream) = (free_port(), server.port());
            let config = format!(
                "[databases]\n* = host=127.0.0.1 port={upstream}\n\
                 [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
                 auth_type = trust\nauth_file = {}/users\npool_mode = transaction\ndefault_pool_size = 4\n\
                 server_round_robin = 1\nserver_login_retry = 1",
                folder.path().display()
            );
            write("pgbouncer.ini", config);
            give_to_ordinary_user(folder.path());
            let configure = |command: &mut Command| {
                as_ordinary_user(command, Path::new("/bin/sh")).args(["-c", &script, "pgbouncer"]);
                command.arg(folder.path().join("pgbouncer.ini")).current_dir(&tools);
            };
            Ok((port, Process::start_logged("setpriv", configure, &folder.path().join("log"), "process up")?))
        });
        Self { _folder: folder, port, process: Some(process) }
    }

    /// The pooler's port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The URL for the administrator.
    pub fn url(&self) -> String {
        self.url_as("tester")
    }

    /// The URL for a role.
    pub fn url_as(&self, role: &str) -> String {
        format!("postgres://{role}@127.0.0.1:{}/postgres", self.port)
    }
}

/// The tools directory, and the wrapper script with paths relative to it. The repository may be in a private
/// directory of root, which the ordinary user cannot traverse.
fn relative_script() -> (String, String) {
    let script = fs::read_to_string(process::tool("pgbouncer")).expect("the wrapper is a script");
    let tools = script.split('"').nth(1).and_then(|loader| Some(loader.rsplit_once("/.")?.0));
    let tools = tools.expect("the wrapper was written by scripts/fetch-server");
    (tools.to_owned(), script.replace(tools, "."))
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }
}
