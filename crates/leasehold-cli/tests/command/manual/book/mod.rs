//! Runs the pages' `console` blocks and compares their output. Other blocks are counted, so that untested
//! ones cannot be added unnoticed.
//!
//! `LEASEHOLD_BLESS=1` writes the actual output into the pages.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

mod blocks;
mod compare;
mod sandbox;

use blocks::{Block, blocks};
use compare::output_matches;

/// Blocks that are neither run here nor Rust, as (page, kind, count).
const NOT_RUN: &[(&str, &str, usize)] = &[
    // Run by the README tests, or by contributors.
    ("CONTRIBUTING.md", "sh", 1),
    ("README.md", "sh", 2),
    // Checked by `docs::manifest`.
    ("README.md", "toml", 1),
    // Run by `docs::examples` and the test program `examples`.
    ("docs/guides/examples.md", "console,example", 4),
    // Run by the tests of the Python package.
    ("README.md", "python", 1),
    ("docs/guides/hot-locks.md", "python", 2),
    ("docs/guides/outages.md", "python", 1),
    ("docs/guides/python.md", "python", 4),
    ("docs/reference/elections.md", "python", 1),
    ("docs/reference/migration.md", "python", 2),
    ("docs/reference/python.md", "python", 9),
    ("docs/reference/python.md", "python,shown", 1),
    ("docs/reference/schedules.md", "python", 1),
    // Run by `scripts/test migrations`.
    ("docs/reference/stores/postgres.md", "python", 1),
    // Run by `scripts/test transactions`.
    ("docs/guides/transactions.md", "python", 8),
    ("docs/concepts/fencing.md", "sql", 2),
    // Run by `other_languages`.
    ("docs/guides/other-languages.md", "go", 1),
    ("docs/guides/other-languages.md", "js", 1),
    // Needs the reader's database, or Terraform.
    ("docs/reference/command.md", "sh,shown", 2),
    // Output that depends on timing.
    ("docs/reference/inspecting.md", "console,shown", 1),
    // Run by the multi-user and terminal tests.
    ("docs/guides/scripts.md", "sh", 2),
    // Run by `deploy_lock`, and by the tests of the Python package.
    ("docs/guides/scripts.md", "yaml", 1),
    // Run by the drill among the tests of the Python package.
    ("docs/reference/trouble.md", "sh", 1),
    // Takes many minutes.
    ("docs/reference/how-tested.md", "sh,shown", 1),
    // Installation and configuration.
    ("docs/reference/command.md", "toml", 1),
    ("docs/reference/dashboard.md", "yaml", 1),
    ("docs/guides/cron.md", "toml", 1),
    ("docs/concepts/grace.md", "toml", 1),
    ("docs/guides/start.md", "sh,shown", 1),
    // Tested in `cron::by_hand`.
    ("docs/reference/jobs.md", "sh,shown", 1),
    ("docs/guides/rust.md", "toml", 1),
    // Needs a Kubernetes cluster.
    ("docs/reference/stores/redis-helm.md", "sh,shown", 3),
    ("docs/reference/stores/redis-helm.md", "yaml", 3),
    // nginx's configuration.
    ("docs/reference/dashboard.md", "nginx", 1),
    // Consul's configuration.
    ("docs/reference/stores/consul.md", "hcl", 1),
    // Needs a server certificate, credentials, or an application's manifest.
    ("docs/reference/tls.md", "sh,shown", 2),
    ("docs/reference/tls.md", "toml", 1),
];

/// Kinds that are run here or by `docs::snippets`, or plain text.
const EXEMPT_KINDS: [&str; 3] = ["console", "rust", "text"];

/// Starts the guides' server with its default grace period still due.
const FRESH: &str = "FRESH=yes ";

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

pub(crate) fn shell_blocks(page: &str) -> Vec<String> {
    let scripts = blocks(&read(page)).into_iter().filter(|block| block.info == "sh");
    scripts.map(|block| block.lines.join("\n") + "\n").collect()
}

/// The `sh` block of a page that contains this text.
pub(crate) fn shell_block(page: &str, part: &str) -> String {
    shell_blocks(page).into_iter().find(|script| script.contains(part)).unwrap()
}

pub(crate) fn read(page: &str) -> String {
    fs::read_to_string(root().join(page)).unwrap()
}

/// Runs a page and returns its mismatches. With `LEASEHOLD_BLESS`, also updates the page.
fn check_page(page: &str) -> Vec<String> {
    let (mismatches, actual) = run_page(page, &read(page), |_| true);
    if std::env::var_os("LEASEHOLD_BLESS").is_some() && !mismatches.is_empty() {
        fs::write(root().join(page), actual).unwrap();
    }
    mismatches
}

