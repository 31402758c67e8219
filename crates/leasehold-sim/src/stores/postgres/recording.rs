//! Records what the stand-in does, for a comparison with a real server.

use std::cell::RefCell;

/// One request and all of its effects.
#[derive(Clone, Debug, Default)]
pub struct Exchange {
    /// The process id of its session.
    pub session: u32,
    /// The server's time in microseconds.
    pub now: i64,
    /// The client's messages.
    pub request: Vec<u8>,
    /// The server's messages.
    pub reply: Vec<u8>,
    /// Whether the random cleanup ran.
    pub cleans_up: bool,
    /// Whether the commit waited for the disk.
    pub needs_flush: bool,
    /// The messages that it caused, each with the session that received it.
    pub notifications: Vec<(u32, Vec<u8>)>,
}

#[derive(Default)]
struct Tape {
    exchanges: Vec<Exchange>,
    is_running: bool,
}

thread_local! {
    static TAPE: RefCell<Tape> = RefCell::default();
}

/// Returns the exchanges of `run` that the server did not refuse, up to the first loss of data.
pub fn record(run: impl FnOnce()) -> Vec<Exchange> {
    TAPE.set(Tape { exchanges: Vec::new(), is_running: true });
    run();
    TAPE.take().exchanges
}

pub(super) fn add(exchange: &Exchange) {
    TAPE.with_borrow_mut(|tape| tape.exchanges.extend(tape.is_running.then(|| exchange.clone())));
}

pub(super) fn stop() {
    TAPE.with_borrow_mut(|tape| tape.is_running = false);
}
