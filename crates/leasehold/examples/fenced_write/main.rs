//! A holder stalls past the end of its lease, and a second holder takes over and writes. When the first one's
//! write arrives, the database rejects its fencing token. Only the resource can do that; no lock can.
//!
//! Run `cargo run --example fenced_write -- --into postgres://user@localhost/database`, which creates and
//! drops a table and leaves the schema `leasehold`, or use `--into redis://127.0.0.1:6379`. Then add
//! `--without-fence`. The lock is in the same database unless you name a store:
//! `fenced_write sqlite: --into ...`.
//!
//! With the fence, the second holder's report survives. Without it, the late write replaces it.

mod postgres;
mod redis;

use std::error::Error;
use std::io::{self, BufRead, BufReader, Lines, Write as _};
use std::process::{Child, ChildStdout, Command, ExitCode, Stdio};
use std::time::Duration;

use clap::Parser;
use leasehold::fence::Refused;
use leasehold::{FencingToken, Locks, Mutex};
use rustix::process::{Pid, Signal, kill_process};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const LOCK_NAME: &str = "example:report";
/// Raised to the store's minimum TTL if necessary.
const LEASE: Duration = Duration::from_secs(1);

#[derive(Debug, Parser)]
struct Args {
    /// The lock store, such as sqlite:/path/to/file.db [default: the database for the report]
    #[arg(env = "LEASEHOLD_STORE", hide_env_values = true)]
    store: Option<String>,
    /// The database for the report: postgres://user@host/database or redis://host
    #[arg(long, value_name = "URL", env = "FENCED_WRITE_INTO", hide_env_values = true)]
    into: String,
    /// Ignore fencing tokens, to show what goes wrong
    #[arg(long)]
    without_fence: bool,
    /// Act as the first holder, which gets paused
    #[arg(long, hide = true)]
    first: bool,
}

impl Args {
    fn store(&self) -> &str {
        self.store.as_deref().unwrap_or(&self.into)
    }
}

/// Where the report is kept.
enum Resource {
    Postgres(postgres::Table),
    Redis(redis::Key),
}

impl Resource {
    async fn connect(url: &str) -> Outcome<Self> {
        if url.starts_with("redis") {
            return Ok(Self::Redis(redis::Key::connect(url)?));
        }
        if url.starts_with("postgres") {
            return Ok(Self::Postgres(postgres::Table::connect(url).await?));
        }
        Err("--into takes postgres://user@host/database or redis://host".into())
    }

    async fn create(&mut self) -> Outcome {
        match self {
            Self::Postgres(table) => table.create().await,
            Self::Redis(key) => key.remove(),
        }
    }

    /// A fenced write if there is a token, otherwise a plain one.
    async fn write(&mut self, text: &str, token: Option<FencingToken>) -> Outcome<Result<(), Refused>> {
        match (self, token) {
            (Self::Postgres(table), Some(token)) => table.write(text, token).await,
            (Self::Postgres(table), None) => table.write_unfenced(text).await.map(Ok),
            (Self::Redis(key), Some(token)) => key.write(text, token),
            (Self::Redis(key), None) => key.write_unfenced(text).map(Ok),
        }
    }

    async fn read(&mut self) -> Outcome<String> {
        match self {
            Self::Postgres(table) => table.read().await,
            Self::Redis(key) => key.read(),
        }
    }

    async fn remove(&mut self) -> Outcome {
        match self {
            Self::Postgres(table) => table.remove().await,
            Self::Redis(key) => key.remove(),
        }
    }
}

fn report_lock(locks: &Locks) -> Mutex {
    locks.mutex(LOCK_NAME).ttl(LEASE.max(locks.guarantees().least_ttl))
}

/// Runs in a child process.
async fn run_first_holder(args: &Args) -> Outcome {
    let locks = leasehold::connect(args.store()).await?;
    let mut report = Resource::connect(&args.into).await?;
    let guard = report_lock(&locks).lock().await?;
    let token = guard.fencing_token();
    println!("The first holder has the lock, with token {token}.");

    // The parent pauses this process here, as a debugger, a suspend or a full disk might.
    io::stdin().read_line(&mut String::new())?;

    // It resumes in the middle of its work, and writes without checking the lock.
    match report.write("written by the first holder", (!args.without_fence).then_some(token)).await? {
        Ok(()) => println!("The first holder resumes and writes."),
        Err(refused) => println!("The first holder resumes and is rejected: {refused}."),
    }
    println!("It finds that its lock is {:?}.", guard.status());
    Ok(())
}

/// The process of the first holder.
struct FirstHolder {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl FirstHolder {
    fn start(args: &Args) -> Outcome<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        // The URLs may contain passwords, and other users can read a process's arguments.
        command.env("LEASEHOLD_STORE", args.store()).env("FENCED_WRITE_INTO", &args.into).arg("--first");
        if args.without_fence {
            command.arg("--without-fence");
        }
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let stdout = child.stdout.take().ok_or("its output is piped")?;
        Ok(Self { child, lines: BufReader::new(stdout).lines() })
    }

    /// Prints the child's next line of output.
    fn relay_line(&mut self) -> Outcome {
        println!("{}", self.lines.next().ok_or("the first holder failed; see its error above")??);
        Ok(())
    }

    fn stop(&self) -> Outcome {
        Ok(kill_process(Pid::from_child(&self.child), Signal::STOP)?)
    }

    fn wake(&mut self) -> Outcome {
        self.child.stdin.as_mut().ok_or("its input is piped")?.write_all(b"\n")?;
        Ok(kill_process(Pid::from_child(&self.child), Signal::CONT)?)
    }
}

impl Drop for FirstHolder {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn demonstrate(args: &Args, report: &mut Resource) -> Outcome<ExitCode> {
    let locks = leasehold::connect(args.store()).await?;
    let mut first = FirstHolder::start(args)?;
    first.relay_line()?;
    first.stop()?;
    println!("It is paused.");

    // Waits until the first holder's lease expires.
    let guard = report_lock(&locks).lock().await?;
    let token = guard.fencing_token();
    println!("The second holder has the lock, with token {token}.");
    report.write("written by the second holder", (!args.without_fence).then_some(token)).await??;
    guard.unlock().await?;
    println!("The second holder has written, and unlocked.");

    first.wake()?;
    first.relay_line()?;
    first.relay_line()?;
    let text = report.read().await?;
    println!("The report was {text}.");
    Ok(if text == "written by the second holder" { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<ExitCode> {
    let args = Args::parse();
    if args.first {
        return run_first_holder(&args).await.map(|()| ExitCode::SUCCESS);
    }
    if args.store() == "memory:" {
        return Err("memory: is for one process, and this example starts another".into());
    }
    let mut report = Resource::connect(&args.into).await?;
    report.create().await?;
    let outcome = demonstrate(&args, &mut report).await;
    report.remove().await?;
    outcome
}
