//! What `doctor` says about the grace period.

use std::time::Duration;

use crate::store::Store;
use crate::store::lease::DEFAULT_TTL;
use crate::types::{Check, Finding, Query, Result};

/// How many locks are searched for holders without the option.
const SAMPLE: usize = 1_000;
/// The tombstones that keep an ended hold from being reclaimed last this long.
pub(super) const MAX_LENGTH: Duration = Duration::from_secs(3600);
const UNFINISHED: &str =
    "the store is new, or has restarted or failed over: it grants nothing for one grace from the first claim";

/// What a server says about its grace.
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

/// Recommends the option for a server that `may_forget` a held lock, if it would work there with this `ttl`.
pub(crate) fn without_option(reading: &Reading, may_forget: bool, ttl: Option<Duration>) -> Finding {
    let (check, length) = (Check("grace"), ttl.unwrap_or_default().max(DEFAULT_TTL));
    let risk = "a restart or failover can give a held lock to a second holder: let the resource check tokens";
    match (reading.stored, &reading.left) {
        (Some(length), _) => check.warning(
            format!("off, but other clients have declared grace={length:?}"),
            "after a restart or failover this client can take a lock that they hold: add the option to its URL",
        ),
        _ if !may_forget => check.good("off", "not needed, because this server keeps its locks"),
        (_, Err(error)) => check.note(format!("off, and it would not work: {error}"), risk),
        _ if length > MAX_LENGTH => check.note("off, and it protects no TTL above 60m", risk),
        _ => check.note(
            "off",
            format!(
                "add grace={}s to every client's URL, so that held locks survive a restart or failover: \
                 see \"The grace period\" in the manual",
                length.as_millis().div_ceil(1000)
            ),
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
