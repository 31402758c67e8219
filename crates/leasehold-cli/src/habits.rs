//! Recognises arguments that mean something else to `flock` or `consul lock`.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};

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

/// What to do instead of an option of `flock` that has no counterpart.
pub(crate) fn instead_of_flock(argv: &[OsString], error: &clap::Error) -> Option<&'static str> {
    let locks = argv.iter().any(|word| ["run", "hold", "acquire"].iter().any(|verb| word == verb));
    let option =
        error.get(ContextKind::InvalidArg).filter(|_| locks && error.kind() == ErrorKind::UnknownArgument);
    match option?.to_string().as_str() {
        "-u" | "--unlock" => Some(
            "there is no --unlock: a lock ends with its `run` or `hold`, and `leasehold release HANDLE` ends \
             one from `acquire`",
        ),
        "-F" | "--no-fork" => Some(
            "there is no --no-fork, because Leasehold must keep running to renew the lock: remove it; signals \
             reach the command anyway",
        ),
        _ => None,
    }
}
