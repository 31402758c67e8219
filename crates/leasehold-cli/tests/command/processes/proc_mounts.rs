//! Jobs are stopped although `/proc` hides their processes, or belongs to another pid namespace.
//!
//! Each script is the first process of its own pid namespace, so everything ends with it.
#![cfg(not(leasehold_posix))]

use std::fs;

use crate::common::{Running, TestEnv};

/// Adds a line to the file `$1` for each SIGTERM, and works on until `done` exists. It starts no process.
const PROGRAM: &str = r"
trap 'echo >> $1' TERM
echo $$ > $1.pid
until [ -e done ]; do read -t 0.05 <> idle; done
";

/// `./hidden` is a shell that its user cannot read. Such a program is not dumpable, like `ssh-agent`.
const PREAMBLE: &str = r#"
mkfifo idle
install -m 111 "$BASH" hidden
await() { for file; do until [ -s $file ]; do sleep 0.05; done; done; }
is_hidden() { await $1.pid; kill -0 $(< $1.pid) && [ ! -e /proc/$(< $1.pid)/stat ] || exit 9; }
alive() { for name; do kill -0 $(< $name.pid) 2> /dev/null && echo $name; done; true; }
terms() { for name; do echo $name $(wc -l < $name); done; }
"#;

/// The default mode makes no exception for root's group. The module `hidepid` runs as another user, and selects 2.
const HIDING: &str = "unshare -Urmpf --kill-child sh -c '\
    mount -t proc -o hidepid=${LEASEHOLD_TEST_HIDEPID-ptraceable} proc /proc && \
    exec setpriv --bounding-set -all --inh-caps -all bash script'";

/// The script sees the `/proc` of the enclosing namespace.
const FOREIGN: &str = "unshare -Urpf --mount-proc --kill-child unshare -pf bash script";

fn start(env: &TestEnv, namespace: &str, script: &str) -> Running {
    fs::write(env.path("program"), PROGRAM).unwrap();
    fs::write(env.path("script"), format!("{PREAMBLE}{script}")).unwrap();
    Running::start(env.shell(&format!("exec {namespace}")))
}

/// Checks all that a script prints.
#[track_caller]
fn expect(namespace: &str, script: &str, printed: &str) {
    let (code, output, errors) = start(&TestEnv::new(), namespace, &format!("echo; {script}")).finish();
    assert_eq!((code, output.as_str()), (Some(0), printed), "{script}: {errors}");
}

#[test]
#[ignore = "needs namespaces, setpriv"]
fn lost_lock_stops_hidden_processes() {
    let env = TestEnv::new();
    let script = r#"
        $L run --ttl 10s x -c './hidden -c "setsid ./hidden program daemon & . ./program parent" &
            ./hidden program child; echo next' &
        is_hidden daemon; is_hidden parent; is_hidden child; echo ready
        wait $!; echo $?; alive daemon parent child"#;
    let run = start(&env, HIDING, script);
    env.remove_lock();
    let (_, output, errors) = run.finish();
    assert_eq!(output, "123\n", "{errors}");
}

#[test]
#[ignore = "needs namespaces, setpriv"]
fn max_time_stops_a_hidden_command() {
    expect(
        HIDING,
        "$L run -q --max-time 2s --kill-after 1s x -- ./hidden program job 2> log; echo $?",
        "122\n",
    );
}

#[test]
#[ignore = "needs namespaces, setpriv"]
fn hidden_leftover_gets_a_term_and_does_not_keep_the_lock() {
    let script = "
        $L run --ttl 4m --kill-after 2m x -c './hidden program left & until [ -s left.pid ]; do sleep 0.05; done' 2> log &
        is_hidden left; await left; kill -KILL $(< left.pid)
        wait $!; echo $?; terms left; grep -c \"stopped a process (pid $(< left.pid)), left\" log";
    expect(HIDING, script, "121\nleft 1\n1\n");
}

#[test]
#[ignore = "needs namespaces, setpriv"]
fn hidden_processes_and_their_children_get_one_term() {
    // The daemon is outside the command's group, so its SIGTERM shows that the cleanup has begun.
    let script = r#"
        $L run --ttl 4m --kill-after 2m x -c 'setsid ./hidden program daemon & ./hidden program child &
            $L run y -- ./hidden program inner &
            ./hidden -c "./hidden program below & bash program visible & wait"; echo next' &
        is_hidden daemon; is_hidden child; is_hidden inner; is_hidden below; await visible.pid
        kill $!; await daemon child inner below visible; touch done
        wait $!; echo $?; terms daemon child inner below visible"#;
    expect(HIDING, script, "143\ndaemon 1\nchild 1\ninner 1\nbelow 1\nvisible 1\n");
}

#[test]
#[ignore = "needs namespaces, setpriv"]
fn inner_runs_below_and_above_a_hidden_process_get_one_term() {
    // No run forwards the signal to the daemon, so its SIGTERM shows that the outer cleanup has begun.
    let script = r#"
        export RUN="$L run --ttl 4m --kill-after 2m"
        cat > hidden-job <<< '
            $RUN a -c "setsid bash program daemon & exec bash program command" &
            $RUN b -c "bash program orphan; echo next" &
            $RUN c --signal-to command -- bash program private &
            $RUN d -- $RUN e -- bash program deep & wait'
        cat > job <<< './hidden hidden-job & $RUN f -- ./hidden -c "bash program below; echo next" & wait'
        $RUN x -- bash job &
        await {daemon,command,orphan,private,deep,below}.pid
        kill $!; await daemon command orphan private deep below; touch done
        wait $!; echo $?; terms daemon command orphan private deep below"#;
    expect(HIDING, script, "143\ndaemon 1\ncommand 1\norphan 1\nprivate 1\ndeep 1\nbelow 1\n");
}

#[test]
#[ignore = "needs namespaces, setpriv"]
fn runner_kills_the_hidden_job_of_a_dead_guardian_but_no_child_that_it_inherited() {
    let script = "
        (./hidden program inherited &
            exec $L run x -c 'echo $PPID > guardian; setsid ./hidden program daemon & wait') &
        is_hidden inherited; is_hidden daemon; kill -KILL $(< guardian)
        wait $!; alive inherited daemon";
    expect(HIDING, script, "inherited\n");
}

#[test]
#[ignore = "needs namespaces"]
fn max_time_stops_the_command_and_its_group_under_a_foreign_proc() {
    let script = "
        bash program stranger & await stranger.pid
        $L run --max-time 2s --kill-after 1s x -- bash program command; echo $?
        $L run --max-time 2s --kill-after 1s x -c 'bash program child; echo next'; echo $?
        alive stranger; [ ! -e stranger ]";
    expect(FOREIGN, script, "122\n122\nstranger\n");
}

#[test]
#[ignore = "needs namespaces"]
fn leftover_gets_one_term_under_a_foreign_proc() {
    let script = "
        $L run --ttl 4m --kill-after 2m x -c 'bash program left & until [ -s left.pid ]; do sleep 0.05; done' &
        await left; kill -KILL $(< left.pid); wait $!; echo $?
        $L run --kill-after 5s x -c 'bash program child; echo next' &
        await child.pid; kill $!; wait $!; echo $?
        alive child; terms left child";
    expect(FOREIGN, script, "121\n143\nleft 1\nchild 1\n");
}
