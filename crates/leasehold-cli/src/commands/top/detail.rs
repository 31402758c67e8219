//! The detail view: one lock's holders, queue and history.

use std::fmt::Write as _;

use leasehold::admin::{LockView, Record, Waiter};
use leasehold::clock::Now;
use ratatui_core::buffer::Buffer;
use ratatui_core::layout::Rect;
use ratatui_core::style::{Color, Style};
use ratatui_core::text::Span;

use super::state::{Detail, Top};
use super::widgets::{FAINT, Palette, STRONG, age, bar, lease_colour, line, short_duration};
use crate::inspect::tracker::{Event, TrackedHolder, TrackedLock};
use crate::lock::process_info::{ProcessInfo, user_metadata};
use crate::output::text::{self, escaped};
use crate::output::{event, group};

/// One line of the view.
type Spans = Vec<Span<'static>>;

const MAX_BAR_WIDTH: u16 = 40;
const MEMBER_BAR_WIDTH: u16 = 6;

pub(super) fn render(buffer: &mut Buffer, area: Rect, top: &Top, open: &Detail, palette: Palette, now: Now) {
    let view = &open.view;
    let holder = holder_lines(top, view, area.width, palette, now);
    let heading = |text: &'static str, exists: bool| {
        let lines: Vec<Spans> = vec![Vec::new(), vec![Span::styled(text, STRONG)]];
        lines.into_iter().filter(move |_| exists)
    };
    let group = top.tracker.get(&view.name).filter(|_| group::holds(view));
    let members = group.iter().flat_map(|seen| &seen.members).map(|seen| member_line(seen, palette, now));
    let has_modes = group::has_modes(view);
    let waiting = view
        .queue
        .iter()
        .zip(1_u32..)
        .map(|(waiter, position)| waiter_line(waiter, position, has_modes, now));
    // The queue is also empty until it has been read.
    let unlisted = text::unlisted_waiters(view).filter(|_| !view.queue.is_empty());
    let history = top.history_of(&view.name).map(event_line);
    let lines = holder
        .into_iter()
        .chain(heading("  #  WAITING  WHO", !view.queue.is_empty()))
        .chain(waiting)
        .chain(unlisted.map(|more| vec![Span::raw(format!("     {more}"))]))
        .chain(heading("   HELD     LEFT          HOLDER", group.is_some()))
        .chain(members)
        .chain(heading("HISTORY", true))
        .chain(history);
    for (spans, row) in lines.skip(open.scroll).zip(area.rows()) {
        line(buffer, row, &spans);
    }
}

fn holder_lines(top: &Top, view: &LockView, width: u16, palette: Palette, now: Now) -> Vec<Spans> {
    let fact = |key: &'static str, value: String, style: Style| {
        vec![Span::styled(format!("{key:<10}  "), STRONG), Span::styled(value, style)]
    };
    let plain = |key, value| fact(key, value, Style::new());
    let mut lines = vec![plain("name", view.name.to_string())];
    if group::holds(view) {
        lines.push(fact("holders", group::summary(view.holders()), palette.colour(Color::Yellow)));
    } else if let Some(holder) = &view.holder {
        let record = holder.record.clone().unwrap_or_default();
        lines.push(fact("holder", text::holder_name(holder), palette.colour(Color::Yellow)));
        if record.owner.is_some() {
            lines.push(plain("process", text::holding_process(&record)));
        }
        let ProcessInfo { user, command, .. } = ProcessInfo::of(&record);
        lines.extend(user.map(|user| plain("user", escaped(&user))));
        lines.extend(command.map(|command| plain("command", escaped(&command))));
        lines.extend(record.label.as_ref().map(|label| plain("label", escaped(label))));
        lines.extend(holder.token.map(|token| plain("token", token.to_string())));
        lines.extend(age(holder.since_unix_micros, now).map(|span| plain("held for", short_duration(span))));
        let seen = top.tracker.get(&view.name).map(TrackedLock::next_to_expire);
        let left = seen.and_then(|seen| seen.left(now.boot));
        let endless = if top.knows_waiters { "no expiry" } else { "unknown" };
        let mut spans = plain(
            "left",
            left.map_or_else(|| endless.into(), |left| format!("{:<7}  ", short_duration(left))),
        );
        if let Some((seen, left)) = seen.zip(left) {
            let wide = width.saturating_sub(22).min(MAX_BAR_WIDTH);
            spans.push(Span::styled(
                bar(Some(left), seen.longest, wide),
                palette.colour(lease_colour(Some(left), seen.longest)),
            ));
        }
        lines.push(spans);
        lines.extend(holder.id.map(|id| plain("claim", id.to_string())));
        for (key, value) in user_metadata(&record) {
            lines.push(plain("meta", format!("{}={}", escaped(key), escaped(value))));
        }
    } else {
        lines.push(fact("state", "free".into(), palette.colour(Color::Green)));
        lines.extend(view.last_token.map(|token| plain("last token", token.to_string())));
    }
    lines.push(plain("waiting", if top.knows_waiters { view.waiters.to_string() } else { "unknown".into() }));
    lines
}

fn member_line(seen: &TrackedHolder, palette: Palette, now: Now) -> Spans {
    let (holder, left) = (&seen.holder, seen.left(now.boot));
    let [held, expires] = [age(holder.since_unix_micros, now), left]
        .map(|span| span.map_or_else(|| "-".to_owned(), short_duration));
    let bar = format!("{:1$}", bar(left, seen.longest, MEMBER_BAR_WIDTH), usize::from(MEMBER_BAR_WIDTH));
    let who = with_details(text::holder_name(holder), holder.record.as_ref(), text::holding_process);
    let token = holder.token.map_or_else(String::new, |token| format!(", token {token}"));
    vec![
        Span::raw(format!("{held:>7}  {expires:>7}  ")),
        Span::styled(bar, palette.colour(lease_colour(left, seen.longest))),
        Span::raw(format!("  {who}, {}{token}", holder.mode)),
    ]
}

fn waiter_line(waiter: &Waiter, position: u32, shows_mode: bool, now: Now) -> Spans {
    let since = age(waiter.since_unix_micros, now).map_or_else(|| "-".to_owned(), short_duration);
    let who = with_details(text::waiter(waiter), waiter.record.as_ref(), text::process);
    let mode = if shows_mode { format!(", {}", waiter.mode) } else { String::new() };
    vec![Span::raw(format!("{position:>3}  {since:>7}  {who}{mode}"))]
}

/// Appends an owner's process, the program and the label.
fn with_details(mut text: String, record: Option<&Record>, process: fn(&Record) -> String) -> String {
    if let Some(record) = record {
        if record.owner.is_some() {
            let _ = write!(text, " ({})", process(record));
        }
        text.extend(text::program(record).map(|program| format!(" {program}")));
        if let Some(label) = &record.label {
            let _ = write!(text, " \"{}\"", escaped(label));
        }
    }
    text
}

fn event_line(event: &Event) -> Spans {
    // Omit the date to save space.
    let timestamp = event::timestamp(event.wall);
    let time = timestamp.split_once('T').map_or(timestamp.as_str(), |(_, time)| time);
    let when = Span::styled(format!("{time}  "), FAINT);
    vec![when, Span::raw(format!("{:11}  {}", event::word(event.kind), event::details(event)))]
}
