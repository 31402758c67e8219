//! One process of the shop, and the requests of its buyers.
//!
//! The example waits at most a second for its lock, which a slow machine can exceed at any time. The shop then answers
//! 429, and the buyer asks again. Any other error fails the test.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpStream};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use leasehold_chaos::http::request;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use rustix::process::{Pid, Signal, kill_process};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The handler has run under the lock, with or without issuing a coupon.
    Served,
    TryAgain,
}

/// Killed on drop.
pub(crate) struct Replica {
    process: Child,
    printed: Receiver<String>,
    pub(crate) door: Door,
}

impl Replica {
    pub(crate) fn start(example: &str, store: &str, database: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold-sale"));
        let mut process = command.args([example, store, database]).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let (sender, printed) = channel();
        thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let mut replica = Self { process, printed, door: Door { port: 0 } };
        replica.door.port = replica.next_line().parse().unwrap();
        replica
    }

    fn next_line(&self) -> String {
        self.printed.recv_timeout(WAIT_TIMEOUT).expect("the replica prints a line")
    }

    /// Sends SIGTERM, and waits until the web server has shut down.
    pub(crate) fn terminate(&self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
        assert_eq!(self.next_line(), "stopped");
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.try_wait().unwrap().is_none()
    }

    pub(crate) fn exit_status(&mut self) -> ExitStatus {
        eventually("the replica exits", || !self.is_running());
        self.process.wait().unwrap()
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Where buyers reach a replica.
#[derive(Clone, Copy)]
pub(crate) struct Door {
    port: u16,
}

impl Door {
    pub(crate) fn ask(self, buyer: &str) -> Answer {
        let response = request(self.port, "POST", &format!("/buyers/{buyer}"), &[], "").unwrap();
        match response.status {
            200 => Answer::Served,
            429 => Answer::TryAgain,
            _ => panic!("{buyer} got {response:?}"),
        }
    }

    pub(crate) fn buy(self, buyer: &str) {
        eventually(&format!("{buyer} is served"), || self.ask(buyer) == Answer::Served);
    }

    /// Sends a request, and hangs up once `is_time` holds. Returns when the server has dropped the handler.
    pub(crate) fn hang_up(self, buyer: &str, mut is_time: impl FnMut() -> bool) {
        eventually(&format!("{buyer} hangs up before the answer"), || {
            let mut client = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
            write!(client, "POST /buyers/{buyer} HTTP/1.1\r\nhost: shop\r\n\r\n").unwrap();
            eventually("it is time to hang up", || is_time() || has_answer(&client));
            // The server takes this for a hang-up, and the test can still see it close the connection.
            client.shutdown(Shutdown::Write).unwrap();
            client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            let answer = io::read_to_string(client).unwrap();
            assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 429"), "{buyer} got {answer}");
            answer.is_empty()
        });
    }
}

fn has_answer(client: &TcpStream) -> bool {
    client.set_nonblocking(true).unwrap();
    let peeked = client.peek(&mut [0]);
    client.set_nonblocking(false).unwrap();
    peeked.is_ok()
}
