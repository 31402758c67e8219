//! Every public type and trait has a doc example.
#![allow(clippy::unwrap_used, reason = "a test")]

use crate::repo::{files, read};

/// Covered by the example in the module's documentation.
const COVERED_BY_MODULE: &str = "store/conformance/";

/// The allowed number of `no_run` examples, which need a real server.
const MAX_NOT_RUN: usize = 25;

/// The library's source files, as (path, text).
fn sources() -> Vec<(String, String)> {
    files("crates/leasehold/src", ".rs").iter().map(|file| (file.clone(), read(file))).collect()
}

/// The public type or trait declared on this line, if any.
fn declared(line: &str) -> Option<&str> {
    let mut words = line.strip_prefix("pub ")?.split(|c: char| !c.is_alphanumeric() && c != '_');
    ["struct", "enum", "trait", "union"].contains(&words.next()?).then(|| words.next()).flatten()
}

/// Line numbers and names of the public types that lack an example.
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
    let sources = sources();
    assert!(sources.len() > 50, "found the sources");
    let mut missing: Vec<_> = sources
        .iter()
        .filter(|(file, _)| !file.contains(COVERED_BY_MODULE))
        .flat_map(|(file, text)| {
            without_example(text).into_iter().map(move |(line, name)| format!("{file}:{line}: {name}"))
        })
        .collect();
    missing.sort();
    assert!(missing.is_empty(), "{} public types have no example: {missing:#?}", missing.len());
}

#[test]
fn few_examples_are_not_run() {
    let sources = sources();
    let fences = |what: &str| {
        let lines = sources.iter().flat_map(|(_, text)| text.lines());
        lines
            .filter(|line| line.trim_start().strip_prefix("///").is_some_and(|doc| doc.trim() == what))
            .count()
    };
    let not_run = fences("```no_run");
    assert!(not_run <= MAX_NOT_RUN, "{not_run} examples are not run");
    assert_eq!(fences("```ignore") + fences("```compile_fail"), 0);
}

#[test]
fn missing_examples_are_detected() {
    let text = "/// A.\npub struct A;\n\n/// B.\n///\n/// ```\n/// ```\n#[derive(\n    Debug\n)]\npub struct B {\n    pub x: u8,\n}\n\
                impl B {\n    /// C.\n    pub fn c(&self) {}\n}\n\n/// D.\npub trait D {}\npub(crate) struct E;\n\
                #[cfg(test)]\nmod tests {\n    pub struct F;\n}\n";
    let found: Vec<_> = without_example(text).into_iter().map(|(_, name)| name).collect();
    assert_eq!(found, ["A", "D"]);
}
