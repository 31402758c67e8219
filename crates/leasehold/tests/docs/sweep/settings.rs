//! Every printed Rust example names its setting, and its page's module runs it through the sweep for that setting.

use crate::repo::{files, read};

const SNIPPETS: &str = "crates/leasehold/tests/docs/snippets";
const FRONT_PAGE: &str = "crates/leasehold/src/lib.rs";

/// All that a fragment may call. Anything else counts as a write.
const HARMLESS: &str = "Err Ok Some and_then at_most beyond_grace changed clone close connect election \
    exponential fairness fencing_token from_millis from_secs kind leak lock main max_queue max_wait mutex new \
    none_if_busy observe parse post println! remaining renew retry route run serve timeout try_lock ttl unlock \
    with_graceful_shutdown with_jitter with_state";

struct Block {
    setting: Option<String>,
    /// Words of the comment with which the block admits the events that it does not survive.
    risk: Option<String>,
    /// The lines that readers see.
    lines: Vec<String>,
}

/// The value of a hidden marker, such as `<!-- setting: job -->`.
fn marker(line: &str, kind: &str) -> Option<String> {
    Some(line.strip_prefix(&format!("<!-- {kind}: "))?.strip_suffix(" -->")?.to_owned())
}

/// The Rust blocks of a page, or of API documentation, where a block without a language is Rust and can hide lines.
fn blocks(text: &str, is_rustdoc: bool) -> Vec<Block> {
    let (mut found, mut lines, mut previous) = (Vec::new(), text.lines().map(str::trim), ["", ""]);
    while let Some(line) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let is_hidden = |line: &str| is_rustdoc && (line == "#" || line.starts_with("# "));
            let code = lines.by_ref().take_while(|line| *line != "```").filter(|line| !is_hidden(line));
            let code = code.map(str::to_owned).collect();
            let (risk, setting) = (marker(previous[0], "risk"), marker(previous[1], "setting"));
            if language.starts_with("rust") || is_rustdoc && ["", "no_run", "ignore"].contains(&language) {
                found.push(Block { setting, risk, lines: code });
            }
        }
        previous = [previous[1], line];
    }
    found
}

/// The text of the doc comments that begin with `marker`.
fn documentation<'a>(lines: impl Iterator<Item = &'a str>, marker: &str) -> String {
    lines.filter_map(|line| line.strip_prefix(marker)).collect::<Vec<_>>().join("\n")
}

/// The line without its strings and its comment.
fn bare(line: &str) -> String {
    let code: String = line.split('"').step_by(2).collect();
    code.split("//").next().unwrap().to_owned()
}

/// The first call or awaited value in the block that could write.
fn possible_write(block: &Block) -> Option<String> {
    let code = block.lines.iter().map(|line| bare(line)).collect::<Vec<_>>().join("\n");
    let last_word = |text: &str| {
        text.rsplit(|c: char| !c.is_alphanumeric() && !"_!".contains(c)).next().unwrap().to_owned()
    };
    // A call with a turbofish is named by what comes before that.
    let callee = |text: &str| match text.strip_suffix('>').and_then(|text| text.rsplit_once("::<")) {
        Some((name, _)) => last_word(name),
        None => last_word(text),
    };
    let calls = code.match_indices('(').map(|(at, _)| callee(&code[..at]));
    let mut calls = calls.filter(|name| !HARMLESS.split_whitespace().any(|harmless| harmless == name));
    let mut awaited = code.match_indices(".await").map(|(at, _)| last_word(code[..at].trim_end()));
    calls.find(|name| !name.is_empty()).or_else(|| awaited.find(|name| !name.is_empty()))
}

/// The function of `module` that contains the block, or else the first one that the block defines.
fn function_of<'a>(block: &Block, module: &'a str) -> Option<&'a str> {
    let lines: Vec<&str> = module.lines().collect();
    let is_block = |window: &[&str]| window.iter().map(|line| line.trim()).eq(&block.lines);
    let start = lines.windows(block.lines.len()).position(is_block)?;
    let name =
        |line: &&'a str| line.trim_start_matches("async ").strip_prefix("fn ")?.split(['(', '<']).next();
    if lines[start].starts_with(' ') {
        lines[..start].iter().rev().find_map(name)
    } else {
        lines[start..][..block.lines.len()].iter().find_map(name)
    }
}

