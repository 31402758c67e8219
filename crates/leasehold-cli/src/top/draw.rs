//! Draws the screen as a pure function of the state and the time.

use std::fmt::Write as _;
use std::time::Duration;

use leasehold::clock::Now;
use ratatui::Frame;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Span;

use super::one;
use super::state::Top;
use crate::looks::TrackedLock;
use crate::view;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Palette {
    Coloured,
    Plain,
}

impl Palette {
    pub(super) fn colour(self, colour: Color) -> Style {
        match self {
            Self::Coloured => Style::new().fg(colour),
            Self::Plain => Style::new(),
        }
    }
}

pub(super) const STRONG: Style = Style::new().add_modifier(Modifier::BOLD);
pub(super) const FAINT: Style = Style::new().add_modifier(Modifier::DIM);
const SELECTED: Style = Style::new().add_modifier(Modifier::REVERSED);

/// The regions of the screen. Those that do not fit are empty. The order of priority is rows, title, footer,
/// heading, counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) title: Rect,
    pub(super) counts: Rect,
    pub(super) heading: Rect,
    pub(super) rows: Rect,
    pub(super) footer: Rect,
}

impl Layout {
    pub(super) fn new(area: Rect) -> Self {
        let mut top = area.y;
        let mut line = |exists: bool| {
            let line = Rect { y: top, height: u16::from(exists), ..area };
            top += line.height;
            line
        };
        let title = line(area.height >= 2);
        let counts = line(area.height >= 7);
        let heading = line(area.height >= 5);
        let footer = u16::from(area.height >= 3);
        let bottom = area.bottom() - footer;
        Self {
            title,
            counts,
            heading,
            rows: Rect { y: top, height: bottom - top, ..area },
            footer: Rect { y: bottom, height: footer, ..area },
        }
    }

    /// The region between title and footer, for the detail view and the help.
    pub(super) fn body(&self) -> Rect {
        let top = self.counts.y.min(self.heading.y).min(self.rows.y);
        Rect { y: top, height: self.rows.bottom() - top, ..self.rows }
    }
}

/// Draws the screen as of `now`.
pub(super) fn draw(frame: &mut Frame<'_>, top: &Top, palette: Palette, now: Now) {
    let area = frame.area();
    if area.is_empty() {
        return;
    }
    let layout = Layout::new(area);
    let buffer = frame.buffer_mut();
    line(buffer, layout.title, &title(top, area.width, palette));
    line(buffer, layout.footer, &footer(top, palette));
    if top.is_help {
        let body = layout.body();
        for (text, row) in HELP.iter().zip(body.rows()) {
            line(buffer, row, &[Span::raw(*text)]);
        }
    } else if let Some(open) = &top.open {
        one::draw(buffer, layout.body(), top, open, palette, now);
    } else {
        line(buffer, layout.counts, &counts(top, palette));
        list(buffer, &layout, top, palette, now);
    }
}

/// Draws spans on one line, clipped to the area.
pub(super) fn line(buffer: &mut Buffer, area: Rect, spans: &[Span<'_>]) {
    if area.is_empty() {
        return;
    }
    let mut x = area.x;
    for span in spans {
        let room = area.right().saturating_sub(x);
        x = buffer.set_span(x, area.y, span, room).0;
    }
}

fn title(top: &Top, width: u16, palette: Palette) -> Vec<Span<'static>> {
    let mut held = format!("{} held", top.tracker.held().len());
    if top.knows_waiters {
        let _ = write!(held, ", {} waiting", top.waiters);
    }
    let mut spans = Vec::new();
    if width >= 60 {
        spans.extend([Span::styled("leasehold top", STRONG), Span::raw("  ")]);
    }
    spans.push(Span::styled(held, STRONG));
    if top.is_paused() {
        spans.push(Span::styled("  paused", palette.colour(Color::Yellow).add_modifier(Modifier::BOLD)));
    }
    spans.push(Span::styled(format!("  {}", top.store), FAINT));
    spans
}

fn counts(top: &Top, palette: Palette) -> Vec<Span<'static>> {
    let counts = top.counts;
    let expired = if counts.expired > 0 { palette.colour(Color::Red) } else { Style::new() };
    let order = if top.is_reversed { ", reversed" } else { "" };
    let mut spans = vec![
        Span::raw(format!(
            "{:.1} hand-offs/s  {} passed on  {} ended  ",
            top.rate(),
            counts.hand_offs,
            counts.ended
        )),
        Span::styled(format!("{} expired", counts.expired), expired),
        Span::styled(format!("  by {}{order}", top.sort.word()), FAINT),
    ];
    if !top.filter.is_empty() && !top.is_filtering {
        spans.push(Span::styled(
            format!("  filter {}", view::escaped(&top.filter)),
            palette.colour(Color::Yellow),
        ));
    }
    spans
}

