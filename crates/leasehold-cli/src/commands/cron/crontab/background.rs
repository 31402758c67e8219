//! Refuses a command whose shell would exit 0 without having done the work.
//!
//! Cron lets what a line starts in the background finish. Here the lock ends with the shell, so that work is stopped.

/// The shells in which `&>` is a redirection. To a plain `sh` it is `&` and then `>`.
const SHELLS_WITH_BOTH_REDIRECTED: [&str; 2] = ["bash", "zsh"];

/// `shell` is the value of `SHELL`, if the file has set it.
pub(super) fn check(command: &str, shell: Option<&str>) -> Result<(), &'static str> {
    let Some(bare) = unquoted(command) else {
        return Err(r"a crontab has no continuation lines: remove the \, and write the command on one line");
    };
    let program = shell.and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    let bare = ["&&", ">&", "<&", "|&"].iter().fold(bare, |bare, other| bare.replace(other, " "));
    if bare.contains("&>") && !SHELLS_WITH_BOTH_REDIRECTED.contains(&program) {
        return Err(
            "to sh, &> starts the command in the background: write >FILE 2>&1, or set SHELL=/bin/bash",
        );
    }
    let is_awaited = |rest: &str| rest.split(|it: char| !it.is_alphanumeric()).any(|word| word == "wait");
    match bare.replace("&>", " ").rsplit_once('&') {
        Some((_, rest)) if !is_awaited(rest) => Err(
            "a job ends with its shell, which would stop the work in the background: remove the &, quote it, or end \
             the command with wait",
        ),
        _ => Ok(()),
    }
}

/// The command without its remark, and with `_` for each character that is quoted. `None` if it ends in an escape.
fn unquoted(command: &str) -> Option<String> {
    let (mut bare, mut quote, mut characters) = (String::new(), None, command.chars());
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None | Some('"'), '\\') => drop(characters.next()?),
            (Some(open), _) => quote = quote.filter(|_| character != open),
            (None, '\'' | '"') => quote = Some(character),
            (None, '#') if bare.ends_with([' ', '\t', ';', '&']) => break,
            (None, _) => {
                bare.push(character);
                continue;
            }
        }
        bare.push('_');
    }
    Some(bare)
}
