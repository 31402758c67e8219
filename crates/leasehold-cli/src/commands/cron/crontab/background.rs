//! Refuses a command whose shell would exit 0 without having done the work.
//!
//! Cron lets what a line starts in the background finish. Here the lock ends with the shell, so that work is stopped.

/// The operators in which `&` starts nothing in the background.
const OTHER_OPERATORS: [&str; 5] = ["&&", ">&", "<&", "|&", ";&"];

/// `shell` is the value of `SHELL`, if the file has set it.
pub(super) fn check(command: &str, shell: Option<&str>) -> Result<(), &'static str> {
    let Some(bare) = unquoted(command) else {
        return Err(r"a crontab has no continuation lines: remove the \, and write the command on one line");
    };
    let bare = OTHER_OPERATORS.iter().fold(bare, |bare, operator| bare.replace(operator, ";"));
    // On Debian and Ubuntu, `sh` is dash, which reads `&>` as `&` and then `>`.
    let program = shell.and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    if bare.contains("&>") && ["", "sh", "dash"].contains(&program) {
        return Err("sh may take &> for a start in the background: write >FILE 2>&1, or set SHELL=/bin/bash");
    }
    let bare = bare.replace("&>", ">");
    let Some((_, rest)) = bare.rsplit_once('&') else { return Ok(()) };
    let mut programs =
        rest.split([';', '(', ')', '{', '|']).filter_map(|part| part.split_whitespace().next());
    // A line that asks for the process's id looks after that process itself.
    if programs.any(|program| program == "wait") || !rest.trim().is_empty() && command.contains("$!") {
        return Ok(());
    }
    Err(
        "a job ends with its shell, which would stop the work in the background: remove the &, quote it, or end the \
         command with wait $!",
    )
}

/// The command without its remark, and with `_` for all that is in quotes, `$( )` or `(( ))`. `None` if it ends in an
/// escape.
fn unquoted(command: &str) -> Option<String> {
    let (mut bare, mut closers, mut characters) = (String::new(), Vec::new(), command.chars().peekable());
    while let Some(character) = characters.next() {
        match (closers.last(), character) {
            (Some(closer), _) if *closer == character => drop(closers.pop()),
            (Some('\''), _) => {}
            (_, '\\') => drop(characters.next()?),
            (_, '$') if characters.next_if_eq(&'(').is_some() => closers.push(')'),
            (Some('"'), _) => {}
            (_, '\'' | '"' | '`') => closers.push(character),
            (Some(_), '(') => closers.push(')'),
            (Some(_), _) => {}
            (None, '(') if characters.peek() == Some(&'(') => closers.push(')'),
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
