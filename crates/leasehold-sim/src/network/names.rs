//! Simulated DNS, for scripts.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use leasehold::clock::sleep;

use crate::plan::plan;
use crate::random::secs;
use crate::trace;

/// What becomes of the lookups of a name.
#[derive(Clone, Debug)]
pub enum Lookup {
    /// They return these addresses. Each has its own port, which replaces that of the URL.
    Finds(Vec<SocketAddr>),
    /// The name does not exist.
    Unknown,
    /// They fail at once, as when the name server refuses them.
    Fails,
    /// They fail after ten seconds, as when the name server is silent.
    Hangs,
}

thread_local! {
    static NAMES: RefCell<BTreeMap<String, Lookup>> = RefCell::default();
}

pub(super) fn reset() {
    drop(NAMES.take());
}

/// Decides the lookups of a name from now on.
pub fn set_name(name: &str, lookup: Lookup) {
    trace!("the lookup of {name}: {lookup:?}");
    NAMES.with_borrow_mut(|names| names.insert(name.into(), lookup));
}

pub(crate) async fn resolve(name: String) -> io::Result<Vec<SocketAddr>> {
    let lookup = NAMES.with_borrow(|names| names.get(&name).cloned()).unwrap_or(Lookup::Unknown);
    let delay = if matches!(lookup, Lookup::Hangs) { secs(10) } else { plan().delay() };
    sleep(delay).await;
    match lookup {
        Lookup::Finds(addresses) => Ok(addresses),
        Lookup::Unknown => Err(io::Error::other("Name or service not known")),
        Lookup::Fails | Lookup::Hangs => Err(io::Error::other("Temporary failure in name resolution")),
    }
}
