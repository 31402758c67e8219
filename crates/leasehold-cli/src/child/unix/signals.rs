//! Receives, classifies and names signals.

use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::str::FromStr as _;
use std::sync::Arc;
use std::task::{Context, Poll};

use nix::sys::signal::{SIGCHLD, SIGCONT, SIGHUP, SIGTSTP, SigSet};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::socket::Channel;
use super::system::{forbid_core_dump, ignored_among};
use crate::child::command::start_thread;
use crate::child::protocol::{Message, SignalEvent};
use crate::exit::{self, ExitStatus};

/// The signals forwarded to the command. If another one kills this process, the guardian stops the command.
pub(crate) const FORWARDED: [nix::sys::signal::Signal; 8] = {
    use nix::sys::signal::{SIGCONT, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2};
    [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGTSTP, SIGCONT]
};

const TERMINATING: [nix::sys::signal::Signal; 4] = {
    use nix::sys::signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
    [SIGHUP, SIGINT, SIGQUIT, SIGTERM]
};

pub(crate) fn is_termination(number: i32) -> bool {
    TERMINATING.iter().any(|&signal| signal as i32 == number)
}

/// Whether this is the signal for ^C or ^\.
pub(super) fn is_interrupt(number: u8) -> bool {
    use nix::sys::signal::{SIGINT, SIGQUIT};
    [SIGINT as i32, SIGQUIT as i32].contains(&number.into())
}

/// Re-raises INT or QUIT if that is the exit status. A shell aborts a script or loop after ^C only if its
/// child died of the signal.
pub(crate) fn die_if_interrupted(status: ExitStatus) {
    // The kernel does not let process 1 die of its own signal.
    if let ExitStatus::Signal(number) = status
        && is_interrupt(number)
        && std::process::id() != 1
    {
        // A core dump of this process would overwrite the command's, and contain the store's password.
        forbid_core_dump();
        let _ = signal_hook::low_level::emulate_default_handler(number.into());
    }
}

/// Makes process 1 exit on a termination signal. The kernel discards the signals for which it has no handler.
pub(crate) fn exit_on_signal_as_init() -> io::Result<()> {
    if std::process::id() == 1 {
        let ignored = ignored_among(&TERMINATING);
        for signal in TERMINATING.into_iter().filter(|&signal| !ignored.contains(signal)) {
            let code = exit::signalled(signal as i32).into();
            signal_hook::flag::register_conditional_shutdown(signal as i32, code, Arc::new(true.into()))?;
        }
    }
    Ok(())
}

/// Suspends this job as ^Z does. The kernel ignores the signal if no shell could resume it. Call this on the
/// main thread, which the kernel stops first, so that it returns only after the job resumes.
pub(crate) fn suspend_job() {
    let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(0), nix::sys::signal::SIGTSTP);
}

/// Makes a write beyond `ulimit -f` return an error instead of killing this process. Child programs keep the
/// original behaviour. Requires a runtime.
pub(crate) fn survive_file_size_limit() {
    // On failure the signal keeps its default action.
    let _ = Signals::subscribe(&[nix::sys::signal::SIGXFSZ]);
}

/// Leaves all signals to other threads. The threads that this one starts do the same.
pub(crate) fn block_signals() {
    // It fails only for an invalid argument.
    let _ = SigSet::all().thread_block();
}

/// Stops ignoring SIGCHLD, which makes the kernel discard the exit status of every child. An exec resets the handler,
/// so the helpers and the command get the default action.
pub(super) fn keep_exit_statuses() {
    // On failure, a missing status is reported later.
    let _ = signal_hook::flag::register(SIGCHLD as i32, Arc::default());
}

/// Lets the handlers of these signals run although the parent has blocked them. A separate thread receives them, so
/// that the command still inherits the parent's mask.
pub(super) fn receive_if_blocked(handled: &[nix::sys::signal::Signal]) -> io::Result<()> {
    let mask = SigSet::thread_get_mask()?;
    let blocked: SigSet = handled.iter().copied().filter(|&signal| mask.contains(signal)).collect();
    if blocked.iter().next().is_some() {
        start_thread(move || {
            let _ = blocked.thread_unblock();
            loop {
                std::thread::park();
            }
        })?;
    }
    Ok(())
}

/// Listens for signals, including those that the front forwards.
#[derive(Debug)]
pub(crate) struct Signals {
    streams: Vec<(i32, Signal)>,
    front: Option<Channel>,
    is_suspended: bool,
    is_standby: bool,
    /// As at the start, because a hang-up takes the terminal away.
    has_terminal: Option<bool>,
}

