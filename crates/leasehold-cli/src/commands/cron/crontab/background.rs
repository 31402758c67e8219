//! Refuses a command whose shell would exit before the work is done.
//!
//! Cron lets what a line starts in the background finish. Here the lock ends with the shell, so that work is stopped.

/// The operators in which `&` starts nothing in the background.
const OTHER_OPERATORS: [&str; 5] = ["&&", ">&", "<&", "|&", ";&"];

const FIX: &str = "add --wait-for-children to the job's \"# leasehold:\" comment, or --leave-running for a service that \
                   needs no lock";

/// Returns a warning if the shell waits for only some of the work. `shell` is the value of `SHELL`, if the file has set
/// it. `is_allowed` is whether the job's options say what becomes of background processes.
pub(super) fn check(command: &str, shell: Option<&str>, is_allowed: bool) -> Result<Option<String>, String> {
    let Some(bare) = unquoted(command) else {
        return Err(
            r"a crontab has no continuation lines: remove the \, and write the command on one line".into()
        );
    };
    let bare = OTHER_OPERATORS.iter().fold(bare, |bare, operator| bare.replace(operator, ";"));
    // On Debian and Ubuntu, `sh` is dash, which reads `&>` as `&` and then `>`.
    let program = shell.and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    if bare.contains("&>") && ["", "sh", "dash"].contains(&program) {
        return Err("sh may read &> as & and then >, and run the command in the background: write >FILE 2>&1 instead, \
                    or >>FILE 2>&1 for &>>".into());
    }
    let bare = bare.replace("&>", ">");
    let Some((_, rest)) = bare.rsplit_once('&').filter(|_| !is_allowed) else { return Ok(None) };
    let mut commands = rest.split([';', '(', ')', '{', '|']).map(str::trim);
    let waits = commands.clone().any(|command| command.split_whitespace().next() == Some("wait"));
    // A line that asks for the process's id looks after that process itself.
    let tracked = if rest.trim().is_empty() { 0 } else { command.matches("$!").count() };
    if !waits && tracked == 0 {
        // Removing any other & would join two commands into one.
        let remove = if rest.trim().is_empty() { "remove the & at the end, or " } else { "" };
        return Err(format!(
            "& starts a background process, which is killed when the shell exits: {remove}{FIX}. If the & is part of \
             an argument such as a URL, quote it instead"
        ));
    }
    let waits_for_all = commands.any(|command| command == "wait");
    let misses_some = !waits_for_all && (1..bare.matches('&').count()).contains(&tracked);
    Ok(misses_some.then(|| {
        format!(
            "$! is only the last background process, and the others are killed when the shell exits: {FIX}"
        )
    }))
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
