//! Checks the pages' links, table of contents, drawings and code examples.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use crate::repo::{files, read, root};

/// The manual, the top-level pages, and the pages beside the code.
pub(crate) fn pages() -> Vec<String> {
    let mut pages = files("docs", ".md");
    for entry in fs::read_dir(root()).unwrap() {
        let name = entry.unwrap().file_name().to_string_lossy().into_owned();
        if name.rsplit('.').next() == Some("md") {
            pages.push(name);
        }
    }
    // The contract is part of the API documentation, where rustdoc checks it.
    pages.extend(files("crates", ".md").into_iter().filter(|page| !page.ends_with("/contract.md")));
    pages.extend(["bench/README.md", "python/README.md", "python/rare-cases.md"].map(str::to_owned));
    assert!(pages.len() > 30, "{}", pages.len());
    pages
}

/// The lines of a page that are neither code nor comment.
fn prose(text: &str) -> String {
    let (mut code, mut comment, mut prose) = (false, false, String::new());
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            code = !code;
        } else if !code {
            comment |= line.starts_with("<!--");
            if !comment {
                prose += line;
            }
            comment &= !line.ends_with("-->");
        }
        prose.push('\n');
    }
    prose
}

/// The targets of a page's links and images.
fn links(text: &str) -> Vec<String> {
    let prose = prose(text);
    // Skip inline code.
    let plain: String = prose.lines().flat_map(|line| line.split('`').step_by(2).chain(["\n"])).collect();
    plain.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0.to_owned())).collect()
}

/// The anchors of a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut seen = BTreeMap::new();
    let prose = prose(text);
    let headings =
        prose.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let named = headings.map(|heading| {
        let kept = heading
            .to_lowercase()
            .chars()
            .filter(|c| c.is_alphanumeric() || "-_ ".contains(*c))
            .collect::<String>();
        let anchor = kept.replace(' ', "-");
        let count = seen.entry(anchor.clone()).and_modify(|count| *count += 1).or_insert(0);
        if *count == 0 { anchor } else { format!("{anchor}-{count}") }
    });
    named.collect()
}

/// Resolves a link to a path from the repository root and an anchor.
fn target(page: &str, link: &str) -> (String, Option<String>) {
    let (path, anchor) =
        link.split_once('#').map_or((link, None), |(path, anchor)| (path, Some(anchor.to_owned())));
    if path.is_empty() {
        return (page.to_owned(), anchor);
    }
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in path.split('/') {
        match part {
            ".." => assert!(parts.pop().is_some(), "{page}: {link} leads out of the repository"),
            "." | "" => {}
            part => parts.push(part),
        }
    }
    (parts.join("/"), anchor)
}

