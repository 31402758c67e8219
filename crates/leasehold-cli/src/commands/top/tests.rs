//! Rendering tests for several screen sizes.

use leasehold::admin::{Record, Waiter};
use leasehold::clock::Now;
use leasehold::store::ClaimId;
use leasehold::{Error, ErrorKind};
use ratatui_core::backend::TestBackend;
use ratatui_core::style::{Color, Modifier};
use ratatui_core::terminal::Terminal;
use ratatui_crossterm::crossterm::event::KeyCode;

use super::draw::draw;
use super::state::Top;
use super::state::tests::{now, press, three, top, type_text};
use super::widgets::Palette;
use crate::inspect::tracker::tests::{at, held, snapshot};

fn screen(top: &mut Top, width: u16, height: u16, palette: Palette, now: Now) -> TestBackend {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal
        .draw(|frame| {
            top.fit(frame.area());
            draw(frame, top, palette, top.shown_at(now));
        })
        .unwrap();
    terminal.backend().clone()
}

/// The screen's lines without trailing spaces.
fn lines(top: &mut Top, width: u16, height: u16) -> Vec<String> {
    let backend = screen(top, width, height, Palette::Coloured, now(1000));
    let rows = backend.buffer().content().chunks(usize::from(width.max(1)));
    rows.map(|row| {
        row.iter().map(ratatui_core::buffer::Cell::symbol).collect::<String>().trim_end().to_owned()
    })
    .collect()
}

fn of_three() -> Top {
    let mut top = top();
    top.update(three(0), None, at(10));
    top
}

#[test]
fn standard_screen_shows_holders_and_times() {
    let lines = lines(&mut of_three(), 80, 24);
    assert_eq!(lines[0], "leasehold top  3 held, 7 waiting  redis://db:6379");
    assert_eq!(lines[1], "0.0 hand-offs/s  0 passed on  0 ended  0 expired  by name");
    assert_eq!(lines[2], "NAME                       HOLDER               HELD     LEFT              WAIT");
    // One second after the poll, the remaining time and the bar have shrunk.
    assert_eq!(lines[3], "a                          vm:3                  11s      19s  █████████▌     2");
    assert_eq!(lines[4], "b                          vm:1                1m41s      29s  █████████▋     5");
    assert_eq!(lines[5], "c                          vm:2                 2.0s     9.0s  █████████      0");
    assert!(lines[6..23].iter().all(String::is_empty), "{lines:#?}");
    assert_eq!(lines[23], "q quit  Enter open  / filter  s sort  r reverse  p pause  ? help");
}

#[test]
fn wide_screen_adds_tokens_and_labels() {
    let mut view = held("a", 3, 20_000, 2);
    view.holder.as_mut().unwrap().record.as_mut().unwrap().label = Some("nightly\n".into());
    let mut top = top();
    top.update(snapshot(0, [view]), None, at(10));
    let lines = lines(&mut top, 200, 50);
    let columns: Vec<_> = lines[2].split_whitespace().collect();
    assert_eq!(columns, ["NAME", "HOLDER", "HELD", "LEFT", "WAIT", "TOKEN", "LABEL"]);
    assert_eq!(lines[2].find("TOKEN"), lines[3].replace(['█', '▌'], "#").find("3000"), "{lines:#?}");
    assert!(lines[3].ends_with("nightly\\u{a}"), "{}", lines[3]);
    assert_eq!(lines.len(), 50);
    assert!(lines[49].starts_with("q quit"));
}

#[test]
fn tiny_screen_shows_names_and_remaining_time() {
    let lines = lines(&mut of_three(), 20, 5);
    assert_eq!(
        lines,
        [
            "3 held, 7 waiting  r",
            "NAME            LEFT",
            "a                19s",
            "b                29s",
            "q quit  Enter open"
        ]
    );
}

#[test]
fn single_row_shows_the_selected_lock() {
    let mut top = of_three();
    press(&mut top, KeyCode::Down);
    assert_eq!(lines(&mut top, 20, 1), ["b                29s"]);
    assert_eq!(lines(&mut top, 20, 2), ["3 held, 7 waiting  r", "b                29s"]);
}

