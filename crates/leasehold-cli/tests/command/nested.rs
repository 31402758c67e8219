//! Runs inside runs.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use rustix::process::Signal;

use crate::common::{Place, places};

#[test]
fn waiting_for_an_enclosing_run_fails_at_any_depth_and_without_the_environment() {
    let place = Place::new();
    for inner in [
        "$L run y -- $L run x -- true",
        "env -u LEASEHOLD_OWNERS $L hold x",
        "$L run --reentrant a x -- true",
    ] {
        let errors = place.expect(&format!("$L run x -- {inner}"), 125, "");
        assert!(errors.contains("would wait for itself"), "{errors}");
    }
}

#[test]
fn reentrant_run_uses_the_outer_token_and_leaves_the_lock_held() {
    let (places, _server) = places();
    for place in places {
        let inner = "$L run y -- $L run --reentrant x -- printenv LEASEHOLD_TOKEN";
        place.expect(
            &format!("$L run x -c '[ $({inner}) = $LEASEHOLD_TOKEN ] && $L run -n x -- true'"),
            124,
            "",
        );
        place.expect("$L run x -- $L run --reentrant x -c 'exit 7'", 7, "");
        place.expect("$L run y -- $L run --reentrant x -- $L run -n x -- true", 124, "");
    }
}

#[test]
fn copied_environment_does_not_let_an_outsider_in() {
    let place = Place::new();
    let holder = place.start(&[], "export -p > variables; echo; exec sleep 100");
    place.expect("$L run y -c '. ./variables; $L run --reentrant -n x -- echo inside'", 124, "");
    holder.signal(Signal::TERM);
    holder.end();
}

#[test]
fn run_with_leave_running_cannot_be_reentered() {
    Place::new().expect("$L run -o x -- $L run --reentrant x -- echo inside", 125, "");
}
