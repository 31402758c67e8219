//! Shared claims pass between blocked threads and runtimes that come and go. `sim::shared_claims` tests their rules.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use leasehold::{ErrorKind, Guard, Result, clock};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};

use crate::support::faults::{assert_no_queue, connect, lock, ms, unlock};

const THREADS: usize = 24;

fn lock_from(thread: usize, mutex: &leasehold::Mutex) -> Result<Guard> {
    if thread.is_multiple_of(2) {
        return leasehold::blocking::block_on(mutex.lock());
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(mutex.lock())
}

#[test]
fn threads_and_short_lived_runtimes_share_claims() {
    let server = RedisServer::start();
    let holder = lock(&connect(&server.url()).mutex("a"));
    let locks = connect(&format!("{}?direct=yes", server.url()));
    let (mutex, deadline) = (locks.mutex("a").max_wait(ms(100)), clock::now().plus(WAIT_TIMEOUT));
    let (is_held_back, tokens) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let take_a_turn = |thread: usize| {
        while clock::now() < deadline {
            match lock_from(thread, &mutex) {
                Ok(guard) => {
                    tokens.try_lock().expect("one holder").push(guard.fencing_token());
                    return unlock(guard);
                }
                Err(error) => {
                    // A slow machine can miss the limit.
                    assert!(matches!(error.kind(), ErrorKind::Busy | ErrorKind::Unknown), "{error:?}");
                    is_held_back.fetch_or(error.to_string().contains("held back"), SeqCst);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || take_a_turn(thread));
        }
        // Behind a slow holder, callers are held back only if the store stalls too.
        let mut next_stall = clock::now();
        eventually("a caller is held back", || {
            if clock::now() >= next_stall {
                server.cli(&["CLIENT", "PAUSE", "400"]);
                next_stall = clock::now().plus(ms(1000));
            }
            is_held_back.load(SeqCst)
        });
        unlock(holder);
    });
    let tokens = tokens.into_inner().unwrap();
    assert!(tokens.len() == THREADS && tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
    pollster::block_on(locks.close());
    assert_no_queue(&server, "a");
}
