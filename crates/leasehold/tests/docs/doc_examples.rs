//! Every public type and trait of the library has an example in its documentation, which runs as a test.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::fs;
use std::path::Path;

/// The checks of the store contract: the example of their module runs all of them.
const SHOWN_BY_THEIR_MODULE: &[&str] = &["store/conformance/mod.rs", "store/conformance/by_hand.rs"];

/// All Rust files below `folder`, as (path from `folder`, text).
fn sources(folder: &Path) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(next) = folders.pop() {
        for entry in fs::read_dir(&next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let name = path.strip_prefix(folder).unwrap().to_string_lossy().replace('\\', "/");
                found.push((name, fs::read_to_string(&path).unwrap()));
            }
        }
    }
    found
}

/// The name of the public type or trait that a line declares, if it does.
fn declared(line: &str) -> Option<&str> {
    let mut words = line.strip_prefix("pub ")?.split(|c: char| !c.is_alphanumeric() && c != '_');
    ["struct", "enum", "trait", "union"].contains(&words.next()?).then(|| words.next()).flatten()
}

/// The public types of a file that have no example, as line and name.
fn without_example(text: &str) -> Vec<(usize, String)> {
    let code = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    let (mut found, mut has_example) = (Vec::new(), false);
    for (at, line) in code.lines().enumerate() {
        if let Some(name) = declared(line).filter(|_| !has_example) {
            found.push((at + 1, name.to_owned()));
        }
        // Attributes may come between an item and its documentation.
        has_example = line.starts_with("///") && (has_example || line.contains("```"))
            || line == "#[doc(hidden)]"
            || has_example && !line.starts_with('}') && !line.is_empty();
    }
    found
}

#[test]
fn every_public_type_has_an_example_that_runs() {
    let sources = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    assert!(sources.len() > 50, "found the sources");
    let mut missing: Vec<_> = sources
        .iter()
        .filter(|(file, _)| !SHOWN_BY_THEIR_MODULE.contains(&file.as_str()))
        .flat_map(|(file, text)| {
            without_example(text).into_iter().map(move |(line, name)| format!("{file}:{line}: {name}"))
        })
        .collect();
    missing.sort();
    assert!(missing.is_empty(), "{} public types have no example: {missing:#?}", missing.len());
}

#[test]
fn few_examples_are_not_run() {
    let sources = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let fences = |what: &str| {
        let lines = sources.iter().flat_map(|(_, text)| text.lines());
        lines
            .filter(|line| line.trim_start().strip_prefix("///").is_some_and(|doc| doc.trim() == what))
            .count()
    };
    // Those that need a server of a kind that the memory store cannot stand in for.
    let not_run = fences("```no_run");
    assert!(not_run <= MOST_NOT_RUN, "{not_run} examples are not run");
    assert_eq!(fences("```ignore") + fences("```compile_fail"), 0);
}

/// How many examples need a server.
const MOST_NOT_RUN: usize = 25;

#[test]
fn planted_omissions_are_found() {
    let text = "/// A.\npub struct A;\n\n/// B.\n///\n/// ```\n/// ```\n#[derive(\n    Debug\n)]\npub struct B {\n    pub x: u8,\n}\n\
                impl B {\n    /// C.\n    pub fn c(&self) {}\n}\n\n/// D.\npub trait D {}\npub(crate) struct E;\n\
                #[cfg(test)]\nmod tests {\n    pub struct F;\n}\n";
    let found: Vec<_> = without_example(text).into_iter().map(|(_, name)| name).collect();
    assert_eq!(found, ["A", "D"]);
}
