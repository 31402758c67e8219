//! Grace periods: jobs outlive a store that forgets their locks.

mod by_default;
mod flush;
mod messages;
mod permissions;
mod procedures;
mod replacement;
pub(super) mod rounds;
