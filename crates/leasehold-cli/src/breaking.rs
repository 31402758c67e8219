//! `leasehold break`: takes a lock away from a stuck holder.

use std::io::Write as _;
use std::time::Duration;

use leasehold::{Broken, FencingToken, Holder, LockView, Locks, Name, Note, Record, Result};
use serde_json::{Value, json};

use crate::args::BreakArgs;
use crate::exit;
use crate::plan::human;
use crate::status::say;
use crate::view::{self, millis};

/// The kind of note that records a break.
const KIND: &str = "break";
const TOKEN: &str = "broken-token";
const HOLDER: &str = "broken-holder";
/// The lower bound of the default `--delay`.
const LEAST_DELAY: Duration = Duration::from_secs(15);
/// Leases up to this length are waited out in full, so that even a frozen or partitioned holder has stopped.
const WAITED_OUT: Duration = Duration::from_secs(60);
/// How long a notified holder needs to stop: the default `--kill-after`, plus slack for a slow machine.
const TO_STOP: Duration = Duration::from_secs(7);
/// The time limit for finding out who broke a lost lock.
const PATIENCE: Duration = Duration::from_secs(2);

/// Prints the result right away, then waits out the delay.
pub(crate) async fn run(store: &str, args: &BreakArgs) -> Result<(std::io::Result<()>, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    let locks = leasehold::connect(store).await?;
    let holder = locks.show(name.as_bytes()).await?.holder;
    let rest = holder.as_ref().and_then(|holder| holder.remaining);
    let delay = args.delay.unwrap_or_else(|| safe_delay(rest).max(LEAST_DELAY));
    let answer = match (expected_token(args, holder.as_ref()), holder) {
        (Some(token), _) => locks.break_lock(name.as_bytes(), token, &args.reason, delay).await?,
        (None, Some(other)) => Broken::HolderChanged(other),
        (None, None) => Broken::NotHeld,
    };
    let broken = match answer {
        Broken::Broken(broken) => broken,
        Broken::NotHeld => {
            let text = format!("nothing was done: nobody holds {name}");
            return Ok((told(args, &name, None, &text, json!({})), exit::NOT_SO));
        }
        Broken::HolderChanged(holder) => {
            let text = format!("nothing was done: {name} is held by {}", holder_with_token(&holder));
            return Ok((told(args, &name, Some(&holder), &text, json!({})), exit::NOT_SO));
        }
    };
    if let Some(error) = &broken.unwritten {
        say(&format!("could not record that {name} was broken: {error}"));
    }
    let shut = broken.free_in();
    let more = json!({
        "broken": true,
        "reason": args.reason,
        "free_in_ms": millis(shut),
        "written_down": broken.unwritten.is_none(),
    });
    let text = format!("{name} was taken from {}", holder_with_token(&broken.holder));
    let written = told(args, &name, Some(&broken.holder), &text, more);
    if delay < safe_delay(rest) {
        say(&too_soon(delay, rest));
    }
    if !shut.is_zero() {
        let left = human(shut);
        say(&format!("nobody gets {name} for {left}, so that the holder can stop; ^C is safe"));
    }
    // Finish the break even if the result could not be printed.
    if let Err(error) = broken.pass_on().await {
        say(&format!("could not pass {name} on; it becomes free shortly: {error}"));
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

/// How long a holder with `rest` left on its lease (`None` if unknown) may need to notice a break and stop.
fn safe_delay(rest: Option<Duration>) -> Duration {
    rest.map_or(WAITED_OUT, |rest| rest.min(WAITED_OUT.max(heard_within(rest).saturating_add(TO_STOP))))
}

/// An upper bound on the time until a connected holder next renews. That is at most 0.11 TTL, and a lease
/// renewed this often has nearly its full TTL left. A seventh adds about a third as slack.
fn heard_within(rest: Duration) -> Duration {
    rest / 7
}

fn too_soon(delay: Duration, rest: Option<Duration>) -> String {
    let lease = rest.map_or_else(
        || "this store does not report when its lease expires".to_owned(),
        |rest| {
            format!(
                "it notices within {}, or within {} if it is cut off; consider a longer --delay",
                human(heard_within(rest)),
                human(rest)
            )
        },
    );
    format!("{} from now the holder may not have stopped: {lease}", human(delay))
}

fn told(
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
    let who = view::who(holder);
    match holder.token {
        Some(token) => format!("{who} with token {token}"),
        None => format!("{who} without a token"),
    }
}

/// The record of a break.
#[derive(Debug)]
pub(crate) struct Noted {
    record: Record,
    since_unix_micros: Option<u64>,
}

impl Noted {
    fn is_of(&self, token: FencingToken) -> bool {
        self.token() == Some(token)
    }

    fn token(&self) -> Option<FencingToken> {
        self.record.metadata.get(TOKEN)?.parse().ok().map(FencingToken::new)
    }

    fn reason(&self) -> &str {
        self.record.label.as_deref().unwrap_or_default()
    }

    /// The process that broke the lock and its reason, safe to print.
    pub(crate) fn by_and_why(&self) -> String {
        format!("by {}: {}", view::process(&self.record), view::escaped(self.reason()))
    }

    /// Like `by_and_why`, with the age of the break and the former holder.
    pub(crate) fn told(&self, view: &LockView) -> String {
        let age = view::age(self.since_unix_micros, view);
        let ago = age.map_or_else(String::new, |age| format!("{} ago ", view::rough(age)));
        // The stored text includes the token and the remaining lease.
        let holder = self.record.metadata.get(HOLDER);
        let held = holder.map_or_else(String::new, |who| format!(" (it was held by {})", view::escaped(who)));
        format!("{ago}{}{held}", self.by_and_why())
    }

    pub(crate) fn json(&self) -> Value {
        json!({
            "token": self.token(),
            "holder": self.record.metadata.get(HOLDER),
            "host": self.record.host,
            "pid": self.record.pid,
            "reason": self.reason(),
            "since_unix_ms": self.since_unix_micros.map(|micros| micros / 1000),
        })
    }
}

impl From<Note> for Noted {
    fn from(note: Note) -> Self {
        Self { record: note.record, since_unix_micros: note.since_unix_micros }
    }
}

/// The most recent break on record. One round trip.
pub(crate) async fn last(locks: &Locks, name: &Name) -> Result<Option<Noted>> {
    Ok(locks.note(name.as_bytes(), KIND).await?.map(Noted::from))
}

/// The break that ended the grant with this token, if any. `holder` is the current holder. At most one round
/// trip.
pub(crate) async fn of(
    locks: &Locks,
    name: &Name,
    token: FencingToken,
    holder: Option<&Holder>,
) -> Result<Option<Noted>> {
    // During the delay the breaker appears as the holder, and its note may not have been written yet.
    let breaker = holder.and_then(|holder| {
        let (record, since_unix_micros) = (holder.record.clone()?, holder.since_unix_micros);
        Some(Noted { record, since_unix_micros }).filter(|noted| noted.is_of(token))
    });
    match breaker {
        Some(noted) => Ok(Some(noted)),
        None => Ok(last(locks, name).await?.filter(|noted| noted.is_of(token))),
    }
}

/// Looks up who broke a lost lock. `None` if it was not broken, or if the store does not reply in time.
pub(crate) async fn inquire(locks: Locks, name: Name, token: FencingToken) -> Option<(Name, Noted)> {
    let looks = async {
        let view = locks.show(name.as_bytes()).await?;
        of(&locks, &name, token, view.holder.as_ref()).await
    };
    let deadline = leasehold::clock::now().plus(PATIENCE);
    let noted = leasehold::clock::timeout_at(deadline, looks).await?.ok()??;
    Some((name, noted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_delay_covers_a_short_lease_or_the_time_to_notice_and_stop() {
        let seconds = Duration::from_secs;
        for (rest, delay) in
            [(0, 0), (20, 20), (60, 60), (61, 60), (120, 60), (371, 60), (700, 107), (3600, 514 + 7 + 1)]
        {
            let safe = safe_delay(Some(seconds(rest)));
            assert!(safe <= seconds(delay) && safe + seconds(1) > seconds(delay), "{rest}: {safe:?}");
            // The longest renewal interval of a lease with that much left.
            assert!(heard_within(seconds(rest)) >= seconds(rest) * 10 / 9 * 11 / 100, "{rest}");
        }
        assert_eq!(safe_delay(None), seconds(60));
        assert_eq!(safe_delay(Some(Duration::MAX)), Duration::MAX / 7 + TO_STOP);
        assert!(too_soon(Duration::ZERO, None).starts_with("0s from now the holder may not have stopped: "));
    }

    #[test]
    fn break_description_escapes_control_characters() {
        let mut record =
            Record { host: "h".into(), pid: 7, label: Some("hangs\x1b[2J".into()), ..Record::default() };
        record.metadata.insert(TOKEN.into(), "17".into());
        record.metadata.insert(HOLDER.into(), "vm:3\n, token 17".into());
        let since = u64::try_from(leasehold::clock::wall().as_micros()).unwrap() - 120_000_000;
        let noted = Noted { record, since_unix_micros: Some(since) };
        let view = LockView::free(Name::new("x").unwrap());
        let told = noted.told(&view);
        assert!(
            told.starts_with("2m ago by h:7: hangs\\u{1b}[2J (it was held by vm:3\\u{a}, token 17)"),
            "{told}"
        );
        assert_eq!(noted.json()["token"], 17);
        assert!(noted.is_of(FencingToken::new(17)) && !noted.is_of(FencingToken::new(18)));
        let odd = Noted { record: Record::default(), since_unix_micros: None };
        assert_eq!((odd.told(&view), odd.token()), ("by :0: ".to_owned(), None));
    }
}
