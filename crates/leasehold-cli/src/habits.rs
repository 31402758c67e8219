//! Recognises arguments that mean something else to `flock` or `consul lock`.

use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ErrorKind};
use leasehold::store::Escaped;

use crate::lock::request::LockArgs;
use crate::output::shell::quoted;
use crate::{child, separator};

/// A warning for `-n 3 job`, which also locks the name `3`.
pub(crate) fn count_after_nonblock(argv: &[OsString], names: &[OsString]) -> Option<String> {
    let number = |word: &OsString| word.to_str()?.parse::<u32>().ok();
    let options = argv.split(|word| word == "--").next()?;
    let count = options.windows(2).filter(|pair| pair[0] == "-n").find_map(|pair| number(&pair[1]))?;
    names.iter().any(|name| number(name).is_none()).then(|| {
        format!(
            "warning: -n takes no number, so {count} is locked as a name; use --permits {count} for that many \
             holders, -w {count} to wait that many seconds, or --nonblock if it is a name"
        )
    })
}

/// The refusal of a name like the file of `flock`, which excludes all users, whereas the default store has one.
pub(crate) fn shared_lock_file(lock: &LockArgs) -> Option<String> {
    names(lock)
        .find(|name| name.starts_with(b"/var/lock/") || name.starts_with(b"/run/lock/"))
        .map(only_a_name)
}

/// A warning for other names that look like a file, which may well be private.
pub(crate) fn lock_file(lock: &LockArgs) -> Option<String> {
    let name = names(lock).find(|name| name.starts_with(b"/") || name.ends_with(b".lock"))?;
    // Cron mails any output.
    (!lock.quiet).then(|| format!("warning: {}", only_a_name(name)))
}

fn names(lock: &LockArgs) -> impl Iterator<Item = &[u8]> {
    lock.names.iter().chain(&lock.and).map(|name| name.as_encoded_bytes())
}

fn only_a_name(name: &[u8]) -> String {
    format!(
        "{} is only a name in this user's own store, so it excludes no other user, and not flock\n  \
         to share locks among users: install -d -g GROUP -m 2770 /var/lib/leasehold, and give all of them \
         --store sqlite:/var/lib/leasehold/locks.db\n  \
         to keep them private: --store sqlite:",
        Escaped(name)
    )
}

/// A warning for a name like `./import`, as from a script that locks `$0`. To `flock`, all its paths are one file.
pub(crate) fn relative_path(lock: &LockArgs) -> Option<String> {
    let name = names(lock).find(|name| name.starts_with(b"./") || name.starts_with(b"../"))?;
    (!lock.quiet).then(|| {
        format!(
            "warning: {} is a name, not a file, so another path to the same file is a different lock; use a fixed \
             name instead of a path or $0",
            Escaped(name)
        )
    })
}

/// The refusal of `hold job -- COMMAND`, which would lock every word.
pub(crate) fn command_for_hold(argv: &[OsString], names: &[OsString]) -> Option<String> {
    let after = argv.splitn(2, |word| word == "--").nth(1)?;
    let program =
        after.first().filter(|word| after.len() < names.len() && child::find_program(word).is_ok())?;
    Some(would_not_run(program))
}

/// The refusal of `acquire job COMMAND`, with or without `--`, which would exit 0 as if the command had run.
pub(crate) fn command_for_acquire(lock: &LockArgs) -> Option<String> {
    separator::program_among_names(lock).map(|program| would_not_run(program))
}

fn would_not_run(program: &OsStr) -> String {
    let program = quoted(program.as_encoded_bytes());
    format!(
        "{program} would be locked as a name, and not run: write `leasehold run` to run it, or --and {program} to lock it"
    )
}

/// What to do instead of an option of `flock` that has no counterpart.
pub(crate) fn instead_of_flock(argv: &[OsString], error: &clap::Error) -> Option<&'static str> {
    let locks = argv.iter().any(|word| ["run", "hold", "acquire"].iter().any(|verb| word == verb));
    let option =
        error.get(ContextKind::InvalidArg).filter(|_| locks && error.kind() == ErrorKind::UnknownArgument);
    match option?.to_string().as_str() {
        "-u" | "--unlock" => Some(
            "there is no --unlock: a lock ends with its `run` or `hold`, and `leasehold release HANDLE` ends \
             one from `acquire`; `leasehold hold --help` shows how to lock only a part of a script",
        ),
        "-F" | "--no-fork" => Some(
            "there is no --no-fork, because Leasehold must keep running to renew the lock: remove it; signals \
             reach the command anyway",
        ),
        _ => None,
    }
}
