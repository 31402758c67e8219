//! Finds the steps of a procedure by their hidden markers, so that a page is free to choose its words.
//!
//! `<!-- step: NAME -->` follows the words that give a step, and names the paragraph or list item around it.

const OPEN: &str = "<!-- step: ";
const CLOSE: &str = " -->";

/// The names of the steps, each with the commands and terms that it must show. All are in order.
pub(crate) type Procedure = &'static [(&'static str, &'static [&'static str])];

/// The text between a heading and the next one.
pub(crate) fn section(page: &str, heading: &str) -> String {
    let page = super::book::read(page);
    page.split_once(&format!("# {heading}\n")).expect(heading).1.split("\n#").next().unwrap().to_owned()
}

/// The text of a line that begins a list item.
fn item(line: &str) -> Option<&str> {
    let (bullet, text) = line.trim_start().split_once(' ')?;
    let is_number = bullet.strip_suffix('.').is_some_and(|number| number.parse::<u8>().is_ok());
    (is_number || ["-", "*"].contains(&bullet)).then_some(text)
}

/// The paragraph or list item that has the line `at`. An item includes whatever is indented under it.
fn passage(lines: &[&str], at: usize) -> String {
    let indent = |at: usize| lines[at].len() - lines[at].trim_start().len();
    let begins = |at: usize| at == 0 || lines[at - 1].is_empty() || item(lines[at]).is_some();
    let start = (0..=at).rfind(|at| begins(*at)).unwrap();
    let is_nested = |at: usize| item(lines[start]).is_some() && indent(at) > indent(start);
    let end = (at + 1..lines.len()).find(|at| !lines[*at].is_empty() && begins(*at) && !is_nested(*at));
    lines[start..end.unwrap_or(lines.len())].join("\n").trim_end().to_owned()
}

/// The name and the passage of every marker.
fn marked(text: &str) -> Vec<(&str, String)> {
    let (lines, mut found): (Vec<_>, _) = (text.lines().collect(), Vec::new());
    for (at, line) in lines.iter().enumerate() {
        let mut rest = item(line).unwrap_or(line);
        while let Some((words, marker)) = rest.split_once(OPEN) {
            // Markdown would also take a line that begins with a comment for raw HTML.
            assert!(words.contains(char::is_alphabetic), "a marker must follow its step's words: {line}");
            let (name, after) = marker.split_once(CLOSE).expect(line);
            found.push((name, passage(&lines, at)));
            rest = after;
        }
    }
    found
}

/// What a reader sees of a passage, on one line.
fn visible(passage: &str) -> String {
    let parts = passage.split(OPEN).map(|part| part.split_once(CLOSE).map_or(part, |(_, after)| after));
    parts.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}

/// The passage of the one step with this name.
#[track_caller]
pub(crate) fn step(text: &str, name: &str) -> String {
    let mut found = marked(text);
    found.retain(|step| step.0 == name);
    assert_eq!(found.len(), 1, "markers {OPEN}{name}{CLOSE}");
    found.remove(0).1
}

/// Asserts that `text`, which is from `page`, has exactly these steps. Returns their names and visible texts.
#[track_caller]
pub(crate) fn steps(page: &str, text: &str, procedure: Procedure) -> Vec<(&'static str, String)> {
    let found = marked(text);
    let names: Vec<_> = procedure.iter().map(|step| step.0).collect();
    assert_eq!(found.iter().map(|step| step.0).collect::<Vec<_>>(), names, "the steps of {page}");
    let texts: Vec<_> = found.iter().map(|step| visible(&step.1)).collect();
    let mut rest = "";
    for (at, (name, parts)) in procedure.iter().enumerate() {
        // Steps that share a paragraph keep their order within it.
        if at == 0 || texts[at] != texts[at - 1] {
            rest = &texts[at];
        }
        for part in *parts {
            let Some((_, after)) = rest.split_once(part) else {
                panic!("{page}: the step {name} lacks {part}, or has it too early: {}", texts[at])
            };
            rest = after;
        }
    }
    names.into_iter().zip(texts).collect()
}

#[test]
fn marker_names_its_paragraph_or_item() {
    let item = "- One <!-- step: a -->\n  1. two\n     three <!-- step: b -->\n\n  ```\n  four\n  ```";
    let page = format!("Before\n{item}\n- Other\n\nFive\nsix <!-- step: c --> seven\n\nAfter\n");
    assert_eq!(step(&page, "a"), item);
    assert_eq!(visible(&step(&page, "b")), "1. two three");
    assert_eq!(visible(&step(&page, "c")), "Five six seven");
}

#[test]
fn changed_procedure_is_detected() {
    let passes = |page: &str| {
        std::panic::catch_unwind(|| steps("page", page, &[("stop", &["stop"]), ("go", &["`GO`"])])).is_ok()
    };
    assert!(passes("First stop, <!-- step: stop --> then `GO`. <!-- step: go -->"));
    assert!(passes("1. Now stop. <!-- step: stop -->\n2. Run <!-- step: go -->\n   `GO`."));
    for page in [
        "1. Now stop. <!-- step: stop -->",
        "1. `GO` <!-- step: go -->\n2. stop <!-- step: stop -->",
        "1. stop <!-- step: stop -->\n2. `GO` <!-- step: go -->\n3. more <!-- step: more -->",
        "1. stop, `GO` <!-- step: stop -->\n2. Run <!-- step: go -->",
        "1. Wait <!-- step: stop -->\n2. `GO` <!-- step: go -->",
        "1. <!-- step: stop --> stop\n2. `GO` <!-- step: go -->",
        "`GO`, <!-- step: stop --> then stop. <!-- step: go -->",
        "stop and `GO` <!-- step: stop --> <!-- step: go -->",
    ] {
        assert!(!passes(page), "{page}");
    }
}
