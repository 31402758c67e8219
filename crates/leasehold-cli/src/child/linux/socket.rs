//! The socket pair that carries messages and descriptors between the processes of one run.
//!
//! A helper gets its end as standard input, the one inherited descriptor that safe code can own. The real
//! standard input is then sent over the socket.

use std::ffi::{OsStr, OsString};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use leasehold::clock::Instant;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recv, recvmsg, sendmsg, socketpair,
};
use tokio::io::Interest;
use tokio::net::UnixDatagram;

use crate::exit::ExitStatus;

/// What the guardian found once the whole tree was gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    /// How the command itself ended.
    pub(crate) ended: ExitStatus,
    /// Whether it was executed at all: if not, `ended` tells of the process that was to become it.
    pub(crate) executed: bool,
    /// Whether the guardian stopped it before it ended by itself.
    pub(crate) cut_short: bool,
    /// Whether the guardian stopped it at its maximum run time.
    pub(crate) timed_out: bool,
    /// How many processes the command left behind that had to be stopped.
    pub(crate) leftovers: u32,
    /// When the last one was reaped.
    pub(crate) reaped_at: Instant,
}

/// One message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// Runner to guardian: the lock can be trusted until then.
    Deadline(Instant),
    /// Runner to guardian: the lock is lost, stop the command now.
    Stop,
    /// Runner to guardian: the maximum run time is over.
    TimeUp,
    /// Guardian to runner: the command left this process running, which is being stopped. Its name is padded
    /// with zero bytes.
    Leftover(i32, [u8; 16]),
    /// To guardian or runner: pass this signal on; whether the terminal sent it, and so to the command as
    /// well.
    Signal(i32, bool),
    /// Guardian to runner: the command runs, with this pid. To the guardian: this process becomes the command
    /// now.
    Started(u32),
    /// Guardian to runner: it could not be started, for this reason of the operating system. To the guardian:
    /// this process will not become the command (and says itself why).
    Failed(i32),
    /// Guardian to runner: all is over.
    Done(Report),
}

/// What the runner has the guardian start beside the command: a text for a shell, and the variables that it
/// finds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hook {
    pub(crate) text: OsString,
    pub(crate) variables: Vec<(OsString, OsString)>,
}

impl Hook {
    const KIND: [u8; 8] = 7_u64.to_le_bytes();

    /// None of its parts holds a zero byte: they were arguments of a program, or are safe to print.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = [&Self::KIND[..], self.text.as_bytes()].concat();
        for (name, value) in &self.variables {
            bytes.extend([b"\0", name.as_bytes(), b"\0", value.as_bytes()].concat());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut parts = bytes.strip_prefix(&Self::KIND)?.split(|&byte| byte == 0).map(os_string);
        let text = parts.next()?;
        let mut variables = Vec::new();
        while let Some(name) = parts.next() {
            variables.push((name, parts.next()?));
        }
        Some(Self { text, variables })
    }
}

fn os_string(bytes: &[u8]) -> OsString {
    OsStr::from_bytes(bytes).into()
}

const WORDS: usize = 5;
/// More than any message takes: a text for a shell has 4 KiB at most, and what goes with it is cut to less
/// than 7.
const MAX_BYTES: usize = 16 * 1024;

