//! Real servers for the tests of the Redis store.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use leasehold::clock;
use leasehold::store::{Acquired, Claim, Grant, Held, Name, Store};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold_chaos::default_grace;
use leasehold_chaos::resp::Client;
use leasehold_chaos::servers::{default_program, free_port};
use pollster::block_on;
use tempfile::TempDir;

/// A Redis server, killed on drop. It has a default grace period only after a restart.
pub struct Server {
    pub port: u16,
    pub folder: Arc<TempDir>,
    child: Child,
}

impl Server {
    /// Starts a server without persistence, with extra arguments.
    pub fn start(arguments: &[&str]) -> Self {
        Self::start_in(&Arc::new(tempfile::tempdir().unwrap()), arguments)
    }

    /// Starts a server in `folder` and waits until it accepts connections.
    pub fn start_in(folder: &Arc<TempDir>, arguments: &[&str]) -> Self {
        Self::start_until("eady to accept connections", folder, arguments)
    }

    /// Starts a server in `folder` and waits until its log contains `marker`.
    pub fn start_until(marker: &str, folder: &Arc<TempDir>, arguments: &[&str]) -> Self {
        for _ in 0..5 {
            let port = free_port();
            if let Some(child) = start(port, folder.path(), arguments, marker) {
                let server = Self { port, folder: folder.clone(), child };
                // Some servers have no plaintext port.
                let _ = server.end_default_grace(arguments);
                return server;
            }
        }
        panic!("{} did not start: its log is above", default_program());
    }

    fn end_default_grace(&self, arguments: &[&str]) -> std::io::Result<()> {
        let mut client = Client::connect(("127.0.0.1", self.port))?;
        if let Some(password) = arguments.iter().skip_while(|word| **word != "--requirepass").nth(1) {
            client.call(&["AUTH", password])?;
        }
        default_grace::end(&mut client)
    }

    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// A direct connection that bypasses the store.
    pub fn raw(&self) -> redis::Connection {
        redis::Client::open(self.url()).unwrap().get_connection().unwrap()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Stops or resumes the process.
    pub fn freeze(&self, frozen: bool) {
        let pid = rustix::process::Pid::from_child(&self.child);
        let signal = if frozen { rustix::process::Signal::STOP } else { rustix::process::Signal::CONT };
        rustix::process::kill_process(pid, signal).unwrap();
    }

    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Kills the server and restarts it with the same port and directory.
    pub fn restart(&mut self, arguments: &[&str]) {
        self.kill();
        self.child = start(self.port, self.folder.path(), arguments, "eady to accept connections")
            .expect("the server starts again on its port");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns `None` if the server exits before it logs `marker`.
fn start(port: u16, folder: &Path, arguments: &[&str], marker: &str) -> Option<Child> {
    leasehold_chaos::assert_needs_are_declared();
    let mut child = Command::new(default_program())
        .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--dir"])
        .arg(folder)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("redis-server is missing: run scripts/install-test-tools");
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let mut log = Vec::new();
    let is_up = lines.by_ref().any(|line| {
        let is_ready = line.contains(marker);
        log.push(line);
        is_ready
    });
    if !is_up {
        eprintln!("{}", log.join("\n"));
        let _ = child.wait();
        return None;
    }
    std::thread::spawn(move || lines.for_each(drop));
    Some(child)
}

/// Connects a store on the shared [`runtime`].
pub async fn store(url: &str) -> leasehold::Result<Arc<RedisStore>> {
    RedisStore::connect(RedisConfig::from_url(url)?, runtime()).await
}

/// A runtime that lives as long as the process.
pub fn runtime() -> tokio::runtime::Handle {
    static RUNTIME: std::sync::OnceLock<tokio::runtime::Runtime> = std::sync::OnceLock::new();
    RUNTIME
        .get_or_init(|| {
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
        })
        .handle()
        .clone()
}

/// Runs `openssl` and asserts success.
pub fn openssl(folder: &Path, arguments: &[&str]) {
    let output = Command::new("openssl")
        .current_dir(folder)
        .args(arguments)
        .output()
        .expect("openssl is needed: apt-get install openssl");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// A claim with a TTL of 30 s.
pub fn claim(name: impl AsRef<[u8]>) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), Duration::from_secs(30))
}

pub async fn granted(store: &RedisStore, claim: &Claim) -> Grant {
    match store.acquire(claim).await.unwrap() {
        Acquired::Granted(grant) => grant,
        other => panic!("not granted: {other:?}"),
    }
}

pub async fn hold(store: &RedisStore, claim: &Claim) -> Held {
    Held::new(claim, &granted(store, claim).await)
}

/// A store on a fresh server.
pub fn fresh() -> (Server, Arc<RedisStore>) {
    let server = Server::start(&[]);
    let store = block_on(store(&server.url())).unwrap();
    (server, store)
}

/// Runs a command directly on the server.
pub fn cmd<T: redis::FromRedisValue>(raw: &mut redis::Connection, words: &[&[u8]]) -> T {
    let mut cmd = redis::cmd(std::str::from_utf8(words[0]).unwrap());
    cmd.arg(&words[1..]);
    cmd.query(raw).unwrap()
}

/// How often that command was called since the server started.
pub fn calls(raw: &mut redis::Connection, command: &str) -> u64 {
    let stats: String = cmd(raw, &[b"INFO", b"commandstats"]);
    let line = stats
        .lines()
        .find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls=")).map(str::to_owned));
    line.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
}
