//! Finds what other crons accept between the schedule and the command: a user, an option or a time zone.

use crate::child;
use crate::output::text::escaped;

/// The keywords and builtins that can start a command.
const SHELL_WORDS: &str = "alias builtin case cd command declare echo eval exec exit export false for function hash if \
                           kill let printf pushd read readonly set setopt shopt source test time trap true type typeset \
                           ulimit umask unset until wait while";
const REMOVE_USER: &str =
    "remove the user column, and start `leasehold cron` as the user that all its jobs should run as";

/// Checks the first two words of a command, and may return a warning. `path` is the `PATH` that the file has set.
pub(super) fn check(first: &str, second: &str, path: Option<&str>) -> Result<Option<String>, String> {
    let shown = escaped(first);
    if first.is_empty() || first.starts_with('#') {
        return Err("the job has no command: write it after the schedule".into());
    }
    if first.starts_with('-') {
        return Ok(Some(
            "options such as cronie's -n are not supported, and make the job fail: remove it".into(),
        ));
    }
    if first.starts_with("CRON_TZ=") {
        return Ok(Some(
            "CRON_TZ in a command does not affect the schedule: move it to its own line above \
             the job's comment, where it applies to all jobs below"
                .into(),
        ));
    }
    if second.is_empty() || first.contains('/') {
        return Ok(None);
    }
    match (child::is_user(first), is_program(first, path)) {
        (true, false) => {
            Err(format!("{shown} is a user: {REMOVE_USER}. If it is a program, give its full path"))
        }
        // On Debian, `backup` and `sync` are users too.
        (true, true) if is_command(second) => {
            Ok(Some(format!("if {shown} is meant as a user, {REMOVE_USER}")))
        }
        (false, false) if may_be_user(first) && may_be_command(second) => Ok(Some(format!(
            "{shown} is not a program in this host's PATH; if it is meant as a user, {REMOVE_USER}"
        ))),
        _ => Ok(None),
    }
}

fn is_program(word: &str, path: Option<&str>) -> bool {
    let path = path.map(Into::into).or_else(|| std::env::var_os("PATH")).unwrap_or_default();
    std::env::split_paths(&path).any(|folder| folder.join(word).is_file())
}

fn is_command(word: &str) -> bool {
    word == "cd" || word.contains('/') && child::find_program(word.as_ref()).is_ok()
}

fn may_be_user(word: &str) -> bool {
    word.starts_with(|it: char| it.is_ascii_alphabetic() || it == '_')
        && word.chars().all(|it| it.is_ascii_alphanumeric() || "_-.".contains(it))
        && SHELL_WORDS.split(' ').all(|known| known != word)
}

fn may_be_command(word: &str) -> bool {
    word.starts_with(|it: char| it.is_ascii_alphabetic() || "/.~$[({!".contains(it))
}
