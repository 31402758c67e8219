//! Draws the screen as a pure function of the state and the time.

use std::fmt::Write as _;

use leasehold::clock::Now;
use ratatui_core::buffer::Buffer;
use ratatui_core::layout::Rect;
use ratatui_core::style::{Color, Modifier, Style};
use ratatui_core::terminal::Frame;
use ratatui_core::text::Span;

use super::detail;
use super::layout::Layout;
use super::state::Top;
use super::widgets::{FAINT, Palette, STRONG, age, bar, cut, lease_colour, line, short_duration};
use crate::inspect::tracker::TrackedLock;
use crate::output::group;
use crate::output::text::{self, escaped};

const SELECTED: Style = Style::new().add_modifier(Modifier::REVERSED);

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
        detail::render(buffer, layout.body(), top, open, palette, now);
    } else {
        line(buffer, layout.counts, &counts(top, palette));
        list(buffer, &layout, top, palette, now);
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
        spans.push(Span::styled(format!("  filter {}", escaped(&top.filter)), palette.colour(Color::Yellow)));
    }
    spans
}

fn footer(top: &Top, palette: Palette) -> Vec<Span<'static>> {
    if top.is_filtering {
        let input = format!("/{}", escaped(&top.filter));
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
        for (text, area) in [why].into_iter().chain(top.omitted).zip(layout.rows.rows()) {
            line(buffer, area, &[Span::styled(text, FAINT)]);
        }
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
    let (holder, lease) = (seen.oldest(), seen.next_to_expire());
    let left = lease.left(now.boot);
    let text = match column {
        Column::Name => return (cut(&seen.name.to_string(), wide), Style::new()),
        Column::Holder if !holder.mode.is_exclusive() => {
            return (cut(&group::summary(seen.holders()), wide), palette.colour(Color::Yellow));
        }
        Column::Token | Column::Label if seen.members.len() > 1 => none(),
        Column::Holder => {
            return (cut(&text::holder_with_program(holder), wide), palette.colour(Color::Yellow));
        }
        Column::HeldFor => {
            format!("{:>7}", age(holder.since_unix_micros, now).map_or_else(none, short_duration))
        }
        Column::Left => format!("{:>7}", left.map_or_else(none, short_duration)),
        Column::Bar => {
            return (bar(left, lease.longest, wide), palette.colour(lease_colour(left, lease.longest)));
        }
        Column::Waiters => {
            format!("{:>4}", if top.knows_waiters { seen.waiters.to_string() } else { none() })
        }
        Column::Token => holder.token.map_or_else(none, |token| token.to_string()),
        Column::Label => {
            let label = holder.record.as_ref().and_then(|record| record.label.as_deref());
            cut(&label.map_or_else(none, escaped), wide)
        }
    };
    (text, Style::new())
}
