//! Reads a crontab. Every mistake is reported with its line and its cure.

mod background;
mod extra_fields;
mod first_word;
#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;

use leasehold::once::Schedule;
use leasehold::store::Name;

use super::comment::{self, Comment};
use super::job::{Defaults, Job};
use crate::child;
use crate::config::exposure::writable_warning;
use crate::output::text::escaped;

const MAX_BYTES: usize = 1024 * 1024;
const MAX_JOBS: usize = 10_000;
/// Reading ends with this many mistakes. The file is then probably no crontab.
const MAX_MISTAKES: usize = 20;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
const BLANKS: [char; 2] = [' ', '\t'];
const NO_BREAK_SPACE: char = '\u{a0}';

#[derive(Debug)]
pub(super) struct Crontab {
    pub(super) jobs: Vec<Arc<Job>>,
    pub(super) warnings: Vec<String>,
}

/// The file, and what stays the same however often it is read.
#[derive(Debug)]
pub(super) struct Source {
    path: PathBuf,
    defaults: Defaults,
    /// The name of the host's zone at the start, or `local` if it has none.
    host_zone: String,
}

impl Source {
    pub(super) fn new(path: PathBuf, defaults: Defaults) -> Self {
        let local = Schedule::cron("@daily").ok().map(|schedule| schedule.zone_name().to_owned());
        let host_zone = local.filter(|name| check_zone(name).is_ok()).unwrap_or("local".into());
        Self { path, defaults, host_zone }
    }

    /// The path, safe to print.
    pub(super) fn name(&self) -> String {
        escaped(&self.path.to_string_lossy())
    }

    /// The error has a message for each mistake.
    pub(super) fn read(&self) -> Result<Crontab, Vec<String>> {
        let mut bytes = Vec::new();
        File::open(&self.path)
            .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| vec![format!("cannot read {}: {error}", self.name())])?;
        let mut crontab = self.parse(&bytes)?;
        crontab.warnings.extend(writable_warning(&self.path, "run commands as this user"));
        Ok(crontab)
    }

    /// Like [`read`](Self::read). A pipe would now be empty, or block.
    pub(super) fn read_again(&self) -> Result<Crontab, Vec<String>> {
        if self.path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Err(vec![format!(
                "{} is not a regular file, so it cannot be reloaded: restart the cron runner",
                self.name()
            )]);
        }
        self.read()
    }

    pub(super) fn parse(&self, bytes: &[u8]) -> Result<Crontab, Vec<String>> {
        let refuse = |why: &str| Err(vec![format!("{} {why}", self.name())]);
        if bytes.len() > MAX_BYTES {
            return refuse("is larger than 1 MiB: split it, and start a runner for each part");
        }
        if bytes.contains(&0) {
            return refuse("is not plain text: if it is UTF-16, save it as UTF-8");
        }
        let lines = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes).split(|byte| *byte == b'\n');
        let lines = lines.map(<[u8]>::trim_ascii);
        if lines.clone().filter(|line| is_job(line)).count() > MAX_JOBS {
            return refuse("has more than 10,000 jobs: split it, and start a runner for each part");
        }
        let mut reader = Reader::new(self);
        for (number, line) in (1..).zip(lines) {
            reader.read_line(number, line);
            if reader.mistakes.len() >= MAX_MISTAKES {
                break;
            }
        }
        reader.finish()
    }
}

/// What the lines so far have set.
struct Reader<'a> {
    source: &'a Source,
    /// That of `CRON_TZ`.
    zone: Option<String>,
    /// The line of a `CRON_TZ` that has no job below it yet.
    unused_zone: Option<usize>,
    /// The line of a `HOME` that has caused no warning yet.
    home: Option<usize>,
    assignments: Vec<(String, String)>,
    /// The number and the text of the last line, if it names a job.
    comment: Option<(usize, String)>,
    /// The line of each name.
    names: BTreeMap<Name, usize>,
    jobs: Vec<Job>,
    warnings: Vec<String>,
    mistakes: Vec<String>,
}

