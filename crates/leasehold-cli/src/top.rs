//! `leasehold top`: a live, full-screen view of the held locks.

mod draw;
mod one;
mod screen;
mod state;

use std::future::pending;
use std::io::{self, IsTerminal as _, stdout};
use std::pin::Pin;
use std::time::Duration;

use leasehold::clock::{self, Instant, Now};
use leasehold::{LockView, Locks, Name};
use ratatui::crossterm::event::{self, Event as Typed};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use self::draw::{Ink, draw};
use self::screen::Screen;
use self::state::{Act, Top};
use crate::args::TopArgs;
use crate::child::{self, Outside, Signals};
use crate::exit::{self, Stopped};
use crate::looks::Look;
use crate::pattern::Pattern;
use crate::status::say;
use crate::watch::look;

/// How often the screen is redrawn between polls.
const FRAME: Duration = Duration::from_millis(250);

/// All locks, and the one in the detail view with its queue.
type Looked = leasehold::Result<(Look, Option<LockView>)>;

pub(crate) async fn run(store: &str, args: &TopArgs) -> Result<u8, Stopped> {
    if !stdout().is_terminal() || std::env::var_os("TERM").is_some_and(|term| term == "dumb") {
        say("top needs a terminal; use `leasehold watch` or `leasehold ls` instead");
        return Ok(exit::USAGE);
    }
    let pattern = Pattern::new(&args.pattern);
    let locks = leasehold::connect(store).await?;
    // Poll before taking over the screen, so that a failure is an ordinary error message.
    let (first, _) = look_at(locks.clone(), pattern.clone(), None).await?;
    let mut top = Top::new(&locks.location(), args.interval, locks.guarantees().knows_waiters);
    top.take(first, None, clock::now());
    let is_plain = anstream::AutoStream::choice(&stdout()) == anstream::ColorChoice::Never;
    let ink = if is_plain { Ink::Plain } else { Ink::Coloured };
    let signals = Signals::for_screen()?;
    let screen = Screen::take()?;
    Showing { locks, pattern, top, ink, screen, signals, typed: typed()? }.go_on().await
}

struct Showing {
    // Declared first, so that the terminal is restored before anything else is dropped.
    screen: Screen,
    locks: Locks,
    pattern: Pattern,
    top: Top,
    ink: Ink,
    signals: Signals,
    typed: UnboundedReceiver<io::Result<Typed>>,
}

impl Showing {
    async fn go_on(mut self) -> Result<u8, Stopped> {
        let mut looking: Option<Pin<Box<dyn Future<Output = Looked>>>> = None;
        let mut next = clock::now().plus(self.top.interval);
        loop {
            let Now { boot: now, .. } = self.show()?;
            if looking.is_none() && !self.top.is_paused() && now >= next {
                let (locks, pattern) = (self.locks.clone(), self.pattern.clone());
                looking = Some(Box::pin(look_at(locks, pattern, self.top.open_name().cloned())));
            }
            let again = if looking.is_none() && !self.top.is_paused() { next } else { Instant::FAR };
            let act = tokio::select! {
                typed = self.typed.recv() => self.type_all(typed)?,
                outside = self.signals.next() => match outside {
                    Outside::Signal(number, _) if child::asks_to_end(number) => Act::Quit(exit::signalled(number)),
                    // Resumed after a suspension.
                    Outside::Signal(..) | Outside::FrontGone => {
                        self.screen.retake()?;
                        Act::Nothing
                    }
                },
                looked = finished(&mut looking) => {
                    looking = None;
                    next = clock::now().plus(self.top.interval);
                    self.top.took(looked, clock::now());
                    Act::Nothing
                }
                () = clock::sleep_until(again.min(now.plus(FRAME))) => Act::Nothing,
            };
            match act {
                Act::Nothing => {}
                Act::Look => next = clock::now(),
                Act::Stop => self.screen.without(child::stop_job)?,
                Act::Quit(code) => return Ok(code),
            }
        }
    }

    /// Returns the time of drawing.
    fn show(&mut self) -> io::Result<Now> {
        let now = clock::look();
        let Self { top, ink, screen, .. } = self;
        screen.draw(|frame| {
            top.fit(frame.area());
            draw(frame, top, *ink, top.shown_at(now));
        })?;
        Ok(now)
    }

    /// Handles all queued input, so that a held key does not cause a redraw per repeat.
    fn type_all(&mut self, first: Option<io::Result<Typed>>) -> io::Result<Act> {
        let gone = || io::Error::new(io::ErrorKind::UnexpectedEof, "the terminal is gone");
        let mut typed = first.ok_or_else(gone)??;
        let mut is_look = false;
        loop {
            match self.top.typed(&typed, clock::look()) {
                Act::Nothing => {}
                Act::Look => is_look = true,
                act @ (Act::Stop | Act::Quit(_)) => return Ok(act),
            }
            match self.typed.try_recv() {
                Ok(next) => typed = next?,
                Err(_) => return Ok(if is_look { Act::Look } else { Act::Nothing }),
            }
        }
    }
}

async fn look_at(locks: Locks, pattern: Pattern, open: Option<Name>) -> Looked {
    let mut all = look(&locks, &pattern).await?;
    for (_, view) in &mut all.found {
        crate::view::to_own_clock(view);
    }
    let Some(name) = open else { return Ok((all, None)) };
    let mut view = locks.show(name.as_bytes()).await?;
    crate::view::to_own_clock(&mut view);
    Ok((all, Some(view)))
}

/// The end of the look that is under way; never, if there is none.
async fn finished(looking: &mut Option<Pin<Box<dyn Future<Output = Looked>>>>) -> Looked {
    match looking {
        Some(looking) => looking.await,
        None => pending().await,
    }
}

/// Reads terminal events on a separate thread, because the call blocks.
fn typed() -> io::Result<UnboundedReceiver<io::Result<Typed>>> {
    let (sender, receiver) = unbounded_channel();
    std::thread::Builder::new().spawn(move || {
        loop {
            let typed = event::read();
            let is_over = typed.is_err();
            if sender.send(typed).is_err() || is_over {
                return;
            }
        }
    })?;
    Ok(receiver)
}

#[cfg(test)]
mod tests;
