//! What `doctor` says about the grace period.

use std::time::Duration;

use crate::store::Store;
use crate::types::{Check, Finding, Query};

/// How many locks are searched for holders without the option.
const SAMPLE: usize = 1_000;

/// `own` is this client's length and the rest of a current grace, and `stored` the length that the server has.
/// Without either, the option is recommended for a server that `may_forget` a held lock.
pub(crate) fn finding(
    own: Option<(Duration, Duration)>,
    stored: Option<Duration>,
    may_forget: bool,
) -> Finding {
    let check = Check("grace");
    match (own, stored) {
        (Some((length, Duration::ZERO)), _) => check.good(
            format!("{length:?}"),
            "after a restart or failover, holders have this long to reclaim their locks",
        ),
        (Some((length, left)), _) => check.note(
            format!("{length:?}, and in progress for another {left:.1?}"),
            "the store is new, or has restarted or failed over: until then it grants no new locks",
        ),
        (None, Some(length)) => check.warning(
            format!("off, but other clients have declared grace={length:?}"),
            "after a restart or failover this client can take a lock that they hold: add the option to its URL",
        ),
        (None, None) if may_forget => check.note(
            "off",
            "add grace=30s to every client's URL, so that held locks survive a restart or failover: see \
             docs/maintenance.md",
        ),
        (None, None) => check.good("off", "not needed, because this server keeps its locks"),
    }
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
        "after a restart or failover they can take a lock that is held: upgrade them, and give them the option",
    ))
}
