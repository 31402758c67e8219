//! `leasehold watch`: polls the locks and prints a line for each change.

use std::ffi::OsString;
use std::time::Duration;

use anstyle::Style;
use clap::Args;
use leasehold::Error;
use leasehold::clock::{self, Instant};
use serde_json::json;

use crate::exit::Failure;
use crate::inspect::pattern::Pattern;
use crate::inspect::tracker::{Event, EventKind, Tracker};
use crate::output::json::{self, millis};
use crate::output::style::{BAD, DIM, GOOD, WARN, styled};
use crate::output::text::{self, escaped};
use crate::output::{event, print};
use crate::parse;

#[derive(Args, Debug)]
#[command(after_help = WATCH_HELP)]
pub(crate) struct WatchArgs {
    /// A name prefix, or a pattern with * (any text) or ? (one character)
    #[arg(default_value = "")]
    pub(crate) pattern: OsString,

    /// Time between polls, at least 100ms
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse::interval)]
    pub(crate) interval: Duration,

    /// Exit after this long; by default, run until interrupted
    #[arg(short = 'w', long = "for", value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) span: Option<Duration>,

    /// Exit after this many changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,

    /// Do not start by listing the locks that are already held
    #[arg(long)]
    pub(crate) changes_only: bool,

    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

const WATCH_HELP: &str = "\
Each poll costs as much as `leasehold ls`, and locks held only between two polls are missed. Polling cannot \
show whether a lock was released, so one that becomes free is reported as `ended`. If its lease was seen \
running out, it is reported as `expired` or `taken over`. Readers and permit holders that come and go while \
others hold the lock are reported as `joined`, and `left` or `lapsed`.

Exit codes:
  0     the --for or --count limit was reached
  64    invalid arguments
  125   Leasehold failed; outages after the first poll are tolerated
  130   interrupted

Examples:
  leasehold watch
  leasehold watch 'tenant:*:report' --json | jq .event
  leasehold watch deploy --changes-only --count 1     until something happens to deploy";

pub(crate) async fn run(store: &str, args: &WatchArgs) -> Result<u8, Failure> {
    let pattern = Pattern::new(&args.pattern);
    let deadline = args.span.map_or(Instant::FAR, |span| clock::now().plus(span));
    let Some(locks) = clock::timeout_at(deadline, crate::inspect::connect(store)).await.transpose()? else {
        return Ok(0);
    };
    let printer = Printer { json: args.json, knows_waiters: locks.guarantees().knows_waiters };
    let (mut tracker, mut outage, mut changes) = (Tracker::default(), None, 0);
    while let Some(result) = clock::timeout_at(deadline, pattern.snapshot(&locks)).await {
        match result {
            Ok(snapshot) => {
                let back = outage.take().map(|since| clock::now().since(since));
                let is_first = !tracker.has_snapshot();
                let mut events = tracker.update(snapshot);
                if is_first {
                    events.retain(|_| !args.changes_only);
                } else {
                    let left = args.count.map_or(u64::MAX, |count| count - changes);
                    events.truncate(usize::try_from(left).unwrap_or(usize::MAX));
                    changes += events.len() as u64;
                }
                printer.write(back, &events)?;
            }
            // Tolerate outages after the first successful poll.
            Err(error) if error.is_transient() && tracker.has_snapshot() => {
                if outage.is_none() {
                    outage = Some(clock::now());
                    printer.unreachable(&error)?;
                }
            }
            Err(error) => return Err(error.into()),
        }
        if args.count == Some(changes) {
            break;
        }
        let again = clock::now().plus(args.interval);
        clock::sleep_until(again.min(deadline)).await;
        if again >= deadline {
            break;
        }
    }
    Ok(0)
}

struct Printer {
    json: bool,
    knows_waiters: bool,
}

impl Printer {
    /// Prints the events of one poll in a single write. `back` is the length of the outage that just ended,
    /// if any.
    fn write(&self, back: Option<Duration>, events: &[Event]) -> std::io::Result<()> {
        let back = back.map_or_default(|outage| self.back(outage));
        let lines = events.iter().map(|event| self.line(event));
        print(&lines.fold(back, |text, line| text + &line))
    }

    fn line(&self, event: &Event) -> String {
        if self.json {
            return json::line(&event::json(event, self.knows_waiters));
        }
        let style = match event.kind {
            EventKind::Acquired | EventKind::Joined => GOOD,
            EventKind::PassedOn => WARN,
            EventKind::TakenOver | EventKind::Expired | EventKind::Lapsed => BAD,
            EventKind::Held | EventKind::Ended | EventKind::Left | EventKind::Waiters => Style::new(),
        };
        text_line(
            event.wall,
            style,
            event::word(event.kind),
            &format!("{}  {}", event.name, event::details(event)),
        )
    }

    fn back(&self, outage: Duration) -> String {
        let wall = clock::wall();
        if self.json {
            let mut object = event::base_json("back", wall);
            object["away_ms"] = json!(millis(outage));
            return json::line(&object);
        }
        let text = format!(
            "the store is reachable again after {}; changes during the outage were missed",
            text::duration(outage)
        );
        text_line(wall, GOOD, "back", &text)
    }

    fn unreachable(&self, error: &Error) -> std::io::Result<()> {
        let wall = clock::wall();
        if self.json {
            let mut object = event::base_json("unreachable", wall);
            object["error"] = json!(error.to_string());
            return print(&json::line(&object));
        }
        print(&text_line(wall, BAD, "unreachable", &escaped(&error.to_string())))
    }
}

fn text_line(wall: Duration, style: Style, word: &str, text: &str) -> String {
    format!("{}  {}  {text}\n", styled(DIM, event::timestamp(wall)), styled(style, format_args!("{word:11}")))
}
