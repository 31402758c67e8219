//! `top` in a real terminal: its display, its keys, and restoring the terminal on exit.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::{Command, Stdio};

use leasehold_chaos::servers::RedisServer;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::common;
use crate::common::{LEASEHOLD, Place, Running, children, eventually, text};

/// A shell in an 80 by 24 tmux window.
struct Terminal {
    folder: tempfile::TempDir,
}

impl Terminal {
    fn new(place: &Place) -> Self {
        let terminal = Self { folder: tempfile::tempdir().unwrap() };
        let size = ["new-session", "-d", "-x", "80", "-y", "24"];
        let home = place.folder.path().to_str().unwrap();
        let store = format!("LEASEHOLD_STORE={}", place.url());
        let program = format!("L={LEASEHOLD}");
        let shell = "exec bash --norc --noprofile -i";
        terminal.tmux(&[&size[..], &["-c", home, "-e", &store, "-e", &program, shell]].concat());
        terminal.types("PS1='$ '; clear; echo on''line");
        terminal.until("the shell has started", |screen| screen.starts_with("online"));
        terminal
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        let mut command = Command::new("env");
        command.args(["--default-signal", "tmux"]);
        command.arg("-S").arg(self.folder.path().join("tmux")).args(["-f", "/dev/null"]).args(arguments);
        // Some tests check colours.
        command
            .env_remove("NO_COLOR")
            .env_remove("TMUX")
            .env("TERM", "xterm-256color")
            .env("LC_ALL", "C.UTF-8");
        let output = command.output().expect("tmux is needed: apt-get install tmux, or brew install tmux");
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout).to_owned()
    }

    /// Sends keys by their tmux names.
    fn keys(&self, keys: &[&str]) {
        self.tmux(&[&["send-keys"], keys].concat());
    }

    fn types(&self, line: &str) {
        self.tmux(&["send-keys", "-l", line]);
        self.keys(&["Enter"]);
    }

    fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// Waits for `what` to appear and returns the screen, which may be only partly drawn.
    fn shows(&self, what: &str) -> String {
        self.until(what, |screen| screen.contains(what))
    }

    fn until(&self, what: &str, is_so: impl Fn(&str) -> bool) -> String {
        let last = std::cell::RefCell::new(String::new());
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            eventually(what, || {
                last.replace(self.screen());
                is_so(&last.borrow())
            });
        }));
        let screen = last.into_inner();
        assert!(done.is_ok(), "{what}: the screen shows\n{screen}");
        screen
    }

    /// Waits until the shell is in the foreground. Earlier input could go to the job instead.
    fn prompts(&self) {
        let in_front = || self.tmux(&["display-message", "-p", "#{pane_current_command}"]);
        eventually("the shell has the terminal", || in_front().trim() == "bash");
    }

    fn resize(&self, width: u16, height: u16) {
        self.tmux(&["resize-window", "-x", &width.to_string(), "-y", &height.to_string()]);
    }

    /// The process that the shell runs.
    fn job(&self) -> i32 {
        let shell = common::pid_in(&self.tmux(&["display-message", "-p", "#{pane_pid}"]));
        let jobs = children(shell);
        assert_eq!(jobs.len(), 1, "{jobs:?}");
        jobs[0]
    }

    /// Two flags: whether the alternate screen is active and whether the cursor is visible.
    fn state(&self) -> String {
        self.tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"]).trim().to_owned()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ =
            Command::new("tmux").arg("-S").arg(self.folder.path().join("tmux")).arg("kill-server").output();
    }
}

