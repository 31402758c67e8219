//! `leasehold watch`: polls the locks and prints a line for each change.

use std::io::Write as _;
use std::time::Duration;

use anstyle::Style;
use leasehold::clock::{self, Instant};
use leasehold::{Error, Locks, Query};
use serde_json::json;

use crate::args::WatchArgs;
use crate::exit::Stopped;
use crate::looks::{Event, Kind, Look, Looks};
use crate::pattern::Pattern;
use crate::plan::human;
use crate::telling;
use crate::view::{self, BAD, DIM, GOOD, WARN, styled};

const PAGE: usize = 500;

pub(crate) async fn run(store: &str, args: &WatchArgs) -> Result<u8, Stopped> {
    let pattern = Pattern::new(&args.pattern);
    let deadline = args.span.map_or(Instant::FAR, |span| clock::now().plus(span));
    let Some(locks) = clock::timeout_at(deadline, leasehold::connect(store)).await.transpose()? else {
        return Ok(0);
    };
    let mut lines = Lines { json: args.json, knows_waiters: locks.guarantees().knows_waiters };
    let (mut looks, mut away, mut changes) = (Looks::default(), None, 0);
    while let Some(looked) = clock::timeout_at(deadline, look(&locks, &pattern)).await {
        match looked {
            Ok(look) => {
                let back = away.take().map(|since| clock::now().since(since));
                let is_first = !looks.has_looked();
                let mut events = looks.take(look);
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
            Err(error) if error.is_transient() && looks.has_looked() => {
                if away.is_none() {
                    away = Some(clock::now());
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
pub(crate) async fn look(locks: &Locks, pattern: &Pattern) -> leasehold::Result<Look> {
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        let query = Query::Prefix { prefix: pattern.prefix().to_vec(), after, limit: PAGE };
        let at = clock::now();
        let page = locks.inspect(&query).await?;
        found.extend(
            page.items.into_iter().filter(|view| pattern.is_match(&view.name)).map(|view| (at, view)),
        );
        after = page.next;
        if after.is_none() {
            return Ok(Look { ended: clock::now(), wall: clock::wall(), found });
        }
    }
}

struct Lines {
    json: bool,
    knows_waiters: bool,
}

impl Lines {
    /// Prints the events of one poll in a single write. `back` is the length of the outage that just ended,
    /// if any.
    fn write(&mut self, back: Option<Duration>, events: &[Event]) -> std::io::Result<()> {
        let back = back.map(|away| self.back(away)).unwrap_or_default();
        let lines = events.iter().map(|event| self.line(event));
        put(&lines.fold(back, |text, line| text + &line))
    }

    fn line(&self, event: &Event) -> String {
        if self.json {
            return view::json_line(&telling::json(event, self.knows_waiters));
        }
        let style = match event.kind {
            Kind::Acquired => GOOD,
            Kind::PassedOn => WARN,
            Kind::TakenOver | Kind::Expired => BAD,
            Kind::Held | Kind::Ended | Kind::Waiters => Style::new(),
        };
        told(
            event.wall,
            style,
            telling::word(event.kind),
            &format!("{}  {}", event.name, telling::rest(event)),
        )
    }

    fn back(&self, away: Duration) -> String {
        let wall = clock::wall();
        if self.json {
            let mut object = telling::bare_json("back", wall);
            object["away_ms"] = json!(u64::try_from(away.as_millis()).unwrap_or(u64::MAX));
            return view::json_line(&object);
        }
        let text =
            format!("the store is reachable again after {}; changes during the outage were missed", human(away));
        told(wall, GOOD, "back", &text)
    }

    fn unreachable(&self, error: &Error) -> std::io::Result<()> {
        let wall = clock::wall();
        if self.json {
            let mut object = telling::bare_json("unreachable", wall);
            object["error"] = json!(error.to_string());
            return put(&view::json_line(&object));
        }
        put(&told(wall, BAD, "unreachable", &view::escaped(&error.to_string())))
    }
}

fn told(wall: Duration, style: Style, word: &str, text: &str) -> String {
    format!("{}  {}  {text}\n", styled(DIM, telling::stamp(wall)), styled(style, format_args!("{word:11}")))
}

/// Writes at once: whoever reads a pipe wants to know now.
fn put(text: &str) -> std::io::Result<()> {
    let mut out = anstream::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()
}
