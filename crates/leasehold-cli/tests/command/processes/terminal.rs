//! On a terminal, input, interrupts and job control work as if the shell had started the command directly.
#![allow(clippy::disallowed_methods, reason = "these tests use real time")]

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Instant;

use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal};
use rustix::termios::tcgetpgrp;

use crate::common::{
    LEASEHOLD, TestEnv, children, events, eventually, is_alive, new_session, parse_pid, program_as_l, send,
    state,
};

/// A pseudo-terminal and its session leader, by default a shell with job control.
pub(crate) struct Terminal {
    keyboard: File,
    screen: Receiver<Vec<u8>>,
    seen: String,
    leader: Child,
}

impl Terminal {
    pub(crate) fn new(env: &TestEnv) -> Self {
        // Disable line editing, so that the shell does not echo the input.
        let mut terminal = Self::with(env, &["bash", "--norc", "--noprofile", "--noediting", "-i"]);
        terminal.type_text("stty -echo; echo on''line\n");
        terminal.wait_for("online");
        terminal
    }

    /// Starts `program` as the session leader.
    pub(crate) fn with(env: &TestEnv, program: &[&str]) -> Self {
        let (master, name) = leasehold_chaos::pty::open();
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let slave = || Stdio::from(rustix::fs::open(&name, flags, Mode::empty()).unwrap());
        let mut leader = new_session();
        leader.arg("-c").args(program);
        leader.env("LEASEHOLD_STORE", env.url()).envs(program_as_l()).env("PS1", "$ ").env("TERM", "dumb");
        leader.env("LEASEHOLD_CONFIG", "/dev/null");
        leader.stdin(slave()).stdout(slave()).stderr(slave()).current_dir(env.dir.path());
        let leader = leader.spawn().unwrap();
        let keyboard = File::from(master.try_clone().unwrap());
        let (sender, screen) = channel();
        std::thread::spawn(move || read_all(master, &sender));
        Self { keyboard, screen, seen: String::new(), leader }
    }

    pub(crate) fn type_text(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for `what` to appear. Consumes and returns the output up to and including it.
    pub(crate) fn wait_for(&mut self, what: &str) -> String {
        let deadline = Instant::now() + leasehold_chaos::WAIT_TIMEOUT;
        loop {
            if let Some(at) = self.seen.find(what) {
                let rest = self.seen.split_off(at + what.len());
                return std::mem::replace(&mut self.seen, rest);
            }
            match self.screen.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(bytes) => self.seen.push_str(&String::from_utf8_lossy(&bytes)),
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                    panic!("expected {what:?} on the terminal, got {:?}", self.seen)
                }
            }
        }
    }

    /// Waits until the shell is in the foreground. Earlier input could go to the job instead.
    fn wait_for_prompt(&self) {
        let shell = Pid::from_raw(self.leader.id().cast_signed());
        eventually("the shell has the terminal", || tcgetpgrp(&self.keyboard).ok() == shell);
    }

    /// Waits until the shell has seen its background job stop. Before that, `fg` would not continue it.
    fn wait_for_stopped_job(&mut self) {
        self.type_text("until jobs | grep -q Stopped; do sleep 0.02; done; echo it st''ands\n");
        self.wait_for("it stands");
    }

    /// Types a command that prints a line `pid N`, and waits for it.
    pub(crate) fn pid_after(&mut self, command: &str) -> i32 {
        self.type_text(command);
        self.wait_for("pid ");
        parse_pid(&self.wait_for("\r\n"))
    }
}

