//! `leasehold break`: takes a lock away from a stuck holder.

use std::io::Write as _;
use std::time::Duration;

use leasehold::{Broken, FencingToken, Holder, LockView, Locks, Name, Note, Record, Result};
use serde_json::{Value, json};

use crate::args::BreakArgs;
use crate::exit;
use crate::plan::human;
use crate::status::log;
use crate::view::{self, millis};

/// The kind of note that records a break.
const BREAK_KIND: &str = "break";
const TOKEN_KEY: &str = "broken-token";
const HOLDER_KEY: &str = "broken-holder";
/// The lower bound of the default `--delay`.
const MIN_DELAY: Duration = Duration::from_secs(15);
/// Leases up to this length are waited out in full, so that even a frozen or partitioned holder has stopped.
const MAX_FULL_WAIT: Duration = Duration::from_secs(60);
/// How long a notified holder needs to stop: the default `--kill-after`, plus slack for a slow machine.
const STOP_TIME: Duration = Duration::from_secs(7);
/// The time limit for finding out who broke a lost lock.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints the result right away, then waits out the delay.
pub(crate) async fn run(store: &str, args: &BreakArgs) -> Result<(std::io::Result<()>, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    let locks = leasehold::connect(store).await?;
    let holder = locks.show(name.as_bytes()).await?.holder;
    let remaining = holder.as_ref().and_then(|holder| holder.remaining);
    let delay = args.delay.unwrap_or_else(|| safe_delay(remaining).max(MIN_DELAY));
    let reply = match (expected_token(args, holder.as_ref()), holder) {
        (Some(token), _) => locks.break_lock(name.as_bytes(), token, &args.reason, delay).await?,
        (None, Some(other)) => Broken::HolderChanged(other),
        (None, None) => Broken::NotHeld,
    };
    let broken = match reply {
        Broken::Broken(broken) => broken,
        Broken::NotHeld => {
            let text = format!("nothing was done: nobody holds {name}");
            return Ok((print_result(args, &name, None, &text, json!({})), exit::MISMATCH));
        }
        Broken::HolderChanged(holder) => {
            let text = format!("nothing was done: {name} is held by {}", holder_with_token(&holder));
            return Ok((print_result(args, &name, Some(&holder), &text, json!({})), exit::MISMATCH));
        }
    };
    if let Some(error) = &broken.unwritten {
        log(&format!("could not record that {name} was broken: {error}"));
    }
    let free_in = broken.free_in();
    let more = json!({
        "broken": true,
        "reason": args.reason,
        "free_in_ms": millis(free_in),
        "written_down": broken.unwritten.is_none(),
    });
    let text = format!("{name} was taken from {}", holder_with_token(&broken.holder));
    let written = print_result(args, &name, Some(&broken.holder), &text, more);
    if delay < safe_delay(remaining) {
        log(&short_delay_warning(delay, remaining));
    }
    if !free_in.is_zero() {
        let left = human(free_in);
        log(&format!("nobody gets {name} for {left}, so that the holder can stop; ^C is safe"));
    }
    // Finish the break even if the result could not be printed.
    if let Err(error) = broken.pass_on().await {
        log(&format!("could not pass {name} on; it becomes free shortly: {error}"));
    }
    Ok((written, 0))
}

/// The token of the grant to break. The store compares it again, so a lock that changes hands in between is
/// left alone.
fn expected_token(args: &BreakArgs, holder: Option<&Holder>) -> Option<FencingToken> {
    let Some(owner) = &args.expect_owner else { return args.expect_token.map(FencingToken::new) };
    let holder = holder?;
    holder.token.filter(|_| holder.record.as_ref().is_some_and(|record| record.owner.as_ref() == Some(owner)))
}

/// How long a holder with `remaining` left on its lease (`None` if unknown) may need to notice a break and stop.
fn safe_delay(remaining: Option<Duration>) -> Duration {
    remaining.map_or(MAX_FULL_WAIT, |remaining| {
        remaining.min(MAX_FULL_WAIT.max(time_to_notice(remaining).saturating_add(STOP_TIME)))
    })
}

/// An upper bound on the time until a connected holder next renews. That is at most 0.11 TTL, and a lease
/// renewed this often has nearly its full TTL left. A seventh adds about a third as slack.
fn time_to_notice(remaining: Duration) -> Duration {
    remaining / 7
}

fn short_delay_warning(delay: Duration, remaining: Option<Duration>) -> String {
    let lease = remaining.map_or_else(
        || "this store does not report when its lease expires".to_owned(),
        |remaining| {
            format!(
                "it notices within {}, or within {} if it is cut off; consider a longer --delay",
                human(time_to_notice(remaining)),
                human(remaining)
            )
        },
    );
    format!("{} from now the holder may not have stopped: {lease}", human(delay))
}

fn print_result(
    args: &BreakArgs,
    name: &Name,
    holder: Option<&Holder>,
    text: &str,
    more: Value,
) -> std::io::Result<()> {
    let line = if args.json {
        let mut object = view::named_json(name, "name");
        object["broken"] = false.into();
        object["holder"] = holder.map(view::holder_json).into();
        view::json_line(&view::merged(object, more))
    } else {
        format!("{text}\n")
    };
    let mut out = std::io::stdout();
    out.write_all(line.as_bytes())?;
    out.flush()
}

pub(crate) fn holder_with_token(holder: &Holder) -> String {
    let who = view::holder_name(holder);
    match holder.token {
        Some(token) => format!("{who} with token {token}"),
        None => format!("{who} without a token"),
    }
}

