//! `leasehold completions` and `man`, generated from the flag definitions.

use std::io::{self, Write as _};
use std::path::Path;

use clap::{Command, CommandFactory as _};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::cli::Cli;

/// Prints the completions for `shell`.
pub(crate) fn completions(shell: Shell) -> io::Result<()> {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "leasehold", &mut text);
    io::stdout().lock().write_all(&text)
}

/// Prints the main manual page, or writes all of them into `directory`.
pub(crate) fn man(directory: Option<&Path>) -> io::Result<()> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    match directory {
        Some(directory) => write_pages(&command, directory),
        None => io::stdout().lock().write_all(&page(&command)?),
    }
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    std::fs::write(directory.join(Man::new(command.clone()).get_filename()), page(command)?)?;
    command.get_subcommands().try_for_each(|subcommand| write_pages(subcommand, directory))
}

/// A manual page. The paragraphs that `--help` prints after the options become sections, by their headings.
fn page(command: &Command) -> io::Result<Vec<u8>> {
    let help = command.get_after_long_help().or(command.get_after_help()).map_or_default(ToString::to_string);
    let (mut roff, mut current) = (Roff::new(), "");
    for paragraph in help.split_terminator("\n\n") {
        let (section, body) = match paragraph.split_once(":\n") {
            Some(("Exit codes", body)) => ("EXIT STATUS", body),
            Some(("Environment", body)) => ("ENVIRONMENT", body),
            Some(("Example" | "Examples", body)) => ("EXAMPLES", body),
            _ => ("NOTES", paragraph),
        };
        if std::mem::replace(&mut current, section) != section {
            roff.control("SH", [section]);
        }
        // Indented paragraphs are tables, whose lines must not be joined.
        roff.control("PP", []).control(if body.starts_with(' ') { "nf" } else { "fi" }, []);
        for line in body.lines() {
            roff.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
        }
    }
    let mut page = Vec::new();
    Man::new(command.clone().after_help(None).after_long_help(None)).render(&mut page)?;
    roff.to_writer(&mut page)?;
    Ok(page)
}
