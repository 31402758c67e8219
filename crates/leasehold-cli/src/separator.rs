//! Finds a forgotten `--`. `flock FILE ssh web1 -- CMD` runs `ssh`, whereas `run` takes `ssh` and `web1` for names.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal as _};

use leasehold::internal::MAX_NAMES;

use crate::child;
use crate::cli::Cli;
use crate::lock::request::LockArgs;
use crate::output::password;
use crate::output::shell::quoted;

/// Stands for words that may contain a password.
const HIDDEN: &str = "...";
/// How many places are tried for the `--`. Each costs a parse of the whole line.
const MAX_PLACES: usize = 32;

/// A name after the first that is a program.
pub(crate) fn program_among_names(lock: &LockArgs) -> Option<&OsString> {
    // Searching the PATH for each name would delay the refusal of so many by seconds.
    if lock.names.len() + lock.and.len() > MAX_NAMES {
        return None;
    }
    lock.names.iter().skip(1).find(|name| is_program(name))
}

/// The refusal of a program among the names of `run`. Otherwise a command meant for it would run here.
pub(crate) fn refusal(argv: &[OsString], lock: &LockArgs) -> Option<String> {
    let program = quoted(program_among_names(lock)?.as_encoded_bytes());
    let mut lines =
        vec![format!("{program} is a program, but it would be locked as a name, so nothing was run")];
    if let Some(line) = corrected(argv) {
        lines.push(format!("to run it: {line}"));
    }
    lines.push(format!("to lock that name, write --and {program}"));
    Some(lines.join("\n  "))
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
    let at = (1..end).filter(|&at| is_command(&argv[at])).take(MAX_PLACES).find(|&at| {
        let words = [&argv[..at], &["--".into()], &argv[at..]].concat();
        // It is invalid if that word is the first name, or the value of an option.
        Cli::parser().try_get_matches_from(words).is_ok_and(|it| it.subcommand_name() == Some("run"))
    })?;
    // The command would get such an option, and the line would take other locks than were meant.
    (!argv[at..end].iter().any(|word| selects_locks(word))).then(|| shown(&argv[1..at], &argv[at..]))
}

fn is_program(word: &OsStr) -> bool {
    child::find_program(word).is_ok()
}

fn selects_locks(word: &OsStr) -> bool {
    matches!(word.to_string_lossy().split('=').next(), Some("--store" | "--config" | "--and"))
}

/// Our arguments and the command as a shell's line, without the store.
///
/// Except on a terminal, it may reach a log. It then lacks the program's arguments, and whatever follows a `=`.
fn shown(ours: &[OsString], command: &[OsString]) -> String {
    let is_full = io::stderr().is_terminal();
    let (command, omitted) = command.split_at(if is_full { command.len() } else { 1 });
    let mut line = vec!["leasehold".to_owned()];
    for word in [ours, &["--".into()], command].concat() {
        let has_password = password::secret_part(&word.to_string_lossy()).is_some();
        let word = word.as_encoded_bytes();
        let key = word.iter().position(|&byte| byte == b'=').map(|at| &word[..at]);
        line.push(match key {
            _ if line.last().is_some_and(|last| last == "--store") => HIDDEN.to_owned(),
            _ if has_password && !word.starts_with(b"--store=") => HIDDEN.to_owned(),
            Some(key) if !is_full || key == b"--store" => format!("{}={HIDDEN}", quoted(key)),
            _ => quoted(word),
        });
    }
    if !omitted.is_empty() {
        line.push(HIDDEN.to_owned());
    }
    line.join(" ")
}