/// Returns the mismatches among the lines that `count`, and the text with the actual output.
fn run_page(page: &str, text: &str, count: fn(&str) -> bool) -> (Vec<String>, String) {
    let blocks = blocks(text);
    let consoles: Vec<&Block> = blocks.iter().filter(|block| block.info == "console").collect();
    if consoles.is_empty() {
        return (Vec::new(), text.into());
    }
    let mut printed = sandbox::run(page, &consoles);
    for lines in &mut printed {
        lines.retain(|line| count(line));
    }
    let steps: Vec<_> =
        consoles.iter().flat_map(|block| block.steps().into_iter().map(|step| (block.at, step))).collect();
    assert_eq!(steps.len(), printed.len(), "{page}: {printed:#?}");
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let mut mismatches = Vec::new();
    // Work backwards to keep line numbers valid.
    for ((at, step), printed) in steps.iter().zip(&printed).rev() {
        if output_matches(&step.output, printed) {
            continue;
        }
        let (line, command) = (at + step.at, step.command.join(" "));
        mismatches.push(format!(
            "{page}:{line}: $ {command}\nshown:\n{}\nprinted:\n{}\n",
            step.output.join("\n"),
            printed.join("\n")
        ));
        lines.splice(line..line + step.output.len(), printed.iter().cloned());
    }
    mismatches.reverse();
    (mismatches, lines.join("\n") + "\n")
}

#[test]
#[ignore = "needs namespaces, redis, git"]
fn console_blocks_match_actual_output() {
    // The pages start it themselves.
    leasehold_chaos::tool("redis-server");
    let pages = pages();
    // Pages measure their servers' latency, so run at most one per core.
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicUsize::new(0);
    let work = || {
        let taken = std::iter::from_fn(|| pages.get(next.fetch_add(1, Relaxed)));
        taken.flat_map(|page| check_page(page)).collect::<Vec<_>>()
    };
    let mismatches: Vec<String> = std::thread::scope(|scope| {
        let working: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        working.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    assert!(
        mismatches.is_empty(),
        "{} outputs differ from the pages:\n{}",
        mismatches.len(),
        mismatches.join("\n")
    );
    let consoles =
        pages.iter().flat_map(|page| blocks(&read(page))).filter(|block| block.info == "console").count();
    assert!(consoles > 20, "{consoles} blocks");
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn guides_print_the_same_with_a_grace() {
    const STORE: &str = "export LEASEHOLD_STORE=redis://127.0.0.1:6379";
    for page in ["guides/cron", "reference/jobs", "guides/scripts"].map(|name| format!("docs/{name}.md")) {
        let mut text =
            read(&page).replace("sqlite:/home/me/.local/state/leasehold/locks.db", "redis://127.0.0.1:6379");
        if !text.contains(STORE) {
            let on_redis = format!("redis_at 127.0.0.1 6379 --appendonly yes\n{STORE}");
            text = text.replacen("export LEASEHOLD_STORE=sqlite:", &on_redis, 1);
        }
        // The first lock waits out the grace. The rest of the line may export more.
        let text = text.replace(STORE, &format!("{STORE}?grace=30s; leasehold run test -- true; export"));
        assert!(text.contains("6379?grace=30s; "), "{page}");
        assert_eq!(run_page(&page, &text, |_| true).0, [""; 0]);
    }
}

fn prints_the_same_on_a_fresh_server(guide: &str) {
    let page = format!("docs/guides/{guide}.md");
    let text = ["rented_redis", "redis_at"]
        .iter()
        .fold(read(&page), |text, start| text.replace(&format!("\n{start}"), &format!("\n{FRESH}{start}")));
    assert!(text.contains(FRESH), "{page}");
    // It depends on timing which commands have to wait.
    let is_no_notice = |line: &str| !line.contains("waiting, because the store is new");
    assert_eq!(run_page(&page, &text, is_no_notice).0, [""; 0]);
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn guides_print_the_same_on_a_fresh_server() {
    ["cron", "examples", "scripts"].into_iter().for_each(prints_the_same_on_a_fresh_server);
}

#[test]
fn untested_blocks_are_accounted_for() {
    let mut found = BTreeMap::new();
    for page in pages() {
        for block in blocks(&read(&page)) {
            assert!(
                block.info != "text" || !block.lines.iter().any(|line| line.starts_with("$ ")),
                "{page}:{}: commands belong in a console block",
                block.at
            );
            // The fencing tests account for these themselves.
            let is_fencing = page == super::fencing::PAGE && block.info == "sh";
            if !EXEMPT_KINDS.contains(&&*block.info) && !is_fencing {
                *found.entry((page.clone(), block.info)).or_insert(0) += 1;
            }
        }
    }
    let counted: BTreeMap<_, _> = NOT_RUN
        .iter()
        .map(|(page, kind, count)| (((*page).to_owned(), (*kind).to_owned()), *count))
        .collect();
    assert_eq!(found, counted, "left: the pages; right: NOT_RUN");
}
