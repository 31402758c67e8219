//! Decodes the rows that the SQL functions return.

use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::FromSql;

use crate::clock::Instant;
use crate::store::grace;
use crate::types::{ClaimId, Error, Escaped, FencingToken, Grant, Holder, Mode, Record, Result};

/// The SQL type `reply`, for one request.
#[derive(Debug)]
pub(crate) enum Reply {
    Granted(Grant),
    Queued {
        ahead: u64,
        holder: Holder,
    },
    Busy(Holder),
    QueueFull(u64),
    Withdrawn,
    OtherTable,
    RowLocked,
    Released,
    NotHeld,
    HeldByOther,
    Reclaimed(Duration),
    InGrace(Duration),
    /// Only from functions that have not been upgraded.
    OtherGrace(Duration),
}

impl Reply {
    /// Decodes the replies to `count` requests.
    pub(crate) fn decode_all(rows: &[Row], count: usize) -> Result<Vec<Option<Self>>> {
        let mut blocker = Holder::default();
        by_item(rows, count, |row| Self::decode(row, &mut blocker))
    }

    fn decode(row: &Row, blocker: &mut Holder) -> Result<Self> {
        let required = |name| number(row, name)?.ok_or_else(malformed);
        Ok(match column(row, "outcome")? {
            "granted" => Self::Granted(grant(required("token")?, required("remaining")?)),
            "queued" => {
                if number(row, "remaining")?.is_some() {
                    *blocker = holder(row)?;
                }
                Self::Queued { ahead: required("ahead")?, holder: blocker.clone() }
            }
            "busy" => Self::Busy(holder(row)?),
            "queue full" => Self::QueueFull(required("ahead")?),
            "withdrawn" => Self::Withdrawn,
            "other table" => Self::OtherTable,
            "row locked" => Self::RowLocked,
            "released" => Self::Released,
            "not held" => Self::NotHeld,
            "held by other" => Self::HeldByOther,
            "reclaimed" => Self::Reclaimed(Duration::from_micros(required("remaining")?)),
            "in grace" => Self::InGrace(Duration::from_micros(required("remaining")?)),
            "other grace" => Self::OtherGrace(Duration::from_micros(required("remaining")?)),
            _ => return Err(malformed()),
        })
    }

    /// The error for a reply that is not a result of the operation.
    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::QueueFull(waiters) => Error::queue_full(waiters),
            Self::Withdrawn => Error::withdrawn_claim(),
            Self::OtherTable => Error::rejected("the lock is in use with another ShedLock table")
                .advise("give all processes the same `shedlock` parameter, including the schema"),
            Self::RowLocked => row_locked(),
            Self::InGrace(left) => Error::in_grace(left),
            Self::OtherGrace(stored) => Error::rejected(format!(
                "other clients of this store have declared grace={stored:?}"
            ))
            .advise("use the same value, or let the schema's owner run the output of `leasehold schema`"),
            _ => malformed(),
        }
    }
}

pub(crate) fn row_locked() -> Error {
    Error::unavailable("an open transaction has locked ShedLock's row")
        .advise("is a Java process frozen?")
        .about_one_lock()
}

/// The message that announces a hand-off.
#[derive(Debug)]
pub(crate) struct HandOff {
    pub(crate) claim: ClaimId,
    pub(crate) grant: Grant,
    /// The waiter's last request before the grant.
    pub(crate) attempt: i64,
}

impl HandOff {
    pub(crate) fn parse(message: &str) -> Option<Self> {
        let mut words = message.split(' ');
        let token = |word: &str| word.parse().ok().filter(|token| (1..=FencingToken::MAX).contains(token));
        Some(Self {
            claim: ClaimId::parse(words.next()?)?,
            grant: grant(token(words.next()?)?, words.next()?.parse().ok()?),
            attempt: words.next()?.parse().ok()?,
        })
    }
}

/// Identifies a request by the time just before it was sent.
pub(crate) fn attempt(sent: Instant) -> i64 {
    i64::try_from(sent.after_boot().as_nanos()).unwrap_or(i64::MAX)
}

pub(crate) fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX)
}

fn grant(token: u64, micros: u64) -> Grant {
    Grant { token: FencingToken::new(token), ttl: Duration::from_micros(micros), session: 0 }
}

/// Decodes the rows that have an `item`, each into that one of `count` slots.
pub(crate) fn by_item<T>(
    rows: &[Row],
    count: usize,
    mut decode: impl FnMut(&Row) -> Result<T>,
) -> Result<Vec<Option<T>>> {
    let mut items: Vec<_> = (0..count).map(|_| None).collect();
    for row in rows {
        let Some(item) = column::<Option<i32>>(row, "item")? else { continue };
        let slot = usize::try_from(item).ok().and_then(|item| items.get_mut(item));
        *slot.ok_or_else(malformed)? = Some(decode(row)?);
    }
    Ok(items)
}

pub(crate) fn holder(row: &Row) -> Result<Holder> {
    let record: &[u8] = column(row, "record")?;
    let id = column::<&[u8]>(row, "claim")?.try_into().ok().map(ClaimId::from_bytes);
    Ok(Holder {
        id,
        mode: Mode::decode(column(row, "mode")?).ok_or_else(malformed)?,
        token: number(row, "token")?.map(FencingToken::new),
        remaining: number(row, "remaining")?.map(Duration::from_micros),
        since_unix_micros: number(row, "since")?,
        record: id.and_then(|_| Record::decode(record)),
        has_grace: grace::is_marked(record),
        foreign: id.is_none().then(|| format!("ShedLock: {}", Escaped(record))),
        ..Holder::default()
    })
}

pub(crate) fn number(row: &Row, name: &str) -> Result<Option<u64>> {
    column::<Option<i64>>(row, name)?.map(|number| u64::try_from(number).map_err(|_| malformed())).transpose()
}

pub(crate) fn column<'a, T: FromSql<'a>>(row: &'a Row, name: &str) -> Result<T> {
    row.try_get(name).map_err(|error| malformed().caused_by(error))
}

/// `Unknown`, because the statement has committed.
pub(crate) fn malformed() -> Error {
    Error::unknown("the server's reply has an unexpected form")
        .advise("check whether the store's schema was modified")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::arbitrary::{check, claim_id, mutated_text, number};

    #[test]
    fn hand_off_round_trips_and_always_has_a_valid_token() {
        check(5_000, |random| {
            let (claim, token, micros, attempt) =
                (claim_id(random), number(random), number(random), random.i64(0..));
            let message = format!("{claim} {token} {micros} {attempt}");
            let is_valid = |token| (1..=FencingToken::MAX).contains(&token);
            let fields = |read: HandOff| (read.claim, read.grant.token.get(), read.grant.ttl, read.attempt);
            let expected = is_valid(token).then_some((claim, token, Duration::from_micros(micros), attempt));
            assert_eq!(HandOff::parse(&message).map(fields), expected, "{message}");
            let message = mutated_text(random, &message);
            assert!(
                HandOff::parse(&message).is_none_or(|read| is_valid(read.grant.token.get())),
                "{message}"
            );
        });
    }
}