fn read_all(master: OwnedFd, screen: &std::sync::mpsc::Sender<Vec<u8>>) {
    let mut master = File::from(master);
    let mut bytes = [0; 4096];
    while let Ok(length @ 1..) = master.read(&mut bytes) {
        if screen.send(bytes[..length].to_vec()).is_err() {
            return;
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // EOF makes the shell exit, which ends its jobs.
        let _ = self.keyboard.write_all(b"\x03\x04");
        let _ = self.leader.kill();
        let _ = self.leader.wait();
    }
}

/// The runner is the command's grandparent.
fn runner_of(command: i32) -> i32 {
    let parent = |pid: i32| -> i32 {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
        parse_pid(line)
    };
    parent(parent(command))
}

#[test]
fn command_reads_the_terminal_alone_and_in_a_pipeline() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    terminal.type_text("$L run x -- sh -c 'echo ask; read answer; echo got $answer'; echo code $?\n");
    terminal.wait_for("ask");
    terminal.type_text("yes\n");
    terminal.wait_for("got yes");
    terminal.wait_for("code 0");
    terminal
        .type_text("$L run x -- sh -c 'echo ask; read answer < /dev/tty; echo got $answer' | tr a-z A-Z\n");
    terminal.wait_for("ASK");
    terminal.type_text("yes\n");
    terminal.wait_for("GOT YES");
    terminal.wait_for_prompt();
    // A pager reads the terminal at the other end of the pipeline.
    terminal
        .type_text("$L run x -- echo text | sh -c 'cat; echo more; read key < /dev/tty; echo end $key'\n");
    terminal.wait_for("more");
    terminal.type_text("q\n");
    terminal.wait_for("end q");
    // The pipe closes when the command ends, which is before the release.
    terminal.wait_for_prompt();
    assert!(env.is_free());
}

#[test]
fn interrupt_goes_to_the_command_once() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    // Each signal interrupts one `wait`. The script lingers after the first to catch a duplicate.
    let script = "trap \"echo hit; hit=1\" INT; echo pid $$; until [ $hit ]; do sleep 0.1 & wait $!; done; \
                  sleep 0.7 & wait $!; wait $!; exit 1";
    terminal.pid_after(&format!("$L run x -- bash -c '{script}'; echo code $?\n"));
    terminal.type_text("\x03");
    let until_the_end = terminal.wait_for("code 1");
    assert_eq!(until_the_end.matches("hit").count(), 1, "{until_the_end}");
    terminal.pid_after("$L run x -- sh -c 'echo pid $$; exec sleep 100'\n");
    terminal.type_text("\x03");
    terminal.wait_for_prompt();
    terminal.type_text("echo code $?\n");
    terminal.wait_for("code 130");
    assert!(env.is_free());
}