fn footer(top: &Top, palette: Palette) -> Vec<Span<'static>> {
    if top.is_filtering {
        let input = format!("/{}", view::escaped(&top.filter));
        return vec![
            Span::raw(input),
            Span::styled(" ", SELECTED),
            Span::styled("  Enter to apply, Esc to clear", FAINT),
        ];
    }
    if let Some(error) = &top.error {
        return vec![Span::styled(error.clone(), palette.colour(Color::Red).add_modifier(Modifier::BOLD))];
    }
    let keys = if top.is_help {
        "any key goes back"
    } else if top.open.is_some() {
        "Esc back  j k scroll  p pause  q quit  ? help"
    } else {
        "q quit  Enter open  / filter  s sort  r reverse  p pause  ? help"
    };
    vec![Span::styled(keys, FAINT)]
}

const HELP: [&str; 16] = [
    "up down j k    one row        PgUp PgDn   one page",
    "Home End g G   first, last    Enter       opens the lock, Esc goes back",
    "n  sorts by name              t  by time left, shortest first",
    "h  by time held               w  by waiters, most first",
    "s  cycles the sort order      r  reverses it",
    "/  filters by name, holder or label; Esc clears the filter",
    "p  pauses and resumes         ^Z suspends top until fg",
    "q  quits                      ^C quits with exit code 130",
    "",
    "LEFT       time until the lease expires, unless it is renewed",
    "the bar    the same, relative to the longest lease seen for this holder",
    "passed on  the lock had a new holder at the next poll",
    "ended      the lock was free at the next poll, for any reason",
    "expired    the lease was seen running out",
    "",
    "Locks held only between two polls are missed. A poll costs as much as `ls`.",
];

/// A column of the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Column {
    Name,
    Holder,
    HeldFor,
    Left,
    Bar,
    Waiters,
    Token,
    Label,
}

impl Column {
    fn heading(self) -> &'static str {
        match self {
            Self::Name => "NAME",
            Self::Holder => "HOLDER",
            Self::HeldFor => "   HELD",
            Self::Left => "   LEFT",
            Self::Bar => "",
            Self::Waiters => "WAIT",
            Self::Token => "TOKEN",
            Self::Label => "LABEL",
        }
    }

    fn width(self) -> Result<u16, u16> {
        match self {
            Self::Name => Err(3),
            Self::Holder | Self::Label => Err(2),
            Self::HeldFor | Self::Left => Ok(7),
            Self::Bar => Ok(10),
            Self::Waiters => Ok(4),
            Self::Token => Ok(16),
        }
    }
}

/// The columns that fit, each with its offset and width.
fn columns(width: u16) -> Vec<(Column, u16, u16)> {
    use Column::{Bar, HeldFor, Holder, Label, Left, Name, Token, Waiters};
    const GAP: u16 = 2;
    // Each column with the minimum screen width at which it appears.
    let all = [
        (Name, 0),
        (Holder, 34),
        (HeldFor, 62),
        (Left, 16),
        (Bar, 76),
        (Waiters, 50),
        (Token, 110),
        (Label, 130),
    ];
    let here: Vec<Column> =
        all.iter().filter(|(_, from)| width >= *from).map(|(column, _)| *column).collect();
    let gaps = GAP * u16::try_from(here.len() - 1).unwrap_or(0);
    let fixed = here.iter().filter_map(|column| column.width().ok()).sum::<u16>();
    let weights = here.iter().filter_map(|column| column.width().err()).sum::<u16>();
    let rest = width.saturating_sub(gaps + fixed);
    let mut at = 0;
    here.into_iter()
        .map(|column| {
            let wide = column.width().unwrap_or_else(|weight| rest * weight / weights.max(1));
            let position = (column, at, wide);
            at += wide + GAP;
            position
        })
        .collect()
}