#[test]
fn links_and_anchors_resolve() {
    let (mut checked, mut broken) = (0, Vec::new());
    for page in pages() {
        let text = read(&page);
        for link in links(&text).into_iter().filter(|link| !link.contains("://") && !link.is_empty()) {
            let (path, anchor) = target(&page, &link);
            checked += 1;
            if !root().join(&path).exists() {
                broken.push(format!("{page}: {link}"));
            } else if let Some(anchor) = anchor {
                let exists = anchors(&read(&path)).contains(&anchor);
                if !exists {
                    broken.push(format!("{page}: {link}: no such heading"));
                }
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    assert!(checked > 150, "{checked} links");
}

#[test]
fn summary_lists_every_page_but_the_adrs() {
    let summary = read("docs/SUMMARY.md");
    let listed: Vec<String> = links(&summary)
        .iter()
        .filter(|link| !link.is_empty())
        .map(|link| target("docs/SUMMARY.md", link).0)
        .collect();
    for page in files("docs", ".md").into_iter().filter(|page| page != "docs/SUMMARY.md") {
        assert_eq!(
            listed.iter().filter(|listed| **listed == page).count(),
            usize::from(!page.starts_with("docs/adr/")),
            "entries for {page} in docs/SUMMARY.md"
        );
    }
}

#[test]
#[ignore = "needs python3"]
fn every_drawing_is_well_formed_shown_and_described() {
    let drawings = [files("docs", ".svg"), files("crates/leasehold/src", ".svg")].concat();
    assert!(drawings.len() >= 5, "{drawings:?}");
    let mut shown = BTreeSet::new();
    for page in pages() {
        let text = read(&page);
        assert!(!text.contains("```mermaid"), "{page}: the book cannot render mermaid; use an SVG");
        shown.extend(links(&text).iter().map(|link| target(&page, link).0));
    }
    for drawing in &drawings {
        let checked = Command::new("python3")
            .args(["-c", "import sys, xml.dom.minidom as x; r = x.parse(sys.argv[1]).documentElement; assert r.tagName == 'svg'"])
            .arg(root().join(drawing))
            .output()
            .unwrap_or_else(|error| panic!("python3 cannot be run: {error} (apt-get install -y python3)"));
        assert!(checked.status.success(), "{drawing}: {}", String::from_utf8_lossy(&checked.stderr));
        assert!(shown.contains(drawing), "no page shows {drawing}");
        assert!(read(drawing).contains("<title>"), "{drawing} has no title");
    }
}

/// The text without indentation, and with a line break at both ends, so that only whole lines can match.
fn unindented(text: &str) -> String {
    text.lines().flat_map(|line| ["\n", line.trim()]).chain(["\n"]).collect()
}

/// The page's Rust blocks that `test` does not contain line for line.
fn untested_blocks<'a>(page: &'a str, test: &str) -> Vec<&'a str> {
    let test = unindented(test);
    let blocks = page.split("```rust").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let is_tested = |block: &str| {
        block.strip_prefix('\n').is_some_and(|code| test.contains(&unindented(code.trim_end())))
    };
    blocks.filter(|block| !is_tested(block)).collect()
}

#[test]
fn every_rust_block_is_an_excerpt_of_its_test() {
    let folder = "crates/leasehold/tests/docs/snippets";
    let modules = read(&format!("{folder}/mod.rs"));
    let mut tested = BTreeSet::from([format!("{folder}/mod.rs"), format!("{folder}/rustdoc.rs")]);
    for page in pages().into_iter().filter(|page| read(page).contains("```rust")) {
        let name = page.rsplit('/').next().unwrap().trim_end_matches(".md").replace('-', "_").to_lowercase();
        let test = if name == "fencing" {
            // It needs sqlx.
            "crates/leasehold-service/tests/service/fences_page.rs".to_owned()
        } else {
            let test = format!("{folder}/{name}.rs");
            assert!(modules.contains(&format!("\nmod {name};")), "{page} has Rust code, so it needs {test}");
            tested.insert(test.clone());
            test
        };
        let text = read(&page);
        let untested = untested_blocks(&text, &read(&test));
        assert!(untested.is_empty(), "{test} lacks these blocks of {page}:{}", untested.concat());
    }
    assert_eq!(
        tested.into_iter().collect::<Vec<_>>(),
        files(folder, ".rs"),
        "right: a test whose page has no code"
    );
}

#[test]
fn transaction_also_runs_on_a_real_database() {
    let replica = read("python/tests/transactions/replicas/with_sqlx.rs");
    assert_eq!(untested_blocks(&read("docs/guides/transactions.md"), &replica), [""; 0]);
}

#[test]
fn changed_hidden_and_skipped_code_is_detected() {
    let test = "fn test() {\n    one();\n    two(); // why\n    // three();\n}\n";
    assert_eq!(untested_blocks("```rust\none();\ntwo(); // why\n```\n", test), [] as [&str; 0]);
    for block in ["\ntwo();\n", "\nthree();\n", "\n# one();\ntwo(); // why\n", ",no_run\none();\n"] {
        assert_eq!(untested_blocks(&format!("```rust{block}```\n"), test), [block]);
    }
}

#[test]
fn links_and_anchors_are_parsed() {
    let page = "# A, b: `c`!\n[x](y.md#z) `[no](no)`\n```\n[no](no)\n# no\n```\n<!-- [no](no) -->\n![p](p.svg)\n# A b c\n## A, B c\n";
    assert_eq!(links(page), ["y.md#z", "p.svg"]);
    assert_eq!(anchors(page).into_iter().collect::<Vec<_>>(), ["a-b-c", "a-b-c-1", "a-b-c-2"]);
    assert_eq!(target("docs/stores/a.md", "../b.md#c"), ("docs/b.md".into(), Some("c".into())));
    assert_eq!(target("docs/a.md", "#c"), ("docs/a.md".into(), Some("c".into())));
}

/// With an `Option`, `let _guard = mutex.try_lock().await?;` would compile, and continue without the lock.
#[test]
fn no_public_function_returns_an_optional_guard() {
    let mut signatures = Vec::new();
    for file in files("crates/leasehold/src", ".rs") {
        let text = read(&file);
        let functions = text.split("pub fn ").skip(1).chain(text.split("pub async fn ").skip(1));
        signatures.extend(functions.map(|rest| rest.split('{').next().unwrap().to_owned()));
    }
    assert!(signatures.iter().filter(|it| it.contains("Result<Guard")).count() >= 28);
    signatures.retain(|it| it.contains("Option<Guard"));
    assert!(signatures.is_empty(), "{signatures:#?}");
}

/// Whether a line ignores the `None` that `none_if_busy` returns.
fn ignores_busy_lock(line: &str) -> bool {
    let line = line.trim_start().trim_start_matches("///").trim_start_matches("//!").trim_start();
    // Skip prose.
    if line.contains('`') {
        return false;
    }
    let Some((_, rest)) = line.split_once(".none_if_busy()") else { return false };
    let binds = line.strip_prefix("let ").is_some_and(|rest| !rest.starts_with("Some("));
    let is_checked = [".is_some()", ".is_none()", ".unwrap().unwrap()", ".expect("]
        .iter()
        .any(|check| rest.contains(check));
    let discards = (line.ends_with("?;") || line.ends_with(".unwrap();")) && !line.starts_with("let ");
    line.contains("if let Ok(") || discards || binds && !is_checked
}

#[test]
fn examples_handle_a_busy_lock() {
    let mut found = Vec::new();
    let mut examples = pages();
    examples.extend(files("crates/leasehold/examples", ".rs"));
    let sources = files("crates/leasehold/src", ".rs");
    for file in examples.iter().chain(&sources) {
        let text = read(file);
        let is_source = sources.contains(file);
        let lines =
            text.lines().enumerate().filter(|(_, line)| !is_source || line.trim_start().starts_with("//"));
        found.extend(
            lines
                .filter(|(_, line)| ignores_busy_lock(line))
                .map(|(at, line)| format!("{file}:{}: {line}", at + 1)),
        );
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn unchecked_none_is_detected() {
    for bad in [
        "let _guard = report.lock_for(SECOND).await.none_if_busy()?;",
        "/// let guard = report.try_lock().await.none_if_busy()?;",
        "    if let Ok(_guard) = report.try_lock().await.none_if_busy() {",
        "//! report.try_lock().await.none_if_busy()?;",
        "report.lock_for(SECOND).none_if_busy().unwrap();",
    ] {
        assert!(ignores_busy_lock(bad), "{bad}");
    }
    for good in [
        "let Some(_guard) = report.lock_for(SECOND).await.none_if_busy()? else { return Ok(()) };",
        "if let Some(_guard) = report.try_lock().await.none_if_busy()? {",
        "assert!(report.try_lock().await.none_if_busy()?.is_none());",
        "let free = report.try_lock().await.none_if_busy()?.is_some();",
        "let _guard = report.try_lock().await?;",
    ] {
        assert!(!ignores_busy_lock(good), "{good}");
    }
}

#[test]
fn examples_that_spawn_work_say_to_stop_the_callers_before_close() {
    for file in ["README.md", "crates/leasehold/src/api/spawn/mod.rs"] {
        let text = read(file);
        let line = text.lines().find(|line| line.contains("locks.close().await;")).expect(file);
        assert!(line.contains("callers"), "{file}: {line}");
    }
}