fn hold(place: &Place, arguments: &[&str]) -> Running {
    let mut command = place.leasehold([&["hold"], arguments].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let holding = Running::start(command);
    // On Redis a lock that is new is listed a little later.
    let name = holding.first.split('\t').next().unwrap();
    eventually("the lock is listed", || text(&place.run(["ls"]).stdout).contains(name));
    holding
}

fn end(holding: Running) {
    holding.signal(Signal::TERM);
    assert_eq!(holding.end().0, Some(0));
}

/// The lock names in the list.
fn names(screen: &str) -> Vec<&str> {
    let rows = screen.lines().skip_while(|line| !line.starts_with("NAME")).skip(1);
    rows.take_while(|row| !row.is_empty()).filter_map(|row| row.split_whitespace().next()).collect()
}

fn check_display_and_keys(place: &Place) {
    let first = hold(place, &["job\u{1b}[2J\n1", "--label", "nightly", "--meta", "k=v"]);
    let second = hold(place, &["other", "--owner", "checkout 17"]);
    let mut waiting = place.leasehold(["hold", "other", "--label", "urgent"]);
    let mut waiting = waiting.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let terminal = Terminal::new(place);
    terminal.types("$L top --interval 100ms");
    terminal.until("both are listed, and one waits", |screen| {
        screen.contains("2 held, 1 waiting")
            && names(screen) == ["job\\u{1b}[2J\\u{a}1", "other"]
            && screen.contains(&format!(":{} ", first.pid()))
            && screen.contains("checkout 17")
    });
    assert_eq!(terminal.state(), "1 0");

    terminal.keys(&["w"]);
    terminal.until("they are listed by waiters", |screen| {
        screen.contains("by waiters") && names(screen) == ["other", "job\\u{1b}[2J\\u{a}1"]
    });
    terminal.keys(&["Home", "Enter"]);
    for part in [
        "holder      checkout 17",
        "claim       ",
        "SEEN SINCE top BEGAN",
        &format!(":{} \"urgent\"", waiting.id()),
    ] {
        terminal.shows(part);
    }
    // A hand-off happens while the detail view is open.
    let token = second.first.split('\t').nth(1).unwrap().to_owned();
    end(second);
    terminal.shows("passed on");
    terminal.shows(&format!("from checkout 17 (token {token})"));
    terminal.keys(&["Escape"]);
    terminal.shows("1 handed on");

    terminal.keys(&["/", "n", "i", "g", "h", "t", "l"]);
    let screen = terminal
        .until("the filter is typed", |screen| screen.contains("/nightl") && names(screen).len() == 1);
    assert_eq!(names(&screen), ["job\\u{1b}[2J\\u{a}1"]);
    terminal.keys(&["Escape"]);
    terminal.keys(&["?"]);
    terminal.shows("q  quits");
    terminal.keys(&["x", "p"]);
    terminal.shows("paused");
    terminal.keys(&["p"]);

    terminal.resize(20, 5);
    terminal.until("the layout has 20 columns", |screen| screen.starts_with("2 held") && screen.contains("\nother"));
    terminal.resize(20, 1);
    terminal.until("the layout has one row", |screen| screen.lines().count() == 1 && screen.starts_with("job"));
    terminal.resize(80, 24);
    terminal
        .until("the full layout is back", |screen| names(screen).len() == 2 && screen.starts_with("leasehold top"));

    end(first);
    terminal.until("one has ended", |screen| screen.contains("1 ended") && names(screen) == ["other"]);
    terminal.keys(&["q"]);
    terminal.until("the shell is back", |screen| !screen.contains("leasehold top"));
    common::send(i32::try_from(waiting.id()).unwrap(), Signal::TERM);
    waiting.wait().unwrap();
}

#[test]
fn top_works_on_sqlite() {
    check_display_and_keys(&Place::new());
}

#[test]
fn top_works_on_etcd() {
    let server = leasehold_chaos::etcd::EtcdServer::start();
    check_display_and_keys(&Place { store: Some(server.url()), ..Place::new() });
}

#[test]
fn top_works_on_redis() {
    let server = RedisServer::start();
    check_display_and_keys(&Place { store: Some(server.url()), ..Place::new() });
}

/// A way to make `top` exit.
type End = Box<dyn Fn(&Terminal)>;

#[test]
fn terminal_is_restored_however_top_exits() {
    let place = Place::new();
    let holding = hold(&place, &["x"]);
    let terminal = Terminal::new(&place);
    terminal.types("stty -g > before; echo first''line");
    terminal.shows("firstline");
    let signal = |signal| move |terminal: &Terminal| common::send(terminal.job(), signal);
    let ends: [(&str, End); 6] = [
        ("0", Box::new(|terminal| terminal.keys(&["q"]))),
        ("130", Box::new(|terminal| terminal.keys(&["C-c"]))),
        ("130", Box::new(signal(Signal::INT))),
        ("143", Box::new(signal(Signal::TERM))),
        ("129", Box::new(signal(Signal::HUP))),
        ("131", Box::new(signal(Signal::QUIT))),
    ];
    for (n, (code, end)) in ends.iter().enumerate() {
        terminal.types("$L top");
        terminal.shows("1 held");
        assert_eq!(terminal.state(), "1 0");
        end(&terminal);
        terminal.until("the shell is back", |screen| screen.contains("firstline"));
        terminal.prompts();
        terminal.types(&format!("echo code $? end {n}; stty -g > after{n}; echo written''{n}"));
        terminal.shows(&format!("code {code} end {n}"));
        let screen = terminal.shows(&format!("written{n}"));
        assert!(!screen.contains("1 held"), "{screen}");
        assert_eq!(terminal.state(), "0 1");
        let settings = |file: &str| std::fs::read_to_string(place.path(file)).unwrap();
        assert_eq!(settings("before"), settings(&format!("after{n}")), "after {code}");
    }
    end(holding);
}

#[test]
fn top_can_be_suspended_and_resumed() {
    let place = Place::new();
    let holding = hold(&place, &["x"]);
    let terminal = Terminal::new(&place);
    terminal.types("stty -g > before; $L top");
    terminal.shows("1 held");
    for n in 0..2 {
        terminal.keys(&["C-z"]);
        terminal.shows("Stopped");
        assert_eq!(terminal.state(), "0 1");
        terminal.types(&format!("clear; stty -g > after{n}; echo written''{n}"));
        terminal.shows(&format!("written{n}"));
        let settings = |file: &str| std::fs::read_to_string(place.path(file)).unwrap();
        assert_eq!(settings("before"), settings(&format!("after{n}")));
        terminal.types("fg");
        terminal.shows("1 held");
        assert_eq!(terminal.state(), "1 0");
    }
    // The terminal is back in raw mode.
    terminal.keys(&["?"]);
    terminal.shows("q  quits");
    terminal.keys(&["q"]);
    terminal.shows("written1");
    end(holding);
}

#[test]
fn terminal_is_restored_after_running_in_the_background() {
    let place = Place::new();
    let holding = hold(&place, &["x"]);
    let terminal = Terminal::new(&place);
    // Compare inside the job, because bash itself restores the terminal after a job that was stopped.
    terminal.types("sh -c 'stty -g > before; $L top; stty -g > after'");
    terminal.shows("1 held");
    terminal.keys(&["C-z"]);
    terminal.until("the shell edits a line", |screen| {
        screen.contains("Stopped") && screen.trim_end().ends_with("\n$")
    });
    let job = terminal.job();
    let top = children(job)[0];
    // Like `bg`. A background job may not configure the terminal, so `top` is stopped again.
    kill_process_group(Pid::from_raw(job).unwrap(), Signal::CONT).unwrap();
    eventually("it is stopped again", || common::state(top) == Some('T'));
    terminal.types("fg");
    terminal.shows("1 held");
    terminal.keys(&["q"]);
    let after = place.await_file("after");
    assert_eq!(place.await_file("before"), after);
    end(holding);
}

#[test]
fn top_survives_an_outage() {
    let mut server = RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    let holding = hold(&place, &["x", "--ttl", "100s"]);
    let terminal = Terminal::new(&place);
    terminal.types("$L top --interval 100ms");
    terminal.shows("1 held");
    server.kill9();
    let port = server.port().to_string();
    // The error appears in the last row, and the last known locks stay listed.
    let screen = terminal.until("the error is shown", |screen| {
        screen.lines().nth(23).is_some_and(|footer| footer.contains(&port))
    });
    assert_eq!(names(&screen), ["x"]);
    server.restart();
    terminal.until("the lock is gone", |screen| {
        ["1 ended", "no Leasehold locks found", "q quit"].iter().all(|part| screen.contains(part))
    });
    terminal.keys(&["q"]);
    terminal.until("the shell is back", |screen| !screen.contains("no Leasehold locks found"));
    terminal.prompts();
    holding.signal(Signal::KILL);
    holding.end();
    // An outage at start-up is an error.
    server.kill9();
    terminal.types("$L top; echo code $?");
    terminal.shows("code 125");
    assert_eq!(terminal.state(), "0 1");
}

#[test]
fn top_respects_no_color_and_filters_by_pattern() {
    let place = Place::new();
    let holding = hold(&place, &["x", "y"]);
    let terminal = Terminal::new(&place);
    let has_colours = || terminal.tmux(&["capture-pane", "-p", "-e"]).contains("\u{1b}[38;5;");
    terminal.types("$L top 'x*'");
    terminal.shows("1 held");
    eventually("there are colours", has_colours);
    terminal.keys(&["q"]);
    terminal.until("the shell is back", |screen| !screen.contains("1 held"));
    terminal.prompts();
    terminal.types("NO_COLOR=1 $L top x");
    terminal.shows("1 held");
    terminal.shows("q quit");
    assert!(!has_colours());
    terminal.keys(&["q"]);
    terminal.until("the shell is back", |screen| !screen.contains("1 held"));
    terminal.prompts();
    terminal.types("TERM=dumb $L top; echo code $?");
    terminal.shows("code 64");
    end(holding);
}
