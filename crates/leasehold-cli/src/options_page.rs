//! Generates the manual's list of options from the flag definitions, and its table of a job's variables from the help.
//! `LEASEHOLD_BLESS=1` writes the pages.

use std::fmt::{self, Write as _};

use clap::{Arg, Command};

use crate::cli::Cli;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/options.md");
const COMMAND_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/command.md");

const INTRODUCTION: &str = "\
# Options of the command

<!-- Generated: LEASEHOLD_BLESS=1 cargo test --bin leasehold options_page -->

`leasehold help COMMAND` prints these options too, with examples and [environment variables](command.md#environment). A command's options
also apply to its subcommands. [The command](command.md) explains how they work together.
";

/// Help text as one line of Markdown.
fn markdown(help: &str) -> String {
    let sentences: Vec<_> = help.split("\n\n").map(|it| it.trim().trim_end_matches('.')).collect();
    let line = sentences.join(". ").replace('\n', " ").replace('|', "\\|");
    // Every other part is code, where a backslash would show.
    let escape = |(at, part): (usize, &str)| {
        if at % 2 == 1 { part.to_owned() } else { part.replace('*', "\\*").replace('<', "\\<") }
    };
    line.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`")
}

fn spelling(option: &Arg) -> String {
    let short = option.get_short().map_or_default(|short| format!("-{short}, "));
    markdown(&format!("`{short}{option}`")).replace(['<', '>'], "")
}

fn meaning(option: &Arg) -> String {
    let mut parts: Vec<_> =
        option.get_long_help().or(option.get_help()).iter().map(ToString::to_string).collect();
    if option.get_action().takes_values() {
        let values = option.get_possible_values();
        let values = values.iter().filter(|value| !value.is_hide_set()).map(|value| match value.get_help() {
            Some(help) => format!("`{}` ({help})", value.get_name()),
            None => format!("`{}`", value.get_name()),
        });
        let values = values.collect::<Vec<_>>().join(", ");
        parts.extend((!values.is_empty()).then(|| format!("One of {values}")));
        let defaults = option
            .get_default_values()
            .iter()
            .filter(|it| !it.is_empty() && !option.is_hide_default_value_set());
        parts.extend(defaults.map(|value| format!("Default: `{}`", value.display())));
    }
    markdown(&parts.join("\n\n"))
}

/// Writes the sections of `command` and its subcommands. What they share with `run` is only named.
fn write_sections(
    page: &mut String,
    command: &Command,
    parent: Option<&Command>,
    run: &Command,
) -> fmt::Result {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let about = command.get_about().map_or_default(ToString::to_string);
    writeln!(page, "\n## {name}\n\n{}.", markdown(&about))?;
    let is_listed = |option: &&Arg| {
        let mut above = parent.into_iter().flat_map(Command::get_arguments);
        let is_inherited = above.any(|it| it.is_global_set() && it.get_id() == option.get_id());
        !option.is_hide_set() && option.get_id() != "help" && !is_inherited
    };
    let is_shared = |option: &&Arg| {
        let is_same = |other: &Arg| spelling(other) == spelling(option) && meaning(other) == meaning(option);
        command.get_name() != "run" && !option.is_global_set() && run.get_arguments().any(is_same)
    };
    let (shared, mut own): (Vec<_>, Vec<_>) = command.get_arguments().filter(is_listed).partition(is_shared);
    own.sort_by_key(|option| option.get_help_heading());
    for group in own.chunk_by(|one, other| one.get_help_heading() == other.get_help_heading()) {
        if let Some(heading) = group[0].get_help_heading() {
            writeln!(page, "\n### {heading}")?;
        }
        writeln!(page, "\n| argument | meaning |\n|---|---|")?;
        for option in group {
            writeln!(page, "| {} | {} |", spelling(option), meaning(option))?;
        }
    }
    if !shared.is_empty() {
        let names: Vec<_> = shared.into_iter().map(spelling).collect();
        writeln!(page, "\nAs for [`run`](#leasehold-run): {}.", names.join(", ").replace("\\|", "|"))?;
    }
    command
        .get_subcommands()
        .filter(|it| !it.is_hide_set())
        .try_for_each(|it| write_sections(page, it, Some(command), run))
}

#[test]
fn page_matches_the_definitions() {
    let mut command = Cli::parser().disable_help_subcommand(true);
    command.build();
    let mut page = INTRODUCTION.to_owned();
    write_sections(&mut page, &command, None, command.find_subcommand("run").unwrap()).unwrap();
    assert_current(PAGE, &page);
}

#[test]
fn table_of_variables_matches_the_help() {
    const HEADER: &str = "| variable | value |\n|---|---|\n";
    let help = Cli::parser().find_subcommand("run").unwrap().get_after_long_help().unwrap().to_string();
    let section = help.split("\n\n").find_map(|it| it.strip_prefix("Environment:\n")).unwrap();
    let mut rows = String::new();
    for line in section.lines() {
        let (name, value) = line.trim().split_once(' ').unwrap();
        writeln!(rows, "| `{name}` | {} |", markdown(value)).unwrap();
    }
    let page = std::fs::read_to_string(COMMAND_PAGE).unwrap().replace("\r\n", "\n");
    let (before, rest) = page.split_once(HEADER).unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap();
    assert_current(COMMAND_PAGE, &format!("{before}{HEADER}{rows}\n{after}"));
}

fn assert_current(path: &str, page: &str) {
    if std::env::var_os("LEASEHOLD_BLESS").is_some() {
        std::fs::write(path, page).unwrap();
    }
    let is_current = std::fs::read_to_string(path).unwrap().lines().eq(page.lines());
    assert!(is_current, "{path} is out of date: run this test with LEASEHOLD_BLESS=1");
}
