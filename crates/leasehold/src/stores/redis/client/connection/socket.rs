//! A non-blocking socket whose callers write the commands and read the replies themselves.

use std::future::poll_fn;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use redis::{Cmd, Parser, RedisConnectionInfo, RedisResult, Value};
use tokio::runtime::Handle;

use crate::clock::readiness::Readiness;
use crate::clock::{self, Instant};

/// How soon the socket is read without an event, in case the caller's runtime is blocked or has shut down.
const READ_INTERVAL: Duration = Duration::from_millis(10);
/// A busy runtime misses an event now and then, but not this many in a row.
const MAX_MISSED_EVENTS: u32 = 8;

trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

pub(super) struct Socket {
    reader: Reader,
    pub(super) readiness: Readiness,
    /// The store's runtime.
    runtime: Handle,
    /// How many replies in a row were found by the timer instead of being reported.
    missed_events: u32,
}

impl Socket {
    /// `stream` must be non-blocking, and `readiness` must refer to its socket.
    pub(super) fn new(stream: impl Read + Write + Send + 'static, readiness: Readiness) -> Self {
        Self {
            reader: Reader {
                stream: BufReader::new(Box::new(stream)),
                parser: Parser::new(),
                may_have_more: false,
            },
            readiness,
            runtime: Handle::current(),
            missed_events: 0,
        }
    }

    pub(super) async fn log_in(&mut self, login: &RedisConnectionInfo) -> RedisResult<()> {
        if let Some(password) = login.password() {
            self.request(redis::cmd("AUTH").arg(login.username()).arg(password)).await?.extract_error()?;
        }
        if login.db() != 0 {
            self.request(redis::cmd("SELECT").arg(login.db())).await?.extract_error()?;
        }
        Ok(())
    }

    /// Sends one command and returns its reply. If this is cancelled, the socket must be discarded.
    pub(super) async fn request(&mut self, command: &Cmd) -> RedisResult<Value> {
        self.write(&command.get_packed_command())?;
        poll_until(Instant::FAR, |cx, timer| self.poll_reply(cx, Some(timer))).await.unwrap_or(Ok(Value::Nil))
    }

    /// Whether the server has neither closed the idle socket nor sent anything on it.
    pub(super) fn is_quiet(&mut self) -> bool {
        self.reader.is_quiet()
    }

    /// Whether the callers' runtime seems blocked, so that the command connection would be faster.
    pub(super) fn is_runtime_blocked(&self) -> bool {
        self.missed_events >= MAX_MISSED_EVENTS
    }

    /// The commands must fit into the send buffer.
    pub(super) fn write(&mut self, commands: &[u8]) -> RedisResult<()> {
        self.readiness.expect_reply();
        let stream = self.reader.stream.get_mut();
        Ok(stream.write_all(commands).and_then(|()| stream.flush())?)
    }

    /// `timer` is when the caller would have polled without an event. Without one, no event is expected.
    pub(super) fn poll_reply(
        &mut self,
        cx: &mut Context<'_>,
        timer: Option<Instant>,
    ) -> Poll<RedisResult<Value>> {
        let (reply, was_reported) =
            ready!(self.readiness.poll_read(cx, &self.runtime, || self.reader.read()));
        if let Some(timer) = timer {
            self.missed_events =
                if was_reported || clock::now() < timer { 0 } else { self.missed_events + 1 };
        }
        Poll::Ready(reply)
    }
}

/// Polls for a reply on every wake-up, and on a timer whose time `poll` gets. Returns `None` at the deadline.
///
/// The timer's interval grows with the wait. A caller's time limit leaves out its delay after each wake-up, so a
/// steady timer on a busy thread would keep postponing the limit.
pub(super) async fn poll_until<T>(
    deadline: Instant,
    mut poll: impl FnMut(&mut Context<'_>, Instant) -> Poll<T>,
) -> Option<T> {
    let (start, mut waited) = (clock::now(), Duration::ZERO);
    loop {
        let timer = deadline.min(start.plus(waited + waited.max(READ_INTERVAL)));
        let reply = clock::timeout_at(timer, poll_fn(|cx| poll(cx, timer))).await;
        if reply.is_some() || timer == deadline {
            return reply;
        }
        waited = clock::now().since(start);
    }
}

struct Reader {
    stream: BufReader<Box<dyn Stream>>,
    parser: Parser,
    /// Whether the parser may have buffered the next reply together with the last.
    may_have_more: bool,
}

impl Reader {
    fn is_quiet(&mut self) -> bool {
        self.stream.fill_buf().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Returns `None` until the reply is complete. The parser keeps the part that has arrived.
    fn read(&mut self) -> Option<RedisResult<Value>> {
        if !self.may_have_more && self.is_quiet() {
            return None;
        }
        // redis-rs reports `WouldBlock` as a timeout. After a real one, the next read finds the socket closed.
        let reply = Some(self.parser.parse_value(&mut self.stream))
            .filter(|reply| !reply.as_ref().is_err_and(redis::RedisError::is_timeout));
        self.may_have_more = reply.is_some();
        reply
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[tokio::test]
    async fn reply_is_read_wherever_it_is_split() {
        let (client, mut server) = UnixStream::pair().unwrap();
        client.set_nonblocking(true).unwrap();
        let mut socket = Socket::new(client.try_clone().unwrap(), Readiness::new(client.into()));
        for reply in [&b"*3\r\n$7\r\nlh1\r\n:a\r\n:-2\r\n$-1\r\n"[..], b"-MOVED 1 a:1\r\n", b":17\r\n"] {
            for (start, rest) in (0..reply.len()).map(|at| reply.split_at(at)) {
                server.write_all(start).unwrap();
                assert!(socket.reader.read().is_none() && socket.reader.read().is_none());
                server.write_all(rest).unwrap();
                assert_eq!(socket.reader.read(), Some(redis::parse_redis_value(reply)));
            }
        }
        server.write_all(b":1\r\n:2\r\n").unwrap();
        let replies = [(); 3].map(|()| socket.reader.read());
        assert_eq!(replies, [Some(Ok(Value::Int(1))), Some(Ok(Value::Int(2))), None]);
        server.write_all(b"$7\r\nlh").unwrap();
        server.shutdown(std::net::Shutdown::Both).unwrap();
        assert!(socket.reader.read().unwrap().is_err());
    }
}
