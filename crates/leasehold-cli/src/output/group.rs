//! Describes a group: the readers or permit holders of one lock.

use leasehold::Mode;
use leasehold::admin::{Holder, LockView};

use super::text;

/// How many holders a message names.
const MAX_NAMED: usize = 3;

/// Whether the lock is held by readers or permit holders, even if there is only one.
pub(crate) fn holds(view: &LockView) -> bool {
    view.holders().any(|holder| !holder.mode.is_exclusive())
}

/// Whether any holder or waiter is not exclusive.
pub(crate) fn has_modes(view: &LockView) -> bool {
    holds(view) || view.queue.iter().any(|waiter| !waiter.mode.is_exclusive())
}

/// Describes the reservation with which a waiter keeps new claims out on Kubernetes. That store counts no waiters,
/// and lists only this one.
pub(crate) fn reservation(view: &LockView) -> Option<String> {
    let waiter = view.queue.first().filter(|_| view.waiters == 0)?;
    Some(format!("a waiter's reservation (claim {})", waiter.id))
}

/// `3 readers` or `2 of 5 permits`. Of different limits, the largest is shown.
pub(crate) fn summary<'a>(holders: impl Iterator<Item = &'a Holder>) -> String {
    let modes: Vec<Mode> = holders.map(|holder| holder.mode).collect();
    if modes.iter().all(|mode| *mode == Mode::Shared) {
        return if modes.len() == 1 { "1 reader".into() } else { format!("{} readers", modes.len()) };
    }
    let (mut taken, mut limit) = (0_u32, 0);
    for &mode in &modes {
        // A changing ring also lists a claim that holds one node and waits at the other.
        let Mode::Permit { count, of } = mode else { return format!("{} claims", modes.len()) };
        (taken, limit) = (taken.saturating_add(count), limit.max(of));
    }
    Mode::Permit { count: taken, of: limit }.to_string()
}

/// The first few holders and the summary, for a message.
pub(crate) fn describe(view: &LockView) -> String {
    let names = text::list(view.holders().map(text::holder_with_label), MAX_NAMED);
    format!("{names} ({})", summary(view.holders()))
}
