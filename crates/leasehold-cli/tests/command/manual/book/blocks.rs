//! Parses a page's fenced code blocks and their hidden set-up.

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Block {
    /// The zero-based index of its first line in the page.
    pub(crate) at: usize,
    /// The info string, such as `console`.
    pub(crate) info: String,
    pub(crate) lines: Vec<String>,
    /// Set-up commands from `<!-- before` comments since the previous block.
    pub(crate) before: Vec<String>,
}

/// A command of a `console` block and what it prints.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) command: Vec<String>,
    /// The index of the first output line in the block.
    pub(crate) at: usize,
    pub(crate) output: Vec<String>,
}

pub(crate) fn blocks(page: &str) -> Vec<Block> {
    let (mut found, mut before): (Vec<Block>, Vec<String>) = (Vec::new(), Vec::new());
    let (mut inside, mut comment) = (None::<Block>, false);
    for (number, line) in page.lines().enumerate() {
        if let Some(mut block) = inside.take() {
            if line.trim() == "```" {
                found.push(block);
            } else {
                block.lines.push(line.to_owned());
                inside = Some(block);
            }
        } else if comment {
            comment = line.trim() != "-->";
            if comment {
                before.push(line.to_owned());
            }
        } else if line.trim() == "<!-- before" {
            comment = true;
        } else if let Some(info) = line.trim_start().strip_prefix("```") {
            let before = std::mem::take(&mut before);
            inside = Some(Block { at: number + 1, info: info.trim().to_owned(), before, ..Block::default() });
        }
    }
    assert!(inside.is_none() && !comment, "unterminated block or comment");
    found
}

impl Block {
    /// Splits the block into commands, which start with `$ ` and continue with `> `.
    pub(crate) fn steps(&self) -> Vec<Step> {
        let mut steps: Vec<Step> = Vec::new();
        for (number, line) in self.lines.iter().enumerate() {
            let step = steps.last_mut();
            if let Some(command) = line.strip_prefix("$ ") {
                steps.push(Step { command: vec![command.to_owned()], at: number + 1, output: Vec::new() });
            } else if let (Some(more), Some(step)) = (line.strip_prefix("> "), step) {
                assert!(step.output.is_empty(), "continuation after output: {line}");
                step.command.push(more.to_owned());
                step.at += 1;
            } else if let Some(step) = steps.last_mut() {
                step.output.push(line.to_owned());
            } else {
                panic!("a console block must start with a command: {line}");
            }
        }
        steps
    }
}

#[test]
fn blocks_and_their_steps_are_found() {
    let page = "a\n<!-- before\nheld x\n-->\n```console\n$ one \\\n> two\nout\n$ three\n```\n- b\n  ```rust\n  c\n  ```\n";
    let blocks = blocks(page);
    assert_eq!(blocks.len(), 2);
    assert_eq!((blocks[0].at, &*blocks[0].info, &*blocks[0].before[0]), (5, "console", "held x"));
    assert_eq!((&*blocks[1].info, blocks[1].before.len()), ("rust", 0));
    let steps = blocks[0].steps();
    assert_eq!((&steps[0].command[..], steps[0].at), (&["one \\".to_owned(), "two".to_owned()][..], 2));
    assert_eq!((&steps[0].output[..], steps[1].output.len()), (&["out".to_owned()][..], 0));
}
