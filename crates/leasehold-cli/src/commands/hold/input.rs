//! The caller's end of `hold --stdin`.

use std::io::{self, ErrorKind, Read as _};
use std::time::Duration;

use leasehold::blocking::block_on;
use leasehold::clock;
use tokio::sync::watch;

/// More than an exit code needs. The rest is discarded.
const MAX_BYTES: usize = 64;
/// How often an input that does not block is read.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Standard input, which a thread reads to its end. That works for any kind of file, on every system.
pub(super) struct Input(watch::Receiver<Option<Vec<u8>>>);

impl Input {
    pub(super) fn watch() -> io::Result<Self> {
        let (sender, receiver) = watch::channel(None);
        std::thread::Builder::new().spawn(move || sender.send(Some(read_to_end())))?;
        Ok(Self(receiver))
    }

    /// Cancel safe.
    pub(super) async fn closed(&self) {
        let _ = self.0.clone().wait_for(Option::is_some).await;
    }

    /// What the caller wrote before it closed the input. The error says why that is no exit code.
    pub(super) fn exit_code(&self) -> Result<u8, &'static str> {
        let bytes = self.0.borrow().clone().unwrap_or_default();
        match String::from_utf8_lossy(&bytes).trim() {
            "" => Err("the caller wrote no exit code"),
            text => (text.parse().ok().filter(|_| bytes.len() < MAX_BYTES))
                .ok_or("the caller wrote something other than one exit code from 0 to 255"),
        }
    }
}

fn read_to_end() -> Vec<u8> {
    let (mut kept, mut buffer) = (Vec::new(), [0; 4096]);
    loop {
        match io::stdin().read(&mut buffer) {
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => {
                block_on(clock::sleep(POLL_INTERVAL));
            }
            Ok(0) | Err(_) => return kept,
            Ok(count) => kept.extend(&buffer[..count.min(MAX_BYTES - kept.len())]),
        }
    }
}
