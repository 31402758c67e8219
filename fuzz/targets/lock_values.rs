//! The keys and values that the stores keep on their servers, where any other program can write too.
#![no_main]

use leasehold::stores::{consul, etcd, redis};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    redis::fuzz::stored(bytes);
    etcd::fuzz::stored(bytes);
    consul::fuzz::stored(bytes);
});
