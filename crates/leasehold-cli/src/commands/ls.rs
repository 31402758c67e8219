//! `leasehold ls`: lists the held locks.

use std::ffi::OsString;
use std::io::{IsTerminal as _, stdout};

use clap::Args;
use leasehold::Result;
use leasehold::admin::{Holder, LockView};

use crate::inspect::omitted;
use crate::inspect::pattern::Pattern;
use crate::lock::process_info::ProcessInfo;
use crate::output::style::{DIM, WARN, styled, table, width};
use crate::output::text::{self, escaped};
use crate::output::{group, json, log};

#[derive(Args, Debug)]
#[command(after_help = LS_HELP)]
pub(crate) struct LsArgs {
    /// A name prefix, or a pattern with * or ?
    #[arg(default_value = "")]
    pub(crate) pattern: OsString,

    /// Also show tokens and the time left, list every holder, and do not truncate
    #[arg(short, long)]
    pub(crate) long: bool,

    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,
}

const LS_HELP: &str = "\
Examples:
  leasehold ls
  leasehold ls 'tenant:*:report'
  leasehold ls --json | jq .name";

/// The table width when the output is not a terminal.
const DEFAULT_WIDTH: usize = 80;
const MIN_COLUMN_WIDTH: usize = 8;
/// How many holders of one lock are listed without `--long`.
const MAX_HOLDERS: usize = 10;
const SHORT: [&str; 6] = ["NAME", "HOLDER", "USER", "HELD", "WAITING", "COMMAND"];
const LONG: [&str; 9] =
    ["NAME", "HOLDER", "TOKEN", "HELD FOR", "LEFT", "WAITING", "USER", "COMMAND", "LABEL"];

pub(crate) async fn run(store: &str, args: &LsArgs) -> Result<(String, u8)> {
    let locks = crate::inspect::connect(store).await?;
    let found = Pattern::new(&args.pattern).list(&locks).await?;
    let knows_waiters = locks.guarantees().knows_waiters;
    if args.json {
        return Ok((json::lines(found.iter().map(|view| json::lock(view, knows_waiters))), 0));
    }
    let store = text::store(&locks);
    if found.is_empty() {
        if let Some(omitted) = omitted(&locks) {
            log(&format!("{omitted}; `leasehold show NAME` finds any lock"));
        }
        return Ok((styled(DIM, format_args!("no Leasehold locks found in {store}")) + "\n", 0));
    }
    let is_terminal = stdout().is_terminal();
    let mut rows: Vec<_> = found.iter().flat_map(|view| lock_rows(view, knows_waiters, args.long)).collect();
    if !args.long {
        let size = is_terminal
            .then(ratatui_crossterm::crossterm::terminal::window_size)
            .and_then(std::io::Result::ok);
        fit(
            &mut rows,
            size.map(|size| size.columns.into()).filter(|&columns| columns > 0).unwrap_or(DEFAULT_WIDTH),
            is_terminal,
        );
    }
    for row in &mut rows {
        row[1] = styled(WARN, &row[1]);
    }
    let footer = if is_terminal { styled(DIM, format_args!("in {store}")) + "\n" } else { String::new() };
    Ok((table(if args.long { &LONG } else { &SHORT }, &rows) + &footer, 0))
}

/// One row for an exclusive lock. A group has a summary, followed by its members.
fn lock_rows(view: &LockView, knows_waiters: bool, is_long: bool) -> Vec<Vec<String>> {
    let (nobody, waiters) = (Holder::default(), knows_waiters.then_some(view.waiters));
    if !group::holds(view) {
        let holder = view.holder.as_ref().unwrap_or(&nobody);
        return vec![row(view, holder, text::holder_name(holder), waiters, is_long)];
    }
    let mut rows = vec![row(view, &nobody, group::summary(view.holders()), waiters, is_long)];
    let mut holders = view.holders();
    for holder in holders.by_ref().take(if is_long { usize::MAX } else { MAX_HOLDERS }) {
        rows.push(row(view, holder, format!("  {}", text::holder_name(holder)), None, is_long));
    }
    let more = holders.count();
    rows.extend((more > 0).then(|| row(view, &nobody, format!("  {more} more (-l)"), None, is_long)));
    rows
}

fn row(view: &LockView, holder: &Holder, who: String, waiters: Option<u64>, is_long: bool) -> Vec<String> {
    let ProcessInfo { user, command, .. } = ProcessInfo::holder(holder);
    let (name, who) = (Some(view.name.to_string()), Some(who));
    let age = text::age(holder.since_unix_micros, view);
    let waiters = waiters.map(|waiters| waiters.to_string());
    let label = holder.record.as_ref().and_then(|record| record.label.clone());
    let [user, command, label] = [user, command, label].map(|text| text.as_deref().map(escaped));
    let cells = if is_long {
        let token = holder.token.map(|token| token.to_string());
        vec![
            name,
            who,
            token,
            age.map(text::rough),
            holder.remaining.map(text::rough),
            waiters,
            user,
            command,
            label,
        ]
    } else {
        let program = command.and_then(|command| command.rsplit('/').next().map(str::to_owned));
        let what = program
            .into_iter()
            .chain(label.map(|label| format!("\"{label}\"")))
            .reduce(|all, next| all + " " + &next);
        vec![name, who, user, age.map(text::brief), waiters, what]
    };
    cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".into())).collect()
}

/// Truncates the widest columns until the table fits. Names may be three times as wide as other columns, and
/// stay whole in a pipe, for `grep`.
fn fit(rows: &mut [Vec<String>], columns: usize, cuts_names: bool) {
    let mut widths: [usize; SHORT.len()] =
        std::array::from_fn(|at| rows.iter().map(|row| width(&row[at])).fold(SHORT[at].len(), usize::max));
    let total = widths.iter().sum::<usize>() + 2 * (SHORT.len() - 1);
    for _ in columns..total {
        let wide = (0..widths.len()).filter(|&at| widths[at] > MIN_COLUMN_WIDTH && (at != 0 || cuts_names));
        let Some(widest) = wide.max_by_key(|&at| if at == 0 { widths[at] / 3 } else { widths[at] }) else {
            break;
        };
        widths[widest] -= 1;
    }
    for (cell, max_width) in rows.iter_mut().flat_map(|row| row.iter_mut().zip(widths)) {
        if width(cell) > max_width {
            *cell = elide(cell, max_width);
        }
    }
}

/// Elides the middle, because names and holders tend to differ at their ends.
fn elide(text: &str, max_width: usize) -> String {
    let chars: Vec<char> = text.chars().collect();
    let keeping = |kept: usize| -> String {
        chars[..kept / 2].iter().chain(&['…']).chain(&chars[chars.len() - kept.div_ceil(2)..]).collect()
    };
    (0..max_width.min(chars.len()))
        .rev()
        .map(keeping)
        .find(|short| width(short) <= max_width)
        .unwrap_or_default()
}