fn list(buffer: &mut Buffer, layout: &Layout, top: &Top, palette: Palette, now: Now) {
    let columns = columns(layout.rows.width);
    for &(column, x, wide) in &columns {
        let area = Rect { x: layout.heading.x + x, width: wide, ..layout.heading };
        line(buffer, area, &[Span::styled(column.heading(), STRONG)]);
    }
    if top.rows.is_empty() {
        let why =
            if top.filter.is_empty() { "no Leasehold locks found" } else { "nothing matches the filter" };
        line(buffer, Rect { height: layout.rows.height.min(1), ..layout.rows }, &[Span::styled(why, FAINT)]);
    }
    let shown = top.rows.iter().enumerate().skip(top.offset);
    for ((at, name), area) in shown.zip(layout.rows.rows()) {
        let Some(seen) = top.tracker.get(name) else { continue };
        for &(column, x, wide) in &columns {
            let area = Rect { x: area.x + x, width: wide, ..area };
            let (text, style) = cell(column, seen, wide, top, palette, now);
            line(buffer, area, &[Span::styled(text, style)]);
        }
        if at == top.selected {
            buffer.set_style(area, SELECTED);
        }
    }
}

fn cell(
    column: Column,
    seen: &TrackedLock,
    wide: u16,
    top: &Top,
    palette: Palette,
    now: Now,
) -> (String, Style) {
    let none = || "-".to_owned();
    let holder = &seen.holder;
    let left = seen.left(now.boot);
    let text = match column {
        Column::Name => return (cut(&seen.name.to_string(), wide), Style::new()),
        Column::Holder => return (cut(&view::holder_name(holder), wide), palette.colour(Color::Yellow)),
        Column::HeldFor => {
            format!("{:>7}", age(holder.since_unix_micros, now).map_or_else(none, short_duration))
        }
        Column::Left => format!("{:>7}", left.map_or_else(none, short_duration)),
        Column::Bar => {
            return (bar(left, seen.longest, wide), palette.colour(lease_colour(left, seen.longest)));
        }
        Column::Waiters => {
            format!("{:>4}", if top.knows_waiters { seen.waiters.to_string() } else { none() })
        }
        Column::Token => holder.token.map_or_else(none, |token| token.to_string()),
        Column::Label => {
            let label = holder.record.as_ref().and_then(|record| record.label.as_deref());
            cut(&label.map_or_else(none, view::escaped), wide)
        }
    };
    (text, Style::new())
}

pub(super) fn age(unix_micros: Option<u64>, now: Now) -> Option<Duration> {
    now.wall.checked_sub(Duration::from_micros(unix_micros?))
}

/// Truncates text with an ellipsis.
pub(super) fn cut(text: &str, wide: u16) -> String {
    let wide = usize::from(wide);
    if Span::raw(text).width() <= wide {
        return text.to_owned();
    }
    let mut cut = String::new();
    for c in text.chars() {
        cut.push(c);
        if Span::raw(cut.as_str()).width() >= wide {
            cut.pop();
            break;
        }
    }
    if wide > 0 { cut + "…" } else { String::new() }
}

/// Formats a duration in at most seven characters.
pub(super) fn short_duration(span: Duration) -> String {
    let seconds = span.as_secs();
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    match seconds {
        0..10 => format!("{}.{}s", seconds, span.subsec_millis() / 100),
        10..60 => format!("{seconds}s"),
        60..3600 => format!("{minutes}m{:02}s", seconds % 60),
        3600..86_400 => format!("{hours}h{:02}m", minutes % 60),
        _ if days < 1000 => format!("{days}d{:02}h", hours % 24),
        _ => format!("{}y", days / 365),
    }
}

/// A bar for `left` as a fraction of `longest`, in eighths of a character.
pub(super) fn bar(left: Option<Duration>, longest: Duration, wide: u16) -> String {
    const EIGHTHS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];
    let all = u128::from(wide) * 8;
    let eighths =
        left.map_or(0, |left| (left.as_micros() * all).checked_div(longest.as_micros()).unwrap_or(0));
    let eighths = usize::try_from(eighths.min(all)).unwrap_or(0);
    "█".repeat(eighths / 8) + EIGHTHS[eighths % 8]
}

/// Green for a healthy lease, yellow if renewals are late, red if it is about to expire.
pub(super) fn lease_colour(left: Option<Duration>, longest: Duration) -> Color {
    match left {
        Some(left) if left >= longest * 6 / 10 => Color::Green,
        Some(left) if left >= longest * 3 / 10 => Color::Yellow,
        Some(_) => Color::Red,
        None => Color::Reset,
    }
}
