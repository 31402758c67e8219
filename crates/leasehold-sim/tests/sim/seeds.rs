//! Fixed seeds on every store. `scripts/simulate` runs fresh ones, much faster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use leasehold_sim::simulate;
use leasehold_sim::stores::STORES;

/// The seeds for each store.
const SEEDS: u64 = 8;

/// Runs every fifth store, so that each test stays far within its time limit on a busy machine.
fn fixed_seeds_pass(skipped: usize) {
    for store in STORES.iter().skip(skipped).step_by(5) {
        let mut grants = 0;
        for seed in 0..SEEDS {
            let report = simulate(store, seed);
            assert_eq!(report.failure, None, "scripts/simulate --store {} --from {seed} --trace", store.name);
            grants += report.grants;
        }
        assert!(grants > 3 * SEEDS, "{}: only {grants} grants", store.name);
    }
}

macro_rules! parts {
    ($($name:ident $skipped:literal)*) => {
        $(#[test]
        #[ignore = "needs cpu-time"]
        fn $name() {
            fixed_seeds_pass($skipped);
        })*
    };
}

parts!(fixed_part_1 0 fixed_part_2 1 fixed_part_3 2 fixed_part_4 3 fixed_part_5 4);

#[test]
fn one_more_seed_passes_on_every_store() {
    for store in STORES {
        let failure = simulate(store, SEEDS).failure;
        assert_eq!(failure, None, "scripts/simulate --store {} --from {SEEDS} --trace", store.name);
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn cron_jobs_run_each_tick_that_is_not_paused() {
    for (seed, store) in (0..).zip(STORES) {
        let failure = leasehold_sim::simulate_cron(store, seed).failure;
        assert_eq!(failure, None, "scripts/simulate --cron --store {} --from {seed} --trace", store.name);
    }
}

#[test]
fn scheduled_jobs_run_once_for_each_tick() {
    for (seed, store) in (0..).zip(STORES) {
        let report = leasehold_sim::simulate_job(store, seed);
        assert_eq!(
            report.failure, None,
            "scripts/simulate --once --store {} --from {seed} --trace",
            store.name
        );
        assert!(report.calls > 0, "{}", store.name);
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn nothing_goes_wrong_without_a_fault() {
    for (first, store) in (0..).step_by(3).zip(STORES) {
        for seed in first..first + 2 {
            let report = leasehold_sim::simulate_ordinary(store, seed);
            let replay = format!("scripts/simulate --no-faults --store {} --from {seed} --trace", store.name);
            assert_eq!(report.failure, None, "{replay}");
            assert!(report.grants > 0, "{replay}");
        }
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn same_seed_gives_the_same_history() {
    for store in STORES {
        let reports = [100, 101, 100].map(|seed| simulate(store, seed));
        let alone = std::thread::spawn(|| simulate(store, 101)).join().expect("a report");
        assert_eq!((&reports[0], &reports[1]), (&reports[2], &alone), "{}", store.name);
        assert_ne!(reports[0].digest, reports[1].digest, "{}", store.name);
    }
}

#[test]
fn same_seed_gives_the_same_history_on_one_store() {
    assert_eq!(simulate(&STORES[0], 100), simulate(&STORES[0], 100));
}

/// The patches in the folder of each store.
fn planted_bugs() -> impl Iterator<Item = PathBuf> {
    let list = |folder: PathBuf| {
        let entries = folder.read_dir().unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        entries.map(|entry| entry.expect("an entry").path())
    };
    list(concat!(env!("CARGO_MANIFEST_DIR"), "/bugs").into()).flat_map(list)
}

#[test]
#[ignore = "needs patch"]
fn every_planted_bug_still_applies_and_names_its_store() {
    let crate_folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let (mut covered, mut names) = (Vec::new(), BTreeSet::new());
    for path in planted_bugs() {
        let mut patch = Command::new("patch");
        patch.args(["--dry-run", "--force", "--fuzz=0", "--strip=1", "--input"]).arg(&path);
        let applied = patch.current_dir(crate_folder.join("../..")).output().expect("the command `patch`");
        assert!(applied.status.success(), "{}: {}", path.display(), String::from_utf8_lossy(&applied.stdout));
        assert!(names.insert(path.file_name().unwrap().to_owned()), "{} is not unique", path.display());
        covered.push(path.iter().nth_back(1).unwrap().to_owned());
    }
    covered.sort();
    covered.dedup();
    let mut stores: Vec<_> = STORES.iter().map(|store| store.name).collect();
    stores.sort_unstable();
    assert_eq!(covered, stores);
}

/// Otherwise `patch` takes the nearest match, and the bug could silently move.
#[test]
fn planted_bug_without_context_replaces_text_that_is_unique() {
    for path in planted_bugs() {
        let patch = std::fs::read_to_string(&path).unwrap();
        for part in patch.split("\n--- a/").skip(1) {
            let file = format!("{}/../../{}", env!("CARGO_MANIFEST_DIR"), part.lines().next().unwrap());
            let source = std::fs::read_to_string(&file).unwrap();
            let source: Vec<_> = source.lines().collect();
            for hunk in part.split("\n@@").skip(1).filter(|hunk| !hunk.contains("\n ")) {
                let removed: Vec<_> = hunk.lines().skip(1).filter_map(|it| it.strip_prefix('-')).collect();
                let places = source.windows(removed.len().max(1)).filter(|lines| *lines == removed).count();
                assert_eq!(places, 1, "{} needs context lines", path.display());
            }
        }
    }
}

#[test]
fn every_planted_bug_names_a_test_that_needs_no_server() {
    let list = |options: &[&str]| {
        let output = Command::new(std::env::current_exe().unwrap()).args(options).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let (all, ignored) = (list(&["--list"]), list(&["--list", "--ignored"]));
    for path in planted_bugs() {
        let text = std::fs::read_to_string(&path).unwrap();
        let Some(test) = text.lines().find_map(|line| line.strip_prefix("Test: ")) else {
            panic!("{} has no line `Test: NAME`", path.display());
        };
        let is_in = |list: &str| list.lines().any(|line| line.strip_suffix(": test") == Some(test));
        assert!(is_in(&all), "{}: there is no test {test}", path.display());
        let is_only_slow = || list(&["--exact", test]).contains("ignored, needs cpu-time\n");
        assert!(!is_in(&ignored) || is_only_slow(), "{}: {test} is ignored", path.display());
    }
}
