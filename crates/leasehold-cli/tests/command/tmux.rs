//! In a real terminal emulator: keys, job control, and a window that becomes narrow.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::{Command, Output};

use crate::common;
use crate::common::{LEASEHOLD, Place, eventually, pid_in, state, text};

/// A tmux server with one window, in which a shell runs.
struct Window<'a> {
    place: &'a Place,
}

impl<'a> Window<'a> {
    fn open(place: &'a Place) -> Self {
        let window = Self { place };
        let shell = "exec bash --norc --noprofile --noediting";
        window.tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "100", "-y", "30", shell]);
        window.types("PS1='$ '; clear");
        window
    }

    fn ask(&self, arguments: &[&str]) -> Output {
        let mut tmux = Command::new("env");
        tmux.args(["--default-signal", "tmux"]);
        tmux.arg("-S").arg(self.place.path("tmux")).args(arguments).current_dir(self.place.folder.path());
        tmux.env("LEASEHOLD_STORE", self.place.url())
            .env("LEASEHOLD_CONFIG", "/dev/null")
            .env("L", LEASEHOLD);
        tmux.env_remove("TMUX").output().expect("tmux is missing: apt-get install -y tmux")
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        let output = self.ask(arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        text(&output.stdout).to_owned()
    }

    /// Types a line and the enter key.
    fn types(&self, line: &str) {
        self.tmux(&["send-keys", "-l", line]);
        self.tmux(&["send-keys", "Enter"]);
    }

    fn presses(&self, key: &str) {
        self.tmux(&["send-keys", key]);
    }

    /// Waits until the shell has the terminal back, as one who types does: what is typed before is nobody's yet.
    fn prompts(&self) {
        let in_front = || self.tmux(&["display-message", "-p", "#{pane_current_command}"]);
        eventually("the shell has the terminal", || in_front().trim() == "bash");
    }

    /// Waits until exactly this line is on the screen, with wrapped lines joined.
    fn shows(&self, line: &str) {
        let mut screen = String::new();
        let on_screen = || {
            screen = self.tmux(&["capture-pane", "-p", "-J", "-S", "-"]);
            screen.lines().any(|shown| shown.trim_end() == line)
        };
        eventually(&format!("the window shows {line:?}"), on_screen);
    }
}

impl Drop for Window<'_> {
    fn drop(&mut self) {
        self.ask(&["kill-server"]);
    }
}

#[test]
fn interrupt_stop_and_foreground_work_as_without_leasehold() {
    let place = Place::new();
    let window = Window::open(&place);
    window.types("$L run --ttl 2s x -- sh -c 'echo $$ > pid; exec sleep 1000'");
    let pid = pid_in(&place.await_file("pid"));
    window.presses("C-c");
    eventually("the command has ended", || !common::is_alive(pid));
    window.prompts();
    window.types("echo code $?");
    window.shows("code 130");
    assert!(place.is_free());
    std::fs::remove_file(place.path("pid")).unwrap();

    window.types("$L run --ttl 2s x -- sh -c 'echo $$ > pid; read line; echo got $line; exit 4'");
    let pid = pid_in(&place.await_file("pid"));
    window.presses("C-z");
    eventually("the command is stopped", || state(pid) == Some('T'));
    window.prompts();
    window.types("echo still''here");
    window.shows("stillhere");
    assert_eq!(place.show()["held"], true);
    window.types("fg");
    eventually("the command resumes", || state(pid) == Some('S'));
    window.types("this");
    window.shows("got this");
    window.prompts();
    window.types("echo code $?");
    window.shows("code 4");
    assert!(place.is_free());
}

#[test]
fn resize_reaches_the_command_and_output_works_in_a_narrow_window() {
    let place = Place::new();
    let window = Window::open(&place);
    let holder = place.start(&["--label", "a label that is wider than this window"], "echo; exec sleep 1000");
    let script = "trap \"stty size > size; exit 3\" WINCH; echo > ready; while :; do sleep 0.05; done";
    window.types(&format!("$L run y -- sh -c '{script}'; echo code $?"));
    place.await_file("ready");
    window.tmux(&["resize-window", "-x", "20", "-y", "12"]);
    window.shows("code 3");
    assert_eq!(place.await_file("size"), "12 20");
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
        window.types(&format!("{line} > /dev/tty; echo {number} code $?"));
        window.shows(&format!("{number} code {code}"));
    }
    holder.signal(rustix::process::Signal::TERM);
    holder.end();
}
