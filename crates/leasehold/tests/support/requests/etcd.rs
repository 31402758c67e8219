//! Matchers for etcd's gRPC messages.

use leasehold_chaos::grpc::Message;

/// Matches a transaction on the lock `name`.
pub fn txn(name: &'static str) -> impl Fn(&Message) -> bool + Send + Copy + 'static {
    move |message| message.method == "Txn" && message.has(format!("{name}/"))
}

/// Matches a claim, which carries the holder's record.
pub fn acquires(name: &'static str) -> impl Fn(&Message) -> bool + Send + Copy + 'static {
    move |message| txn(name)(message) && message.has("\"host\"")
}

/// Matches the release of a held lock. Unlike a renewal, it compares the record.
pub fn releases(name: &'static str) -> impl Fn(&Message) -> bool + Send + Copy + 'static {
    acquires(name)
}

pub fn keeps_alive(message: &Message) -> bool {
    message.method == "LeaseKeepAlive"
}

/// Matches the write that follows the keep-alives of waiters and unused leases. It names no lock.
pub fn only_counts_keep_alives(message: &Message) -> bool {
    message.method == "Txn" && message.body.get(6..) == Some(b"leasehold:gone/-")
}
