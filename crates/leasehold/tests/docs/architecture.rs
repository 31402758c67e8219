//! Enforces ARCHITECTURE.md: imports point down, `cfg` is confined to a few files, and files and folders stay small.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::imports::{self, Graph, production};

/// The library's modules, from the bottom up. Each imports only from those before it.
const LAYERS: &[&str] =
    &["types", "clock", "store", "stores", "observe", "keeper", "acquire", "api", "once", "testing", "lib"];

/// Where conditions on features and platforms are allowed.
const CFG_HOMES: &[&str] = &[
    "leasehold/src/lib.rs",
    "leasehold/src/api/url.rs",
    "leasehold/src/stores/mod.rs",
    "leasehold/src/stores/common/mod.rs",
    "leasehold/src/stores/sqlite/platform/",
    "leasehold/src/store/mod.rs",
    "leasehold/src/store/connect/mod.rs",
    "leasehold/src/store/connect/tls/",
    "leasehold/src/clock/",
    "leasehold-chaos/src/checker.rs",
    "leasehold-cli/src/child/",
];

/// The code that must use the clock of its `Locks`, which a test can control.
const ON_TEST_CLOCK: &[&str] = &[
    "api/",
    "acquire/",
    "keeper/",
    "observe/",
    "once/",
    "stores/memory",
    "store/breaking",
    "store/lease",
    "store/note",
];
/// Connecting precedes the `Locks`, and a blocked thread waits in real time.
const ON_SYSTEM_CLOCK: &[&str] = &["api/url", "api/blocking/"];
const SYSTEM_CLOCK: &[&str] =
    &["now", "look", "read", "wall", "sleep", "sleep_until", "timeout_at", "jitter"];

/// What the simulator could not control. Clippy forbids the types, and the clocks.
const BYPASSES: &[&str] = &[".spawn(", "tokio::spawn", "spawn_blocking(", ".lock().unwrap", "lookup_host"];
/// The seams themselves, and the code with threads of its own. The keeper's thread has a seam beside it.
const NOT_SIMULATED: &[&str] = &["clock/", "keeper/mod.rs", "api/keyed/", "stores/sqlite/"];

const MAX_LINES: usize = 700;
const MAX_FILES_PER_FOLDER: usize = 20;

fn crates() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// All Rust files below `folder`, as (path from `folder`, text).
fn sources(folder: &Path) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(next) = folders.pop() {
        for entry in fs::read_dir(&next).unwrap_or_else(|error| panic!("{}: {error}", next.display())) {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let name = path.strip_prefix(folder).unwrap().to_string_lossy().replace('\\', "/");
                found.push((name, fs::read_to_string(&path).unwrap()));
            }
        }
    }
    found.sort();
    found
}

/// Imports from a higher layer, or from another store.
fn forbidden_imports(graph: &Graph) -> Vec<String> {
    let part = |file: &str, at| file.split(['/', '.']).nth(at).unwrap().to_owned();
    let layer = |file: &str| {
        let layer = LAYERS.iter().position(|layer| *layer == part(file, 0));
        layer.unwrap_or_else(|| panic!("{file} is in none of {LAYERS:?}"))
    };
    let crosses_stores = |file: &str, import: &str| {
        file.starts_with("stores/")
            && import.starts_with("stores/")
            && part(file, 1) != part(import, 1)
            && part(import, 1) != "common"
    };
    let edges = graph.iter().flat_map(|(file, imports)| imports.keys().map(move |import| (file, import)));
    edges
        .filter(|(file, import)| layer(import) > layer(file) || crosses_stores(file, import))
        .map(|(file, import)| format!("{file} may not import {import}"))
        .collect()
}