#[test]
fn interrupt_ends_the_wait_for_a_lock() {
    let env = TestEnv::new();
    let holder = env.start(&[], "echo ready; exec sleep 100");
    let mut terminal = Terminal::new(&env);
    terminal.type_text("$L run x -- touch ran\n");
    terminal.wait_for("waiting for x, held by");
    terminal.type_text("\x03");
    terminal.wait_for_prompt();
    terminal.type_text("echo code $?\n");
    terminal.wait_for("code 130");
    holder.terminate();
    assert!(env.is_free() && !env.path("ran").exists());
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn stopped_job_keeps_its_lease_and_resumes() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let command =
        terminal.pid_after("$L run --ttl 2s x -- sh -c 'echo pid $$; read line; echo got $line; exit 4'\n");
    terminal.type_text("\x1a");
    terminal.wait_for("Stopped");
    eventually("the command is stopped", || state(command) == Some('T'));
    // For longer than a lease.
    env.await_renewals(12);
    assert_eq!(env.show()["held"], true);
    assert_eq!(state(command), Some('T'));
    terminal.type_text("fg\n");
    eventually("the command resumes", || state(command) == Some('S'));
    terminal.type_text("on\n");
    terminal.wait_for("got on");
    terminal.wait_for_prompt();
    terminal.type_text("echo code $?\n");
    terminal.wait_for("code 4");
    assert!(env.is_free());
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn job_stopped_while_waiting_starts_when_resumed() {
    let env = TestEnv::new();
    let holder = env.start(&[], "echo ready; exec sleep 100");
    let mut terminal = Terminal::new(&env);
    terminal.type_text("$L run --ttl 2s x -- sh -c 'echo >ran; echo it be''gan'; echo code $?\n");
    terminal.wait_for("waiting for x, held by");
    terminal.type_text("\x1a");
    terminal.wait_for("Stopped");
    let before = env.show()["holder"]["pid"].clone();
    holder.terminate();
    eventually("the command has the lock, and is stopped before it begins", || {
        let holder = &env.show()["holder"]["pid"];
        let runner = holder.as_i64().filter(|_| *holder != before);
        let family = runner.map(|runner| descendants(i32::try_from(runner).unwrap()));
        family.is_some_and(|family| family.len() == 2 && state(family[1]) == Some('T'))
    });
    // Stay stopped for longer than a lease. Renewals must keep the start deadline moving.
    env.await_renewals(12);
    assert!(!env.path("ran").exists());
    terminal.type_text("fg\n");
    terminal.wait_for("it began");
    terminal.wait_for_prompt();
    terminal.type_text("echo code $?\n");
    terminal.wait_for("code 0");
    assert!(env.is_free());
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn guardian_keeps_the_standard_input_until_the_command_starts() {
    let env = TestEnv::new();
    let holder = env.start(&[], "echo ready; exec sleep 100");
    let mut terminal = Terminal::new(&env);
    terminal.type_text("touch input; $L run --ttl 1h x -- sh -c 'echo it be''gan; exec sleep 100' <input\n");
    terminal.wait_for("waiting for x, held by");
    // The launcher stops before it reports that the command starts.
    terminal.type_text("\x1a");
    terminal.wait_for("Stopped");
    let before = env.show()["holder"]["pid"].clone();
    holder.terminate();
    let mut family = Vec::new();
    eventually("the launcher has stopped", || {
        let holder = &env.show()["holder"]["pid"];
        let runner = holder.as_i64().filter(|_| *holder != before);
        family = runner.map_or_default(|runner| descendants(i32::try_from(runner).unwrap()));
        family.len() == 2 && state(family[0]) == Some('S') && state(family[1]) == Some('T')
    });
    let has_input = || {
        let files = std::fs::read_dir(format!("/proc/{}/fd", family[0])).unwrap().flatten();
        files.filter_map(|file| std::fs::read_link(file.path()).ok()).any(|path| path.ends_with("input"))
    };
    assert!(has_input(), "the guardian has closed it too soon");
    terminal.type_text("fg\n");
    terminal.wait_for("it began");
    eventually("the guardian closes it", || !has_input());
}

#[test]
fn waiting_job_is_not_stopped_without_job_control() {
    let env = TestEnv::new();
    let holder = env.start(&[], "echo ready; exec sleep 100");
    // As under `ssh -t` or in a container: `leasehold` leads the session, with no shell to resume it.
    let script = "echo it began; exit 4";
    let mut terminal = Terminal::with(&env, &[LEASEHOLD, "run", "x", "--", "sh", "-c", script]);
    terminal.wait_for("waiting for x, held by");
    let front = terminal.leader.id().cast_signed();
    eventually("the front waits", || state(front) == Some('S'));
    let before = sleeps(front);
    terminal.type_text("\x1a");
    eventually("the front process has handled the signal", || {
        sleeps(front) > before && state(front) == Some('S')
    });
    holder.terminate();
    terminal.wait_for("it began");
    assert_eq!(terminal.leader.wait().unwrap().code(), Some(4));
    assert!(env.is_free());
}

#[test]
fn command_is_not_left_stopped_without_job_control() {
    let env = TestEnv::new();
    let script = "echo pid $$; until test -e over; do sleep 0.05; done; exit 4";
    let mut terminal = Terminal::with(&env, &[LEASEHOLD, "run", "x", "--", "sh", "-c", script]);
    terminal.wait_for("pid ");
    let front = terminal.leader.id().cast_signed();
    eventually("the front waits", || state(front) == Some('S'));
    let before = sleeps(front);
    terminal.type_text("\x1a");
    eventually("the front process has handled the signal", || {
        sleeps(front) > before && state(front) == Some('S')
    });
    std::fs::write(env.path("over"), "").unwrap();
    eventually("the command finishes", || !is_alive(front));
    assert_eq!(terminal.leader.wait().unwrap().code(), Some(4));
    assert!(env.is_free());
}

#[test]
fn child_is_not_left_stopped_under_a_command_that_does_not_stop() {
    let env = TestEnv::new();
    // The outer shell reports no stop, like one that waits in `vfork`.
    let script = "trap : TSTP; sh -c 'echo ready; read line; echo got $line'; exit 4";
    let mut terminal = Terminal::with(&env, &[LEASEHOLD, "run", "x", "--", "sh", "-c", script]);
    terminal.wait_for("ready");
    terminal.type_text("\x1amore\n");
    terminal.wait_for("got more");
    assert_eq!(terminal.leader.wait().unwrap().code(), Some(4));
}

#[test]
#[ignore = "needs python3"]
fn job_continued_while_stopping_keeps_running() {
    let env = TestEnv::new();
    // The front process scans all processes before it stops, so these widen the race to milliseconds.
    let sleeper = || {
        let mut sleep = Command::new("sleep");
        sleep.arg("100").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    };
    let crowd: Vec<Child> = (0..300).map(|_| sleeper()).collect();
    let mut terminal = Terminal::new(&env);
    // Python, because bash drops a signal that arrives while its trap is running.
    let script = "import os, signal\nsignal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])\nprint('pid', os.getpid(), flush=True)\n\
                  while signal.sigwait([signal.SIGUSR1]):\n    print('got', flush=True)\n";
    std::fs::write(env.path("answer.py"), script).unwrap();
    terminal.pid_after("$L run x -- python3 answer.py &\n");
    let front = terminal.pid_after("echo pid $!\n");
    for round in 0..100 {
        send(front, Signal::TSTP);
        // Vary the delay: receiving the signal takes a fraction of a millisecond, and stopping takes several.
        std::thread::sleep(std::time::Duration::from_micros(round % 50 * 20));
        send(front, Signal::CONT);
        send(front, Signal::USR1);
        terminal.wait_for("got");
    }
    send(front, Signal::TERM);
    eventually("the job ends", || !is_alive(front));
    assert!(env.is_free());
    for mut sleeper in crowd {
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
    }
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn background_job_that_configures_the_terminal_resumes_in_the_foreground() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    terminal.type_text("$L run x -- sh -c 'stty -echo; echo fin''ished' &\n");
    terminal.wait_for_stopped_job();
    terminal.type_text("fg\n");
    terminal.wait_for("finished");
    terminal.wait_for_prompt();
    assert!(env.is_free());
}

#[test]
fn term_followed_by_tstp_terminates_the_command() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let command = terminal.pid_after("$L run x -- sh -c 'echo pid $$; exec sleep 100' &\n");
    let front = terminal.pid_after("echo pid $!\n");
    send(front, Signal::TERM);
    send(front, Signal::TSTP);
    eventually("the command has ended", || !is_alive(command));
    send(front, Signal::CONT);
    eventually("the job has ended", || !is_alive(front));
    assert!(env.is_free());
}

/// How often a process has gone to sleep.
fn sleeps(pid: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")).unwrap();
    line.trim().parse().unwrap()
}

#[test]
fn hold_ignores_ctrl_z() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    terminal.type_text("$L hold --ttl 2s x; echo co''de $?\n");
    terminal.wait_for("x\t");
    let holder = env.show()["holder"]["pid"].clone();
    terminal.type_text("\x1a");
    env.await_renewals(3);
    assert_eq!(env.show()["holder"]["pid"], holder);
    terminal.type_text("\x03");
    terminal.wait_for("code 0");
    assert!(env.is_free());
}

