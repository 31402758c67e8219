//! In a real terminal emulator: keys, job control, and a window that becomes narrow.

use std::process::Command;

use crate::common::{
    TestEnv, children, eventually, is_alive, parse_pid, program_as_l, state, text, with_default_signals,
};

const PLAIN_SHELL: &str = "exec bash --norc --noprofile --noediting";

/// A shell in an 80 by 24 tmux window.
pub(crate) struct Tmux {
    dir: tempfile::TempDir,
}

impl Tmux {
    pub(crate) fn new(env: &TestEnv) -> Self {
        Self::with_shell(env, "exec bash --norc --noprofile -i")
    }

    fn with_shell(env: &TestEnv, shell: &str) -> Self {
        let terminal = Self { dir: tempfile::tempdir().unwrap() };
        let size = ["new-session", "-d", "-x", "80", "-y", "24"];
        let home = env.dir.path().to_str().unwrap();
        let store = format!("LEASEHOLD_STORE={}", env.url());
        terminal.tmux(&[&size[..], &["-c", home, "-e", &store, shell]].concat());
        terminal.type_line("PS1='$ '; clear; echo on''line");
        terminal.wait_until("the shell has started", |screen| screen.starts_with("online"));
        terminal
    }

    pub(crate) fn tmux(&self, arguments: &[&str]) -> String {
        let mut command = with_default_signals("tmux");
        command.envs(program_as_l());
        command.arg("-S").arg(self.dir.path().join("tmux")).args(["-f", "/dev/null"]).args(arguments);
        // Some tests check colours.
        command
            .env_remove("NO_COLOR")
            .env_remove("TMUX")
            .env("LEASEHOLD_CONFIG", "/dev/null")
            .env("TERM", "xterm-256color")
            .env("LC_ALL", "C.UTF-8");
        let output = command.output().expect("tmux is needed: apt-get install tmux, or brew install tmux");
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout).to_owned()
    }

    /// Sends keys by their tmux names.
    pub(crate) fn keys(&self, keys: &[&str]) {
        self.tmux(&[&["send-keys"], keys].concat());
    }

    pub(crate) fn type_line(&self, line: &str) {
        self.tmux(&["send-keys", "-l", line]);
        self.keys(&["Enter"]);
    }

    pub(crate) fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// Waits for `what` to appear and returns the screen, which may be only partly drawn.
    pub(crate) fn wait_for(&self, what: &str) -> String {
        self.wait_until(what, |screen| screen.contains(what))
    }

    /// Waits until exactly this line has been printed, with wrapped lines joined.
    fn wait_for_line(&self, line: &str) {
        let history = || self.tmux(&["capture-pane", "-p", "-J", "-S", "-"]);
        self.wait_until(line, |_| history().lines().any(|shown| shown.trim_end() == line));
    }

    pub(crate) fn wait_until(&self, what: &str, matches: impl Fn(&str) -> bool) -> String {
        let last = std::cell::RefCell::new(String::new());
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            eventually(what, || {
                last.replace(self.screen());
                matches(&last.borrow())
            });
        }));
        let screen = last.into_inner();
        assert!(done.is_ok(), "{what}: the screen shows\n{screen}");
        screen
    }

    /// Waits until the shell is in the foreground. Earlier input could go to the job instead.
    pub(crate) fn wait_for_prompt(&self) {
        let in_front = || self.tmux(&["display-message", "-p", "#{pane_current_command}"]);
        eventually("the shell has the terminal", || in_front().trim() == "bash");
    }

    pub(crate) fn resize(&self, width: u16, height: u16) {
        self.tmux(&["resize-window", "-x", &width.to_string(), "-y", &height.to_string()]);
    }

    /// The process that the shell runs.
    pub(crate) fn job(&self) -> i32 {
        let shell = parse_pid(&self.tmux(&["display-message", "-p", "#{pane_pid}"]));
        let jobs = children(shell);
        assert_eq!(jobs.len(), 1, "{jobs:?}");
        jobs[0]
    }

    /// Two flags: whether the alternate screen is active and whether the cursor is visible.
    pub(crate) fn state(&self) -> String {
        self.tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"]).trim().to_owned()
    }
}

impl Drop for Tmux {
    fn drop(&mut self) {
        let _ = Command::new("tmux").arg("-S").arg(self.dir.path().join("tmux")).arg("kill-server").output();
    }
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
#[cfg_attr(not(leasehold_posix), ignore = "needs tmux")]
fn interrupt_stop_and_foreground_work_as_without_leasehold() {
    let env = TestEnv::new();
    let window = Tmux::with_shell(&env, PLAIN_SHELL);
    window.type_line("$L run --ttl 2s x -- sh -c 'echo $$ > pid; exec sleep 1000'");
    let pid = parse_pid(&env.await_file("pid"));
    window.keys(&["C-c"]);
    eventually("the command has ended", || !is_alive(pid));
    window.wait_for_prompt();
    window.type_line("echo code $?");
    window.wait_for_line("code 130");
    assert!(env.is_free());
    std::fs::remove_file(env.path("pid")).unwrap();

    window.type_line("$L run --ttl 2s x -- sh -c 'echo $$ > pid; read line; echo got $line; exit 4'");
    let pid = parse_pid(&env.await_file("pid"));
    window.keys(&["C-z"]);
    eventually("the command is stopped", || state(pid) == Some('T'));
    window.wait_for_prompt();
    window.type_line("echo still''here");
    window.wait_for_line("stillhere");
    assert_eq!(env.show()["held"], true);
    window.type_line("fg");
    eventually("the command resumes", || state(pid) == Some('S'));
    window.type_line("this");
    window.wait_for_line("got this");
    window.wait_for_prompt();
    window.type_line("echo code $?");
    window.wait_for_line("code 4");
    assert!(env.is_free());
}

#[test]
#[ignore = "needs tmux"]
fn resize_reaches_the_command_and_output_works_in_a_narrow_window() {
    let env = TestEnv::new();
    let window = Tmux::with_shell(&env, PLAIN_SHELL);
    let holder = env.start(&["--label", "a label that is wider than this window"], "echo; exec sleep 1000");
    let script = "trap \"stty size > size; exit 3\" WINCH; echo > ready; while :; do sleep 0.05; done";
    window.type_line(&format!("$L run y -- sh -c '{script}'; echo code $?"));
    env.await_file("ready");
    window.resize(20, 12);
    window.wait_for_line("code 3");
    assert_eq!(env.await_file("size"), "12 20");
    for (number, line) in [
        "$L ls",
        "$L show x",
        "$L show --graph",
        "$L doctor",
        "$L run -n x -- true",
        "$L run --help",
        "$L config show",
    ]
    .into_iter()
    .enumerate()
    {
        let code = if line.contains("-n") { 124 } else { 0 };
        window.type_line(&format!("{line} > /dev/tty; echo {number} code $?"));
        window.wait_for_line(&format!("{number} code {code}"));
    }
    holder.terminate();
}
