//! The ticks of the library against those of the Python package cronsim.

use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use leasehold::once::Schedule;

#[test]
fn ticks_agree_with_cronsim_across_daylight_saving() {
    let python = super::package().join("../target/test-tools/pyleasehold/bin/python");
    let output = Command::new(python).args(["-c", include_str!("ticks.py")]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let (cases, mut wrong) = (String::from_utf8(output.stdout).unwrap(), Vec::new());
    assert_eq!(cases.lines().count(), 6000);
    for case in cases.lines() {
        let fields: Vec<_> = case.split(';').collect();
        let schedule = Schedule::cron_in(fields[0], fields[1]).expect(case);
        let ticks: Vec<_> =
            fields[2..].iter().map(|it| UNIX_EPOCH + Duration::from_secs(it.parse().unwrap())).collect();
        for pair in ticks.windows(2) {
            let middle = pair[0] + pair[1].duration_since(pair[0]).expect(case) / 2;
            let found = [pair[0], middle, pair[1] - Duration::from_millis(1)]
                .map(|moment| schedule.period_at(moment));
            if found.iter().any(|period| *period != Some(pair[0]..pair[1])) {
                wrong.push(format!("{schedule}: {found:?} for {pair:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{} periods differ: {:#?}", wrong.len(), &wrong[..wrong.len().min(10)]);
}