fn descendants(pid: i32) -> Vec<i32> {
    let list = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let children = list.split_whitespace().map(parse_pid);
    children.flat_map(|child| [vec![child], descendants(child)].concat()).collect()
}

#[test]
fn unopened_status_fd_is_rejected_on_a_terminal() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    // The shell may have inherited these from the test runner.
    terminal.type_text("exec 3>&- 4>&- 7>&-\n");
    for number in [0, 3, 4, 7] {
        terminal.type_text(&format!("$L run --status-fd {number} x -- touch ran; echo co''de $?\n"));
        let message = terminal.wait_for("code ");
        assert_eq!(terminal.wait_for("\r\n").trim(), "64", "{number}: {message}");
    }
    assert!(!env.path("ran").exists());
    terminal.type_text("$L run --status-fd 3 x 3>events -- touch ran; echo co''de $?\n");
    terminal.wait_for("code 0");
    assert_eq!(events(&env.path("events")).len(), 4);
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn front_process_waits_for_the_command_of_a_dead_runner_despite_unwritable_stderr() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let script = "trap : TERM; echo pid $$; while :; do sleep 0.1; done";
    let command = terminal.pid_after(&format!("$L run -k 2s x -- bash -c '{script}' 2>/dev/full &\n"));
    send(runner_of(command), Signal::KILL);
    terminal.type_text("wait $!; echo code $?; kill -0 ");
    terminal.type_text(&format!("{command} || echo none left\n"));
    terminal.wait_for("code 123");
    terminal.wait_for("none left");
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn background_job_stops_on_read_and_resumes_in_the_foreground() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let command = terminal.pid_after("$L run x -- bash -c 'echo pid $$; read line; echo got $line' &\n");
    terminal.wait_for_stopped_job();
    assert_eq!(state(command), Some('T'));
    terminal.type_text("fg\n");
    eventually("the command resumes", || state(command) == Some('S'));
    terminal.type_text("in front\n");
    terminal.wait_for("got in front");
}

