//! A distant command gets its turn, although nearer commands take the lock in a loop.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use leasehold_chaos::on_every_store;
use leasehold_chaos::relay::Relay;
use leasehold_chaos::site::{Kind, Site};

use crate::common::{TestEnv, eventually, text};

const WORKERS: usize = 3;
const ROUND_TRIP: Duration = Duration::from_millis(200);

on_every_store! {
    distant_command_gets_its_turn; gate redis consul;
    except sentinel cluster: "they redirect a client past the relay; the library's test covers them";
    except kubernetes: "its waiters race, because a queue would multiply the writes to the API server";
}

fn distant_command_gets_its_turn(kind: Kind) {
    let site = Site::start(kind);
    let near = TestEnv::with_store(site.patient_url());
    let mut url = site.patient_url();
    for port in site.ports() {
        url = url.replace(&format!(":{port}"), &format!(":{}", Relay::start(port, ROUND_TRIP).port()));
    }
    let (turns, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let work = || {
        while !is_over.load(Ordering::Relaxed) {
            near.exits(0, ["run", "-w", "100s", "x", "--", "sleep", "0.2"]);
            turns.fetch_add(1, Ordering::Relaxed);
        }
    };
    let output = std::thread::scope(|scope| {
        let _stop = SetOnDrop(&is_over);
        for _ in 0..WORKERS {
            scope.spawn(work);
        }
        eventually("the workers loop", || turns.load(Ordering::Relaxed) >= WORKERS);
        TestEnv::with_store(url).run(["run", "-q", "-w", "40s", "x", "--", "true"])
    });
    assert!(output.status.success(), "after {turns:?} turns of the workers: {}", text(&output.stderr));
}

/// Stops the workers even if the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