#[test]
fn no_view_panics_at_any_size() {
    let mut view = held(&"é\n名".repeat(50), 1, 20_000, 3);
    view.queue =
        (0..3).map(|n| Waiter::new(ClaimId::from_bytes([n; 16]), Some(5), Some(Record::default()))).collect();
    let prepare: [fn(&mut Top); 6] = [
        |_| {},
        |top| type_text(top, "?"),
        |top| type_text(top, "/é"),
        |top| {
            press(top, KeyCode::Enter);
        },
        |top| {
            press(top, KeyCode::Enter);
            press(top, KeyCode::End);
        },
        |top| top.handle_poll(Err(Error::new(ErrorKind::Unavailable, "gone".repeat(99))), at(20)),
    ];
    for prepare in prepare {
        for width in (0..90).chain([200, 1000]) {
            for height in (0..9).chain([50]) {
                let mut top = top();
                top.update(snapshot(0, [view.clone(), held("b", 1, None, 0)]), None, at(10));
                prepare(&mut top);
                screen(&mut top, width, height, Palette::Coloured, now(1010));
            }
        }
    }
}

#[test]
fn untrusted_text_is_escaped_and_wide_characters_stay_aligned() {
    let mut wide = held("名前名前名前名前名前名前名前名前名前", 1, 10_000, 0);
    wide.holder.as_mut().unwrap().record.as_mut().unwrap().host = "h\u{7}".into();
    let mut top = top();
    top.update(snapshot(0, [held("a\n\u{1b}[2J\u{202e}b", 2, 10_000, 0), wide]), None, at(10));
    let backend = screen(&mut top, 80, 24, Palette::Coloured, now(0));
    let all: String = backend.buffer().content().iter().map(ratatui_core::buffer::Cell::symbol).collect();
    assert!(!all.contains(['\u{1b}', '\n', '\u{202e}', '\u{7}']), "{all}");
    assert!(all.contains("a\\u{a}\\u{1b}[2J\\u{202e}b"), "{all}");
    assert!(all.contains("h\\u{7}:1"), "{all}");
    // Wide characters take two cells, but the holder column starts at the same offset.
    let at_27 = |row| backend.buffer()[(27, row)].symbol().to_owned();
    assert_eq!((at_27(3), at_27(4)), ("v".into(), "h".into()));
    assert!(all.contains('…'), "{all}");
}

#[test]
fn detail_view_shows_queue_and_history() {
    let mut top = top();
    top.update(snapshot(0, [held("b", 9, 30_000, 0)]), None, at(10));
    press(&mut top, KeyCode::Enter);
    let mut view = held("b", 1, 30_000, 2);
    let holder = view.holder.as_mut().unwrap();
    holder.since_unix_micros = Some(990_000_000);
    let record = holder.record.as_mut().unwrap();
    (record.owner, record.label) = (Some("checkout 17".into()), Some("why\u{9b}".into()));
    record.metadata.insert("ticket".into(), "OPS\n42".into());
    let waiter = Record { host: "vm".into(), pid: 8, label: Some("next".into()), ..Record::default() };
    view.queue = vec![
        Waiter::new(ClaimId::from_bytes([7; 16]), Some(939_000_000), Some(waiter)),
        Waiter::new(ClaimId::from_bytes([8; 16]), None, None),
    ];
    top.update(snapshot(1000, [view.clone()]), Some(view), at(1010));
    let lines = lines(&mut top, 80, 24);
    let expected = "\
leasehold top  1 held, 2 waiting  redis://db:6379
name        b
holder      checkout 17
process     vm:1
label       why\\u{9b}
token       1000
held for    11s
left        30s      ████████████████████████████████████████
claim       01010101010101010101010101010101
meta        ticket=OPS\\u{a}42
waiting     2

  #  WAITING  WHO
  1    1m02s  vm:8 \"next\"
  2        -  unknown

HISTORY
00:16:41Z  passed on    from vm:9 (token 9000) to checkout 17 \"why\\u{9b}\" (token
00:16:40Z  held         by vm:9 (token 9000)";
    assert_eq!(lines[..19], expected.lines().collect::<Vec<_>>(), "{lines:#?}");
    assert!(lines[23].starts_with("Esc back"), "{}", lines[23]);
}

