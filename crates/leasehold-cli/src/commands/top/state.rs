//! The state of `top` and its key bindings. Does no I/O.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use leasehold::admin::LockView;
use leasehold::clock::{Instant, Now};
use leasehold::store::Name;
use ratatui_core::layout::Rect;
use ratatui_crossterm::crossterm::event::{
    Event as InputEvent, KeyCode, KeyEvent, KeyEventKind, KeyModifiers,
};

use super::layout::Layout;
use crate::exit;
use crate::inspect::tracker::{Event, EventKind, Snapshot, TrackedLock, Tracker};
use crate::output::text::{self, escaped};

const MAX_HISTORY: usize = 10_000;
/// The window for the hand-off rate.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// A side effect requested by a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Nothing,
    Poll,
    /// ^Z
    Suspend,
    Quit(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sort {
    Name,
    /// Shortest first.
    Left,
    /// Longest first.
    HeldFor,
    /// Most first.
    Waiters,
}

impl Sort {
    const ALL: [Self; 4] = [Self::Name, Self::Left, Self::HeldFor, Self::Waiters];

    fn next(self) -> Self {
        let at = Self::ALL.iter().position(|&sort| sort == self).unwrap_or(0);
        Self::ALL[(at + 1) % Self::ALL.len()]
    }

    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Left => "time left",
            Self::HeldFor => "time held",
            Self::Waiters => "waiters",
        }
    }
}

/// The lock in the detail view.
#[derive(Debug)]
pub(super) struct Detail {
    /// Its last known state. The queue is empty until the next poll.
    pub(super) view: LockView,
    /// The number of lines scrolled off the top.
    pub(super) scroll: usize,
}

/// Totals since start-up.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) hand_offs: u64,
    /// Locks that became free for any reason, including expiry.
    pub(super) ended: u64,
    /// Leases that expired, whether or not the lock has a new holder.
    pub(super) expired: u64,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent toggles")]
pub(super) struct Top {
    /// The store's location, safe to print.
    pub(super) store: String,
    pub(super) interval: Duration,
    pub(super) knows_waiters: bool,
    /// What the store does not list.
    pub(super) omitted: Option<&'static str>,
    pub(super) tracker: Tracker,
    /// The locks that match the filter, in display order.
    pub(super) rows: Vec<Name>,
    pub(super) waiters: u64,
    /// The highlighted row.
    pub(super) selected: usize,
    /// The first visible row.
    pub(super) offset: usize,
    /// The number of visible rows.
    page: usize,
    pub(super) sort: Sort,
    pub(super) is_reversed: bool,
    pub(super) filter: String,
    /// Whether the filter is being typed.
    pub(super) is_filtering: bool,
    pub(super) open: Option<Detail>,
    pub(super) is_help: bool,
    paused: Option<Now>,
    /// The error of the last poll, safe to print.
    pub(super) error: Option<String>,
    pub(super) counts: Counts,
    recent: VecDeque<(Instant, u64)>,
    began: Option<Instant>,
    history: VecDeque<Event>,
}

impl Top {
    pub(super) fn new(store: &str, interval: Duration, knows_waiters: bool) -> Self {
        Self {
            store: escaped(store),
            interval,
            knows_waiters,
            omitted: None,
            tracker: Tracker::default(),
            rows: Vec::new(),
            waiters: 0,
            selected: 0,
            offset: 0,
            page: 1,
            sort: Sort::Name,
            is_reversed: false,
            filter: String::new(),
            is_filtering: false,
            open: None,
            is_help: false,
            paused: None,
            error: None,
            counts: Counts::default(),
            recent: VecDeque::new(),
            began: None,
            history: VecDeque::new(),
        }
    }

