//! Replies and messages of the servers, after their client libraries have decoded the wire format.
#![no_main]

use leasehold::stores::{consul, etcd, postgres, redis};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    redis::fuzz::replies(bytes);
    etcd::fuzz::replies(bytes);
    consul::fuzz::replies(bytes);
    postgres::fuzz::replies(bytes);
});
