//! The files, examples and `doctor` checks that the pages cite exist.
#![allow(clippy::unwrap_used, reason = "a test")]

use crate::pages::pages;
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
fn paths_cited_by_pages_exist() {
    let (mut checked, mut missing) = (0, Vec::new());
    for page in pages() {
        let text = read(&page);
        let is_path = |span: &&str| {
            ["bench/", "crates/", "docs/", "packaging/", "python/", "recipes/", "scripts/"]
                .iter()
                .any(|top| span.starts_with(top))
        };
        let paths = text.lines().flat_map(quoted).filter(is_path).filter_map(|span| span.split(' ').next());
        for path in paths.filter(|path| !path.contains('*')) {
            checked += 1;
            if !root().join(path).exists() {
                missing.push(format!("{page}: {path}"));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
    assert!(checked > 20, "{checked} paths");
}

#[test]
fn pages_cited_by_comments_and_messages_exist() {
    let folders = [".github", "packaging", "python/src", "scripts"];
    let mut sources = folders.map(|folder| files(folder, "")).concat();
    sources.retain(|file| !file.contains("__pycache__"));
    sources.extend(files("python/pyleasehold", ".py"));
    sources.extend(
        files("crates", "").into_iter().filter(|file| file.contains("/src/") || file.contains("/templates/")),
    );
    sources.extend(files("crates", ".rs").into_iter().filter(|file| !file.contains("/src/")));
    // This one makes up paths, to test the parser of links.
    sources.retain(|file| !file.ends_with("/pages.rs") || file.contains("/src/"));
    let (mut checked, mut missing) = (0, Vec::new());
    for source in sources {
        let text = read(&source);
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/-_.".contains(c));
        let paths = words.filter(|word| word.starts_with("docs/")).map(|word| word.trim_end_matches('.'));
        for path in paths {
            checked += 1;
            if !root().join(path).exists() {
                missing.push(format!("{source}: {path}"));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
    assert!(checked > 20, "{checked} paths");
}

#[test]
fn messages_cite_pages_by_their_titles() {
    let title = |page: &String| Some(read(page).lines().next()?.strip_prefix("# ")?.replace('`', ""));
    let titles: Vec<_> = files("docs", ".md").iter().filter_map(title).collect();
    let code = source_code("crates/leasehold/src") + &source_code("python/src");
    for line in code.lines().filter(|line| !line.contains("// ") && !line.contains("//!")) {
        assert!(!line.replace("../docs/", "").contains("docs/"), "packages lack this file: {line}");
        if let Some((before, _)) = line.split_once("\\\" in the manual") {
            let cited = before.rsplit('"').next().unwrap();
            assert!(titles.iter().any(|title| title == cited), "no page has the title {cited}");
        }
    }
}

#[test]
fn cited_examples_exist() {
    let text = read("docs/guides/examples.md");
    let names: Vec<_> =
        text.lines().filter_map(|line| line.strip_prefix("| `")?.split([' ', '`']).next()).collect();
    assert!(names.len() >= 8, "{names:?}");
    for name in names {
        let path = root().join("crates/leasehold/examples").join(name);
        assert!(path.is_dir() || path.with_extension("rs").exists(), "no example {name}");
    }
}

#[test]
fn cited_doctor_checks_exist() {
    let (code, page) = (source_code("crates/leasehold/src"), read("docs/reference/trouble.md"));
    let cells = column(page.split_once("## Doctor findings").unwrap().1, 0);
    assert!(cells.len() > 10, "{}", cells.len());
    for check in cells.into_iter().flat_map(quoted) {
        assert!(code.contains(&format!("\"{}", check.trim_end_matches(".."))), "doctor has no check {check}");
    }
}
