//! Virtual time, and the machines whose clocks follow it.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::time::Duration;

use leasehold::clock::{Instant, Now};

const BOOT: Duration = Duration::from_secs(1_000_000);
/// Far in the future, so that a real server that replays the requests expires nothing by itself.
const WALL: Duration = Duration::from_secs(4_000_000_000);
const MILLION: u128 = 1_000_000;

/// What runs on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The simulator itself, with perfect clocks.
    Harness,
    /// The library and its callers. Only these are preempted.
    Client,
    /// A stand-in for a server.
    Server,
}

/// A client process or a server, with clocks of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Machine(pub(crate) u8);

#[derive(Clone, Copy)]
struct State {
    role: Role,
    /// The clocks' speed, in millionths of the true one.
    rate: u32,
    skew: Duration,
    paused_since: Option<Duration>,
    paused_until: Duration,
}

thread_local! {
    static MACHINES: RefCell<Vec<State>> = RefCell::default();
    static ELAPSED: Cell<Duration> = Cell::default();
    /// What is added to all wall clocks.
    static EPOCH: Cell<Duration> = Cell::default();
    static CURRENT: Cell<Machine> = const { Cell::new(Machine::HARNESS) };
}

/// The true time since the start of the run.
pub fn elapsed() -> Duration {
    ELAPSED.get()
}

pub(crate) fn advance_to(time: Duration) {
    ELAPSED.set(time);
}

pub(crate) fn reset(epoch: Duration) {
    EPOCH.set(epoch);
    MACHINES.take();
    ELAPSED.take();
    CURRENT.set(Machine::new(Role::Harness, 0, Duration::ZERO));
}

impl Machine {
    /// The simulator itself.
    pub const HARNESS: Self = Self(0);

    /// Adds a machine whose clocks gain `drift` millionths, and whose wall clock is `skew` ahead.
    pub(crate) fn new(role: Role, drift: i32, skew: Duration) -> Self {
        let rate = 1_000_000_u32.saturating_add_signed(drift);
        MACHINES.with_borrow_mut(|machines| {
            machines.push(State { role, rate, skew, paused_since: None, paused_until: Duration::ZERO });
            Self(u8::try_from(machines.len() - 1).expect("fewer than 256 machines"))
        })
    }

    pub(crate) fn all() -> Vec<Self> {
        (0..=u8::MAX).take(MACHINES.with_borrow(Vec::len)).map(Self).collect()
    }

    /// The machine whose code is running.
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Runs `work` with this machine's clocks.
    pub fn enter<T>(self, work: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(self);
        let output = work();
        CURRENT.set(before);
        output
    }

    fn state(self) -> State {
        MACHINES.with_borrow(|machines| machines[usize::from(self.0)])
    }

    /// What runs on it.
    pub fn role(self) -> Role {
        self.state().role
    }

    /// Reads its clocks.
    pub fn now(self) -> Now {
        let State { rate, skew, .. } = self.state();
        let local = nanos(elapsed().as_nanos() * u128::from(rate) / MILLION);
        Now { boot: Instant::since_boot(BOOT + local), wall: WALL + EPOCH.get() + local + skew }
    }

    /// The true time at which its boot-time clock reaches `instant`.
    pub fn true_time(self, instant: Instant) -> Duration {
        let local = instant.after_boot().saturating_sub(BOOT).as_nanos();
        nanos((local * MILLION).div_ceil(self.state().rate.into()))
    }

    /// The true time at which `span` will have passed on its clocks.
    pub fn after(self, span: Duration) -> Duration {
        self.true_time(self.now().boot.plus(span))
    }

    /// Sets its wall clock this far ahead.
    pub fn set_skew(self, skew: Duration) {
        MACHINES.with_borrow_mut(|machines| machines[usize::from(self.0)].skew = skew);
    }

    /// Runs none of its tasks for `span`. Its clocks keep going.
    pub fn pause(self, span: Duration) {
        let until = elapsed().saturating_add(span).max(self.paused_until());
        let since = self.pause_span().filter(|(_, until)| *until > elapsed()).map_or_else(elapsed, |it| it.0);
        let state = State { paused_since: Some(since), paused_until: until, ..self.state() };
        MACHINES.with_borrow_mut(|machines| machines[usize::from(self.0)] = state);
    }

    /// The start and the end of its last pause.
    pub(crate) fn pause_span(self) -> Option<(Duration, Duration)> {
        Some((self.state().paused_since?, self.paused_until()))
    }

    pub(crate) fn paused_until(self) -> Duration {
        self.state().paused_until
    }

    /// Whether it is paused for ever.
    pub fn is_dead(self) -> bool {
        self.paused_until() == Duration::MAX
    }
}

fn nanos(nanos: u128) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX / 2))
}

impl fmt::Debug for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.role() {
            Role::Harness => f.write_str("--"),
            Role::Client => write!(f, "p{}", self.0),
            Role::Server => write!(f, "s{}", self.0),
        }
    }
}
