//! The client and each store have a safety argument, and the functions, planted bugs and tests that it cites exist.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::BTreeSet;
use std::fs;

use crate::repo::{files, read, root};

const LIBRARY: &str = "crates/leasehold/src";
const STORES: &str = include_str!("../../../leasehold-chaos/src/site/list.rs");
const HEADINGS: [&str; 5] =
    ["## Why it is safe", "### Assumptions", "### Rules", "### After a restore", "## Where things are"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Path,
    /// `FILE::FUNCTION`, or `FILE::{FUNCTION, FUNCTION}`.
    Code,
    Bug,
    Test,
}

/// The library's folder, and that of each store. The memory store lives and dies with its only process.
fn folders() -> BTreeSet<String> {
    let stores = format!("{LIBRARY}/stores");
    let folder_of = |file: String| {
        let (store, _) = file[stores.len() + 1..].split_once('/')?;
        (store != "memory" && read(&file).contains(" Store for ")).then(|| format!("{stores}/{store}"))
    };
    let folders: BTreeSet<_> =
        files(&stores, ".rs").into_iter().filter_map(folder_of).chain([LIBRARY.to_owned()]).collect();
    assert!(folders.len() >= 9, "{folders:#?}");
    folders
}

/// Runs `check` on the folder and the text of each argument, and fails with all the problems that it returns.
fn check_each(check: impl Fn(&str, &str) -> Vec<String>) {
    let mut problems = Vec::new();
    for folder in folders() {
        let page = format!("{folder}/README.md");
        let found = match fs::read_to_string(root().join(&page)) {
            Ok(text) => check(&folder, &text),
            Err(error) => vec![error.to_string()],
        };
        problems.extend(found.iter().map(|problem| format!("{page}: {problem}")));
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

/// The text from `heading` to the next one.
fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    page.split_once(&format!("\n{heading}\n")).map_or("", |(_, rest)| rest.split("\n#").next().unwrap())
}

/// The numbered rules, each on one line.
fn rules(page: &str) -> Vec<String> {
    let mut rules: Vec<String> = Vec::new();
    for line in section(page, "### Rules").lines() {
        if line.split_once(". ").is_some_and(|(number, _)| number.parse::<u8>().is_ok()) {
            rules.push(line.to_owned());
        } else if let Some(rule) = rules.last_mut().filter(|_| line.starts_with(' ')) {
            rule.extend([" ", line.trim()]);
        }
    }
    rules
}

/// The spans in backticks that follow a label such as `Code:`, up to the end of that sentence.
fn labelled(text: &str) -> Vec<(Kind, &str)> {
    let parts: Vec<_> = text.split('`').collect();
    let (mut kind, mut found) = (None, Vec::new());
    for pair in parts.as_chunks::<2>().0 {
        let before = pair[0].trim();
        kind = match before.rsplit(char::is_whitespace).next().unwrap() {
            "Code:" => Some(Kind::Code),
            "bug:" | "bugs:" => Some(Kind::Bug),
            "Test:" | "Tests:" => Some(Kind::Test),
            _ => kind.filter(|_| !before.contains('.')),
        };
        found.extend(kind.map(|kind| (kind, pair[1])));
    }
    found
}

/// The labelled spans, the files that the page names anywhere, and the folders in its map.
fn citations(page: &str) -> Vec<(Kind, &str)> {
    let is_file = |span: &&str| [".rs", ".lua", ".sql", ".md"].iter().any(|end| span.ends_with(end));
    let files = page.split('`').skip(1).step_by(2).filter(is_file);
    let map = section(page, "## Where things are");
    let folders = map.split('`').skip(1).step_by(2).filter(|span| span.ends_with('/'));
    let mut found = labelled(page);
    found.extend(files.chain(folders).map(|path| (Kind::Path, path)));
    found
}

fn exists(folder: &str, kind: Kind, name: &str) -> bool {
    let find =
        |path| [folder, LIBRARY].iter().map(|base| root().join(base).join(path)).find(|it| it.exists());
    match kind {
        Kind::Path => find(name).is_some(),
        Kind::Code => name.split_once("::").is_some_and(|(file, functions)| {
            let code = find(file).and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default();
            functions.trim_matches(['{', '}']).split(", ").all(|function| has_function(&code, function))
        }),
        Kind::Bug => !files("crates/leasehold-sim/bugs", &format!("/{name}.patch")).is_empty(),
        Kind::Test => is_test(name),
    }
}

/// Whether Rust, Lua or SQL defines a function, outside its comments and unit tests.
fn has_function(code: &str, name: &str) -> bool {
    let heads = [
        format!("fn {name}("),
        format!("fn {name}<"),
        format!("function {name}("),
        format!("FUNCTION {name}("),
    ];
    let lines = code.lines().take_while(|line| *line != "mod tests {").map(str::trim_start);
    let mut lines = lines.filter(|line| !line.starts_with("//") && !line.starts_with("--"));
    lines.any(|line| heads.iter().any(|head| line.contains(head)))
}

/// Whether `PROGRAM::MODULE::FUNCTION` is a test. The program of a crate's unit tests has the crate's name.
pub(crate) fn is_test(name: &str) -> bool {
    let path: Vec<_> = name.split("::").collect();
    let crates = fs::read_dir(root().join("crates")).unwrap().map(|entry| entry.unwrap().path());
    let mut programs: Vec<_> = crates.map(|folder| folder.join("tests").join(path[0])).collect();
    programs.push(root().join("crates").join(path[0]).join("src"));
    programs.iter().any(|program| {
        (1..path.len()).any(|depth| {
            let module = path[1..depth].iter().fold(program.clone(), |folder, name| folder.join(name));
            let files = ["mod.rs", "main.rs", "lib.rs"].map(|file| module.join(file));
            let files = files.into_iter().chain([module.with_extension("rs")]);
            files.filter_map(|file| fs::read_to_string(file).ok()).any(|code| defines(&code, &path[depth..]))
        })
    })
}

/// Whether a file has the test at `path`, which may lead through inline modules.
fn defines(code: &str, path: &[&str]) -> bool {
    let (function, modules) = path.split_last().unwrap();
    let is_marked = |(at, _): (usize, &str)| {
        let above = code[..at].rsplit('\n').skip(1).map(str::trim);
        let mut attributes = above.take_while(|line| !line.is_empty() && *line != "}");
        attributes.any(|line| line == "#[test]" || line.starts_with("#[tokio::test"))
    };
    let is_written = code.match_indices(&format!("fn {function}(")).any(is_marked)
        && modules.iter().all(|module| code.contains(&format!("mod {module} {{")));
    let is_store = |name: &str| code.contains("on_every_store!") && STORES.contains(&format!("   {name} "));
    let mut omitted = code.split("except ").skip(1).filter_map(|rest| rest.split_once(": \""));
    let is_omitted =
        omitted.any(|(stores, _)| stores.split(' ').any(|it| is_store(it) && path.contains(&it)));
    is_written
        || !is_omitted && path.iter().all(|name| words_in_macros(code).contains(name) || is_store(name))
}

/// The words in a file's top-level macros and their calls, from which generated tests take their names.
fn words_in_macros(code: &str) -> BTreeSet<&str> {
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    let (mut is_macro, mut words) = (false, BTreeSet::new());
    for line in code.lines() {
        if line.starts_with(|c: char| !c.is_whitespace()) {
            is_macro = line.starts_with(is_part) && line.trim_start_matches(is_part).starts_with('!');
        }
        if is_macro {
            words.extend(line.split(|c| !is_part(c)));
        }
    }
    words
}

#[test]
fn every_argument_has_its_sections_and_rules_that_name_their_evidence() {
    check_each(|_, page| {
        let absent = HEADINGS.iter().filter(|heading| !page.lines().any(|line| line == **heading));
        let mut problems: Vec<_> = absent.map(|heading| format!("no heading {heading}")).collect();
        let rules = rules(page);
        if rules.is_empty() {
            problems.push("no rules".to_owned());
        }
        for (number, rule) in (1..).zip(&rules) {
            let kinds: Vec<_> = labelled(rule).into_iter().map(|(kind, _)| kind).collect();
            if !kinds.contains(&Kind::Code) {
                problems.push(format!("rule {number} names no code"));
            }
            if !kinds.contains(&Kind::Bug) && !kinds.contains(&Kind::Test) {
                problems.push(format!("rule {number} names no planted bug or test"));
            }
        }
        problems
    });
}

#[test]
fn cited_files_planted_bugs_and_tests_exist() {
    check_each(|folder, page| {
        let missing = citations(page).into_iter().filter(|(kind, name)| !exists(folder, *kind, name));
        missing.map(|(kind, name)| format!("{kind:?} {name} does not exist")).collect()
    });
}

#[test]
fn wrong_citation_of_each_kind_is_found() {
    let page = "
Start at `lib.rs`, not at `gone.rs`.
1. **A rule.** Code: `clock/random.rs::{claim_id, jitter}`, `clock/random.rs`, `acquire/gone.rs::jitter`,
   `clock/random.rs::{jitter, claim}`, `clock/random.rs::now`, `clock/random.rs::claim_ids_do_not_repeat`,
   `stores/redis/lua/queue/join.lua::Join.enqueue`, `stores/redis/lua/queue/join.lua::Front.fill`,
   `stores/postgres/sql/rules.sql::admit`, `stores/postgres/sql/requests.sql::admit`.
   Planted bugs: `lease-ignores-clock-drift`,
   `gone`. Tests: `docs::arguments::wrong_citation_of_each_kind_is_found`, `docs::arguments::exists`,
   `docs::pages::wrong_citation_of_each_kind_is_found`, `every_store::conformance::sqlite::one_holder`,
   `every_store::conformance::gone::one_holder`. A `word` in a later sentence is no citation.

## Where things are
| `keeper/`, `gone/` | renewals |
";
    let missing = citations(page).into_iter().filter(|(kind, name)| !exists(LIBRARY, *kind, name));
    let expected = [
        (Kind::Code, "clock/random.rs"),
        (Kind::Code, "acquire/gone.rs::jitter"),
        (Kind::Code, "clock/random.rs::{jitter, claim}"),
        (Kind::Code, "clock/random.rs::now"),
        (Kind::Code, "clock/random.rs::claim_ids_do_not_repeat"),
        (Kind::Code, "stores/redis/lua/queue/join.lua::Front.fill"),
        (Kind::Code, "stores/postgres/sql/requests.sql::admit"),
        (Kind::Bug, "gone"),
        (Kind::Test, "docs::arguments::exists"),
        (Kind::Test, "docs::pages::wrong_citation_of_each_kind_is_found"),
        (Kind::Test, "every_store::conformance::gone::one_holder"),
        (Kind::Path, "gone.rs"),
        (Kind::Path, "gone/"),
    ];
    assert_eq!(missing.collect::<Vec<_>>(), expected);
}