    /// Applies the result of a poll, unless the display is paused.
    pub(super) fn handle_poll(
        &mut self,
        result: leasehold::Result<(Snapshot, Option<LockView>)>,
        now: Instant,
    ) {
        match result {
            _ if self.is_paused() => {}
            Ok((snapshot, opened)) => self.update(snapshot, opened, now),
            Err(error) => self.error = Some(escaped(&error.to_string())),
        }
    }

    pub(super) fn update(&mut self, snapshot: Snapshot, opened: Option<LockView>, now: Instant) {
        self.error = None;
        self.began.get_or_insert(now);
        let mut hand_offs = 0;
        for event in self.tracker.update(snapshot) {
            let counts = &mut self.counts;
            match event.kind {
                EventKind::Held
                | EventKind::Acquired
                | EventKind::Joined
                | EventKind::Left
                | EventKind::Waiters => {}
                EventKind::Lapsed => counts.expired += 1,
                EventKind::PassedOn => hand_offs += 1,
                EventKind::TakenOver => (hand_offs, counts.expired) = (hand_offs + 1, counts.expired + 1),
                EventKind::Ended => counts.ended += 1,
                EventKind::Expired => (counts.ended, counts.expired) = (counts.ended + 1, counts.expired + 1),
            }
            self.history.push_back(event);
        }
        self.history.drain(..self.history.len().saturating_sub(MAX_HISTORY));
        self.counts.hand_offs += hand_offs;
        self.recent.push_back((now, hand_offs));
        while self.recent.front().is_some_and(|&(at, _)| now.since(at) > RATE_WINDOW) {
            self.recent.pop_front();
        }
        self.waiters = self.tracker.held().map(|seen| seen.waiters).sum();
        if let (Some(open), Some(view)) = (&mut self.open, opened)
            && open.view.name == view.name
        {
            open.view = view;
        }
        self.arrange();
    }

    /// Recent hand-offs per second.
    pub(super) fn rate(&self) -> f64 {
        let Some((began, &(last, _))) = self.began.zip(self.recent.back()) else { return 0.0 };
        let seconds = last.since(began).min(RATE_WINDOW).max(self.interval).as_secs_f64();
        // The counts within the window are small enough to be exact as floats.
        let seen =
            self.recent.iter().map(|&(_, count)| u32::try_from(count).unwrap_or(u32::MAX)).map(f64::from);
        seen.sum::<f64>() / seconds
    }