/// The methods that a file adds to a type of another file. Their callers need no import.
fn added_methods(code: &str) -> Vec<&str> {
    let blocks = code.split("\nimpl ").skip(1).filter_map(|rest| rest.split("\n}").next());
    let is_defined_here = |block: &str| {
        let name = block.split([' ', '<']).next().unwrap();
        ["struct", "enum"].iter().any(|kind| code.contains(&format!("{kind} {name}")))
    };
    let lines = blocks.filter(|block| !is_defined_here(block)).flat_map(str::lines);
    let signatures = lines.filter(|line| line.starts_with("    pub"));
    signatures.filter_map(|line| line.split_once(" fn ")?.1.split(['(', '<']).next()).collect()
}

/// Imports and calls between the folders in `home` that go up in the table of its README.
fn upward_uses(home: &str, readme: &str, sources: &[(String, String)], graph: &Graph) -> Vec<String> {
    let map = readme.split_once("## Where things are").unwrap().1.lines();
    let order: Vec<_> = map.filter_map(|row| Some(row.strip_prefix("| `")?.split_once("/`")?.0)).collect();
    let row_of = |file: &str| {
        let (folder, _) = file.strip_prefix(home)?.split_once('/')?;
        let row = order.iter().position(|listed| *listed == folder);
        Some(row.unwrap_or_else(|| panic!("{home}README.md does not list {folder}/")))
    };
    let files = sources.iter().filter(|(file, _)| graph.contains_key(file));
    let files: Vec<_> =
        files.filter_map(|(file, text)| Some((file, row_of(file)?, production(text)))).collect();
    let mut found = Vec::new();
    for (file, row, code) in &files {
        let code: String = code.split_whitespace().collect();
        let is_called = |method: &&str| {
            !code.contains(&format!("fn{method}("))
                && ["self", "store", "quorum"].iter().any(|on| code.contains(&format!("{on}.{method}(")))
        };
        for (higher, _, higher_code) in files.iter().filter(|(_, other, _)| other < row) {
            if graph[*file].contains_key(*higher) || added_methods(higher_code).iter().any(is_called) {
                found.push(format!("{file} may not use {higher}"));
            }
        }
    }
    found
}

/// Uses of the system clock in a file that must use the clock of its `Locks`.
fn system_clock_uses(file: &str, text: &str) -> Vec<String> {
    let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| file.starts_with(prefix));
    if !is_in(ON_TEST_CLOCK) || is_in(ON_SYSTEM_CLOCK) {
        return Vec::new();
    }
    let paths = imports::paths(&production(text)).into_iter().map(|(path, _)| path.join("::"));
    paths
        .filter(|path| SYSTEM_CLOCK.iter().any(|name| path.ends_with(&format!("clock::{name}"))))
        .map(|path| format!("{file}: use the keeper's clock instead of {path}"))
        .collect()
}

/// Lines with a condition on features or platforms, except for tests and fuzzing.
fn stray_cfgs(file: &str, text: &str) -> Vec<String> {
    if CFG_HOMES.iter().any(|home| file == *home || home.ends_with('/') && file.starts_with(home)) {
        return Vec::new();
    }
    let code = production(text).replace("cfg(test)", "").replace("cfg(any(test, fuzzing))", "");
    let lines =
        code.lines().filter(|line| ["cfg(", "cfg!(", "cfg_attr("].iter().any(|cfg| line.contains(cfg)));
    lines.map(|line| format!("{file}: {} belongs in one of {CFG_HOMES:?}", line.trim())).collect()
}

/// Tasks, mutexes and random choices that do not pass through `clock`.
fn bypasses(file: &str, text: &str) -> Vec<String> {
    if NOT_SIMULATED.iter().any(|prefix| file.starts_with(prefix)) || file.ends_with("tests.rs") {
        return Vec::new();
    }
    let code = production(text);
    let is_random = code.split("select! {").skip(1).any(|rest| !rest.trim_start().starts_with("biased;"));
    let found = BYPASSES.iter().copied().filter(|bypass| code.contains(bypass));
    found.chain(is_random.then_some("select! without biased")).map(|it| format!("{file}: {it}")).collect()
}

