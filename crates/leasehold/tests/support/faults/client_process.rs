//! A second client process: the test binary, re-run with the server's URL in its environment.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use leasehold::{Guard, Locks, Mode, Status, clock};
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use pollster::block_on;
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinHandle;

use super::{connect, lock, ms};
use crate::support::own_process::{self, test_path};

const URL: &str = "LEASEHOLD_TEST_URL";
/// The test that [`ClientProcess::waiting`] runs in the child.
pub const SERVE: &str = test_path!("serve");

/// A child process, killed on drop.
pub struct ClientProcess {
    pub process: Child,
    input: ChildStdin,
    output: Receiver<String>,
}

impl ClientProcess {
    /// Runs `test` in a child process.
    pub fn start(test: &str, url: &str, adjust: impl FnOnce(&mut Command)) -> Self {
        let mut command = own_process::rerun(test);
        command.env(URL, url);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        adjust(&mut command);
        let mut process = command.spawn().unwrap();
        let (input, stdout) = (process.stdin.take().unwrap(), process.stdout.take().unwrap());
        let (sender, output) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if let Some(output) = line.trim_end().strip_prefix("said: ") {
                    let _ = sender.send(output.to_owned());
                }
            }
        });
        Self { process, input, output }
    }

    /// Starts a child that locks on request. See [`serve`].
    pub fn waiting(url: &str) -> Self {
        let mut other = Self::start(SERVE, url, |_| {});
        assert_eq!(other.receive(), "ready");
        other
    }

    /// Waits for the child's next message.
    #[track_caller]
    pub fn receive(&mut self) -> String {
        self.output.recv_timeout(WAIT_TIMEOUT).expect("the child replies in time")
    }

    /// Takes all pending messages without waiting.
    pub fn pending_messages(&self) -> Vec<String> {
        self.output.try_iter().collect()
    }

    pub fn send_line(&mut self) {
        self.order("go on");
    }

    /// Sends a command. See [`serve`].
    pub fn order(&mut self, order: &str) {
        self.input.write_all(format!("{order}\n").as_bytes()).unwrap();
    }

    /// Starts `count` waiters in order. Returns when each is queued or holds the lock.
    #[track_caller]
    pub fn queue_waiters(&mut self, name: &str, ttl: u64, count: usize, mode: &str) {
        self.order(&format!("wait {name} {ttl} {count} {mode}"));
        assert_eq!(self.receive(), "queued");
    }

    /// Makes the child acquire and keep a free lock. Returns the token.
    #[track_caller]
    pub fn hold(&mut self, name: &str, ttl: Duration) -> u64 {
        self.order(&format!("wait {name} {} 1 hold", ttl.as_millis()));
        let mut output = [self.receive(), self.receive()];
        output.sort();
        assert_eq!(output[1], "queued", "{output:?}");
        token_and_time(&output[0]).0
    }

    /// Makes the child acquire and keep one of `of` permits. Returns the end of its first lease.
    #[track_caller]
    pub fn hold_permit(&mut self, name: &str, ttl: Duration, of: u32) -> clock::Instant {
        self.order(&format!("permit {name} {} {of}", ttl.as_millis()));
        clock::Instant::since_boot(Duration::from_nanos(self.receive().parse().unwrap()))
    }

    /// Waits for the child's next grant. Returns its token and its time in boot-time nanoseconds.
    #[track_caller]
    pub fn receive_grant(&mut self) -> (u64, u64) {
        token_and_time(&self.receive())
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill9(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// Parses a `held` message.
#[track_caller]
fn token_and_time(output: &str) -> (u64, u64) {
    let mut words = output.split(' ');
    assert_eq!(words.next(), Some("held"), "{output}");
    let mut number = || words.next().unwrap().parse().unwrap();
    (number(), number())
}

impl Drop for ClientProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The server's URL in the child, or `None` in the parent.
pub fn child_url() -> Option<String> {
    std::env::var(URL).ok()
}

/// Sends a message from the child to its parent.
pub fn send_to_parent(text: &str) {
    // The test harness has already printed the test's name on the current line.
    println!("\nsaid: {text}");
}

/// Reads the parent's next command. Exits if the parent is gone.
fn next_command() -> String {
    let mut line = String::new();
    if std::io::stdin().read_line(&mut line).unwrap_or(0) == 0 {
        std::process::exit(1);
    }
    line.trim_end().to_owned()
}

/// Blocks the child until the parent sends a line. Exits if the parent is gone.
pub fn wait_for_parent() {
    next_command();
}

type Guards = Arc<Mutex<Vec<Guard>>>;

/// The child's entry point, not a real test. Executes commands from stdin:
///
/// - `wait NAME TTL COUNT MODE` queues tasks in order, then replies `queued`. Each task reports `held TOKEN
///   NANOS` or `failed ERROR`. Mode `pass` unlocks at once and `hold` keeps the lock.
/// - `permit NAME TTL OF` takes a permit, and replies with the end of its lease in boot-time nanoseconds.
/// - `confirm` waits until the oldest guard is confirmed, and replies with its status before and after.
/// - `unlock` unlocks the oldest guard, and replies with its status and the result.
/// - `cancel` drops all waiters, and replies `cancelled` once they have left the queue.
#[test]
fn serve() {
    let Some(url) = child_url() else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let locks = connect(&url);
    let (guards, mut tasks) = (Guards::default(), Vec::new());
    send_to_parent("ready");
    loop {
        let order = next_command();
        let words: Vec<_> = order.split(' ').collect();
        let oldest = || guards.lock().unwrap_or_else(PoisonError::into_inner).remove(0);
        match words.as_slice() {
            ["wait", name, ttl, count, mode] => {
                for _ in 0..count.parse().unwrap() {
                    tasks.push(runtime.block_on(spawn_waiter(
                        &locks,
                        name,
                        ttl.parse().unwrap(),
                        mode,
                        &guards,
                    )));
                }
                send_to_parent("queued");
            }
            ["permit", name, ttl, of] => {
                let mode = Mode::Permit { count: 1, of: of.parse().unwrap() };
                let guard = lock(&locks.mutex(name).mode(mode).ttl(ms(ttl.parse().unwrap())));
                send_to_parent(&guard.valid_until().after_boot().as_nanos().to_string());
                guards.lock().unwrap_or_else(PoisonError::into_inner).push(guard);
            }
            ["confirm"] => {
                let guard = oldest();
                let before = guard.status();
                eventually("confirmed", || guard.status() == Status::Held);
                send_to_parent(&format!("{before:?} {:?}", guard.status()));
                guards.lock().unwrap_or_else(PoisonError::into_inner).insert(0, guard);
            }
            ["unlock"] => {
                let guard = oldest();
                send_to_parent(&format!("{:?} {:?}", guard.status(), block_on(guard.unlock())));
            }
            ["cancel"] => {
                tasks.iter().for_each(JoinHandle::abort);
                tasks.drain(..).for_each(|task| drop(runtime.block_on(task)));
                block_on(locks.clone().close());
                send_to_parent("cancelled");
            }
            _ => panic!("unknown command: {order}"),
        }
    }
}

/// Spawns a waiter and returns when it is queued or holds the lock.
async fn spawn_waiter(locks: &Locks, name: &str, ttl: u64, mode: &str, guards: &Guards) -> JoinHandle<()> {
    let (sender, mut joined) = tokio::sync::mpsc::unbounded_channel();
    let queued = sender.clone();
    let mutex = locks.mutex(name).ttl(ms(ttl)).on_wait(move |_| {
        let _ = queued.send(());
    });
    let (holds, guards) = (mode == "hold", guards.clone());
    let task = tokio::spawn(async move {
        match mutex.lock().await {
            Ok(guard) => {
                let held = format!("held {} {}", guard.fencing_token(), boot_nanos());
                if holds {
                    guards.lock().unwrap_or_else(PoisonError::into_inner).push(guard);
                    send_to_parent(&held);
                } else {
                    send_to_parent(&held);
                    let _ = guard.unlock().await;
                }
            }
            Err(error) => send_to_parent(&format!("failed {error}")),
        }
        drop(sender);
    });
    let _ = joined.recv().await;
    task
}