    /// A lock's events, newest first.
    pub(super) fn history_of(&self, name: &Name) -> impl Iterator<Item = &Event> {
        self.history.iter().rev().filter(move |event| event.name == *name)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// The time to display, which is frozen while paused.
    pub(super) fn shown_at(&self, now: Now) -> Now {
        self.paused.unwrap_or(now)
    }

    pub(super) fn open_name(&self) -> Option<&Name> {
        self.open.as_ref().map(|open| &open.view.name)
    }

    /// Filters and sorts the rows. The selection follows its lock, or keeps its position if the lock is gone.
    fn arrange(&mut self) {
        let chosen = self.rows.get(self.selected).cloned();
        let mut seen: Vec<&TrackedLock> =
            self.tracker.held().filter(|seen| matches_filter(seen, &self.filter)).collect();
        // The sorts are stable, so ties stay in name order.
        match self.sort {
            Sort::Name => {}
            Sort::Left => seen.sort_by_cached_key(|seen| seen.next_to_expire().expiry()),
            Sort::HeldFor => seen.sort_by_key(|seen| seen.oldest().since_unix_micros.unwrap_or(u64::MAX)),
            Sort::Waiters => seen.sort_by_key(|seen| Reverse(seen.waiters)),
        }
        if self.is_reversed {
            seen.reverse();
        }
        let rows: Vec<Name> = seen.into_iter().map(|seen| seen.name.clone()).collect();
        let position = chosen.and_then(|chosen| rows.iter().position(|name| *name == chosen));
        self.selected = position.unwrap_or(self.selected).min(rows.len().saturating_sub(1));
        self.rows = rows;
    }

    /// Scrolls so that the selection is visible and the screen is as full as possible.
    pub(super) fn fit(&mut self, area: Rect) {
        let layout = Layout::new(area);
        if let Some(open) = &mut self.open {
            self.page = usize::from(layout.body().height).max(1);
            let lines = detail_height(self.history.iter(), open);
            open.scroll = open.scroll.min(lines.saturating_sub(self.page));
            return;
        }
        self.page = usize::from(layout.rows.height).max(1);
        let last = self.rows.len().saturating_sub(self.page);
        self.offset =
            self.offset.min(self.selected).max((self.selected + 1).saturating_sub(self.page)).min(last);
    }

    pub(super) fn handle_input(&mut self, input: &InputEvent, now: Now) -> Action {
        match input {
            InputEvent::Key(key) if key.kind != KeyEventKind::Release => self.key(*key, now),
            _ => Action::Nothing,
        }
    }

    fn key(&mut self, mut key: KeyEvent, now: Now) -> Action {
        // Esc followed quickly by a key is reported as Alt with that key. Nothing is bound to Alt.
        if key.modifiers.contains(KeyModifiers::ALT) {
            self.key(KeyEvent::new(KeyCode::Esc, KeyModifiers::NONE), now);
            key.modifiers.remove(KeyModifiers::ALT);
        }
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c') => Action::Quit(exit::signalled(2)),
                KeyCode::Char('z') => Action::Suspend,
                _ => Action::Nothing,
            };
        }
        if self.is_filtering {
            self.filter_key(key.code);
            return Action::Nothing;
        }
        match key.code {
            KeyCode::Char('q') => return Action::Quit(0),
            KeyCode::Char('p' | ' ') => return self.pause(now),
            KeyCode::Char('?') => self.is_help = !self.is_help,
            // Any other key only closes the help.
            _ if self.is_help => self.is_help = false,
            KeyCode::Esc | KeyCode::Backspace | KeyCode::Left if self.open.is_some() => self.open = None,
            _ if self.open.is_some() => self.scroll(key.code),
            KeyCode::Esc => self.filter_by(String::new()),
            KeyCode::Enter | KeyCode::Right => return self.open(),
            code => self.list_key(code),
        }
        Action::Nothing
    }

    fn filter_key(&mut self, code: KeyCode) {
        match code {
            KeyCode::Enter => self.is_filtering = false,
            KeyCode::Esc => {
                self.is_filtering = false;
                self.filter_by(String::new());
            }
            KeyCode::Backspace => {
                let mut filter = self.filter.clone();
                filter.pop();
                self.filter_by(filter);
            }
            KeyCode::Char(c) => self.filter_by(format!("{}{c}", self.filter)),
            _ => {}
        }
    }

    fn list_key(&mut self, code: KeyCode) {
        match code {
            KeyCode::Char('/') => self.is_filtering = true,
            KeyCode::Char('n') => self.sort_by(Sort::Name),
            KeyCode::Char('t') => self.sort_by(Sort::Left),
            KeyCode::Char('h') => self.sort_by(Sort::HeldFor),
            KeyCode::Char('w') => self.sort_by(Sort::Waiters),
            KeyCode::Char('s') => self.sort_by(self.sort.next()),
            KeyCode::Char('r') => {
                self.is_reversed = !self.is_reversed;
                self.arrange();
            }
            code => {
                let last = self.rows.len().saturating_sub(1);
                self.selected = moved(self.selected, code, self.page, last);
            }
        }
    }

    fn scroll(&mut self, code: KeyCode) {
        let page = self.page;
        if let Some(open) = &mut self.open {
            // `fit` clamps this.
            open.scroll = moved(open.scroll, code, page, usize::MAX / 2);
        }
    }

    fn pause(&mut self, now: Now) -> Action {
        self.paused = if self.is_paused() { None } else { Some(now) };
        if self.is_paused() { Action::Nothing } else { Action::Poll }
    }

    fn open(&mut self) -> Action {
        let Some(seen) = self.rows.get(self.selected).and_then(|name| self.tracker.get(name)) else {
            return Action::Nothing;
        };
        let mut view = LockView::free(seen.name.clone()).with_holders(seen.holders().cloned().collect());
        view.waiters = seen.waiters;
        self.open = Some(Detail { view, scroll: 0 });
        Action::Poll
    }

    fn filter_by(&mut self, filter: String) {
        self.filter = filter;
        self.arrange();
    }

    fn sort_by(&mut self, sort: Sort) {
        if sort != self.sort {
            (self.sort, self.is_reversed) = (sort, false);
        }
        self.arrange();
    }
}

