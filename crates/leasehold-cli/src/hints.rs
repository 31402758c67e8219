//! Leads from a newcomer's guess to the right word.

use std::ffi::OsString;

use clap::Error;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::output::password;

/// Words that are guessed, and the tip for them.
type Guess = (&'static [&'static str], &'static str);

const RUN: &str = "to run a command under a lock: leasehold run NAME -- COMMAND";
const STORE: &str = "name the server with --store, as in --store redis://HOST:6379";
const SEMAPHORE: &str = "for a semaphore: leasehold run --permits N NAME -- COMMAND";
const LEADER: &str = "to elect a leader: leasehold run --campaign NAME -- COMMAND";
const BREAK: &str = "`leasehold show NAME` prints the holder's token; then: leasehold break NAME --expect-token N --reason TEXT";

const SUBCOMMANDS: &[Guess] = &[
    (
        &["lock", "trylock", "try-lock", "mutex", "take"],
        "`leasehold run NAME -- COMMAND` locks for a command, and `leasehold acquire NAME --ttl 30m` until `release`",
    ),
    (&["exec", "with"], RUN),
    (
        &["unlock", "free", "rm", "remove", "delete", "del", "kill", "force-unlock", "steal"],
        "a lock ends with its `run`; `leasehold release HANDLE` ends one from `acquire`, and `leasehold break` \
         takes one from a stuck holder",
    ),
    (
        &["status", "list", "info", "inspect", "get", "describe", "ps", "who", "locks"],
        "`leasehold ls` lists the held locks, `leasehold show NAME` explains one, and `leasehold jobs` lists the jobs",
    ),
    (
        &["extend", "refresh"],
        "`leasehold renew HANDLE` extends a lock from `acquire`; `run` renews by itself",
    ),
    (&["semaphore", "sem"], SEMAPHORE),
    (&["leader", "elect", "election", "campaign"], LEADER),
    (
        &["history", "pause", "resume", "stop"],
        "for a scheduled job, that is a subcommand of `leasehold jobs`",
    ),
    (&["init", "setup", "ping", "health"], "`leasehold --store URL doctor` checks a store"),
    (&["version"], "write leasehold --version"),
];

const OPTIONS: &[Guess] = &[
    (&["--semaphore", "--concurrency", "--max-holders"], SEMAPHORE),
    (&["--leader", "--elect", "--election"], LEADER),
    (&["--max-wait"], "to limit the wait for a lock: leasehold run --wait DURATION NAME -- COMMAND"),
    (
        &["--start-within"],
        "that is an option of one job of `leasehold cron`; put it into the job's comment: # leasehold: --start-within 3h NAME",
    ),
    (&["-v"], "write --version, or --verbose for a command that locks"),
    (&["--read", "--reader"], "for a read lock: leasehold run --shared NAME -- COMMAND"),
    (&["--redis", "--url", "--host", "--server", "--backend"], STORE),
];

/// Adds a tip to a usage error, if there is one for it.
///
/// It replaces clap's own tips, which go by spelling.
pub(crate) fn improve(mut error: Error) -> Error {
    let Some(tip) = tip(&error) else { return error };
    error.remove(ContextKind::SuggestedSubcommand);
    error.remove(ContextKind::SuggestedArg);
    with_tip(error, tip.to_owned())
}

/// Adds a tip, and keeps clap's for a misspelt word.
pub(crate) fn with_tip(mut error: Error, tip: String) -> Error {
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

/// The refusal of `run URL job`. A URL without a password is a plausible name if it stands alone, or beside `--store`.
pub(crate) fn store_as_name(argv: &[OsString], names: &[OsString]) -> Option<String> {
    let url = names.iter().filter_map(|name| name.to_str()).find(|name| is_store_url(name))?;
    let mut options = argv.iter().take_while(|word| *word != "--");
    let is_plausible =
        names.len() == 1 || options.any(|word| word.as_encoded_bytes().starts_with(b"--store"));
    let as_name = if password::secret_part(url).is_some() {
        "choose a name without a password, because `ls` shows names in full"
    } else if is_plausible {
        return None;
    } else {
        "--and if it is a name"
    };
    Some(format!(
        "a store's URL would be locked as a name: put --store before it to use that store, or {as_name}"
    ))
}

fn is_store_url(word: &str) -> bool {
    (word.contains(":/") || word.contains(":?")) && leasehold::Connector::new(word).location().is_ok()
}

fn tip(error: &Error) -> Option<&'static str> {
    let context = |kind| error.get(kind).map_or_default(ToString::to_string);
    let find = |guesses: &[Guess], kind| {
        let word = context(kind);
        guesses.iter().find(|(words, _)| words.contains(&word.as_str())).map(|(_, tip)| *tip)
    };
    if is_store_url(&context(ContextKind::InvalidSubcommand))
        || is_store_url(&context(ContextKind::InvalidArg))
    {
        return Some(STORE);
    }
    let usage = context(ContextKind::Usage);
    // The word after the program's name: a subcommand, or a placeholder if there is none yet.
    let subcommand = usage.split_whitespace().nth(2).filter(|word| word.starts_with(char::is_alphabetic));
    let is_misspelt = [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg]
        .into_iter()
        .any(|kind| error.get(kind).is_some());
    // A line for flock has no subcommand.
    let as_for_flock = (subcommand.is_none() && !is_misspelt).then_some(RUN);
    match (error.kind(), subcommand) {
        (ErrorKind::InvalidSubcommand, None) => {
            find(SUBCOMMANDS, ContextKind::InvalidSubcommand).or(as_for_flock)
        }
        (ErrorKind::InvalidSubcommand, Some("once")) => Some(
            "for a job's runs, use `leasehold jobs history`, `leasehold jobs records` or `leasehold jobs clear`",
        ),
        (ErrorKind::UnknownArgument, Some("break")) if context(ContextKind::InvalidArg) == "--force" => {
            Some(BREAK)
        }
        (ErrorKind::UnknownArgument, _) => find(OPTIONS, ContextKind::InvalidArg).or(as_for_flock),
        (ErrorKind::MissingRequiredArgument, Some("break")) => Some(BREAK),
        (ErrorKind::MissingRequiredArgument, Some("run")) => Some(RUN),
        (ErrorKind::MissingRequiredArgument, Some("check")) => {
            Some("to see whether a lock is held: leasehold show NAME")
        }
        _ => None,
    }
}
