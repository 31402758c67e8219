//! Simulated TCP. Bytes keep their order on one connection, and may arrive after the sender has closed it.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use leasehold::clock::host::Socket;
use leasehold::clock::sleep;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::routes::{Fate, added_delay, is_down, lost_in_silence};
use crate::machine::{Machine, elapsed};
use crate::plan::plan;
use crate::scheduler::wake_at;
use crate::trace;

/// One half of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    Up,
    /// From the server to the client.
    Down,
}

impl Direction {
    fn opposite(self) -> Self {
        if self == Self::Up { Self::Down } else { Self::Up }
    }
}

enum Segment {
    Data(Vec<u8>),
    Close,
    Reset,
}

#[derive(Default)]
struct Pipe {
    /// Each with the time of its arrival. Nothing follows a close or a reset.
    segments: VecDeque<(Duration, Segment)>,
    reader: Option<Waker>,
    is_held: bool,
}

impl Pipe {
    fn is_ended(&self) -> bool {
        matches!(self.segments.back(), Some((_, Segment::Close | Segment::Reset)))
    }

    fn push(&mut self, delay: Duration, segment: Segment) {
        if !self.is_ended() {
            self.segments.push_back((elapsed() + delay, segment));
            self.wake_reader();
        }
    }

    fn wake_reader(&mut self) {
        if let Some((arrival, _)) = self.segments.front().filter(|_| !self.is_held)
            && let Some(reader) = self.reader.take()
        {
            wake_at(*arrival, None, &reader);
        }
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.segments.front_mut().filter(|(arrival, _)| *arrival <= elapsed() && !self.is_held) {
            None => Err(io::ErrorKind::WouldBlock.into()),
            Some((_, Segment::Close)) => Ok(0),
            Some((_, Segment::Reset)) => Err(io::ErrorKind::ConnectionReset.into()),
            Some((_, Segment::Data(bytes))) => {
                let len = bytes.len().min(buffer.len());
                buffer[..len].copy_from_slice(bytes.drain(..len).as_slice());
                if bytes.is_empty() {
                    self.segments.pop_front();
                }
                Ok(len)
            }
        }
    }
}

struct Wire {
    client: Machine,
    server: Machine,
    pipes: [Pipe; 2],
    is_silent: bool,
    /// Whether the client has closed it after it went silent, so that the server never learns of that.
    is_abandoned: bool,
}

impl Wire {
    fn push(&mut self, direction: Direction, delay: Duration, segment: Segment) {
        if !self.is_silent {
            self.pipes[direction as usize].push(delay + added_delay(self.client, self.server), segment);
        } else if direction == Direction::Up && matches!(segment, Segment::Data(_)) {
            lost_in_silence(self.client);
        } else if direction == Direction::Up && matches!(segment, Segment::Close) {
            self.is_abandoned = true;
        }
    }

    /// Each end learns of it separately, and sometimes only after a long silence.
    fn sever(&mut self) {
        let plan = plan();
        for direction in [Direction::Up, Direction::Down] {
            let delay = if fastrand::u8(..3) == 0 { plan.long_delay() } else { plan.delay() };
            self.push(direction, delay, Segment::Reset);
        }
    }
}

type Accept = Rc<dyn Fn(Connection)>;

thread_local! {
    static WIRES: RefCell<Vec<Wire>> = RefCell::default();
    static LISTENERS: RefCell<BTreeMap<SocketAddr, (Machine, Accept)>> = RefCell::default();
    static DIAL_ERRORS: RefCell<BTreeMap<SocketAddr, io::ErrorKind>> = RefCell::default();
}

pub(super) fn reset() {
    drop(LISTENERS.take());
    drop(WIRES.take());
    drop(DIAL_ERRORS.take());
}

/// Gives `server` an address, and calls `accept` for each connection to it.
pub fn listen(server: Machine, accept: impl Fn(Connection) + 'static) -> SocketAddr {
    LISTENERS.with_borrow_mut(|listeners| {
        let port = 1 + u16::try_from(listeners.len()).expect("a port");
        let address = SocketAddr::from((if plan().is_local { [127, 0, 0, 1] } else { [192, 0, 2, 1] }, port));
        listeners.insert(address, (server, Rc::new(accept)));
        address
    })
}

/// Makes new connections to each of two addresses reach the other's listener.
pub fn swap_addresses(one: SocketAddr, other: SocketAddr) {
    trace!("{one} and {other} change places");
    LISTENERS.with_borrow_mut(|listeners| {
        let swapped = [(one, listeners[&other].clone()), (other, listeners[&one].clone())];
        listeners.extend(swapped);
    });
}

/// Makes every attempt to connect to `address` fail immediately with this error.
pub fn fail_dials(address: SocketAddr, error: io::ErrorKind) {
    DIAL_ERRORS.with_borrow_mut(|errors| errors.insert(address, error));
}