impl Signals {
    /// Starts listening. Signals that were ignored at start-up (as under nohup) stay ignored, for the command
    /// too.
    pub(crate) fn listen(front: Option<OwnedFd>) -> io::Result<Self> {
        let front = front.map(Channel::new).transpose()?;
        let mut wanted = FORWARDED.to_vec();
        if front.is_none() {
            // The terminal does not send it to the command. Some container images use it as their stop signal.
            wanted.push(nix::sys::signal::SIGWINCH);
        }
        Self { front, ..Self::subscribe(&wanted)? }.even_if_blocked()
    }

    /// Reports no more signals. Their handlers stay installed, so they have no effect.
    pub(crate) fn ignore(&mut self) {
        self.streams.clear();
    }

    /// Without a terminal, HUP and TSTP ask a worker to reload or to take no more work. A standby has no worker, so
    /// it ignores them, and forgets a TSTP that was meant for its last one.
    pub(crate) fn set_standby(&mut self, is_standby: bool) {
        self.is_standby =
            is_standby && !*self.has_terminal.get_or_insert_with(|| std::fs::File::open("/dev/tty").is_ok());
        self.is_suspended &= !self.is_standby;
    }

    /// Listens for what a full-screen program must handle: termination and resumption.
    pub(crate) fn for_screen() -> io::Result<Self> {
        use nix::sys::signal::{SIGCONT, SIGHUP, SIGINT, SIGQUIT, SIGTERM};
        Self::subscribe(&[SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGCONT])?.even_if_blocked()
    }

    fn even_if_blocked(self) -> io::Result<Self> {
        let handled: Vec<_> = self.streams.iter().filter_map(|&(number, _)| number.try_into().ok()).collect();
        receive_if_blocked(&handled)?;
        Ok(self)
    }

    fn subscribe(wanted: &[nix::sys::signal::Signal]) -> io::Result<Self> {
        let ignored = ignored_among(wanted);
        let mut streams = Vec::new();
        for number in wanted.iter().filter(|&&signal| !ignored.contains(signal)).map(|&signal| signal as i32)
        {
            streams.push((number, signal(SignalKind::from_raw(number))?));
        }
        Ok(Self { streams, front: None, is_suspended: false, is_standby: false, has_terminal: None })
    }

    /// Whether the last job control signal received was SIGTSTP.
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn next(&mut self) -> SignalEvent {
        let event = poll_fn(|context| self.poll(context)).await;
        if let SignalEvent::Signal(number, _) = event {
            self.is_suspended = match number {
                _ if number == SIGTSTP as i32 => true,
                _ if number == SIGCONT as i32 => false,
                _ => self.is_suspended,
            };
        }
        event
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<SignalEvent> {
        for (number, stream) in &mut self.streams {
            while let Poll::Ready(Some(())) = stream.poll_recv(context) {
                if !self.is_standby || ![SIGHUP as i32, SIGTSTP as i32].contains(number) {
                    return Poll::Ready(SignalEvent::Signal(*number, false));
                }
            }
        }
        let Some(front) = &self.front else { return Poll::Pending };
        while let Poll::Ready(message) = front.poll(context) {
            match message {
                Some(Message::Signal { number, from_terminal }) => {
                    return Poll::Ready(SignalEvent::Signal(number, from_terminal));
                }
                Some(_) => {}
                None => {
                    self.front = None;
                    return Poll::Ready(SignalEvent::FrontGone);
                }
            }
        }
        Poll::Pending
    }
}

/// Encodes the named signals of a mask as the kernel's bit set.
pub(crate) fn bits(mask: &SigSet) -> u64 {
    mask.iter().fold(0, |bits, signal| bits | 1 << (signal as i32 - 1))
}

/// The inverse of [`bits`].
pub(crate) fn mask(bits: u64) -> SigSet {
    let named = nix::sys::signal::Signal::iterator();
    named.filter(|&signal| bits >> (signal as i32 - 1) & 1 == 1).collect()
}

/// Parses a signal number or name, with or without SIG.
pub(crate) fn number(text: &str) -> Option<i32> {
    use nix::sys::signal::Signal;
    let upper = text.to_ascii_uppercase();
    let named = Signal::from_str(&upper).or_else(|_| Signal::from_str(&format!("SIG{upper}")));
    let signal = match (named, text.parse::<i32>()) {
        (Ok(signal), _) => signal,
        (_, Ok(number)) => Signal::try_from(number).ok()?,
        _ => return None,
    };
    Some(signal as i32)
}

/// The name of a signal without SIG, or its number if it has none.
pub(crate) fn name(number: i32) -> String {
    nix::sys::signal::Signal::try_from(number)
        .map_or_else(|_| number.to_string(), |signal| signal.as_str().trim_start_matches("SIG").to_owned())
}