#[test]
fn detail_view_counts_the_waiters_that_the_store_did_not_list() {
    let mut top = top();
    top.update(snapshot(0, [held("b", 1, 30_000, 4)]), None, at(10));
    press(&mut top, KeyCode::Enter);
    let mut view = held("b", 1, 30_000, 4);
    view.queue = vec![Waiter::new(ClaimId::from_bytes([8; 16]), None, None)];
    top.update(snapshot(1000, [view.clone()]), Some(view), at(1010));
    let lines = lines(&mut top, 80, 24);
    assert!(lines.iter().any(|line| line.trim() == "and 3 more"), "{lines:#?}");
}

#[test]
fn detail_view_shows_that_a_lock_became_free() {
    let mut top = of_three();
    press(&mut top, KeyCode::Enter);
    let mut free = leasehold::admin::LockView::free(leasehold::store::Name::new("a").unwrap());
    free.last_token = Some(leasehold::FencingToken::new(3000));
    top.update(snapshot(1000, []), Some(free), at(1010));
    let lines = lines(&mut top, 80, 24);
    assert_eq!(lines[1..5], ["name        a", "state       free", "last token  3000", "waiting     0"]);
    assert!(lines[7].contains("ended        was held by vm:3 (token 3000)"), "{lines:#?}");
}

#[test]
fn error_pause_and_filter_are_displayed() {
    let mut top = of_three();
    top.handle_poll(Err(Error::new(ErrorKind::Unavailable, "could not connect")), at(20));
    type_text(&mut top, "p/b");
    let typing = lines(&mut top, 80, 24);
    assert!(typing[0].contains("  paused  "), "{}", typing[0]);
    assert!(typing[23].starts_with("/b"), "{}", typing[23]);
    assert_eq!(typing[3].split_whitespace().next(), Some("b"));
    assert_eq!(typing[4], "");
    press(&mut top, KeyCode::Enter);
    let kept = lines(&mut top, 80, 24);
    assert!(kept[1].ends_with("by name  filter b"), "{}", kept[1]);
    assert_eq!(kept[23], "could not connect");
    type_text(&mut top, "/x");
    assert_eq!(lines(&mut top, 80, 24)[3], "nothing matches the filter");
}

#[test]
fn plain_mode_has_no_colours() {
    let coloured = |palette| {
        let mut top = of_three();
        top.handle_poll(Err(Error::new(ErrorKind::Unavailable, "gone")), at(20));
        let backend = screen(&mut top, 80, 24, palette, now(1010));
        backend
            .buffer()
            .content()
            .iter()
            .filter(|cell| cell.fg != Color::Reset || cell.bg != Color::Reset)
            .count()
    };
    assert_eq!(coloured(Palette::Plain), 0);
    assert!(coloured(Palette::Coloured) > 10);
    // The selection is still highlighted.
    let backend = screen(&mut of_three(), 80, 24, Palette::Plain, now(1010));
    let reversed = |row| backend.buffer()[(0, row)].modifier.contains(Modifier::REVERSED);
    assert_eq!([reversed(3), reversed(4)], [true, false]);
}

#[test]
fn unknown_waiter_counts_are_omitted() {
    let mut top = Top::new("consul://db", std::time::Duration::from_secs(1), false);
    top.update(snapshot(0, [held("a", 1, None, 0)]), None, at(10));
    let lines = lines(&mut top, 80, 24);
    assert_eq!(lines[0], "leasehold top  1 held  consul://db");
    let row: Vec<_> = lines[3].split_whitespace().collect();
    assert_eq!(row, ["a", "vm:1", "-", "-", "-"]);
}

#[test]
fn long_list_draws_the_visible_rows() {
    let mut top = top();
    top.update(snapshot(0, (0..10_000).map(|n| held(&format!("n{n:05}"), 1, 30_000, 0))), None, at(10));
    press(&mut top, KeyCode::End);
    let lines = lines(&mut top, 80, 24);
    assert!(lines[22].starts_with("n09999 ") && lines[3].starts_with("n09980 "), "{lines:#?}");
    assert_eq!(lines[0], "leasehold top  10000 held, 0 waiting  redis://db:6379");
}
