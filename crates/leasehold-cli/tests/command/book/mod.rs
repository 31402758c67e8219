//! The commands in the pages of `docs/`, run as they stand there: a block of the kind `console` is played, and prints what the page
//! shows. What cannot be played is of another kind (`console,shown`, `sh,shown`), and counted here, so that no more of it creeps in unnoticed.
//!
//! `LEASEHOLD_BLESS=1` writes what is printed into the pages, in place of what they show.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

mod alike;
mod blocks;
mod play;

use alike::alike;
use blocks::{Block, blocks};

/// Blocks that are neither played nor compiled: what they are, and how many there are in a page.
const NOT_PLAYED: &[(&str, &str, usize)] = &[
    // Run by tests/readme.rs, or by whoever works on this.
    ("CONTRIBUTING.md", "sh", 1),
    ("README.md", "sh", 3),
    // Events, and a deadlock, that cannot be timed.
    ("docs/inspecting.md", "console,shown", 2),
    // Run by users.rs and terminal.rs.
    ("docs/jobs.md", "sh", 2),
    // Minutes long.
    ("docs/failovers.md", "sh,shown", 1),
    // Run by tests/fencing.rs, on a PostgreSQL.
    ("docs/fencing.md", "sh", 4),
    // They install and build.
    ("docs/install.md", "sh,shown", 2),
    ("docs/install.md", "toml", 1),
    ("docs/start.md", "sh,shown", 1),
    ("docs/start.md", "toml", 1),
    // They need a cluster of Kubernetes.
    ("docs/kubernetes.md", "sh,shown", 5),
    ("docs/kubernetes.md", "yaml", 5),
    // Settings of another program.
    ("docs/stores/consul.md", "hcl", 1),
    // With a server's certificate, and the dependencies of a program.
    ("docs/tls.md", "sh,shown", 1),
    ("docs/tls.md", "toml", 1),
];

/// Kinds that need no such care: played, compiled (by `pages` in the library's lib.rs), or no commands.
const KINDS: [&str; 4] = ["console", "rust", "rust,no_run", "text"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// All pages, by their paths from the root.
fn pages() -> Vec<String> {
    let mut found: Vec<String> =
        ["README.md", "CONTRIBUTING.md", "ARCHITECTURE.md", "SECURITY.md", "CHANGELOG.md"]
            .map(str::to_owned)
            .into();
    let mut folders = vec!["docs".to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root().join(&folder)).unwrap() {
            let entry = entry.unwrap();
            let path = format!("{folder}/{}", entry.file_name().to_string_lossy());
            if entry.path().is_dir() {
                folders.push(path);
            } else if path.rsplit('.').next() == Some("md") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// The `sh` block of a page that contains this text.
pub(crate) fn shell_block(page: &str, part: &str) -> String {
    let scripts = blocks(&read(page)).into_iter().filter(|block| block.info == "sh");
    scripts.map(|block| block.lines.join("\n") + "\n").find(|script| script.contains(part)).unwrap()
}

pub(crate) fn read(page: &str) -> String {
    fs::read_to_string(root().join(page)).unwrap()
}

/// Plays a page; what it shows and is not printed. Blessed, the page is changed instead.
fn wrong_in(page: &str) -> Vec<String> {
    let text = read(page);
    let blocks = blocks(&text);
    let played: Vec<&Block> = blocks.iter().filter(|block| block.info == "console").collect();
    if played.is_empty() {
        return Vec::new();
    }
    let printed = play::play(page, &played);
    let steps: Vec<_> =
        played.iter().flat_map(|block| block.steps().into_iter().map(|step| (block.at, step))).collect();
    assert_eq!(steps.len(), printed.len(), "{page}: {printed:#?}");
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let mut wrong = Vec::new();
    // From the end, so that the numbers of lines stay what they are.
    for ((at, step), printed) in steps.iter().zip(&printed).rev() {
        if alike(&step.output, printed) {
            continue;
        }
        let (line, command) = (at + step.at, step.command.join(" "));
        wrong.push(format!(
            "{page}:{line}: $ {command}\nshown:\n{}\nprinted:\n{}\n",
            step.output.join("\n"),
            printed.join("\n")
        ));
        lines.splice(line..line + step.output.len(), printed.iter().cloned());
    }
    if std::env::var_os("LEASEHOLD_BLESS").is_some() && !wrong.is_empty() {
        fs::write(root().join(page), lines.join("\n") + "\n").unwrap();
    }
    wrong.reverse();
    wrong
}

#[test]
fn what_the_pages_show_is_what_the_commands_print() {
    let pages = pages();
    // Each page measures servers of its own: more at a time than there are cores would measure each other.
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicUsize::new(0);
    let work = || {
        let taken = std::iter::from_fn(|| pages.get(next.fetch_add(1, Relaxed)));
        taken.flat_map(|page| wrong_in(page)).collect::<Vec<_>>()
    };
    let wrong: Vec<String> = std::thread::scope(|scope| {
        let working: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        working.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    assert!(wrong.is_empty(), "{} outputs are others than shown:\n{}", wrong.len(), wrong.join("\n"));
    let played =
        pages.iter().flat_map(|page| blocks(&read(page))).filter(|block| block.info == "console").count();
    assert!(played > 20, "{played} blocks");
}

#[test]
fn what_is_not_played_is_counted() {
    let mut found = BTreeMap::new();
    for page in pages() {
        for block in blocks(&read(&page)) {
            assert!(
                block.info != "text" || !block.lines.iter().any(|line| line.starts_with("$ ")),
                "{page}:{}: commands stand in a block of the kind console",
                block.at
            );
            if !KINDS.contains(&&*block.info) {
                *found.entry((page.clone(), block.info)).or_insert(0) += 1;
            }
        }
    }
    let counted: BTreeMap<_, _> = NOT_PLAYED
        .iter()
        .map(|(page, kind, count)| (((*page).to_owned(), (*kind).to_owned()), *count))
        .collect();
    assert_eq!(found, counted, "left: what the pages have; right: what is known not to be run");
}
