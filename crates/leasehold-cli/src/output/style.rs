//! Colours and tables.

use std::fmt::Write as _;

use anstyle::{AnsiColor, Style};

pub(crate) const HEADING: Style = Style::new().bold();

/// Healthy or free.
pub(crate) const GOOD: Style = AnsiColor::Green.on_default();

/// Needs attention, or held.
pub(crate) const WARN: Style = AnsiColor::Yellow.on_default();
pub(crate) const BAD: Style = AnsiColor::Red.on_default().bold();
pub(crate) const DIM: Style = Style::new().dimmed();

/// Wraps `text` in ANSI codes, which `print` strips unless colour is enabled.
pub(crate) fn styled(style: Style, text: impl std::fmt::Display) -> String {
    format!("{style}{text}{style:#}")
}

/// Aligns columns by their visible width.
pub(crate) fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let widths: Vec<usize> = headings
        .iter()
        .enumerate()
        .map(|(at, heading)| {
            rows.iter().map(|row| width(&row[at])).chain([width(heading)]).max().unwrap_or(0)
        })
        .collect();
    let mut text = String::new();
    let mut line = |cells: &mut dyn Iterator<Item = String>| {
        let padded = cells.zip(&widths).map(|(cell, &wide)| {
            let padding = wide - width(&cell);
            format!("{cell}{:padding$}", "")
        });
        let joined = padded.collect::<Vec<_>>().join("  ");
        let _ = writeln!(text, "{}", joined.trim_end());
    };
    line(&mut headings.iter().map(|heading| styled(HEADING, heading)));
    for row in rows {
        line(&mut row.iter().cloned());
    }
    text
}

/// The width in terminal cells, ignoring ANSI codes.
pub(crate) fn width(text: &str) -> usize {
    ratatui_core::text::Span::raw(anstream::adapter::strip_str(text).to_string()).width()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coloured_columns_are_aligned() {
        let rows = vec![vec![styled(BAD, "é"), "1".into()], vec!["long".into(), styled(GOOD, "2")]];
        let text = anstream::adapter::strip_str(&table(&["A", "B"], &rows)).to_string();
        assert_eq!(text, "A     B\né     1\nlong  2\n");
    }
}
