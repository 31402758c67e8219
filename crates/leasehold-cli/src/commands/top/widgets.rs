//! Styles and drawing helpers shared by the list and the detail view.

use std::time::Duration;

use leasehold::clock::Now;
use ratatui_core::buffer::Buffer;
use ratatui_core::layout::Rect;
use ratatui_core::style::{Color, Modifier, Style};
use ratatui_core::text::Span;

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