/// The position after a navigation key.
fn moved(position: usize, code: KeyCode, page: usize, last: usize) -> usize {
    let position = match code {
        KeyCode::Up | KeyCode::Char('k') => position.saturating_sub(1),
        KeyCode::Down | KeyCode::Char('j') => position.saturating_add(1),
        KeyCode::PageUp => position.saturating_sub(page),
        KeyCode::PageDown => position.saturating_add(page),
        KeyCode::Home | KeyCode::Char('g') => 0,
        KeyCode::End | KeyCode::Char('G') => last,
        _ => position,
    };
    position.min(last)
}

/// Whether the displayed name, or any holder or label, contains the filter, ignoring case.
fn matches_filter(seen: &TrackedLock, filter: &str) -> bool {
    if filter.is_empty() {
        return true;
    }
    let filter = filter.to_lowercase();
    let has = |text: &str| text.to_lowercase().contains(&filter);
    has(&seen.name.to_string())
        || seen.holders().any(|holder| {
            let label = holder.record.as_ref().and_then(|record| record.label.as_deref());
            has(&text::holder_with_program(holder)) || label.is_some_and(|label| has(&escaped(label)))
        })
}

/// An upper bound on the number of lines in the detail view.
fn detail_height<'a>(history: impl Iterator<Item = &'a Event>, open: &Detail) -> usize {
    let record = open.view.holder.as_ref().and_then(|holder| holder.record.as_ref());
    let metadata = record.map_or(0, |record| record.metadata.len());
    let claims = open.view.other_holders.len() + open.view.queue.len();
    let unlisted = usize::from(open.view.waiters > open.view.queue.len() as u64);
    14 + unlisted + metadata + claims + history.filter(|event| event.name == open.view.name).count()
}

#[cfg(test)]
pub(super) mod tests {
    use leasehold::admin::Waiter;
    use leasehold::{Error, ErrorKind};

    use super::*;
    use crate::inspect::tracker::tests::{at, held, snapshot};

    pub(in crate::commands::top) fn top() -> Top {
        Top::new("redis://db:6379", Duration::from_secs(1), true)
    }

    pub(in crate::commands::top) fn now(millis: u64) -> Now {
        Now { boot: at(millis), wall: Duration::from_millis(1_000_000 + millis) }
    }

    /// Three locks: `a` held by 3 with 2 waiters, `b` by 1 with 5, `c` by 2 with none.
    pub(in crate::commands::top) fn three(began: u64) -> Snapshot {
        let mut locks = [held("a", 3, 20_000, 2), held("b", 1, 30_000, 5), held("c", 2, 10_000, 0)];
        for (lock, since) in locks.iter_mut().zip([990_000, 900_000, 999_000]) {
            lock.holder.as_mut().unwrap().since_unix_micros = Some(since * 1000);
        }
        snapshot(began, locks)
    }

    pub(in crate::commands::top) fn press(top: &mut Top, code: KeyCode) -> Action {
        top.handle_input(&InputEvent::Key(KeyEvent::new(code, KeyModifiers::NONE)), now(50))
    }

    pub(in crate::commands::top) fn type_text(top: &mut Top, text: &str) {
        for c in text.chars() {
            press(top, KeyCode::Char(c));
        }
    }

