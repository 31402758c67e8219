//! Runs inside runs.

use leasehold_chaos::on_every_store;

use crate::common::{LEASEHOLD, TestEnv, text, with_env};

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

on_every_store!(reentrant_run_uses_the_outer_token_and_leaves_the_lock_held; via with_env; gate redis);

fn reentrant_run_uses_the_outer_token_and_leaves_the_lock_held(env: &TestEnv) {
    let inner = "$L run y -- $L run --reentrant x -- printenv LEASEHOLD_TOKEN";
    env.expect(&format!("$L run x -c '[ $({inner}) = $LEASEHOLD_TOKEN ] && $L run -n x -- true'"), 124, "");
    env.expect("$L run x -- $L run --reentrant x -c 'exit 7'", 7, "");
    env.expect("$L run y -- $L run --reentrant x -- $L run -n x -- true", 124, "");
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
    let errors = TestEnv::new().expect("$L run -o x -- $L run --reentrant x -- echo inside", 125, "");
    assert!(errors.contains("--leave-running") && !errors.contains("--reentrant"), "{errors}");
}

#[test]
fn nested_run_of_the_same_lock_fails_at_once() {
    let env = TestEnv::new();
    for inner in [
        &["run", "-w", "5s", "x", "--", "true"][..],
        &["hold", "-w", "5s", "x"],
        &["acquire", "--ttl=30s", "-w", "5s", "x"],
    ] {
        let output = env.exits(125, [&["run", "x", "--", LEASEHOLD], inner].concat());
        let message = text(&output.stderr);
        assert!(message.contains("x is held by the run that started this command"), "{message}");
    }
    let other = env.run(["run", "x", "--", LEASEHOLD, "run", "y", "--", "echo", "ran"]);
    assert_eq!((other.status.code(), text(&other.stdout)), (Some(0), "ran\n"), "{other:?}");
}