#[test]
fn signal_to_the_front_process_reaches_the_command() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let script = "trap \"echo got; exit 5\" USR1; echo pid $$; while :; do sleep 0.02; done";
    terminal.pid_after(&format!("$L run x -- bash -c '{script}' &\n"));
    terminal.type_text("kill -USR1 $!; wait $!; echo code $?\n");
    terminal.wait_for("got");
    terminal.wait_for("code 5");
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn killing_the_front_or_the_runner_ends_the_command() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let line = "$L run -k 300ms x -- sh -c 'trap \"\" TERM; echo pid $$; while :; do sleep 0.1; done' &\n";
    let command = terminal.pid_after(line);
    terminal.type_text("kill -KILL $!; wait $!; echo code $?\n");
    terminal.wait_for("code 137");
    eventually("the command is dead", || !is_alive(command));
    eventually("the lock is released before it expires", || env.is_free());

    terminal.type_text(line);
    let message = terminal.wait_for("pid ");
    assert!(
        message.contains("is gone; the command was stopped") && !message.contains("not renewed"),
        "{message}"
    );
    let command = parse_pid(&terminal.wait_for("\r\n"));
    let runner = runner_of(command);
    assert_eq!(children(runner).len(), 1);
    send(runner, Signal::KILL);
    terminal.wait_for("was killed by signal 9");
    eventually("the command is dead", || !is_alive(command));
    terminal.type_text("wait $!; echo code $?\n");
    terminal.wait_for("code 123");
    assert!(env.is_free());
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn store_url_is_not_in_the_arguments_of_child_processes() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let command = terminal
        .pid_after("$L --store sqlite:$PWD/s3cr3t.db run x -- sh -c 'echo pid $$; exec sleep 100' &\n");
    let runner = runner_of(command);
    for pid in [runner, children(runner)[0], command] {
        let seen = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap();
        assert!(!String::from_utf8_lossy(&seen).contains("s3cr3t"), "{pid}");
    }
    terminal.type_text("kill $!; wait $!; echo code $?\n");
    terminal.wait_for("code 143");
}

#[test]
fn colours_require_a_terminal_and_respect_no_color() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    terminal.type_text("TERM=xterm $L doctor; echo over''over\n");
    assert!(terminal.wait_for("overover").contains('\x1b'));
    terminal.type_text("TERM=xterm NO_COLOR=1 $L doctor; echo over''over\n");
    assert!(!terminal.wait_for("overover").contains('\x1b'));
    terminal.type_text("TERM=xterm $L doctor | cat; echo over''over\n");
    assert!(!terminal.wait_for("overover").contains('\x1b'));
}

#[test]
fn piped_configuration_is_rejected_on_a_terminal() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    terminal.type_text("unset LEASEHOLD_STORE; export HOME=$PWD\n");
    for given in ["--config <(cat c.toml)", "--config <(cat c.toml) --store sqlite:other.db"] {
        std::fs::write(env.path("c.toml"), "store = 'sqlite:other.db'\n").unwrap();
        terminal.type_text(&format!("$L {given} run x -- touch ran; echo co''de $?\n"));
        let message = terminal.wait_for("code ");
        assert_eq!(terminal.wait_for("\r\n").trim(), "64", "{message}");
        assert!(message.contains("not a regular file"), "{message}");
    }
    assert!(!env.path("ran").exists() && !env.path("other.db").exists());
}

#[test]
fn interrupt_ends_a_script_but_not_its_detached_hold() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    terminal.pid_after("bash -c '$L run x -c \"echo pid 1; exec sleep 100\"; touch step2'\n");
    terminal.type_text("\x03");
    terminal.wait_for_prompt();
    assert!(env.is_free() && !env.path("step2").exists());
    let work = "sh -c \"echo pid 1; exec sleep 100\"";
    terminal.pid_after(&format!(
        "bash -c 'trap : INT; $L hold x --parent $$ --detach; {work}; $L run -w 1 x -- true; echo code $?'\n"
    ));
    terminal.type_text("\x03");
    terminal.wait_for("code 124");
    eventually("the lock is released", || env.is_free());
}

