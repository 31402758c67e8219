//! The tests, examples, benchmarks and `doctor` checks that the pages cite exist.
#![allow(clippy::unwrap_used, reason = "a test")]

use crate::repo::{files, read, root};

fn source_code(folder: &str) -> String {
    files(folder, ".rs").iter().map(|file| read(file)).collect()
}

/// The spans between backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The cells of one column, from the bodies of all tables in `text`.
fn column(text: &str, index: usize) -> Vec<&str> {
    let tables = text.split("\n\n").filter(|block| block.starts_with('|'));
    tables.flat_map(|table| table.lines().skip(2)).map(|row| row.split(" | ").nth(index).unwrap()).collect()
}

#[test]
fn every_feature_cites_existing_tests() {
    let (code, page) = (source_code("crates"), read("docs/features.md"));
    let (cells, mut missing) = (column(&page, 1), Vec::new());
    assert!(cells.len() >= 21, "{} rows", cells.len());
    for cell in cells {
        assert!(quoted(cell).next().is_some(), "no test in {cell}");
        missing.extend(quoted(cell).filter(|name| !code.contains(&format!("fn {name}("))));
    }
    assert!(missing.is_empty(), "no such tests: {missing:#?}");
}

#[test]
fn cited_examples_and_benchmarks_exist() {
    for (page, prefix, folder) in [
        ("docs/examples.md", "## ", "crates/leasehold/examples"),
        ("docs/performance.md", "Benchmark `", "bench/src/bin"),
    ] {
        let text = read(page);
        let names: Vec<_> =
            text.lines().filter_map(|line| line.strip_prefix(prefix)?.split([' ', '`']).next()).collect();
        assert!(names.len() > 5, "{page}: {names:?}");
        for name in names {
            let path = root().join(folder).join(name);
            assert!(path.is_dir() || path.with_extension("rs").exists(), "{page}: no program {name}");
        }
    }
}

#[test]
fn cited_doctor_checks_exist() {
    let (code, page) = (source_code("crates/leasehold/src"), read("docs/trouble.md"));
    let cells = column(page.split_once("## Doctor findings").unwrap().1, 0);
    assert!(cells.len() > 30, "{}", cells.len());
    for check in cells.into_iter().flat_map(quoted) {
        assert!(code.contains(&format!("\"{}", check.trim_end_matches(".."))), "doctor has no check {check}");
    }
}
