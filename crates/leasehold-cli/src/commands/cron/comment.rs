//! The comment above a line: `# leasehold: [OPTIONS] NAME`.

use std::time::Duration;

use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use leasehold::admin::MAX_RECORD_BYTES;
use leasehold::once::Schedule;
use leasehold::store::Name;

use super::job::Defaults;
use crate::child::{OnLost, StopPolicy};
use crate::lock::request::MAX_TTL;
use crate::output::text::{self, escaped};
use crate::parse;

const MARK: &str = "leasehold:";
const OPTIONS: &str = "--max-time, --kill-after, --ttl, --label, --retry-failed, --overdue-after, --allow-eviction, \
                       --wait-for-children, --leave-running, --kill-leftovers and --start-within";
/// Leaves room in the lock's record for the rest.
const MAX_LABEL_BYTES: usize = MAX_RECORD_BYTES / 4;

#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(super) struct Comment {
    names: Vec<String>,
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    max_time: Option<Duration>,
    #[arg(short, long, value_name = "DURATION", value_parser = parse::duration)]
    kill_after: Option<Duration>,
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    ttl: Option<Duration>,
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
    #[arg(long)]
    retry_failed: bool,
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    overdue_after: Option<Duration>,
    #[arg(long)]
    allow_eviction: bool,
    #[arg(long, conflicts_with = "leave_running")]
    wait_for_children: bool,
    #[arg(short = 'o', long)]
    leave_running: bool,
    #[arg(long, conflicts_with_all = ["leave_running", "wait_for_children"])]
    kill_leftovers: bool,
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    start_within: Option<Duration>,
}

/// What follows the mark, if this line is such a comment.
pub(super) fn text_of(line: &str) -> Option<&str> {
    let (mark, rest) = line.strip_prefix('#')?.trim_start().split_at_checked(MARK.len())?;
    mark.eq_ignore_ascii_case(MARK).then_some(rest)
}

/// Every error here is a message with its cure.
impl Comment {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let matches = Self::command().try_get_matches_from(words(text)?);
        matches.and_then(|matches| Self::from_arg_matches(&matches)).map_err(|error| explain(&error))
    }

    pub(super) fn name(&self) -> Result<Name, String> {
        match &self.names[..] {
            [name] => Name::new(name).map_err(|error| error.to_string()),
            [] => Err("the comment lacks the job's name: write # leasehold: NAME".into()),
            [first, second, ..] => Err(format!(
                "a job has one name, but here are \"{}\" and \"{}\": quote a name that contains spaces, and move \
                 any other text to a comment above this one",
                escaped(first),
                escaped(second)
            )),
        }
    }

    pub(super) fn start_within(&self) -> Result<Option<Duration>, String> {
        if self.start_within.is_some_and(|limit| limit < Duration::from_secs(1)) {
            return Err(
                "--start-within is so short that no run could start in time; use at least 1s, or remove the \
                        option to allow any delay"
                    .into(),
            );
        }
        Ok(self.start_within)
    }

    /// Whether it says what becomes of background processes that outlive the shell.
    pub(super) fn allows_background(&self) -> bool {
        self.wait_for_children || self.leave_running || self.kill_leftovers
    }

    /// The schedule with the options that the runner itself needs.
    pub(super) fn apply_to(&self, schedule: Schedule) -> Schedule {
        let schedule = schedule.retry_failed(self.retry_failed).allow_eviction(self.allow_eviction);
        match self.overdue_after {
            Some(limit) => schedule.overdue_after(limit),
            None => schedule,
        }
    }

    /// The flags for `run`. What that would refuse at the tick is refused now.
    pub(super) fn flags(&self, defaults: &Defaults) -> Result<Vec<String>, String> {
        let ttl = self.ttl.unwrap_or(defaults.ttl);
        let kill_after = self.kill_after.or(defaults.kill_after);
        let label = self.label.as_ref().or(defaults.label.as_ref());
        if ttl > MAX_TTL {
            return Err("--ttl is more than 366 days".into());
        }
        if let Some(grace) = defaults.grace.filter(|grace| ttl > *grace) {
            let [ttl, grace] = [ttl, grace].map(text::duration);
            return Err(format!("--ttl {ttl} exceeds the store's grace: use {grace} at most"));
        }
        StopPolicy::fit(OnLost::Signal(OnLost::TERM), kill_after, ttl)?;
        if label.is_some_and(|label| label.len() > MAX_LABEL_BYTES) {
            return Err(format!("--label is too long: use {MAX_LABEL_BYTES} bytes at most"));
        }

        let mut flags = defaults.flags.clone();
        for (flag, span) in [
            ("--ttl", Some(ttl)),
            ("--kill-after", kill_after),
            ("--max-time", self.max_time),
            ("--overdue-after", self.overdue_after),
        ] {
            flags.extend(span.map(|span| format!("{flag}={}", humantime::format_duration(span))));
        }
        flags.extend(label.map(|label| format!("--label={label}")));
        flags.extend(self.retry_failed.then(|| "--retry-failed".into()));
        flags.extend(self.allow_eviction.then(|| "--allow-eviction".into()));
        flags.extend(self.wait_for_children.then(|| "--wait-for-children".into()));
        flags.extend(self.leave_running.then(|| "--leave-running".into()));
        let kills_leftovers = self.kill_leftovers || defaults.kill_leftovers && !self.allows_background();
        flags.extend(kills_leftovers.then(|| "--kill-leftovers".into()));
        Ok(flags)
    }
}

fn explain(error: &clap::Error) -> String {
    let unknown = error.get(ContextKind::InvalidArg).filter(|_| error.kind() == ErrorKind::UnknownArgument);
    if let Some(flag) = unknown.map(ToString::to_string) {
        let cure = match flag.as_str() {
            "--time-zone" => {
                "; write CRON_TZ=ZONE above the comment, which sets the time zone of all jobs below it"
            }
            "--and" => {
                "; if two jobs must not overlap, write both commands as leasehold run SHARED -c 'COMMAND'"
            }
            _ => "",
        };
        return format!("the comment does not accept {}, only {OPTIONS}{cure}", escaped(&flag));
    }
    let message = error.to_string();
    escaped(message.lines().next().unwrap_or_default().trim_start_matches("error: "))
}

/// Splits at blanks outside of single or double quotes.
fn words(text: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    for character in text.chars() {
        match (quote, character) {
            (None, '\'' | '"') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, _) if character.is_whitespace() => words.extend(word.take()),
            _ if quote == Some(character) => quote = None,
            _ => word.get_or_insert_default().push(character),
        }
    }
    if let Some(quote) = quote {
        return Err(format!("a quote is not closed: add {quote}"));
    }
    words.extend(word);
    Ok(words)
}
