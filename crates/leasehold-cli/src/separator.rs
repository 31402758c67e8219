//! Finds a forgotten `--`. `flock FILE ssh web1 -- CMD` runs `ssh`, whereas `run` takes `ssh` and `web1` for names.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use leasehold::Escaped;

use crate::child;
use crate::cli::Cli;
use crate::commands::run::args::RunArgs;
use crate::config::password::has_password;

/// How long a person has to interrupt.
const PAUSE: Duration = Duration::from_secs(5);
/// Stands for a word that may contain a password.
const HIDDEN: &str = "...";

/// Adds a warning if a name after the first is a program. On a terminal, the run then pauses before it locks.
pub(crate) fn check(argv: &[OsString], args: &mut RunArgs) {
    let Some(program) = args.lock.names.iter().skip(1).find(|name| is_program(name)) else { return };
    let program = quoted(program);
    let mut lines =
        vec![format!("warning: {program} is a program, but it is locked as a name and does not run")];
    if let Some(line) = corrected(argv) {
        lines.push(format!("to run it: {line}"));
    }
    lines.push(format!("to lock that name without this warning, write --and {program}"));
    if io::stderr().is_terminal() && !args.explain {
        args.lock.pause = PAUSE;
        lines.push(format!("going on in {PAUSE:?}; Ctrl-C cancels"));
    }
    args.lock.warnings.push(lines.join("\n  "));
}

/// The line with `--` before its first program, if that makes it a valid `run`.
pub(crate) fn corrected(argv: &[OsString]) -> Option<String> {
    separated_at(argv, is_program)
}

/// For a line that has no `--` at all: the line with its second name as the command, even if that is not installed.
pub(crate) fn guessed(argv: &[OsString]) -> Option<String> {
    if argv.iter().any(|word| word == "--") {
        return None;
    }
    separated_at(argv, |word| !word.as_encoded_bytes().starts_with(b"-"))
}

fn separated_at(argv: &[OsString], is_command: fn(&OsStr) -> bool) -> Option<String> {
    let end = argv.iter().position(|word| word == "--").unwrap_or(argv.len());
    (1..end).filter(|&at| is_command(&argv[at])).find_map(|at| {
        let words = [&argv[..at], &["--".into()], &argv[at..]].concat();
        // It is invalid if that word is the first name, or the value of an option.
        let matches = Cli::parser().try_get_matches_from(&words).ok()?;
        (matches.subcommand_name() == Some("run")).then(|| shown(&words[1..]))
    })
}

fn is_program(word: &OsStr) -> bool {
    child::find_program(word).is_ok()
}

/// The arguments as a shell's line, without the store and passwords.
fn shown(arguments: &[OsString]) -> String {
    let mut line = vec!["leasehold".to_owned()];
    for word in arguments {
        let text = word.to_string_lossy().to_lowercase();
        if text.starts_with("--store=") {
            line.push(format!("--store={HIDDEN}"));
        } else if has_password(&text)
            || line.last().is_some_and(|last| last == "--store" || last == "--password")
        {
            line.push(HIDDEN.to_owned());
        } else {
            line.push(quoted(word));
        }
    }
    line.join(" ")
}

/// The word as a POSIX shell needs it, and safe to print.
fn quoted(word: &OsStr) -> String {
    let text = Escaped(word.as_encoded_bytes()).to_string();
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "-_./:=@,+".contains(c));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
