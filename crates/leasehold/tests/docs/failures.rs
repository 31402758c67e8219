//! The tests and examples that `docs/failures.md` and `docs/features.md` name exist, and the commands of the latter run them.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// What stands between backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The rows of a page's tables.
fn rows(page: &str) -> Vec<String> {
    let text = std::fs::read_to_string(root().join(page)).unwrap();
    text.lines().filter(|line| line.starts_with("| ")).map(str::to_owned).collect()
}

#[test]
fn every_test_that_the_pages_name_exists() {
    let mut files = Vec::new();
    sources(&root().join("crates"), &mut files);
    let code: String = files.iter().map(|path| std::fs::read_to_string(path).unwrap()).collect();
    for (page, least) in [("docs/failures.md", 100), ("docs/features.md", 40)] {
        let text = std::fs::read_to_string(root().join(page)).unwrap();
        let names: Vec<_> = quoted(&text)
            .filter(|name| name.matches('_').count() > 2 && !name.contains([' ', '/']))
            .collect();
        assert!(names.len() > least, "{page}: {}", names.len());
        for name in names {
            assert!(code.contains(&format!("fn {name}(")), "{page}: no test has the name {name}");
        }
    }
}

#[test]
fn the_mission_has_all_rows_and_each_is_shown_by_something() {
    let rows = rows("docs/features.md");
    let numbered: Vec<_> = rows.iter().filter(|row| !row.starts_with("| #")).collect();
    assert_eq!(numbered.len(), 21);
    for (row, number) in numbered.iter().zip(1..) {
        let cells: Vec<_> = row.split(" | ").collect();
        assert_eq!(cells.len(), 4, "{row}");
        assert_eq!(cells[0], format!("| {number}"));
        let shown =
            quoted(cells[2]).any(|name| name.matches('_').count() > 2) || cells[2].contains("example");
        assert!(shown && (cells[3].contains("cargo ") || cells[3].contains("`T ")), "{row}");
    }
}

/// Every function of the tests' sources under the name that `scripts/test` prints for a test, such as `redis::store::name`.
fn functions() -> Vec<String> {
    let crates = root().join("crates");
    let mut files = Vec::new();
    sources(&crates, &mut files);
    let functions = files.iter().flat_map(|file| {
        let path = file.strip_prefix(&crates).unwrap().with_extension("");
        let (of, path) = path.to_str().unwrap().split_once('/').unwrap();
        let module = match path.strip_prefix("tests/") {
            Some(test) => test.replace('/', "::"),
            None => format!("{of}::{}", path.trim_start_matches("src/").replace('/', "::")),
        };
        let text = std::fs::read_to_string(file).unwrap();
        let names = text.split("fn ").skip(1).filter_map(|rest| rest.split_once('(').map(|(name, _)| name));
        names.map(|name| format!("{}::{name}", module.trim_end_matches("::mod"))).collect::<Vec<_>>()
    });
    functions.collect()
}

/// The functions that `T NAME ..` runs.
fn run_by<'a>(command: &str, functions: &'a [String]) -> Vec<&'a str> {
    let mut words = command.split(' ');
    let names: Vec<_> = if words.next() == Some("T") { words.collect() } else { Vec::new() };
    let runs = |function: &&String| names.iter().any(|name| function.contains(name));
    functions.iter().filter(runs).map(String::as_str).collect()
}

#[test]
fn every_test_that_the_mission_names_is_run_by_the_command_beside_it() {
    let functions = functions();
    let mut looked = 0;
    for row in rows("docs/features.md").iter().filter(|row| !row.starts_with("| #")) {
        let cells: Vec<_> = row.split(" | ").collect();
        let run: Vec<_> = quoted(cells[3]).flat_map(|command| run_by(command, &functions)).collect();
        for name in
            quoted(cells[2]).filter(|name| name.matches('_').count() > 2 && !name.contains([' ', '/']))
        {
            let is_run = run.iter().any(|test| test.rsplit("::").next() == Some(name));
            assert!(is_run, "{} does not run {name}", cells[3]);
            looked += 1;
        }
    }
    assert!(looked > 40, "{looked}");
}

#[test]
fn what_a_command_runs_is_read_as_the_script_reads_it() {
    let functions = functions();
    let has = |command: &str, test: &str| run_by(command, &functions).iter().any(|run| run.ends_with(test));
    assert!(has("T redis::holder", "::a_client_with_a_wrong_wall_clock_locks_as_any_other"));
    assert!(!has("T redis::store", "::a_client_with_a_wrong_wall_clock_locks_as_any_other"));
    assert!(has("T leasehold::store::lease", "lease::a_lease_ends_before_the_store_can_give_it_away"));
    assert!(!has("T leasehold::keeper", "::a_lease_ends_before_the_store_can_give_it_away"));
    assert!(!has("T api::lock::nothing_of_that_name redis::store", "::lock_try_lock_lock_for_unlock"));
    assert!(has("T command::book", "::what_the_pages_show_is_what_the_commands_print"));
    assert!(has("T model::", "::a_defeat_releases_also_where_no_answer_came_from"));
    assert!(run_by("cargo run -p leasehold --example coupon", &functions).is_empty());
}

#[test]
fn every_example_that_the_mission_names_exists() {
    let page = std::fs::read_to_string(root().join("docs/features.md")).unwrap();
    let mut found = 0;
    for part in page.split("example").skip(1) {
        // `a`, `b`, `c` behind the word, one after the other.
        let named = part.trim_start_matches('s').split(['|', ';', ':', '.']).next().unwrap_or_default();
        for name in
            quoted(named).filter(|name| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'))
        {
            let file = |file: String| root().join("crates/leasehold/examples").join(file).exists();
            let there = file(format!("{name}.rs")) || file(format!("{name}/main.rs"));
            assert!(there, "there is no example {name}");
            found += 1;
        }
    }
    assert!(found >= 10, "{found}");
}