/// The record of a break.
#[derive(Debug)]
pub(crate) struct BreakNote {
    record: Record,
    since_unix_micros: Option<u64>,
}

impl BreakNote {
    fn has_token(&self, token: FencingToken) -> bool {
        self.token() == Some(token)
    }

    fn token(&self) -> Option<FencingToken> {
        self.record.metadata.get(TOKEN_KEY)?.parse().ok().map(FencingToken::new)
    }

    fn reason(&self) -> &str {
        self.record.label.as_deref().unwrap_or_default()
    }

    /// The process that broke the lock and its reason, safe to print.
    pub(crate) fn summary(&self) -> String {
        format!("by {}: {}", view::process(&self.record), view::escaped(self.reason()))
    }

    /// Like `summary`, with the age of the break and the former holder.
    pub(crate) fn describe(&self, view: &LockView) -> String {
        let age = view::age(self.since_unix_micros, view);
        let ago = age.map_or_else(String::new, |age| format!("{} ago ", view::rough(age)));
        // The stored text includes the token and the remaining lease.
        let holder = self.record.metadata.get(HOLDER_KEY);
        let held = holder.map_or_else(String::new, |who| format!(" (it was held by {})", view::escaped(who)));
        format!("{ago}{}{held}", self.summary())
    }

    pub(crate) fn json(&self) -> Value {
        json!({
            "token": self.token(),
            "holder": self.record.metadata.get(HOLDER_KEY),
            "host": self.record.host,
            "pid": self.record.pid,
            "reason": self.reason(),
            "since_unix_ms": self.since_unix_micros.map(|micros| micros / 1000),
        })
    }
}

impl From<Note> for BreakNote {
    fn from(note: Note) -> Self {
        Self { record: note.record, since_unix_micros: note.since_unix_micros }
    }
}

/// The most recent break on record. One round trip.
pub(crate) async fn last_break(locks: &Locks, name: &Name) -> Result<Option<BreakNote>> {
    Ok(locks.note(name.as_bytes(), BREAK_KIND).await?.map(BreakNote::from))
}

/// The break that ended the grant with this token, if any. `holder` is the current holder. At most one round
/// trip.
pub(crate) async fn find_break(
    locks: &Locks,
    name: &Name,
    token: FencingToken,
    holder: Option<&Holder>,
) -> Result<Option<BreakNote>> {
    // During the delay the breaker appears as the holder, and its note may not have been written yet.
    let breaker = holder.and_then(|holder| {
        let (record, since_unix_micros) = (holder.record.clone()?, holder.since_unix_micros);
        Some(BreakNote { record, since_unix_micros }).filter(|note| note.has_token(token))
    });
    match breaker {
        Some(note) => Ok(Some(note)),
        None => Ok(last_break(locks, name).await?.filter(|note| note.has_token(token))),
    }
}

/// Looks up who broke a lost lock. `None` if it was not broken, or if the store does not reply in time.
pub(crate) async fn find_breaker(locks: Locks, name: Name, token: FencingToken) -> Option<(Name, BreakNote)> {
    let lookup = async {
        let view = locks.show(name.as_bytes()).await?;
        find_break(&locks, &name, token, view.holder.as_ref()).await
    };
    let deadline = leasehold::clock::now().plus(LOOKUP_TIMEOUT);
    let note = leasehold::clock::timeout_at(deadline, lookup).await?.ok()??;
    Some((name, note))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_delay_covers_a_short_lease_or_the_time_to_notice_and_stop() {
        let seconds = Duration::from_secs;
        for (remaining, delay) in
            [(0, 0), (20, 20), (60, 60), (61, 60), (120, 60), (371, 60), (700, 107), (3600, 514 + 7 + 1)]
        {
            let safe = safe_delay(Some(seconds(remaining)));
            assert!(safe <= seconds(delay) && safe + seconds(1) > seconds(delay), "{remaining}: {safe:?}");
            // The longest renewal interval of a lease with that much left.
            assert!(
                time_to_notice(seconds(remaining)) >= seconds(remaining) * 10 / 9 * 11 / 100,
                "{remaining}"
            );
        }
        assert_eq!(safe_delay(None), seconds(60));
        assert_eq!(safe_delay(Some(Duration::MAX)), Duration::MAX / 7 + STOP_TIME);
        assert!(
            short_delay_warning(Duration::ZERO, None)
                .starts_with("0s from now the holder may not have stopped: ")
        );
    }

    #[test]
    fn break_description_escapes_control_characters() {
        let mut record =
            Record { host: "h".into(), pid: 7, label: Some("hangs\x1b[2J".into()), ..Record::default() };
        record.metadata.insert(TOKEN_KEY.into(), "17".into());
        record.metadata.insert(HOLDER_KEY.into(), "vm:3\n, token 17".into());
        let since = u64::try_from(leasehold::clock::wall().as_micros()).unwrap() - 120_000_000;
        let note = BreakNote { record, since_unix_micros: Some(since) };
        let view = LockView::free(Name::new("x").unwrap());
        let text = note.describe(&view);
        assert!(
            text.starts_with("2m ago by h:7: hangs\\u{1b}[2J (it was held by vm:3\\u{a}, token 17)"),
            "{text}"
        );
        assert_eq!(note.json()["token"], 17);
        assert!(note.has_token(FencingToken::new(17)) && !note.has_token(FencingToken::new(18)));
        let odd = BreakNote { record: Record::default(), since_unix_micros: None };
        assert_eq!((odd.describe(&view), odd.token()), ("by :0: ".to_owned(), None));
    }
}