impl<'a> Reader<'a> {
    fn new(source: &'a Source) -> Self {
        Self {
            source,
            zone: None,
            unused_zone: None,
            home: None,
            assignments: Vec::new(),
            comment: None,
            names: BTreeMap::new(),
            jobs: Vec::new(),
            warnings: Vec::new(),
            mistakes: Vec::new(),
        }
    }

    fn finish(mut self) -> Result<Crontab, Vec<String>> {
        self.drop_comment();
        if !self.mistakes.is_empty() {
            return Err(self.mistakes);
        }
        if let Some(number) = self.unused_zone {
            self.warn(
                number,
                "CRON_TZ applies only to the jobs below it, and there are none: move it above the \
                 jobs and their comments",
            );
        }
        if self.jobs.is_empty() {
            self.warnings.push(format!("warning: {} has no jobs", self.source.name()));
        }
        let assignments: Arc<[_]> = self.assignments.into();
        let jobs = self.jobs.into_iter().map(|job| Arc::new(Job { assignments: assignments.clone(), ..job }));
        Ok(Crontab { jobs: jobs.collect(), warnings: self.warnings })
    }

    fn warn(&mut self, number: usize, what: &str) {
        self.warnings.push(format!("warning: {}:{number}: {what}", self.source.name()));
    }

    /// As when its job has been commented out.
    fn drop_comment(&mut self) {
        if let Some((number, _)) = self.comment.take() {
            self.warn(number, "this comment names no job, because none is directly below it");
        }
    }

    fn read_line(&mut self, number: usize, bytes: &[u8]) {
        let line = String::from_utf8_lossy(bytes);
        let comment = comment::text_of(&line);
        let above = if is_job(bytes) { self.comment.take() } else { None };
        self.drop_comment();
        self.comment = comment.map(|text| (number, text.to_owned()));

        let read = if line.contains('\r') {
            Err((number, "a carriage return is inside the line: save the file with LF or CRLF".into()))
        } else if line.is_empty() || line.starts_with('#') && comment.is_none() {
            Ok(())
        } else if str::from_utf8(bytes).is_err() {
            Err((number, "the line is not valid UTF-8: save the file as UTF-8".into()))
        } else if comment.is_some() {
            Ok(())
        } else if is_job(bytes) {
            self.read_job(number, &line, above)
        } else {
            self.read_assignment(number, &line).map_err(|why| (number, why))
        };
        if let Err((number, why)) = read {
            self.mistakes.push(format!("{}:{number}: {why}", self.source.name()));
        }
    }

    /// No message quotes the value, which may be a password.
    fn read_assignment(&mut self, number: usize, line: &str) -> Result<(), String> {
        let expected =
            "expected NAME=VALUE, a comment, or a job: five fields or an @ word, and then its command";
        let (name, value) = line.split_once('=').ok_or(expected)?;
        let name = unquoted(name)?;
        if name.split(BLANKS).next() == Some("export") && name.contains(BLANKS) {
            return Err("a crontab does not use export: write NAME=VALUE".into());
        }
        if name.is_empty() || name.contains(BLANKS) {
            return Err(expected.into());
        }
        if !name.starts_with(starts_name) || !name.chars().all(|it| starts_name(it) || it.is_ascii_digit()) {
            return Err(
                "a variable's name may contain only letters, digits and _, and must be followed by =".into(),
            );
        }
        let value = unquoted(value)?;
        if name == "CRON_TZ" {
            self.zone = None;
            if !value.is_empty() {
                check_zone(value).map_err(|error| format!("CRON_TZ: {error}"))?;
                self.zone = Some(value.into());
                self.unused_zone = Some(number);
            }
        }
        if name == "HOME" {
            self.home = Some(number);
        }
        if let Some(warning) = self.surprise(name, value) {
            self.warn(number, warning);
        }
        self.assignments.push((name.into(), value.into()));
        Ok(())
    }

