//! `leasehold watch`: polls the locks and prints a line for each change.

use std::io::Write as _;
use std::time::Duration;

use anstyle::Style;
use leasehold::clock::{self, Instant};
use leasehold::{Error, Locks, Query};
use serde_json::json;

use crate::args::WatchArgs;
use crate::exit::Stopped;
use crate::looks::{Event, EventKind, Snapshot, Tracker};
use crate::pattern::Pattern;
use crate::plan::human;
use crate::telling;
use crate::view::{self, BAD, DIM, GOOD, WARN, styled};

const PAGE_SIZE: usize = 500;

pub(crate) async fn run(store: &str, args: &WatchArgs) -> Result<u8, Stopped> {
    let pattern = Pattern::new(&args.pattern);
    let deadline = args.span.map_or(Instant::FAR, |span| clock::now().plus(span));
    let Some(locks) = clock::timeout_at(deadline, leasehold::connect(store)).await.transpose()? else {
        return Ok(0);
    };
    let mut lines = Printer { json: args.json, knows_waiters: locks.guarantees().knows_waiters };
    let (mut tracker, mut outage, mut changes) = (Tracker::default(), None, 0);
    while let Some(result) = clock::timeout_at(deadline, take_snapshot(&locks, &pattern)).await {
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
                lines.write(back, &events)?;
            }
            // Tolerate outages after the first successful poll.
            Err(error) if error.is_transient() && tracker.has_snapshot() => {
                if outage.is_none() {
                    outage = Some(clock::now());
                    lines.unreachable(&error)?;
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

/// Lists the matching held locks, page by page.
pub(crate) async fn take_snapshot(locks: &Locks, pattern: &Pattern) -> leasehold::Result<Snapshot> {
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        let query = Query::Prefix { prefix: pattern.prefix().to_vec(), after, limit: PAGE_SIZE };
        let at = clock::now();
        let page = locks.inspect(&query).await?;
        found.extend(
            page.items.into_iter().filter(|view| pattern.is_match(&view.name)).map(|view| (at, view)),
        );
        after = page.next;
        if after.is_none() {
            return Ok(Snapshot { ended: clock::now(), wall: clock::wall(), found });
        }
    }
}

struct Printer {
    json: bool,
    knows_waiters: bool,
}

impl Printer {
    /// Prints the events of one poll in a single write. `back` is the length of the outage that just ended,
    /// if any.
    fn write(&mut self, back: Option<Duration>, events: &[Event]) -> std::io::Result<()> {
        let back = back.map(|outage| self.back(outage)).unwrap_or_default();
        let lines = events.iter().map(|event| self.line(event));
        put(&lines.fold(back, |text, line| text + &line))
    }

    fn line(&self, event: &Event) -> String {
        if self.json {
            return view::json_line(&telling::json(event, self.knows_waiters));
        }
        let style = match event.kind {
            EventKind::Acquired => GOOD,
            EventKind::PassedOn => WARN,
            EventKind::TakenOver | EventKind::Expired => BAD,
            EventKind::Held | EventKind::Ended | EventKind::Waiters => Style::new(),
        };
        text_line(
            event.wall,
            style,
            telling::word(event.kind),
            &format!("{}  {}", event.name, telling::details(event)),
        )
    }

    fn back(&self, outage: Duration) -> String {
        let wall = clock::wall();
        if self.json {
            let mut object = telling::base_json("back", wall);
            object["away_ms"] = json!(u64::try_from(outage.as_millis()).unwrap_or(u64::MAX));
            return view::json_line(&object);
        }
        let text = format!(
            "the store is reachable again after {}; changes during the outage were missed",
            human(outage)
        );
        text_line(wall, GOOD, "back", &text)
    }

    fn unreachable(&self, error: &Error) -> std::io::Result<()> {
        let wall = clock::wall();
        if self.json {
            let mut object = telling::base_json("unreachable", wall);
            object["error"] = json!(error.to_string());
            return put(&view::json_line(&object));
        }
        put(&text_line(wall, BAD, "unreachable", &view::escaped(&error.to_string())))
    }
}

fn text_line(wall: Duration, style: Style, word: &str, text: &str) -> String {
    format!(
        "{}  {}  {text}\n",
        styled(DIM, telling::timestamp(wall)),
        styled(style, format_args!("{word:11}"))
    )
}

/// Writes at once: whoever reads a pipe wants to know now.
fn put(text: &str) -> std::io::Result<()> {
    let mut out = anstream::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()
}