#[cfg(not(leasehold_posix))]
on_every_store! {
    waiting_for_the_scripts_own_hold_fails_at_once; via with_env; gate redis;
    except quorum: "it has only mutexes";
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn hold_in_a_subshell_names_the_pid_that_works() {
    let steps = |flags: &str| {
        format!("step() ( $L hold x {flags} --detach >/dev/null || exit; echo stepped ); step; step; exit")
    };
    for (flags, code) in [("--parent $$", 125), ("--parent $$ -w 1s", 124)] {
        let errors = TestEnv::new().expect(&steps(flags), code, "stepped\n");
        assert!(errors.contains("--parent $BASHPID"), "{errors}");
    }
    TestEnv::new().expect(&steps("--parent $BASHPID"), 0, "stepped\nstepped\n");
}

#[cfg_attr(leasehold_posix, allow(dead_code, reason = "it needs Linux"))]
fn waiting_for_the_scripts_own_hold_fails_at_once(env: &TestEnv) {
    for (at, inner) in [
        "$L run $x -- true; exit",
        "exec $L run --shared $x -- true",
        "$L run other$x -- sh -c \"$L acquire --ttl=30s $x\"; exit",
        "$L hold $x --parent $$ --detach; exit",
    ]
    .iter()
    .enumerate()
    {
        let script = format!("x=x{at}; $L hold $x --parent $$ --detach >/dev/null; {inner}");
        let errors = env.expect(&script, 125, "");
        assert!(errors.contains("hold --parent") && errors.contains("remove the inner lock"), "{errors}");
    }
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn wait_that_the_script_can_end_only_gets_a_warning() {
    let env = TestEnv::new();
    let queued = "until $L show --json $x | grep -q '\"waiters\":1'; do sleep 0.05; done";
    for script in [
        format!("x=a; $L hold $x --parent $$ --detach >/dev/null; $L run $x -- echo ran & {queued}"),
        format!(
            "x=b; read < <(exec $L hold $x --parent $$); h=$!; ({queued}; kill $h) & $L run $x -- echo ran; :"
        ),
        // A script that was itself started with & ignores SIGINT, like its background jobs.
        format!(
            "trap '' INT; x=c; $L hold $x --parent $$ --detach >/dev/null; $L run $x -- echo ran & {queued}"
        ),
    ] {
        assert!(env.expect(&script, 0, "ran\n").contains("warning: "), "{script}");
    }
}

/// Runs that each hold one name and then wait for the next, in a ring. Prints their sorted exit codes.
fn ring_of(names: &[&str]) -> String {
    let all = names.join(" ");
    let runs = names.iter().zip(names.iter().cycle().skip(1)).map(|(outer, inner)| {
        let ready = format!("touch {outer}; until ls {all} >/dev/null 2>&1; do sleep 0.05; done");
        format!("($L run {outer} -c '{ready}; $L run {outer}-2 -- $L run {inner} -- true'; echo $?) &")
    });
    format!("({} wait) | sort", runs.collect::<String>())
}

#[cfg(not(leasehold_posix))]
on_every_store! {
    nested_runs_in_opposite_orders_fail_one_without_an_owner; via with_env; gate redis;
    except quorum consul kubernetes: "detection needs a FIFO queue";
}

#[cfg_attr(leasehold_posix, allow(dead_code, reason = "it needs Linux"))]
fn nested_runs_in_opposite_orders_fail_one_without_an_owner(env: &TestEnv) {
    let errors = env.expect(&ring_of(&["a", "b"]), 0, "0\n125\n");
    assert!(errors.contains("deadlock: ") && errors.contains("in the same order"), "{errors}");
    env.expect(&ring_of(&["c", "d", "e"]), 0, "0\n0\n125\n");
}

#[test]
fn inner_runs_inherit_the_owner_and_may_wait_for_each_other() {
    let env = TestEnv::new();
    let owner = "$L show --json y | grep -o '\"owner\":\"[a-z]*\"'";
    env.expect(&format!("$L run --owner job x -- $L run m -- $L run y -- {owner}"), 0, "\"owner\":\"job\"\n");
    env.expect(&format!("$L run --owner job x -- $L run --owner own y -- {owner}"), 0, "\"owner\":\"own\"\n");
    // The hold outlasts the first search of either kind of detection.
    let parallel = "printf '%s\\n' 2 2 | xargs -P 2 -n 1 $L run y -- sleep";
    env.expect(&format!("$L run --owner job x -c \"{parallel}\""), 0, "");
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
#[cfg_attr(not(leasehold_posix), ignore = "needs script")]
fn own_hold_is_recognised_on_a_terminal() {
    let env = TestEnv::new();
    let typed = "$L hold x --parent $$ --detach\n$L run x -- true; echo $? >fg\n\
                 $L run x -- true 2>err & until grep -q . err; do sleep 0.05; done; kill $!\ngrep -c warning err >bg\nexit\n";
    std::fs::write(env.path("typed"), typed).unwrap();
    env.expect("script -qec 'bash --norc -i' /dev/null <typed >/dev/null; cat fg bg", 0, "125\n1\n");
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn waits_with_a_limit_keep_their_exit_code() {
    let env = TestEnv::new();
    let errors =
        env.expect("$L hold x --parent $$ --detach >/dev/null; $L run -w 0.1 x -- true; exit", 124, "");
    assert!(errors.contains("warning: x is held by `leasehold hold --parent`"), "{errors}");
    let until = |name, part| format!("until $L show --json {name} | grep -q {part}; do sleep 0.05; done");
    let first = format!("$L run a -c '{}; $L run b -- echo first'", until("b", "held.:true"));
    let last = format!("$L run b -c '{}; $L run -w 3 a -- true'", until("b", "waiters.:1"));
    let errors = env.expect(&format!("{first} & {last}; code=$?; wait; exit $code"), 124, "first\n");
    assert!(errors.contains("warning: deadlock: a is held by"), "{errors}");
}

#[test]
#[ignore = "needs gnu-timeout"]
fn cycle_that_a_command_ends_by_itself_fails_nobody() {
    let until = |name, part| format!("until $L show --json {name} | grep -q {part}; do sleep 0.05; done");
    let (a_is_held, b_is_held) = (until("a", "held.:true"), until("b", "held.:true"));
    // Each outer run of `a` ends after the other side has searched for a cycle, and then sets `b` free.
    let outer = [
        format!("$L run a -c '{b_is_held}; $L run b -- true & {}; sleep 2'", until("a", "waiters.:1")),
        format!("$L run a -c '{b_is_held}; timeout 8 $L run b -- true'"),
        format!("timeout 8 $L run a -c '{b_is_held}; $L run b -- true'"),
        format!("$L run --max-time 8 o -- $L run a -c '{b_is_held}; $L run b -- true'"),
    ];
    let last = format!("$L run b -c '{a_is_held}; {}; $L run a -- echo ok'", until("b", "waiters.:1"));
    std::thread::scope(|scope| {
        for outer in outer {
            let script = format!("{outer} & {last}; code=$?; wait; exit $code");
            scope.spawn(move || TestEnv::new().expect(&script, 0, "ok\n"));
        }
    });
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn inner_run_in_the_background_that_closes_a_cycle_only_gets_a_warning() {
    let env = TestEnv::new();
    let until = |name, part| format!("until $L show --json {name} | grep -q {part}; do sleep 0.05; done");
    let first = format!("$L run a -c '{}; $L run b -- echo first'", until("b", "held.:true"));
    let inner = "$L run a -- true 2>err & until grep -q deadlock err; do sleep 0.05; done";
    let last = format!("$L run b -c '{}; {inner}'", until("b", "waiters.:1"));
    env.expect(&format!("{first} & {last}; wait; grep -c 'warning: deadlock' err"), 0, "first\n1\n");
}

#[test]
fn inner_run_that_outlives_its_script_is_part_of_no_deadlock() {
    let env = TestEnv::new();
    let shows = |name, part| format!("$L show --json {name} | grep -q {part}");
    let until = |condition: String| format!("until {condition}; do sleep 0.05; done");
    // It ignores TERM, so that it is still waiting when the other side searches for a cycle.
    let inner =
        "(trap \"\" TERM; while kill -0 $$; do sleep 0.05; done; exec $L run b -- true) 2>/dev/null &";
    let first = format!("$L run -k 2s a -c '{}; touch started; {inner}'", until(shows("b", "held.:true")));
    let queued = format!("[ -e started ] && ({} || {})", shows("b", "waiters.:1"), shows("a", "held.:false"));
    let last = format!("$L run b -c '{}; $L run a -- echo ok'", until(queued));
    env.expect(&format!("{first} & {last}; code=$?; wait; exit $code"), 0, "ok\n");
}
