//! Seeing who holds what: listings, live views, metrics and traces.

mod contended;
mod inspect;
mod large_listings;
mod listing;
mod losses;
pub(super) mod metrics;
mod names;
mod otlp;
mod prefixes;
mod programs;
mod top;
mod watch;
