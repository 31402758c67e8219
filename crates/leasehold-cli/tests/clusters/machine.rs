//! The stores without a server, when their machine fails or its clock jumps.

use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use leasehold::{NoneIfBusy, Released};
use leasehold_chaos::network::Network;
use leasehold_chaos::wall_clock::WallClock;
use pollster::block_on;

use crate::jobs::{Job, leasehold, overlap};

/// A real power cut could also lose the last commits.
#[test]
#[ignore = "imitates a reboot: scripts/test clusters"]
fn sqlite_has_one_holder_before_and_after_a_reboot() {
    let Some(net) = Network::isolated() else { return };
    let (host, folder) = (net.host("machine"), tempfile::tempdir().unwrap());
    let url = format!("sqlite:{}", folder.path().join("locks.db").display());
    let hold = || {
        let job = Job::start(&host, &url, &["--ttl=1h", "job"]);
        job.wait_until_working();
        let rival = leasehold(&host, &url).args(["run", "-n", "job", "--", "true"]).output().unwrap();
        assert_eq!(rival.status.code(), Some(124), "{rival:?}");
        job
    };
    let before = hold();
    host.power_off();
    // Only the test's own namespace sees this mount.
    let boot_id = folder.path().join("boot_id");
    std::fs::write(&boot_id, "01234567-89ab-4def-8123-456789abcdef\n").unwrap();
    let mount =
        Command::new("mount").arg("--bind").arg(boot_id).arg("/proc/sys/kernel/random/boot_id").status();
    assert!(mount.unwrap().success());
    let after = hold();
    assert!(overlap(&before, &after).is_zero() && after.token() > before.token());
}

#[test]
#[ignore = "preloads a library: scripts/test clusters"]
fn memory_and_sqlite_ignore_clock_jumps() {
    const DAY: i64 = 86_400;
    let folder = tempfile::tempdir().unwrap();
    let Some(clock) = WallClock::of_this_process() else {
        let mut again = Command::new(std::env::current_exe().unwrap());
        again.args(["--exact", std::thread::current().name().unwrap(), "--ignored"]);
        WallClock::new(folder.path()).apply_to(&mut again);
        let printed = String::from_utf8(again.output().unwrap().stdout).unwrap();
        return assert!(printed.contains("ok. 1 passed"), "{printed}");
    };
    let wall = || i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    let start = wall();
    for url in ["memory:".to_owned(), format!("sqlite:{}", folder.path().join("locks.db").display())] {
        let locks = block_on(leasehold::connect(&url)).unwrap();
        let (mutex, mut last_token) = (locks.mutex("a").ttl(Duration::from_secs(600)).renew(false), 0);
        for offset in [DAY, -DAY, 0] {
            let guard = block_on(mutex.try_lock()).unwrap();
            assert!(guard.fencing_token().get() > last_token, "{url}");
            last_token = guard.fencing_token().get();
            clock.set_offset(offset * 1_000_000);
            assert!((wall() - start - offset).abs() < DAY / 2, "the clock has not jumped");
            assert!(block_on(mutex.try_lock()).none_if_busy().unwrap().is_none(), "{url}");
            assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released, "{url}");
        }
    }
}
