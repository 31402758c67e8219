//! Waits that can never end.
//!
//! | module | finds | result |
//! |---|---|---|
//! | [`cycles`] | owners that wait for each other, in any processes | one of them gets `Deadlock` |
//! | [`self_wait`] | a caller that waits for one side of a read-write lock while it holds the other | `Deadlock` |
//! | [`nesting`] | work that waits for the lock that it runs under | a warning |

pub(super) mod cycles;
pub(crate) mod nesting;
pub(crate) mod self_wait;