    fn names(top: &Top) -> String {
        top.rows.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    fn chosen(top: &Top) -> String {
        top.rows[top.selected].to_string()
    }

    #[test]
    fn keys_select_and_reverse_the_sort_order() {
        let mut top = top();
        top.update(three(0), None, at(10));
        for (key, order) in [('t', "c a b"), ('h', "b a c"), ('w', "b a c"), ('n', "a b c")] {
            type_text(&mut top, &key.to_string());
            assert_eq!(names(&top), order, "{key}");
            type_text(&mut top, "r");
            let other: Vec<_> = order.split(' ').rev().collect();
            assert_eq!(names(&top), other.join(" "), "{key} and reversed");
        }
        // Sorted by name and still reversed; `s` cycles through all orders.
        let mut seen = Vec::new();
        for _ in 0..4 {
            type_text(&mut top, "s");
            seen.push((top.sort, top.is_reversed));
        }
        let all = [Sort::Left, Sort::HeldFor, Sort::Waiters, Sort::Name];
        assert_eq!(seen, all.map(|sort| (sort, false)));
    }

    #[test]
    fn unknown_times_sort_last() {
        let mut top = top();
        top.update(snapshot(0, [held("a", 1, None, 0), held("b", 1, 5_000, 0)]), None, at(10));
        for key in ["t", "h"] {
            type_text(&mut top, key);
            assert_eq!(top.rows.len(), 2);
        }
        type_text(&mut top, "t");
        assert_eq!(names(&top), "b a");
    }

    #[test]
    fn selection_follows_its_lock() {
        let mut top = top();
        top.update(three(0), None, at(10));
        press(&mut top, KeyCode::Down);
        assert_eq!(chosen(&top), "b");
        type_text(&mut top, "w");
        assert_eq!((chosen(&top), top.selected), ("b".into(), 0));
        type_text(&mut top, "n");
        top.update(
            snapshot(1000, [held("a0", 9, 30_000, 0), held("a1", 9, 30_000, 0), held("b", 1, 30_000, 5)]),
            None,
            at(1010),
        );
        assert_eq!((chosen(&top), top.selected), ("b".into(), 2));
        // The lock is gone, so the nearest row is selected.
        top.update(snapshot(2000, [held("a0", 9, 30_000, 0)]), None, at(2010));
        assert_eq!(chosen(&top), "a0");
        top.update(snapshot(3000, []), None, at(3010));
        assert_eq!((top.selected, press(&mut top, KeyCode::Enter)), (0, Action::Nothing));
        for code in [KeyCode::Up, KeyCode::Down, KeyCode::PageDown, KeyCode::End, KeyCode::Home] {
            press(&mut top, code);
            assert_eq!(top.selected, 0, "{code:?}");
        }
    }

    #[test]
    fn navigation_keeps_the_selection_in_range_and_visible() {
        let mut top = top();
        let many = (0..100).map(|n| held(&format!("n{n:02}"), 1, 30_000, 0));
        top.update(snapshot(0, many), None, at(10));
        // Title, counts, heading, ten rows, footer.
        let area = Rect::new(0, 0, 80, 14);
        top.fit(area);
        for (codes, selected, offset) in [
            (&[KeyCode::Down, KeyCode::Char('j')][..], 2, 0),
            (&[KeyCode::PageDown], 12, 3),
            (&[KeyCode::Up, KeyCode::Char('k')], 10, 3),
            (&[KeyCode::End], 99, 90),
            (&[KeyCode::Down, KeyCode::PageDown], 99, 90),
            (&[KeyCode::PageUp], 89, 89),
            (&[KeyCode::Char('g')], 0, 0),
            (&[KeyCode::Up, KeyCode::PageUp], 0, 0),
            (&[KeyCode::Char('G')], 99, 90),
        ] {
            for &code in codes {
                press(&mut top, code);
            }
            top.fit(area);
            assert_eq!((top.selected, top.offset), (selected, offset), "{codes:?}");
        }
        top.fit(Rect::new(0, 0, 80, 1));
        assert_eq!(top.offset, 99);
        top.fit(Rect::new(0, 0, 80, 200));
        assert_eq!(top.offset, 0);
        top.fit(Rect::new(0, 0, 0, 0));
    }

    #[test]
    fn filter_can_be_typed_applied_and_cleared() {
        let mut top = top();
        top.update(three(0), None, at(10));
        type_text(&mut top, "/");
        // These keys are now text input.
        type_text(&mut top, "VM:1q");
        assert_eq!((names(&top), top.is_filtering), (String::new(), true));
        press(&mut top, KeyCode::Backspace);
        assert_eq!(names(&top), "b", "matches the holder, ignoring case");
        assert_eq!(press(&mut top, KeyCode::Enter), Action::Nothing);
        assert!(!top.is_filtering);
        top.update(three(1000), None, at(1010));
        assert_eq!(names(&top), "b", "the filter survives a poll");
        press(&mut top, KeyCode::Esc);
        assert_eq!(names(&top), "a b c");
        type_text(&mut top, "/c");
        assert_eq!(names(&top), "c", "by the name");
        press(&mut top, KeyCode::Esc);
        assert_eq!((names(&top), top.is_filtering), ("a b c".into(), false));
    }

    #[test]
    fn filter_matches_labels() {
        let mut view = held("a", 1, 30_000, 0);
        view.holder.as_mut().unwrap().record.as_mut().unwrap().label = Some("Nightly".into());
        let mut top = top();
        top.update(snapshot(0, [view, held("b", 1, 30_000, 0)]), None, at(10));
        type_text(&mut top, "/nightl");
        assert_eq!(names(&top), "a");
    }

    #[test]
    fn pause_freezes_the_display() {
        let mut top = top();
        top.handle_poll(Ok((three(0), None)), at(10));
        assert_eq!(top.shown_at(now(70)).boot, at(70));
        assert_eq!(press(&mut top, KeyCode::Char('p')), Action::Nothing);
        top.handle_poll(Ok((snapshot(1000, []), None)), at(1010));
        top.handle_poll(Err(Error::new(ErrorKind::Unavailable, "gone")), at(1020));
        assert_eq!((names(&top), top.error.clone(), top.counts.ended), ("a b c".into(), None, 0));
        assert_eq!(top.shown_at(now(9000)).boot, at(50));
        assert_eq!(press(&mut top, KeyCode::Char('p')), Action::Poll);
        top.handle_poll(Ok((snapshot(2000, []), None)), at(2010));
        assert_eq!((names(&top), top.counts.ended), (String::new(), 3));
    }

    #[test]
    fn hand_offs_ends_and_expiries_are_counted() {
        let mut top = top();
        top.update(
            snapshot(0, [held("a", 1, 30_000, 0), held("b", 1, 4000, 0), held("c", 1, 4000, 0)]),
            None,
            at(0),
        );
        top.update(
            snapshot(3000, [held("a", 1, 30_000, 0), held("b", 1, 1000, 0), held("c", 1, 1000, 0)]),
            None,
            at(3000),
        );
        top.update(snapshot(5000, [held("a", 2, 30_000, 0), held("b", 2, 4000, 0)]), None, at(5000));
        let counts = top.counts;
        assert_eq!((counts.hand_offs, counts.ended, counts.expired), (2, 1, 2));
        assert!((top.rate() - 0.4).abs() < 1e-9, "{}", top.rate());
        // The hand-offs have left the rate window.
        top.update(snapshot(20_000, [held("a", 2, 30_000, 0)]), None, at(20_000));
        assert!(top.rate().abs() < 1e-9, "{}", top.rate());
        let b = Name::new("b").unwrap();
        let kinds: Vec<_> = top.history_of(&b).map(|event| event.kind).collect();
        assert_eq!(kinds, [EventKind::Ended, EventKind::TakenOver, EventKind::Held]);
    }

    #[test]
    fn history_is_bounded() {
        let mut top = top();
        for round in 0..4 {
            let found = (0..6000).map(|n| held(&format!("{round}.{n}"), 1, 30_000, 0));
            top.update(snapshot(round * 1000, found), None, at(round * 1000));
        }
        assert_eq!(top.history.len(), MAX_HISTORY);
        assert_eq!(top.counts.ended, 18_000);
    }

    #[test]
    fn detail_view_opens_updates_scrolls_and_closes() {
        let mut top = top();
        top.update(three(0), None, at(10));
        press(&mut top, KeyCode::Down);
        assert_eq!(press(&mut top, KeyCode::Enter), Action::Poll);
        assert_eq!(top.open_name().unwrap().to_string(), "b");
        // Known data appears before the next poll.
        assert_eq!(top.open.as_ref().unwrap().view.waiters, 5);
        let mut view = held("b", 1, 30_000, 1);
        view.queue = vec![Waiter::new(leasehold::store::ClaimId::from_bytes([7; 16]), None, None)];
        top.update(three(1000), Some(view), at(1010));
        assert_eq!(top.open.as_ref().unwrap().view.queue.len(), 1);
        // A late reply for a previously opened lock is ignored.
        top.update(three(2000), Some(held("a", 3, 20_000, 2)), at(2010));
        assert_eq!(top.open_name().unwrap().to_string(), "b");
        press(&mut top, KeyCode::PageDown);
        top.fit(Rect::new(0, 0, 80, 24));
        assert_eq!(top.open.as_ref().unwrap().scroll, 0, "all of it is on the screen");
        press(&mut top, KeyCode::End);
        top.fit(Rect::new(0, 0, 80, 6));
        let scrolled = top.open.as_ref().unwrap().scroll;
        assert!((1..100).contains(&scrolled), "{scrolled}");
        press(&mut top, KeyCode::Esc);
        assert!(top.open.is_none());
        assert_eq!(chosen(&top), "b");
    }

    #[test]
    fn quit_suspend_and_help_keys_work() {
        let mut top = top();
        top.update(three(0), None, at(10));
        let control = |top: &mut Top, c| {
            top.handle_input(&InputEvent::Key(KeyEvent::new(KeyCode::Char(c), KeyModifiers::CONTROL)), now(0))
        };
        assert_eq!(press(&mut top, KeyCode::Char('q')), Action::Quit(0));
        assert_eq!(control(&mut top, 'z'), Action::Suspend);
        type_text(&mut top, "?");
        assert!(top.is_help);
        type_text(&mut top, "j");
        assert_eq!((top.is_help, top.selected), (false, 0), "the key only closed the help");
        type_text(&mut top, "/");
        assert_eq!(control(&mut top, 'c'), Action::Quit(130), "also while a filter is typed");
        top.handle_input(&InputEvent::Key(KeyEvent::new(KeyCode::Char('?'), KeyModifiers::ALT)), now(0));
        assert!(top.is_help && !top.is_filtering, "Esc and the key after it");
        type_text(&mut top, "x/");
        let mut released = KeyEvent::new(KeyCode::Char('x'), KeyModifiers::NONE);
        released.kind = KeyEventKind::Release;
        top.handle_input(&InputEvent::Key(released), now(0));
        assert_eq!(top.filter, "");
    }

    #[test]
    fn error_is_shown_until_a_poll_succeeds() {
        let mut top = top();
        top.handle_poll(Err(Error::new(ErrorKind::Rejected, "a\x1b[2Jb")), at(10));
        assert_eq!(top.error.as_deref(), Some("a\\u{1b}[2Jb"));
        top.handle_poll(Ok((three(0), None)), at(20));
        assert_eq!(top.error, None);
    }
}