impl Message {
    fn encode(self) -> [u8; WORDS * 8] {
        let words: [u64; WORDS] = match self {
            Self::Deadline(at) => [1, nanos(at), 0, 0, 0],
            Self::Stop => [2, 0, 0, 0, 0],
            Self::Signal(number, terminal) => {
                [3, u64::from(number.unsigned_abs()), u64::from(terminal), 0, 0]
            }
            Self::TimeUp => [8, 0, 0, 0, 0],
            Self::Leftover(pid, name) => {
                let (halves, _) = name.as_chunks();
                [
                    9,
                    pid.unsigned_abs().into(),
                    u64::from_le_bytes(halves[0]),
                    u64::from_le_bytes(halves[1]),
                    0,
                ]
            }
            Self::Started(pid) => [4, u64::from(pid), 0, 0, 0],
            Self::Failed(errno) => [5, u64::from(errno.unsigned_abs()), 0, 0, 0],
            Self::Done(report) => {
                let ended = match report.ended {
                    ExitStatus::Code(code) => u64::from(code),
                    ExitStatus::Signal(number) => 256 + u64::from(number),
                };
                let flags = u64::from(report.cut_short)
                    | u64::from(!report.executed) << 1
                    | u64::from(report.timed_out) << 2;
                [6, ended, flags, u64::from(report.leftovers), nanos(report.reaped_at)]
            }
        };
        let mut bytes = [0; WORDS * 8];
        for (chunk, word) in bytes.chunks_exact_mut(8).zip(words) {
            chunk.copy_from_slice(&word.to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut words = [0; WORDS];
        if bytes.len() != WORDS * 8 {
            return None;
        }
        for (word, chunk) in words.iter_mut().zip(bytes.chunks_exact(8)) {
            *word = u64::from_le_bytes(chunk.try_into().ok()?);
        }
        let [kind, a, b, c, d] = words;
        Some(match kind {
            1 => Self::Deadline(instant(a)),
            2 => Self::Stop,
            3 => Self::Signal(i32::try_from(a).ok()?, b != 0),
            4 => Self::Started(u32::try_from(a).ok()?),
            5 => Self::Failed(i32::try_from(a).ok()?),
            6 => Self::Done(Report {
                ended: u8::try_from(a)
                    .map_or(ExitStatus::Signal(u8::try_from(a & 0xff).ok()?), ExitStatus::Code),
                executed: b & 2 == 0,
                cut_short: b & 1 != 0,
                timed_out: b & 4 != 0,
                leftovers: u32::try_from(c).ok()?,
                reaped_at: instant(d),
            }),
            8 => Self::TimeUp,
            9 => Self::Leftover(i32::try_from(a).ok()?, bytes[16..32].try_into().ok()?),
            _ => return None,
        })
    }
}

/// A moment as nanoseconds of the boot-time clock, which all processes of the machine share.
pub(crate) fn nanos(at: Instant) -> u64 {
    u64::try_from(at.after_boot().as_nanos()).unwrap_or(u64::MAX)
}

/// The moment that [`nanos`] gave.
pub(crate) fn instant(nanos: u64) -> Instant {
    Instant::since_boot(Duration::from_nanos(nanos))
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Received {
    Message(Message),
    /// Runner to guardian: start this beside the command.
    Hook(Hook),
    Empty,
    Closed,
}

/// Both ends of a new connection, close-on-exec.
pub(crate) fn pair() -> rustix::io::Result<(OwnedFd, OwnedFd)> {
    socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
}

/// Sends without blocking. The message is lost if the buffer is full or the reader is dead. That is safe: a
/// later deadline or the end of file supersedes it, and a missed deadline only stops the command sooner.
pub(crate) fn send(socket: impl AsFd, message: Message) {
    let _ = rustix::net::send(socket, &message.encode(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
}

/// Receives without blocking.
pub(crate) fn receive(socket: impl AsFd) -> Received {
    let mut bytes = [0_u8; MAX_BYTES];
    loop {
        return match recv(&socket, &mut bytes, RecvFlags::DONTWAIT) {
            Ok((0, _)) => Received::Closed,
            Ok((length, _)) => {
                let message = Message::decode(&bytes[..length]).map(Received::Message);
                match message.or_else(|| Hook::decode(&bytes[..length]).map(Received::Hook)) {
                    Some(received) => received,
                    None => continue,
                }
            }
            // If the peer closed with unread data, the kernel reports a reset before the peer's remaining
            // messages.
            Err(Errno::INTR | Errno::CONNRESET) => continue,
            Err(Errno::AGAIN) => Received::Empty,
            Err(_) => Received::Closed,
        };
    }
}

/// One end of a connection, for async code.
#[derive(Debug)]
pub(crate) struct Channel(UnixDatagram);

impl Channel {
    pub(crate) fn new(socket: OwnedFd) -> io::Result<Self> {
        // Tokio has no SEQPACKET type, but a datagram socket is polled the same way.
        let socket = std::os::unix::net::UnixDatagram::from(socket);
        socket.set_nonblocking(true)?;
        Ok(Self(UnixDatagram::from_std(socket)?))
    }

    /// See [`send`].
    pub(crate) fn send(&self, message: Message) {
        send(&self.0, message);
    }

    /// Sends an errand, as [`send`]. Lost, it is not done: whoever does not read is being stopped.
    pub(crate) fn ask(&self, hook: &Hook) {
        let _ = rustix::net::send(&self.0, &hook.encode(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    }

    /// The next message; `None` once the peer has closed.
    pub(crate) fn poll(&self, context: &mut Context<'_>) -> Poll<Option<Message>> {
        // Read before consulting the runtime, whose readiness state is stale after a pause.
        let mut received = receive(&self.0);
        loop {
            match received {
                Received::Message(message) => return Poll::Ready(Some(message)),
                // Guardians only have errands to run.
                Received::Hook(_) => {
                    received = receive(&self.0);
                    continue;
                }
                Received::Closed => return Poll::Ready(None),
                Received::Empty => ready!(self.0.poll_recv_ready(context)).ok(),
            };
            let nothing = || io::Error::from(io::ErrorKind::WouldBlock);
            let again =
                || Some(receive(&self.0)).filter(|received| *received != Received::Empty).ok_or_else(nothing);
            received = self.0.try_io(Interest::READABLE, again).unwrap_or(Received::Empty);
        }
    }
}

/// Sends up to two descriptors.
pub(crate) fn send_fds(socket: impl AsFd, files: &[&OwnedFd]) -> rustix::io::Result<()> {
    let files: Vec<_> = files.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    sendmsg(socket, &[IoSlice::new(b"f")], &mut control, SendFlags::NOSIGNAL).map(drop)
}

/// Waits for descriptors, which must be the peer's first message.
pub(crate) fn receive_fds(socket: impl AsFd) -> rustix::io::Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0; 1])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let files = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    Ok(files.flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_is_read_as_it_was_written() {
        let at = instant(1_234_567_890_123);
        let report = |ended, executed: bool| {
            let cut_short = !executed;
            Report { ended, executed, cut_short, timed_out: executed, leftovers: 7, reaped_at: at }
        };
        for message in [
            Message::Deadline(at),
            Message::Stop,
            Message::Signal(15, true),
            Message::Started(4_000_000),
            Message::Failed(2),
            Message::TimeUp,
            Message::Leftover(77, *b"fifteen letters\0"),
            Message::Done(report(ExitStatus::Code(255), true)),
            Message::Done(report(ExitStatus::Signal(9), false)),
        ] {
            assert_eq!(Message::decode(&message.encode()), Some(message));
        }
        assert_eq!(Message::decode(b"short"), None);
        assert_eq!(Message::decode(&[9; WORDS * 8]), None);
    }

    #[test]
    fn an_errand_is_read_as_it_was_written() {
        let (local, remote) = pair().unwrap();
        let hook = |text: &str, variables: &[(&str, &[u8])]| Hook {
            text: text.into(),
            variables: variables.iter().map(|(name, value)| ((*name).into(), os_string(value))).collect(),
        };
        for hook in [
            hook(&"x".repeat(4096), &[("A", &[b'y'; 7000]), ("B", b"\xff\n=")]),
            hook("echo", &[]),
            // As long as a message of the other kind.
            hook(&"x".repeat(32), &[]),
        ] {
            rustix::net::send(&local, &hook.encode(), SendFlags::empty()).unwrap();
            send(&local, Message::Stop);
            assert_eq!(receive(&remote), Received::Hook(hook));
            assert_eq!(receive(&remote), Received::Message(Message::Stop));
        }
    }

    #[test]
    fn closed_socket_differs_from_empty_one() {
        let (local, remote) = pair().unwrap();
        assert_eq!(receive(&local), Received::Empty);
        send(&remote, Message::Stop);
        assert_eq!(receive(&local), Received::Message(Message::Stop));
        drop(remote);
        assert_eq!(receive(&local), Received::Closed);
    }

    #[test]
    fn last_message_arrives_although_peer_closed_with_unread_data() {
        let (local, remote) = pair().unwrap();
        send(&local, Message::Stop);
        send(&remote, Message::Failed(2));
        drop(remote);
        assert_eq!(receive(&local), Received::Message(Message::Failed(2)));
        assert_eq!(receive(&local), Received::Closed);
    }

    #[test]
    fn descriptors_are_transferred() {
        let (local, remote) = pair().unwrap();
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        send_fds(&local, &[&writer]).unwrap();
        let files = receive_fds(&remote).unwrap();
        rustix::io::write(&files[0], b"x").unwrap();
        assert_eq!(rustix::io::read(&reader, &mut [0_u8; 4]).unwrap(), 1);
    }
}
