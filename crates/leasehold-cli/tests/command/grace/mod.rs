//! The option `grace`: jobs outlive a store that forgets their locks.

mod messages;
mod procedures;
mod replacement;
pub(super) mod rounds;
