//! What `doctor` says about the grace period.

use std::time::Duration;

use super::default::{Cause, Obstacle};
use crate::store::Store;
use crate::store::lease::DEFAULT_TTL;
use crate::types::{Check, Error, Finding, Query, Result};

/// How many locks are searched for holders without the option.
const SAMPLE: usize = 1_000;
/// The tombstones that keep an ended hold from being reclaimed last this long.
pub(super) const MAX_LENGTH: Duration = Duration::from_secs(3600);
const UNFINISHED: &str = "the store is new, or has restarted, failed over or been flushed: it grants nothing for one grace from the first claim";
const RECLAIMS: &str =
    "after a restart or failover, running holders have a few seconds to reclaim their locks";

/// What a client without the option has instead.
#[derive(Debug)]
pub(crate) enum Protection {
    /// Its URL has `grace=off`.
    Off,
    Lacking(Obstacle),
    /// Its user lacks a permission, so its claims get this error.
    #[allow(dead_code, reason = "only Redis refuses such a user")]
    Refused(Error),
    /// The default grace period, of which none is due or running.
    Ready,
    Due(Cause),
    /// With the rest of the period.
    Running(Duration),
}

/// What a server says about the option.
#[derive(Debug)]
pub(crate) struct Reading {
    /// The rest, which is all of it if it has yet to start. An error if the server cannot keep one now.
    pub(crate) left: Result<Duration>,
    /// The length of the latest one.
    pub(crate) stored: Option<Duration>,
}

/// A warning if the latest grace did not have this client's `length`.
pub(crate) fn other_length(length: Duration, stored: Option<Duration>) -> Option<Finding> {
    let stored = stored.filter(|stored| *stored != length)?;
    Some(Check("length of the grace").warning(
        format!("this client has grace={length:?}, but others have declared grace={stored:?}"),
        "only the shortest in use is guaranteed: to change it, see \"The grace option\" in the manual",
    ))
}

pub(crate) fn with_option(length: Duration, reading: &Reading) -> Vec<Finding> {
    let check = Check("grace");
    let period = match &reading.left {
        Ok(Duration::ZERO) => check.good(
            format!("{length:?}"),
            "after a restart or failover, holders have this long to reclaim their locks",
        ),
        Ok(left) => {
            check.note(format!("{length:?}, and due or in progress for another {left:.1?}"), UNFINISHED)
        }
        Err(error) => check.failure(error, "no locks can be acquired"),
    };
    [period].into_iter().chain(other_length(length, reading.stored)).collect()
}

/// Says what protects a client without the option. `reading` is about the option, which this recommends for a server
/// that `may_forget` a held lock, if it would work there with this `ttl`.
pub(crate) fn without_option(
    protection: &Protection,
    reading: &Reading,
    may_forget: bool,
    ttl: Option<Duration>,
) -> Finding {
    let check = Check("grace");
    let found = match protection {
        Protection::Refused(error) => return check.failure(error, "no locks can be acquired"),
        Protection::Off => "off".to_owned(),
        Protection::Lacking(Obstacle::Permission(why) | Obstacle::Server(why)) => format!("none: {why}"),
        Protection::Ready => "default".to_owned(),
        Protection::Due(cause) => {
            format!("default, and due at the first lock: the store {}", cause.describe())
        }
        Protection::Running(left) => format!("default, and in progress for another {left:.1?}"),
    };
    if let Some(length) = reading.stored {
        return check.warning(
            format!("{found}, but other clients have declared grace={length:?}"),
            "after a restart or failover this client can take a lock that they hold: add the option to its URL",
        );
    }
    let option = advise_option(reading, ttl);
    let risk = "a restart or failover can give a held lock to a second holder";
    match protection {
        Protection::Off | Protection::Lacking(_) if !may_forget => {
            check.good(found, "not needed, because this server keeps its locks")
        }
        Protection::Off => check.note(found, format!("{risk}: remove grace=off from the URL")),
        Protection::Lacking(_) => check.warning(found, risk),
        _ if !may_forget => check.good(found, RECLAIMS),
        _ => check.good(found, format!("{RECLAIMS}. For holders that are frozen or cut off, {option}")),
    }
}

/// Recommends the option, if it would work with this `ttl`.
pub(crate) fn advise_option(reading: &Reading, ttl: Option<Duration>) -> String {
    let length = ttl.unwrap_or_default().max(DEFAULT_TTL);
    match &reading.left {
        Err(error) => {
            format!("let the resource check tokens, since the option grace would not work: {error}")
        }
        Ok(_) if length > MAX_LENGTH => {
            "let the resource check tokens, since the option grace protects no TTL above 60m".to_owned()
        }
        Ok(_) => format!(
            "add grace={}s to every client's URL: see \"The grace period\" in the manual",
            length.as_millis().div_ceil(1000)
        ),
    }
}

/// Whether it says that a claim would start or meet a grace.
pub(crate) fn is_unfinished(finding: &Finding) -> bool {
    finding.meaning.contains(UNFINISHED)
}

/// A warning if a client without the option holds a lock now.
pub(crate) async fn outsiders(store: &dyn Store) -> Option<Finding> {
    store.guarantees().grace?;
    let check = Check("clients without grace");
    let views = match store.inspect(&Query::Prefix { prefix: Vec::new(), after: None, limit: SAMPLE }).await {
        Ok(page) => page.items,
        Err(error) => return Some(check.note(error, "the holders could not be listed")),
    };
    let holders = views.iter().flat_map(|view| view.holders().map(move |holder| (&view.name, holder)));
    let outsiders: Vec<_> = holders.filter(|(_, holder)| !holder.has_grace).collect();
    let (name, holder) = outsiders.first()?;
    Some(check.warning(
        format!("{} of the current holders, such as that of {name}: {holder}", outsiders.len()),
        "after a restart or failover they can take a lock that is held: give them the option",
    ))
}