#[test]
fn documented_interactive_shell_holds_the_lock_until_it_exits() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    terminal.type_text(
        &crate::manual::book::shell_block("docs/guides/scripts.md", "maintenance").replace("leasehold", "$L"),
    );
    terminal.type_text("echo holding $LEASEHOLD_NAME\n");
    terminal.wait_for("holding maintenance");
    env.expect("$L run -n maintenance -- true", 124, "");
    terminal.type_text("exit\n");
    env.expect("$L run maintenance -- true", 0, "");
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn interrupted_command_leaves_nothing_running_even_if_the_runner_is_late() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let script = "trap \"exit 1\" INT; (trap \"\" INT; echo pid $$; exec sleep 100) & wait";
    let command = terminal.pid_after(&format!("$L run -o --ttl 5m x -c '{script}'\n"));
    let (worker, runner) = (children(command)[0], runner_of(command));
    send(runner, Signal::STOP);
    terminal.type_text("\x03");
    eventually("the worker is stopped", || !is_alive(worker));
    send(runner, Signal::CONT);
    terminal.wait_for("left running by the command");
}

#[cfg(leasehold_posix)]
#[test]
fn posix_job_gets_the_terminal_in_the_foreground_and_is_not_suspended() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let job = "$L run x -- sh -c 'echo pid $$; read a; echo got $a; read b; echo got $b'";
    let command = terminal.pid_after(&format!("({job}; read c; echo then $c) &\n"));
    eventually("the command waits for the terminal", || state(command) == Some('T'));
    terminal.type_text("fg\n");
    eventually("the command has the terminal", || {
        tcgetpgrp(&terminal.keyboard).ok() == Pid::from_raw(command)
    });
    terminal.type_text("one\n");
    terminal.wait_for("got one");
    terminal.type_text("\x1atwo\n");
    terminal.wait_for("got two");
    terminal.type_text("three\n");
    terminal.wait_for("then three");
}

/// Prints `front` or `back`, by whether its process group has the terminal when it starts.
#[cfg(leasehold_posix)]
const WHERE: &str = r#"read -r _ _ _ _ group _ _ front _ </proc/$$/stat
    [ "$group" = "$front" ] && echo in front. || echo in back."#;

#[cfg(leasehold_posix)]
#[test]
fn posix_job_starts_with_the_terminal_unless_others_may_need_it() {
    let env = TestEnv::new();
    std::fs::write(env.path("where"), WHERE).unwrap();
    let mut terminal = Terminal::new(&env);
    for (line, expected) in [
        ("JOB", "front"),
        ("JOB <where", "front"),
        ("$L run y -- JOB", "front"),
        ("JOB | cat", "back"),
        ("true | JOB", "back"),
        ("JOB & wait", "back"),
        ("sh -c 'JOB & wait'", "back"),
    ] {
        let line = line.replace("JOB", "$L run x -- sh where");
        terminal.type_text(&format!("{line}; echo ov''er\n"));
        let seen = terminal.wait_for("over");
        assert!(seen.contains(&format!("in {expected}.")), "{line}: {seen}");
    }
}

#[cfg(leasehold_posix)]
#[test]
fn posix_script_is_interrupted_by_the_terminal_but_not_by_a_signal_to_the_runner() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let script = "sh -c '$L run x -c \"echo pid \\$\\$; exec sleep 100\"; touch next'; echo ov''er\n";
    let command = terminal.pid_after(script);
    send(runner_of(command), Signal::INT);
    terminal.wait_for("over");
    std::fs::remove_file(env.path("next")).expect("the script has gone on");
    terminal.pid_after(script);
    terminal.type_text("\x03");
    terminal.wait_for_prompt();
    eventually("the lock is released", || env.is_free());
    assert!(!env.path("next").exists());
}

#[test]
fn corrected_line_on_a_terminal_is_whole_and_can_be_pasted() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    terminal.type_text("$L --store=sqlite:a.db run x env \"$(printf 'a\\nb\\033')\" \"it's\" '' A=1\n");
    terminal.wait_for(r"leasehold --store=... run x -- env $'a\x0Ab\x1B' 'it'\''s' '' 'A=1'");
}