    /// A warning if the variable probably does not do what its author expects.
    fn surprise(&self, name: &str, value: &str) -> Option<&'static str> {
        match name {
            "MAILTO" if !value.is_empty() => {
                Some("no mail is sent; jobs print to the cron runner's standard output and standard error")
            }
            "TZ" if self.zone.is_none() => Some(
                "TZ does not change when jobs run; to schedule them in this time zone, also set CRON_TZ above it",
            ),
            "LEASEHOLD_STORE" | "LEASEHOLD_CONFIG" => Some(
                "this affects only the jobs; to choose the store, set it in the environment of `leasehold cron`",
            ),
            "RANDOM_DELAY" => {
                Some("RANDOM_DELAY is ignored; to spread the load, schedule the jobs at different minutes")
            }
            "SHELL" if value.starts_with('/') && child::find_program(value.as_ref()).is_err() => Some(
                "this shell cannot be run on this host, so the jobs below it will fail: install it, or fix the path",
            ),
            _ if value
                .split('$')
                .skip(1)
                .any(|it| it.starts_with(starts_name) || it.starts_with(['{', '('])) =>
            {
                Some(
                    "variables are not expanded here; write out the full value, or export it in the job's command",
                )
            }
            _ => None,
        }
    }

    /// The error has the number of the line to change.
    fn read_job(
        &mut self,
        number: usize,
        line: &str,
        comment: Option<(usize, String)>,
    ) -> Result<(), (usize, String)> {
        let here = |why| (number, why);
        let zone = self.zone.as_ref().unwrap_or(&self.source.host_zone).clone();
        let (times, command) = split_job(line);
        if times.contains(NO_BREAK_SPACE) || split_word(command).0.contains(NO_BREAK_SPACE) {
            return Err(here("the line has a no-break space (U+00A0): type a plain space instead".into()));
        }
        extra_fields::check(line).map_err(here)?;
        let mut schedule = schedule(times, &zone).map_err(here)?;
        if self.zone.is_none() {
            schedule = leasehold::internal::with_assumed_zone(schedule);
        }
        let comment = comment.map(|(above, text)| (above, Comment::parse(&text)));
        // A comment with a mistake may have the option too, and is reported below.
        let allows_background =
            comment.as_ref().is_some_and(|(_, it)| it.as_ref().map_or(true, Comment::allows_background));
        self.check_command(number, command, allows_background).map_err(here)?;
        let command = without_escapes(command).map_err(here)?;

        let unnamed = "the job has no name: write # leasehold: NAME directly above it";
        let (above, comment) = comment.ok_or_else(|| here(unnamed.into()))?;
        let there = |why| (above, why);
        let comment = comment.map_err(there)?;
        let name = comment.name().map_err(there)?;
        if let Some(first) = self.names.get(&name) {
            return Err(there(format!(
                "the name {name} is taken by line {first}: give each job its own name. If they must not overlap, \
                 write both commands as leasehold run SHARED -c 'COMMAND'"
            )));
        }
        if takes_lock(&command, &name) {
            self.warn(
                number,
                "the job already has this lock, so this `leasehold run` cannot get it: keep only the command that it \
                 runs, and move options such as --max-time to the comment above",
            );
        }
        let start_within = comment.start_within().map_err(there)?;
        let mut flags = comment.flags(&self.source.defaults).map_err(there)?;
        flags.extend([format!("--cron={times}"), format!("--time-zone={zone}")]);

        self.unused_zone = None;
        self.names.insert(name.clone(), above);
        let schedule = comment.apply_to(schedule);
        let assigned = self.assignments.len();
        self.jobs.push(Job {
            name,
            schedule,
            start_within,
            flags,
            command,
            assignments: Arc::default(),
            assigned,
        });
        Ok(())
    }

    /// Refuses a command that cannot work, and warns if it may not do what it did under another cron.
    fn check_command(&mut self, number: usize, command: &str, allows_background: bool) -> Result<(), String> {
        let (first, rest) = split_word(command);
        let warnings = [
            first_word::check(first, split_word(rest).0, self.value_of("PATH"))?,
            background::check(command, self.value_of("SHELL"), allows_background)?,
        ];
        for warning in warnings.iter().flatten() {
            self.warn(number, warning);
        }
        if let Some(home) = self.home.take_if(|_| first != "cd") {
            self.warn(
                home,
                "jobs start in the cron runner's working directory, not in HOME; to start them in \
                 HOME, begin each command with: cd \"$HOME\" || exit;",
            );
        }
        Ok(())
    }

    fn value_of(&self, variable: &str) -> Option<&str> {
        self.assignments.iter().rfind(|(name, _)| name == variable).map(|(_, value)| value.as_str())
    }
}