/// What is wrong with the block's setting, if anything.
fn check(block: &Block, module: &str) -> Result<(), String> {
    let setting = match block.setting.as_deref() {
        Some("fragment") => {
            return possible_write(block)
                .map_or(Ok(()), |name| Err(format!("`{name}` may write in a fragment")));
        }
        Some(setting @ ("handler" | "leader" | "job")) => setting,
        _ => return Err("put <!-- setting: handler, leader, job or fragment --> before the block".into()),
    };
    let function = function_of(block, module).ok_or("no function of the module has this code")?;
    let (sweep, call) = (format!("\n    sweep::{setting}("), format!(" {function}("));
    // A test with any other attribute, such as `ignore`, does not count.
    let tests = module.split("\n\n#[test]\nfn ").skip(1).map(|rest| rest.split("\n}\n").next().unwrap());
    let mut sweeps = tests.filter_map(|test| Some(test.split_once(&sweep)?.1));
    let arguments = sweeps.find(|arguments| arguments.contains(&call));
    let arguments = arguments.ok_or(format!("no test passes `{function}` to sweep::{setting}"))?;
    if arguments.contains(" &[],") == block.risk.is_some() {
        return Err("put <!-- risk: WORDS --> before the setting exactly if the sweep lists events".into());
    }
    let mut comments = block.lines.iter().filter_map(|line| Some(line.split_once("// ")?.1));
    match &block.risk {
        Some(risk) if risk.trim().is_empty() || !comments.any(|comment| comment.contains(risk)) => {
            Err(format!("no comment in the block says `{risk}`"))
        }
        _ => Ok(()),
    }
}

#[test]
fn every_rust_example_is_swept_in_its_setting() {
    let mut pages = files("docs/guides", ".md");
    pages.extend(
        ["README.md", "docs/reference/cookbook.md", "docs/reference/elections.md"].map(str::to_owned),
    );
    let mut examples = Vec::new();
    for page in pages {
        let module =
            page.rsplit('/').next().unwrap().trim_end_matches(".md").replace('-', "_").to_lowercase();
        examples.push((blocks(&read(&page), false), page, module));
    }
    let front_page = documentation(read(FRONT_PAGE).lines(), "//!");
    examples.push((blocks(&front_page, true), FRONT_PAGE.to_owned(), "rustdoc".to_owned()));
    // In the rest of the API documentation, a setting is optional.
    for file in files("crates/leasehold/src/api", ".rs") {
        let mut marked = blocks(&documentation(read(&file).lines().map(str::trim), "///"), true);
        marked.retain(|block| block.setting.is_some());
        examples.push((marked, file, "rustdoc".to_owned()));
    }
    let (mut checked, mut problems) = (0, Vec::new());
    for (blocks, page, module) in examples {
        for block in blocks {
            checked += 1;
            if let Err(problem) = check(&block, &read(&format!("{SNIPPETS}/{module}.rs"))) {
                problems.push(format!("{page}: {}: {problem}", block.lines[0]));
            }
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
    assert!(checked > 25, "{checked} blocks");
}

#[test]
fn missing_and_wrong_settings_are_detected() {
    let module = "async fn pay() {\n    charge().await;\n}\n\nasync fn refund() {\n    pay_out().await;\n}\n\n\
                  #[test]\nfn test() {\n    sweep::job(\"a\", &[], async |_, _| pay().await);\n}\n";
    let problem = |setting: &str, code: &str, module: &str| {
        let page = format!("<!-- setting: {setting} -->\n```rust\n{code}\n```\n");
        check(&blocks(&page, false)[0], module).err().unwrap_or_default()
    };
    assert_eq!(problem("job", "charge().await;", module), "");
    assert_eq!(problem("fragment", "locks.mutex(\"a(\").lock().await?; // charge()", module), "");
    assert!(check(&blocks("```rust\ncharge().await;\n```\n", false)[0], module).is_err());
    for (setting, code, expected) in [
        ("script", "charge().await;", "put <!-- setting"),
        ("handler", "charge().await;", "no test passes `pay`"),
        ("job", "pay_out().await;", "no test passes `refund`"),
        ("job", "other().await;", "no function"),
        ("fragment", "charge().await;", "`charge` may write"),
        ("fragment", "table.insert::<u8>(1);", "`insert` may write"),
        ("fragment", "stock.run(async |_| reserve.await).await?;", "`reserve` may write"),
    ] {
        assert!(problem(setting, code, module).starts_with(expected), "{setting}: {code}");
    }
    for (from, to) in
        [("&[]", "&[Event::Busy]"), ("#[test]", "#[test]\n#[ignore]"), ("sweep::", "// sweep::")]
    {
        assert_ne!(problem("job", "charge().await;", &module.replace(from, to)), "", "{to}");
    }
}

#[test]
fn risk_needs_listed_events_and_a_comment() {
    let code = "charge().await; // can charge twice";
    let passes = |marker: &str, events: &str| {
        let module = format!(
            "async fn pay() {{\n    {code}\n}}\n\n\
             #[test]\nfn test() {{\n    sweep::job(\"a\", &[{events}], async |_, _| pay().await);\n}}\n"
        );
        let page = format!("{marker}\n<!-- setting: job -->\n```rust\n{code}\n```\n");
        check(&blocks(&page, false)[0], &module).is_ok()
    };
    assert!(passes("<!-- risk: charge twice -->", "Event::Busy"));
    assert!(!passes("<!-- risk: charge twice -->", ""));
    for marker in ["", "<!-- risk:  -->", "<!-- risk: other words -->", "<!-- risk: charge() -->"] {
        assert!(!passes(marker, "Event::Busy"), "{marker}");
    }
}
