//! Acquires, renews, releases and revokes locks. Each call goes to the store's thread, where
//! `state/transaction.rs` applies the engine's rules.

mod acquire;
mod release;
mod renew;
