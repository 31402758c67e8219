//! Console events, which stand in for signals, and the standard handles.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::windows::io::AsHandle as _;

use tokio::signal::windows::{CtrlBreak, CtrlC, CtrlClose, ctrl_break, ctrl_c, ctrl_close};

use crate::child::policy::{OnLost, StopPolicy};
use crate::child::protocol::SignalEvent;
use crate::child::role::Descriptor;
use crate::exit::ExitStatus;

/// The number of SIGINT.
pub(super) const INT: u8 = 2;
/// The signals that a user can name. Either one ends the command at once.
const NAMED: [(&str, i32); 2] = [("TERM", OnLost::TERM), ("KILL", OnLost::KILL)];

/// Parses a signal number or name, with or without SIG.
pub(crate) fn signal_number(text: &str) -> Option<i32> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    NAMED.into_iter().find(|named| named.0 == name || text.parse() == Ok(named.1)).map(|named| named.1)
}

pub(crate) fn signal_name(number: i32) -> String {
    NAMED
        .into_iter()
        .find(|named| named.1 == number)
        .map_or_else(|| number.to_string(), |named| named.0.into())
}

/// Every console event is a request to end.
pub(crate) fn is_termination(_: i32) -> bool {
    true
}

/// Listens for console events. While it exists, ^C does not end this process.
#[derive(Debug)]
pub(crate) struct Signals {
    events: (CtrlC, CtrlBreak, CtrlClose),
    is_ignoring: bool,
}

impl Signals {
    pub(crate) fn listen(_front: Option<Descriptor>) -> io::Result<Self> {
        Self::for_screen()
    }

    pub(crate) fn for_screen() -> io::Result<Self> {
        Ok(Self { events: (ctrl_c()?, ctrl_break()?, ctrl_close()?), is_ignoring: false })
    }

    /// Reports no more events.
    pub(crate) fn ignore(&mut self) {
        self.is_ignoring = true;
    }

    /// Windows has no signals that reload or quieten a worker.
    #[expect(clippy::unused_self, reason = "the same interface as on Unix")]
    pub(crate) fn set_standby(&mut self, _: bool) {}

    #[expect(clippy::unused_self, reason = "the signature that Unix needs")]
    pub(crate) fn is_suspended(&self) -> bool {
        false
    }

    /// Waits for the next event, which every process of the console gets. Cancel safe.
    pub(crate) async fn next(&mut self) -> SignalEvent {
        if self.is_ignoring {
            return std::future::pending().await;
        }
        let number = tokio::select! {
            _ = self.events.0.recv() => INT.into(),
            _ = self.events.1.recv() => INT.into(),
            _ = self.events.2.recv() => OnLost::TERM,
        };
        SignalEvent::Signal(number, true)
    }
}

/// A script notices ^C by itself.
pub(crate) fn die_if_interrupted(_: ExitStatus) {}

/// No process is exempt from console events.
#[expect(clippy::unnecessary_wraps, reason = "the signature that Unix needs")]
pub(crate) fn exit_on_signal_as_init() -> io::Result<()> {
    Ok(())
}

/// A console has no job control.
pub(crate) fn suspend_job() {}

/// Threads have no signal masks.
pub(crate) fn block_signals() {}

/// There is no such limit.
pub(crate) fn survive_file_size_limit() {}

/// Without job control, no front is needed.
#[expect(clippy::unnecessary_wraps, reason = "the signature that Linux needs")]
pub(crate) fn run_front(_: &[OsString], _: StopPolicy, _: &str) -> io::Result<Option<ExitStatus>> {
    Ok(None)
}

/// Leaving raw mode restores all that was changed, so nothing is saved.
#[derive(Debug)]
pub(crate) enum TerminalSettings {}

impl TerminalSettings {
    pub(crate) fn now() -> Option<Self> {
        None
    }

    pub(crate) fn restore(&self) {
        match *self {}
    }
}

/// Duplicates standard output or standard error. No other handle has a number.
pub(crate) fn open_descriptor(number: i32) -> io::Result<File> {
    let handle = match number {
        1 => io::stdout().as_handle().try_clone_to_owned(),
        2 => io::stderr().as_handle().try_clone_to_owned(),
        _ => Err(io::Error::new(io::ErrorKind::Unsupported, "on Windows, use 1 or 2")),
    };
    handle.map(File::from)
}

/// Safe code cannot replace a standard handle, so pipes reach end of file when the run ends.
#[expect(clippy::unnecessary_wraps, reason = "the signature that Unix needs")]
pub(crate) fn release_stdio() -> io::Result<()> {
    Ok(())
}

/// A background process would keep the script's pipes open, and a script that reads them would never end.
fn cannot_detach() -> io::Error {
    let why =
        "--detach is not available on Windows: use `leasehold run`, or `leasehold acquire` with a --ttl";
    io::Error::new(io::ErrorKind::Unsupported, why)
}

pub(crate) fn start_holder(_: &[OsString]) -> io::Result<u8> {
    Err(cannot_detach())
}

pub(crate) fn close_output() -> io::Result<()> {
    Err(cannot_detach())
}

/// Only a detached hold asks, and there is none.
pub(crate) fn is_ancestor(_: i32) -> bool {
    false
}

pub(crate) fn terminate(_: i32) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