#[test]
fn nothing_bypasses_the_simulator() {
    let planted = "runtime.spawn(work); tokio::select! {\n a = b => {} } tokio::select! {\n biased; }";
    assert_eq!(bypasses("stores/redis/mod.rs", planted).len(), 2);
    let sources = sources(&crates().join("leasehold/src"));
    let wrong: Vec<_> = sources.iter().flat_map(|(file, text)| bypasses(file, text)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn imports_point_down() {
    let graph = imports::graph(&sources(&crates().join("leasehold/src")));
    assert!(graph["api/mutex.rs"].contains_key("types/error.rs"));
    assert_eq!(forbidden_imports(&graph), [""; 0]);
}

#[test]
fn folders_of_stores_and_jobs_use_only_those_below_them() {
    let library = crates().join("leasehold/src");
    let sources = sources(&library);
    let graph = imports::graph(&sources);
    let homes = sources.iter().filter_map(|(file, _)| file.strip_suffix("mod.rs"));
    let homes = homes.filter(|home| *home != "stores/");
    let readme = |home| fs::read_to_string(library.join(home).join("README.md")).ok();
    let found: Vec<_> =
        homes.filter_map(|home| Some(upward_uses(home, &readme(home)?, &sources, &graph))).collect();
    assert!(found.len() >= 9, "eight stores and `once` have a README");
    assert_eq!(found.concat(), [""; 0]);
}

#[test]
fn planted_upward_uses_are_found() {
    let sources = [
        (
            "a/lock/mod.rs",
            "use crate::a::state::Claims;\nimpl Store {\n    pub(crate) async fn free(&self) {}\n}",
        ),
        ("a/state/mod.rs", "use crate::a::lock::Attempt;"),
        ("a/state/calls.rs", "fn expire(&self) { self\n.free().await }"),
        ("a/state/own.rs", "fn free(&self) {} fn expire(&self) { self.free() }"),
        ("a/mod.rs", "use lock::Attempt;"),
    ];
    let sources = sources.map(|(file, text)| (file.to_owned(), text.to_owned()));
    let readme = "## Where things are\n| `lock/` | |\n| `state/` | |";
    assert_eq!(
        upward_uses("a/", readme, &sources, &imports::graph(&sources)),
        ["a/state/mod.rs may not use a/lock/mod.rs", "a/state/calls.rs may not use a/lock/mod.rs"]
    );
}

#[test]
fn no_folder_has_too_many_files() {
    let mut counts = BTreeMap::new();
    for (file, _) in sources(&crates().join("leasehold/src")) {
        *counts.entry(Path::new(&file).with_file_name("")).or_insert(0) += 1;
    }
    counts.retain(|_, count| *count > MAX_FILES_PER_FOLDER);
    assert!(counts.is_empty(), "more than {MAX_FILES_PER_FOLDER} files: {counts:?}");
}

#[test]
fn files_have_no_import_cycles() {
    for name in ["leasehold", "leasehold-cli", "leasehold-chaos"] {
        let cycles = imports::cycles(&imports::graph(&sources(&crates().join(name).join("src"))));
        assert!(cycles.is_empty(), "{name}: {cycles:#?}");
    }
}

#[test]
fn code_on_the_test_clock_reads_no_other() {
    let sources = sources(&crates().join("leasehold/src"));
    for prefix in ON_TEST_CLOCK {
        assert!(sources.iter().any(|(file, _)| file.starts_with(prefix)), "{prefix} does not exist");
    }
    let wrong: Vec<_> = sources.iter().flat_map(|(file, text)| system_clock_uses(file, text)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn cfg_is_confined_to_a_few_files() {
    let all = sources(&crates());
    let sources = all.iter().filter(|(file, _)| file.contains("/src/"));
    let wrong: Vec<_> = sources.flat_map(|(file, text)| stray_cfgs(file, text)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// How many lines a file has, without the examples in its documentation.
fn length(text: &str) -> usize {
    let mut in_example = false;
    let counts = |line: &&str| {
        let doc = line.trim_start().strip_prefix("///");
        let is_fence = doc.is_some_and(|doc| doc.trim_start().starts_with("```"));
        in_example = if is_fence { !in_example } else { in_example && doc.is_some() };
        !in_example && !is_fence
    };
    text.lines().filter(counts).count()
}

#[test]
fn no_file_is_too_long() {
    let text = "/// A.\n///\n/// ```\n/// one();\n/// two();\n/// ```\nfn a() {}\n";
    assert_eq!(length(text), 3, "an example is no code");
    let long: Vec<_> = sources(&crates())
        .into_iter()
        .map(|(file, text)| (file, length(&text)))
        .filter(|(_, lines)| *lines > MAX_LINES)
        .collect();
    assert!(long.is_empty(), "more than {MAX_LINES} lines: {long:?}");
}

#[test]
fn planted_imports_are_found() {
    let sources = [
        ("lib.rs", "pub use api::Locks;"),
        ("api/mod.rs", "use crate::{types::{self, Name}, stores::etcd};"),
        ("types/mod.rs", "pub use name::Name; // crate::api\n#[cfg(test)]\nmod tests { use crate::api; }"),
        ("types/name.rs", "use super::Token;\nfn f(_: crate::Locks) {}"),
        ("stores/mod.rs", ""),
        ("stores/common/mod.rs", ""),
        ("stores/etcd.rs", "use super::{common, redis::RedisStore as Other};"),
        ("stores/redis/mod.rs", ""),
    ];
    let graph = imports::graph(&sources.map(|(file, text)| (file.to_owned(), text.to_owned())));
    assert_eq!(
        forbidden_imports(&graph),
        ["stores/etcd.rs may not import stores/redis/mod.rs", "types/name.rs may not import api/mod.rs"]
    );
    assert_eq!(
        imports::cycles(&graph),
        [
            r#"api/mod.rs imports {"Name"} from types/name.rs"#,
            r#"types/name.rs imports {"Locks"} from api/mod.rs"#
        ]
    );
}

#[test]
fn planted_clocks_and_cfgs_are_found() {
    let clocks =
        "use crate::clock::{self, Clock, wall};\nclock::sleep_until(crate::clock::now()); clock.now();";
    assert_eq!(system_clock_uses("observe/attempt.rs", clocks).len(), 3);
    assert_eq!(system_clock_uses("stores/redis/mod.rs", clocks).len(), 0);
    let cfgs = "#[cfg(feature = \"redis\")]\nif cfg!(unix) {}\n#[cfg_attr(x, y)]\n#[cfg(test)]\n";
    assert_eq!(stray_cfgs("leasehold/src/keeper/mod.rs", cfgs).len(), 3);
    assert_eq!(stray_cfgs("leasehold/src/lib.rs", cfgs).len(), 0);
}

/// Otherwise a wrapper that forgets a method silently gets its default, such as a release for a withdrawal.
#[test]
fn wrappers_of_stores_are_linted_for_missing_methods() {
    let mut linted = 0;
    for file in crate::repo::files("crates", ".rs") {
        let is_store = file.starts_with("crates/leasehold/src/stores/") && file.ends_with("/mod.rs");
        if is_store && !file.contains("/quorum/") && !file.contains("/ring/") || file.contains("/examples/") {
            continue;
        }
        let code = crate::repo::read(&file);
        for (above, line) in code.lines().zip(code.lines().skip(1)) {
            if line.trim_start().starts_with("impl") && line.contains("Store for ") {
                let lint = "clippy::missing_trait_methods";
                assert!(above.contains(lint), "{file}: put #[deny({lint})] directly above `{line}`");
                linted += 1;
            }
        }
    }
    assert!(linted > 0);
}
