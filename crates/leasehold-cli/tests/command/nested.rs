//! Runs inside runs.

use crate::common::{LEASEHOLD, TestEnv, sqlite_and_redis, text};

#[test]
fn waiting_for_an_enclosing_run_fails_at_any_depth_and_without_the_environment() {
    let env = TestEnv::new();
    for inner in [
        "$L run y -- $L run x -- true",
        "env -u LEASEHOLD_OWNERS $L hold x",
        "$L run --reentrant a x -- true",
    ] {
        let errors = env.expect(&format!("$L run x -- {inner}"), 125, "");
        assert!(errors.contains("would wait for itself"), "{errors}");
    }
}

#[test]
fn reentrant_run_uses_the_outer_token_and_leaves_the_lock_held() {
    let (envs, _server) = sqlite_and_redis();
    for env in envs {
        let inner = "$L run y -- $L run --reentrant x -- printenv LEASEHOLD_TOKEN";
        env.expect(
            &format!("$L run x -c '[ $({inner}) = $LEASEHOLD_TOKEN ] && $L run -n x -- true'"),
            124,
            "",
        );
        env.expect("$L run x -- $L run --reentrant x -c 'exit 7'", 7, "");
        env.expect("$L run y -- $L run --reentrant x -- $L run -n x -- true", 124, "");
    }
}

#[test]
fn copied_environment_does_not_let_an_outsider_in() {
    let env = TestEnv::new();
    let holder = env.start(&[], "export -p > variables; echo; exec sleep 100");
    env.expect("$L run y -c '. ./variables; $L run --reentrant -n x -- echo inside'", 124, "");
    holder.terminate();
}

#[test]
fn run_with_leave_running_cannot_be_reentered() {
    TestEnv::new().expect("$L run -o x -- $L run --reentrant x -- echo inside", 125, "");
}

#[test]
fn nested_run_of_the_same_lock_fails_at_once() {
    let env = TestEnv::new();
    for inner in [
        &["run", "-w", "5s", "x", "--", "true"][..],
        &["hold", "-w", "5s", "x"],
        &["acquire", "-w", "5s", "x"],
    ] {
        let output = env.exits(125, [&["run", "x", "--", LEASEHOLD], inner].concat());
        let message = text(&output.stderr);
        assert!(message.contains("x is held by the run that started this command"), "{message}");
    }
    let other = env.run(["run", "x", "--", LEASEHOLD, "run", "y", "--", "echo", "ran"]);
    assert_eq!((other.status.code(), text(&other.stdout)), (Some(0), "ran\n"), "{other:?}");
}
