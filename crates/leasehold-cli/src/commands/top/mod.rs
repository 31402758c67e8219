//! `leasehold top`: a live, full-screen view of the held locks.

mod detail;
mod draw;
mod layout;
mod screen;
mod state;
mod widgets;

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, stdout};
use std::pin::Pin;
use std::time::Duration;

use clap::Args;
use leasehold::admin::LockView;
use leasehold::clock::{self, Instant, Now};
use leasehold::internal::describe_store;
use leasehold::store::Name;
use leasehold::{Locks, Result};
use ratatui_crossterm::crossterm::event::{self, Event as InputEvent};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use self::draw::draw;
use self::screen::Screen;
use self::state::{Action, Top};
use self::widgets::Palette;
use crate::child::{self, SignalEvent, Signals};
use crate::exit::{self, Failure};
use crate::inspect::pattern::Pattern;
use crate::inspect::tracker::Snapshot;
use crate::output::log;
use crate::parse;
use crate::runtime::complete;

#[derive(Args, Debug)]
#[command(after_help = TOP_HELP)]
pub(crate) struct TopArgs {
    /// A name prefix, or a pattern with * (any text) or ? (one character)
    #[arg(default_value = "")]
    pub(crate) pattern: OsString,

    /// Time between polls, at least 100ms
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse::interval)]
    pub(crate) interval: Duration,
}

const TOP_HELP: &str = "\
Keys: arrows, j, k, PgUp, PgDn, Home and End move; Enter opens a lock and Esc goes back; n, t, h and w sort \
by name, time left, time held and waiters; s cycles the order and r reverses it; / filters; p pauses; \
? shows help; q quits.

Each poll costs as much as `leasehold ls`. Set NO_COLOR to disable colours.

Exit codes:
  0     q
  64    invalid arguments, or no terminal
  125   Leasehold failed; outages after the first poll are tolerated
  130   ^C

Examples:
  leasehold top
  leasehold --store redis://db:6379 top 'tenant:*' --interval 5s";

/// How often the screen is redrawn between polls.
const FRAME_INTERVAL: Duration = Duration::from_millis(250);

/// All locks, and the one in the detail view with its queue.
type PollResult = leasehold::Result<(Snapshot, Option<LockView>)>;

pub(crate) async fn run(store: &str, args: &TopArgs) -> Result<u8, Failure> {
    if !stdout().is_terminal() || std::env::var_os("TERM").is_some_and(|term| term == "dumb") {
        log("top needs a terminal; use `leasehold watch` or `leasehold ls` instead");
        return Ok(exit::USAGE);
    }
    let pattern = Pattern::new(&args.pattern);
    let locks = crate::inspect::connect(store).await?;
    // Poll before taking over the screen, so that a failure is an ordinary error message.
    let (first, _) = poll(locks.clone(), pattern.clone(), None).await?;
    let mut top = Top::new(&describe_store(&locks), args.interval, locks.guarantees().knows_waiters);
    top.omitted = crate::inspect::omitted(&locks);
    top.update(first, None, clock::now());
    let is_plain = anstream::AutoStream::choice(&stdout()) == anstream::ColorChoice::Never;
    let palette = if is_plain { Palette::Plain } else { Palette::Coloured };
    let signals = Signals::for_screen()?;
    let screen = Screen::take()?;
    App { locks, pattern, top, palette, screen, signals, input: read_input()? }.run().await
}

struct App {
    // Declared first, so that the terminal is restored before anything else is dropped.
    screen: Screen,
    locks: Locks,
    pattern: Pattern,
    top: Top,
    palette: Palette,
    signals: Signals,
    input: UnboundedReceiver<io::Result<InputEvent>>,
}

