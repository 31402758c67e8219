//! A real `PgBouncer`.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use super::installation::{give_to_ordinary_user, tool_as_ordinary_user};
use super::server::PostgresServer;
use crate::process::{self, Process};
use crate::servers::free_port;

/// A pooler that rotates through the server connections of each role. Killed on drop.
#[derive(Debug)]
pub struct PgBouncer {
    _folder: TempDir,
    port: u16,
    process: Option<Process>,
}

impl PgBouncer {
    /// Starts a pooler in transaction mode, with four connections per role.
    #[must_use]
    #[track_caller]
    pub fn start(server: &PostgresServer) -> Self {
        Self::with_pool(server, "transaction", 4)
    }

    /// Starts a pooler with `size` connections per role. It trusts the roles that exist on `server` now.
    #[must_use]
    #[track_caller]
    pub fn with_pool(server: &PostgresServer, mode: &str, size: u32) -> Self {
        Self::launch(server, server.port(), mode, size)
    }

    /// Like [`start`](Self::start), but reaches `server` through a proxy on `port`, which may later lead to another.
    #[must_use]
    #[track_caller]
    pub fn through(server: &PostgresServer, port: u16) -> Self {
        Self::launch(server, port, "transaction", 4)
    }

    #[track_caller]
    fn launch(server: &PostgresServer, upstream: u16, mode: &str, size: u32) -> Self {
        let folder = process::temp_dir("pgbouncer");
        let write = |file: &str, text: String| {
            fs::write(folder.path().join(file), text + "\n").expect("the temporary directory is writable");
        };
        write("users", server.sql(r#"SELECT format('"%s" ""', rolname) FROM pg_roles WHERE rolcanlogin"#));
        let (port, process) = process::retry_port_conflicts("pgbouncer", || {
            let port = free_port();
            let config = format!(
                "[databases]\n* = host=127.0.0.1 port={upstream}\n\
                 [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
                 auth_type = trust\nauth_file = {}/users\npool_mode = {mode}\ndefault_pool_size = {size}\n\
                 server_round_robin = 1\nserver_login_retry = 1",
                folder.path().display()
            );
            write("pgbouncer.ini", config);
            give_to_ordinary_user(folder.path());
            let configure = |command: &mut Command| {
                tool_as_ordinary_user(command, "pgbouncer").arg(folder.path().join("pgbouncer.ini"));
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

impl Drop for PgBouncer {
    fn drop(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }
}
