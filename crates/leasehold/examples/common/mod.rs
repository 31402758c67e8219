//! Shared by the examples: arguments, worker processes, and storage that has no locking of its own.
#![allow(dead_code, reason = "each example uses its part")]

use std::error::Error;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use clap::Parser;
use leasehold::{Locks, clock};
use tempfile::TempDir;

pub(crate) type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// Generous, because only a failure reaches it.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The duration of the simulated work under a lock.
const WORK_TIME: Duration = Duration::from_millis(20);

#[derive(Debug, Parser)]
struct Args {
    /// The lock store, such as redis://127.0.0.1:6379 or sqlite:/path/to/file.db
    #[arg(env = "LEASEHOLD_STORE", hide_env_values = true, default_value = "sqlite:")]
    store: String,
    /// Run without the lock, to show what goes wrong
    #[arg(long)]
    without_lock: bool,
    /// The number of this worker process
    #[arg(long, hide = true, requires = "folder")]
    worker: Option<u32>,
    /// The directory that the workers share
    #[arg(long, hide = true)]
    folder: Option<PathBuf>,
}

pub(crate) enum Role {
    Worker(Worker),
    Parent(Parent),
}

/// A process that competes for the lock. Stands in for one host.
pub(crate) struct Worker {
    /// Starts at 1.
    pub(crate) number: u32,
    /// False with `--without-lock`.
    pub(crate) with_lock: bool,
    pub(crate) locks: Locks,
    pub(crate) shared: Shared,
}

/// The process that the user started. It spawns the workers and checks their results.
pub(crate) struct Parent {
    pub(crate) shared: Shared,
    workers: Vec<Child>,
    _folder: TempDir,
}

/// Parses the arguments. The parent spawns `workers` copies of this program; each of those connects to the
/// store and waits for the others.
pub(crate) async fn start(workers: u32) -> Outcome<Role> {
    let args = Args::parse();
    let with_lock = !args.without_lock;
    if let (Some(number), Some(folder)) = (args.worker, args.folder) {
        let locks = leasehold::connect(&args.store).await?;
        let shared = Shared { folder, workers, with_lock };
        shared.barrier("start").await?;
        return Ok(Role::Worker(Worker { number, with_lock, locks, shared }));
    }
    if args.store == "memory:" {
        return Err("memory: is for one process, and this example starts several".into());
    }
    let folder = tempfile::tempdir()?;
    let shared = Shared { folder: folder.path().to_owned(), workers, with_lock };
    let mut parent = Parent { shared, workers: Vec::new(), _folder: folder };
    for number in 1..=workers {
        parent.workers.push(spawn_worker(number, parent.shared.folder.as_path(), with_lock, &args.store)?);
    }
    Ok(Role::Parent(parent))
}

fn spawn_worker(number: u32, folder: &Path, with_lock: bool, store: &str) -> io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    // The URL may contain a password, and other users can read a process's arguments.
    command.env("LEASEHOLD_STORE", store).args(["--worker", &number.to_string(), "--folder"]).arg(folder);
    if !with_lock {
        command.arg("--without-lock");
    }
    command.spawn()
}

impl Parent {
    pub(crate) fn wait_for_workers(&mut self) -> Outcome {
        for worker in &mut self.workers {
            if !worker.wait()?.success() {
                return Err("a worker failed; see its error above".into());
            }
        }
        Ok(())
    }

    /// Simulates a crash of one worker.
    pub(crate) fn kill(&mut self, number: u32) -> io::Result<()> {
        let index = usize::try_from(number - 1).unwrap_or(usize::MAX);
        let worker = self.workers.get_mut(index).ok_or(io::ErrorKind::NotFound)?;
        worker.kill()?;
        worker.wait().map(drop)
    }
}

impl Drop for Parent {
    fn drop(&mut self) {
        for worker in &mut self.workers {
            let _ = worker.kill();
            let _ = worker.wait();
        }
    }
}

/// Files that all workers read and write. They stand in for database rows used without a transaction.
#[derive(Clone)]
pub(crate) struct Shared {
    folder: PathBuf,
    workers: u32,
    pub(crate) with_lock: bool,
}

impl Shared {
    pub(crate) fn read(&self, name: &str) -> io::Result<Option<String>> {
        match fs::read_to_string(self.folder.join(name)) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the value atomically, as a database would.
    pub(crate) fn write(&self, name: &str, text: &str) -> io::Result<()> {
        let temporary = self.folder.join(format!("{name}.{}", std::process::id()));
        fs::write(&temporary, text)?;
        fs::rename(temporary, self.folder.join(name))
    }

    /// Adds a line to a list.
    pub(crate) fn add(&self, list: &str, line: &str) -> io::Result<()> {
        let mut file = OpenOptions::new().create(true).append(true).open(self.folder.join(list))?;
        file.write_all(format!("{line}\n").as_bytes())
    }

    /// The lines of a list.
    pub(crate) fn list(&self, list: &str) -> io::Result<Vec<String>> {
        Ok(self.read(list)?.unwrap_or_default().lines().map(String::from).collect())
    }

    /// Simulates work between a read and a write. Without the lock it waits until every worker has reached
    /// `point`, so the race happens every time. With the lock the others cannot get there, so it only waits
    /// briefly.
    pub(crate) async fn pause(&self, point: &str) -> Outcome {
        if self.with_lock {
            self.wait_for_all(point, WORK_TIME).await?;
            return Ok(());
        }
        self.barrier(point).await
    }

    /// Waits until all workers have reached `point`.
    pub(crate) async fn barrier(&self, point: &str) -> Outcome {
        if self.wait_for_all(point, TIMEOUT).await? {
            return Ok(());
        }
        Err(format!("not all workers reached {point:?} within {TIMEOUT:?}").into())
    }

    async fn wait_for_all(&self, point: &str, timeout: Duration) -> Outcome<bool> {
        let (list, deadline) = (format!("at {point}"), clock::now().plus(timeout));
        self.add(&list, "one")?;
        while self.list(&list)?.len() < usize::try_from(self.workers)? {
            if clock::now() >= deadline {
                return Ok(false);
            }
            clock::sleep(Duration::from_millis(2)).await;
        }
        Ok(true)
    }
}