impl App {
    async fn run(mut self) -> Result<u8, Failure> {
        let mut in_flight: Option<Pin<Box<dyn Future<Output = PollResult>>>> = None;
        let mut next = clock::now().plus(self.top.interval);
        loop {
            let Now { boot: now, .. } = self.show()?;
            if in_flight.is_none() && !self.top.is_paused() && now >= next {
                let (locks, pattern) = (self.locks.clone(), self.pattern.clone());
                in_flight = Some(Box::pin(poll(locks, pattern, self.top.open_name().cloned())));
            }
            let again = if in_flight.is_none() && !self.top.is_paused() { next } else { Instant::FAR };
            let action = tokio::select! {
                input = self.input.recv() => self.drain_input(input)?,
                event = self.signals.next() => match event {
                    SignalEvent::Signal(number, _) if child::is_termination(number) => {
                        Action::Quit(exit::signalled(number))
                    }
                    // Resumed after a suspension.
                    SignalEvent::Signal(..) | SignalEvent::FrontGone => {
                        self.screen.reset()?;
                        Action::Nothing
                    }
                },
                result = complete(&mut in_flight) => {
                    next = clock::now().plus(self.top.interval);
                    self.top.handle_poll(result, clock::now());
                    Action::Nothing
                }
                () = clock::sleep_until(again.min(now.plus(FRAME_INTERVAL))) => Action::Nothing,
            };
            match action {
                Action::Nothing => {}
                Action::Poll => next = clock::now(),
                Action::Suspend => self.screen.while_restored(child::suspend_job)?,
                Action::Quit(code) => return Ok(code),
            }
        }
    }

    /// Returns the time of drawing.
    fn show(&mut self) -> io::Result<Now> {
        let now = clock::read();
        let Self { top, palette, screen, .. } = self;
        screen.draw(|frame| {
            top.fit(frame.area());
            draw(frame, top, *palette, top.shown_at(now));
        })?;
        Ok(now)
    }

    /// Handles all queued input, so that a held key does not cause a redraw per repeat.
    fn drain_input(&mut self, first: Option<io::Result<InputEvent>>) -> io::Result<Action> {
        let gone = || io::Error::new(io::ErrorKind::UnexpectedEof, "the terminal is gone");
        let mut input = first.ok_or_else(gone)??;
        let mut wants_poll = false;
        loop {
            match self.top.handle_input(&input, clock::read()) {
                Action::Nothing => {}
                Action::Poll => wants_poll = true,
                action @ (Action::Suspend | Action::Quit(_)) => return Ok(action),
            }
            match self.input.try_recv() {
                Ok(next) => input = next?,
                Err(_) => return Ok(if wants_poll { Action::Poll } else { Action::Nothing }),
            }
        }
    }
}

async fn poll(locks: Locks, pattern: Pattern, open: Option<Name>) -> PollResult {
    let mut all = pattern.snapshot(&locks).await?;
    for (_, view) in &mut all.found {
        to_local_clock(view);
    }
    let Some(name) = open else { return Ok((all, None)) };
    let mut view = locks.show(name.as_bytes()).await?;
    to_local_clock(&mut view);
    Ok((all, Some(view)))
}

/// Reads terminal events on a separate thread, because the call blocks.
fn read_input() -> io::Result<UnboundedReceiver<io::Result<InputEvent>>> {
    let (sender, receiver) = unbounded_channel();
    std::thread::Builder::new().spawn(move || {
        loop {
            let input = event::read();
            let is_over = input.is_err();
            if sender.send(input).is_err() || is_over {
                return;
            }
        }
    })?;
    Ok(receiver)
}

/// Converts the times in a fresh view to the local clock, so that ages keep advancing between polls.
fn to_local_clock(view: &mut LockView) {
    let Some(theirs) = view.now_unix_micros.take() else { return };
    let ours = u64::try_from(leasehold::clock::wall().as_micros()).unwrap_or(theirs);
    let waiters = view.queue.iter_mut().map(|waiter| &mut waiter.since_unix_micros);
    let holders = view.holder.iter_mut().chain(&mut view.other_holders);
    for since in waiters.chain(holders.map(|holder| &mut holder.since_unix_micros)).flatten() {
        *since = since.saturating_add(ours).saturating_sub(theirs);
    }
}

#[cfg(test)]
mod tests;
