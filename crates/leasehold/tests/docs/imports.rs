//! Which source file imports from which, following re-exports to the file that defines an item.

use std::collections::{BTreeMap, BTreeSet};

/// A path from the crate's root.
type Path = Vec<String>;

/// For each file, the files it imports from, and the items it takes from each.
pub(crate) type Graph = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

/// The code without comments and without the unit tests at its end.
pub(crate) fn production(text: &str) -> String {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code.lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Consumes a path or a tree such as `a::{b, c::D}`, and returns every path in it.
fn take_tree(text: &mut &str) -> Vec<Path> {
    *text = text.trim_start();
    if text.starts_with('{') {
        let mut paths = Vec::new();
        while !text.starts_with('}') {
            *text = &text[1..];
            paths.extend(take_tree(text).into_iter().filter(|path| !path.is_empty()));
            *text = text.trim_start_matches(|c| c != ',' && c != '}');
        }
        *text = &text[1..];
        return paths;
    }
    let (word, rest) = text.split_at(text.find(|c| !is_word(c)).unwrap_or(text.len()));
    *text = rest.strip_prefix("::").unwrap_or(rest);
    let mut paths = if rest.starts_with("::") { take_tree(text) } else { vec![Path::new()] };
    if !word.is_empty() {
        for path in &mut paths {
            path.insert(0, word.to_owned());
        }
    }
    paths
}

/// Every path of at least two segments in `code`, and whether it is re-exported.
pub(crate) fn paths(code: &str) -> Vec<(Path, bool)> {
    let (mut rest, mut found) = (code, Vec::new());
    while let Some(start) = rest.find(is_word) {
        rest = &rest[start..];
        let line = code[..code.len() - rest.len()].rsplit('\n').next().unwrap_or_default();
        let is_export = line.trim_start().starts_with("pub") && line.ends_with(" use ");
        let tree = take_tree(&mut rest);
        // `pub(in crate::a)` imports nothing.
        if !line.ends_with("(in ") {
            found.extend(tree.into_iter().filter(|path| path.len() > 1).map(|path| (path, is_export)));
        }
    }
    found
}

fn module_of(file: &str) -> Path {
    let parts = file.trim_end_matches(".rs").split('/');
    parts.filter(|part| !["mod", "lib", "main"].contains(part)).map(str::to_owned).collect()
}

struct Module<'a> {
    file: &'a str,
    paths: Vec<(Path, bool)>,
}

struct Crate<'a>(BTreeMap<Path, Module<'a>>);

impl Crate<'_> {
    /// The module that defines what `path` names when written in `from`, and the item's name.
    fn resolve(&self, from: &Path, path: &[String]) -> (Path, String) {
        let mut module = from.clone();
        for (at, segment) in path.iter().enumerate() {
            let child = [module.as_slice(), std::slice::from_ref(segment)].concat();
            match segment.as_str() {
                "crate" => module.clear(),
                "super" => drop(module.pop()),
                "self" => {}
                _ if self.0.contains_key(&child) => module = child,
                _ => {
                    let known = self.0.get(&module).into_iter().flat_map(|module| &module.paths);
                    let mut exports = known.filter(|(_, is_export)| at > 0 && *is_export);
                    return match exports.find(|(export, _)| export.last() == Some(segment)) {
                        Some((export, _)) => self.resolve(&module, export),
                        None => (module, segment.clone()),
                    };
                }
            }
        }
        (module, "self".to_owned())
    }
}

/// The imports between the files of one crate, given as (path below `src`, text).
pub(crate) fn graph(sources: &[(String, String)]) -> Graph {
    let sources = sources.iter().filter(|(file, _)| !file.ends_with("tests.rs"));
    let parsed =
        sources.map(|(file, text)| (module_of(file), Module { file, paths: paths(&production(text)) }));
    let modules = Crate(parsed.collect());
    let mut graph = Graph::new();
    for (name, module) in &modules.0 {
        let imports = graph.entry(module.file.to_owned()).or_default();
        for (path, is_export) in &module.paths {
            let (home, item) = modules.resolve(name, path);
            // Re-exporting a child's item does not make the parent depend on it.
            let is_own = home == *name || *is_export && home.starts_with(name);
            if let Some(home) = modules.0.get(&home).filter(|_| !is_own) {
                imports.entry(home.file.to_owned()).or_default().insert(item);
            }
        }
    }
    graph
}

/// The imports that are part of a cycle.
pub(crate) fn cycles(graph: &Graph) -> Vec<String> {
    let reaches = |from: &String, to: &String| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
        while let Some(file) = next.pop() {
            next.extend(graph[file].keys().filter(|import| seen.insert(*import)));
        }
        seen.contains(to)
    };
    let edges = graph.iter().flat_map(|(file, imports)| imports.iter().map(move |import| (file, import)));
    edges
        .filter(|(file, (import, _))| reaches(import, file))
        .map(|(file, (import, items))| format!("{file} imports {items:?} from {import}"))
        .collect()
}