/// Connects the current machine to a listener.
pub async fn dial(address: SocketAddr) -> io::Result<Connection> {
    if let Some(error) = DIAL_ERRORS.with_borrow(|errors| errors.get(&address).copied()) {
        return Err(error.into());
    }
    let (client, refused) = (Machine::current(), || io::Error::from(io::ErrorKind::ConnectionRefused));
    let server = LISTENERS.with_borrow(|listeners| listeners.get(&address).map(|it| it.0));
    let server = server.ok_or_else(refused)?;
    let delay = plan().delay() + added_delay(client, server);
    sleep(delay).await;
    if is_down(server) || plan().is_faulty() {
        trace!("cannot connect to {server:?}");
        return Err(refused());
    }
    let wire = WIRES.with_borrow_mut(|wires| {
        wires.push(Wire { client, server, pipes: Default::default(), is_silent: false, is_abandoned: false });
        wires.len() - 1
    });
    trace!("opens c{wire} to {server:?}");
    let accept = LISTENERS.with_borrow(|listeners| listeners[&address].1.clone());
    server.enter(|| accept(Connection(Arc::new(End { wire, writes: Direction::Down }))));
    Ok(Connection(Arc::new(End { wire, writes: Direction::Up })))
}

pub(super) fn reset_all(server: Machine) {
    WIRES.with_borrow_mut(|wires| {
        for wire in wires.iter_mut().filter(|wire| wire.server == server) {
            wire.push(Direction::Down, plan().delay(), Segment::Reset);
            let requests = &mut wire.pipes[Direction::Up as usize];
            requests.segments.clear();
            requests.push(Duration::ZERO, Segment::Reset);
        }
    });
}

pub(super) fn silence_all(client: Machine, server: Machine) {
    let is_between = |wire: &&mut Wire| (wire.client, wire.server) == (client, server);
    WIRES.with_borrow_mut(|wires| wires.iter_mut().filter(is_between).for_each(|wire| wire.is_silent = true));
}

pub(super) fn close_all(client: Machine) {
    WIRES
        .with_borrow_mut(|wires| wires.iter_mut().filter(|wire| wire.client == client).for_each(Wire::sever));
}

/// Lets a script hold up the traffic of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gate(usize);

/// The connections that `client` has opened so far, oldest first.
pub fn connections(client: Machine) -> Vec<Gate> {
    WIRES.with_borrow(|wires| (0..wires.len()).filter(|at| wires[*at].client == client).map(Gate).collect())
}

impl Gate {
    /// Whether the client still has this socket.
    pub fn is_open(self) -> bool {
        WIRES.with_borrow(|wires| {
            !wires[self.0].is_abandoned && !wires[self.0].pipes[Direction::Up as usize].is_ended()
        })
    }

    /// Delivers nothing in this direction until [`open`](Self::open).
    pub fn hold(self, direction: Direction) {
        WIRES.with_borrow_mut(|wires| wires[self.0].pipes[direction as usize].is_held = true);
    }

    /// Delivers what was held up, and all that follows.
    pub fn open(self, direction: Direction) {
        WIRES.with_borrow_mut(|wires| {
            let pipe = &mut wires[self.0].pipes[direction as usize];
            pipe.is_held = false;
            pipe.wake_reader();
        });
    }
}

/// One end of a connection, which closes when its last clone is dropped. Clones are equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection(Arc<End>);

#[derive(Debug, PartialEq, Eq)]
struct End {
    wire: usize,
    writes: Direction,
}

impl End {
    /// Does nothing once the run is over.
    fn with<T>(&self, work: impl FnOnce(&mut Wire) -> T) -> Option<T> {
        WIRES.with_borrow_mut(|wires| wires.get_mut(self.wire).map(work))
    }

    fn close(&self) {
        self.with(|wire| wire.push(self.writes, plan().delay(), Segment::Close));
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.close();
    }
}

impl Connection {
    /// The machine that opened it.
    pub fn client(&self) -> Machine {
        self.0.with(|wire| wire.client).unwrap_or(Machine::HARNESS)
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.0.with(|wire| wire.is_abandoned).unwrap_or(true)
    }

    /// Closes it for all clones.
    pub fn close(&self) {
        self.0.close();
    }

    /// Sends bytes. If the connection is broken, they are lost.
    pub fn send(&self, bytes: &[u8]) {
        let (plan, End { wire: number, writes }) = (plan(), &*self.0);
        // A server's messages are also lost, but not as often as requests fail.
        let fate =
            if *writes == Direction::Up || fastrand::u8(..8) == 0 { Fate::draw() } else { Fate::Delivered };
        self.0.with(|wire| {
            // A silent connection also swallows the news that its server has restarted.
            if bytes.is_empty() || !wire.is_silent && wire.pipes[*writes as usize].is_ended() {
                return;
            }
            let delay = if let Fate::Late(delay) = fate { delay } else { plan.delay() };
            if !matches!(fate, Fate::Refused | Fate::Lost) {
                wire.push(*writes, delay, Segment::Data(bytes.to_vec()));
            }
            if fate != Fate::Delivered {
                trace!("c{number} breaks at a write: {fate:?}");
                wire.sever();
            }
        });
    }
}

impl Socket for Connection {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.with(|wire| wire.pipes[self.0.writes.opposite() as usize].read(buffer)).unwrap_or(Ok(0))
    }

    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        self.send(bytes);
        Ok(())
    }

    fn wake_when_readable(&self, waker: &Waker) {
        let waker = waker.clone();
        // Dropped outside the table, because a waker may own a connection.
        let _earlier = self.0.with(|wire| {
            let pipe = &mut wire.pipes[self.0.writes.opposite() as usize];
            let earlier = pipe.reader.replace(waker);
            pipe.wake_reader();
            earlier
        });
    }
}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match Socket::read(&*self, out.initialize_unfilled()) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.wake_when_readable(cx.waker());
                Poll::Pending
            }
            read => Poll::Ready(read.map(|len| out.advance(len))),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.send(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close();
        Poll::Ready(Ok(()))
    }
}
