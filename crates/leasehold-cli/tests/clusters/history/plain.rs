//! A plain client beside each client process. Its writes show when the store was available from that host.

use std::process::Stdio;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use leasehold_chaos::history::{Kind, Log};
use leasehold_chaos::network::Host;

/// Writes once a second, until it is dropped.
pub(super) struct PlainClient {
    _stop: Sender<()>,
}

impl PlainClient {
    /// Repeats one of the shell commands `writes` for as long as it succeeds, and then tries the next.
    pub(super) fn start(client: usize, host: Host, writes: Vec<String>, log: Log) -> Self {
        let (stop, stopped) = channel();
        std::thread::spawn(move || {
            let (mut turn, mut pause) = (client, Duration::ZERO);
            while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let mut write = host.command("timeout");
                write.args(["2", "sh", "-c", &writes[turn % writes.len()]]);
                write.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
                if write.status().unwrap().success() {
                    log.record(Kind::Wrote(client));
                    pause = Duration::from_secs(1);
                } else {
                    (turn, pause) = (turn + 1, Duration::from_millis(250));
                }
            }
        });
        Self { _stop: stop }
    }
}