fn is_job(line: &[u8]) -> bool {
    line.first().is_some_and(|first| first.is_ascii_digit() || b"*@".contains(first))
}

/// Whether the command is a line for another cron, which still has its `leasehold run NAME`.
fn takes_lock(command: &str, name: &Name) -> bool {
    let words: Vec<_> = command.split_whitespace().take_while(|word| !["--", "-c"].contains(word)).collect();
    let [program, rest @ ..] = &words[..] else { return false };
    program.rsplit('/').next() == Some("leasehold")
        && rest.contains(&"run")
        && !rest.contains(&"--reentrant")
        && rest.iter().any(|word| word.as_bytes() == name.as_bytes())
}

fn starts_name(character: char) -> bool {
    character.is_ascii_alphabetic() || character == '_'
}

fn split_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(BLANKS).unwrap_or((text, ""));
    (word, rest.trim_start_matches(BLANKS))
}

/// The schedule and the command.
fn split_job(line: &str) -> (&str, &str) {
    let fields = if line.starts_with('@') { 1 } else { 5 };
    let command = (0..fields).fold(line, |rest, _| split_word(rest).1);
    (line[..line.len() - command.len()].trim_end(), command)
}

fn schedule(times: &str, zone: &str) -> Result<Schedule, String> {
    if times.eq_ignore_ascii_case("@reboot") {
        return Err("@reboot is not supported, because hosts boot at different times: start that \
                    command as a service"
            .into());
    }
    let parsed = Schedule::cron_in(times, zone);
    // The error quotes the wrong field. If a field is missing, that is the start of the command, as in `PASSWORD=..`.
    let is_whole = times.split_whitespace().count() == 5
        && times.chars().all(|it| it.is_ascii_alphanumeric() || "*,-/?# \t".contains(it));
    parsed.map_err(|error| match check_zone(zone) {
        Err(unknown) => format!("{unknown}, with CRON_TZ=ZONE at the top of the file"),
        Ok(()) if is_whole => error.to_string(),
        Ok(()) => "expected five fields (minute, hour, day of the month, month, day of the week), or @hourly, @daily, \
                   @weekly, @monthly or @yearly, and then a command"
            .into(),
    })
}

fn check_zone(name: &str) -> leasehold::Result<()> {
    Schedule::cron_in("@daily", name).map(drop)
}

/// Without the blanks around it, and without its quotes if it has them at both ends.
fn unquoted(text: &str) -> Result<&str, String> {
    let text = text.trim_matches(BLANKS);
    let Some(quote) = text.chars().next().filter(|first| ['\'', '"'].contains(first)) else {
        return Ok(text);
    };
    text[1..].strip_suffix(quote).ok_or_else(|| {
        format!(
            "what starts with {quote} must end with it: close the quote, and move any comment to its own line"
        )
    })
}

/// Turns `\%` into `%`. Debian's cron ends the command at any other `%`, whereas BusyBox's passes that on.
fn without_escapes(command: &str) -> Result<String, String> {
    let mut plain = String::with_capacity(command.len());
    let mut is_escaped = false;
    for character in command.chars() {
        if character == '%' {
            if !is_escaped {
                return Err(
                    r"a bare % is not supported: write \% for a percent sign, or use a pipe to supply input"
                        .into(),
                );
            }
            plain.pop();
        }
        plain.push(character);
        is_escaped = character == '\\' && !is_escaped;
    }
    Ok(plain)
}
