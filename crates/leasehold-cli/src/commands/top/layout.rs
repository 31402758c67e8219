//! Divides the screen into regions.

use ratatui_core::layout::Rect;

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
