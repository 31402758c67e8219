//! `top` in a real terminal: its display, its keys, and restoring the terminal on exit.

use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::common::{Running, TestEnv, children, eventually, send, state, with_env};
use crate::processes::tmux::Tmux;

fn end(holding: Running) {
    assert_eq!(holding.terminate().0, Some(0));
}

/// The lock names in the list.
fn names(screen: &str) -> Vec<&str> {
    let rows = screen.lines().skip_while(|line| !line.starts_with("NAME")).skip(1);
    rows.take_while(|row| !row.is_empty()).filter_map(|row| row.split_whitespace().next()).collect()
}

fn top_works(env: &TestEnv) {
    let first = env.hold_listed(&["job\u{1b}[2J\n1", "--label", "nightly", "--meta", "k=v"]);
    let second = env.hold_listed(&["other", "--owner", "checkout 17"]);
    let mut waiting = env.spawn(["hold", "other", "--label", "urgent"]);
    let terminal = Tmux::new(env);
    terminal.type_line("$L top --interval 100ms");
    terminal.wait_until("both are listed, and one waits", |screen| {
        screen.contains("2 held, 1 waiting")
            && names(screen) == ["job\\u{1b}[2J\\u{a}1", "other"]
            && screen.contains(&format!(":{} ", first.pid()))
            && screen.contains("checkout 17")
    });
    assert_eq!(terminal.state(), "1 0");

    terminal.keys(&["w"]);
    terminal.wait_until("they are listed by waiters", |screen| {
        screen.contains("by waiters") && names(screen) == ["other", "job\\u{1b}[2J\\u{a}1"]
    });
    terminal.keys(&["Home", "Enter"]);
    for part in [
        "holder      checkout 17",
        "claim       ",
        "HISTORY",
        &format!(":{} leasehold hold \"urgent\"", waiting.id()),
    ] {
        terminal.wait_for(part);
    }
    // A hand-off happens while the detail view is open.
    let token = second.first_line.split('\t').nth(1).unwrap().to_owned();
    end(second);
    terminal.wait_for("passed on");
    terminal.wait_for(&format!("from checkout 17 (token {token})"));
    terminal.keys(&["Escape"]);
    terminal.wait_for("1 passed on");

    terminal.keys(&["/", "n", "i", "g", "h", "t", "l"]);
    let screen = terminal
        .wait_until("the filter is typed", |screen| screen.contains("/nightl") && names(screen).len() == 1);
    assert_eq!(names(&screen), ["job\\u{1b}[2J\\u{a}1"]);
    terminal.keys(&["Escape"]);
    terminal.keys(&["?"]);
    terminal.wait_for("q  quits");
    terminal.keys(&["x", "p"]);
    terminal.wait_for("paused");
    terminal.keys(&["p"]);

    terminal.resize(20, 5);
    terminal.wait_until("the layout has 20 columns", |screen| {
        screen.starts_with("2 held") && screen.contains("\nother")
    });
    terminal.resize(20, 1);
    terminal.wait_until("the layout has one row", |screen| {
        screen.lines().count() == 1 && screen.starts_with("job")
    });
    terminal.resize(80, 24);
    terminal.wait_until("the full layout is back", |screen| {
        names(screen).len() == 2 && screen.starts_with("leasehold top")
    });

    end(first);
    terminal.wait_until("one has ended", |screen| screen.contains("1 ended") && names(screen) == ["other"]);
    terminal.keys(&["q"]);
    terminal.wait_until("the shell is back", |screen| !screen.contains("leasehold top"));
    send(waiting.id().cast_signed(), Signal::TERM);
    waiting.wait().unwrap();
}

#[test]
#[ignore = "needs tmux"]
fn top_works_on_sqlite() {
    top_works(&TestEnv::new());
}

on_every_store! {
    top_works; via with_env; ignore "needs servers, tmux, extra-time";
    except sqlite: "the gate runs it, above";
    except consul kubernetes: "they do not count waiters";
}

/// A way to make `top` exit.
type End = Box<dyn Fn(&Tmux)>;

#[test]
#[ignore = "needs tmux"]
fn terminal_is_restored_however_top_exits() {
    let env = TestEnv::new();
    let holding = env.hold_listed(&["x"]);
    let terminal = Tmux::new(&env);
    // A line that is typed before the prompt appears twice, and the first line must not scroll away.
    terminal.resize(80, 60);
    terminal.type_line("stty -g > before; echo first''line");
    terminal.wait_for("firstline");
    let signal = |signal| move |terminal: &Tmux| send(terminal.job(), signal);
    let ends: [(&str, End); 6] = [
        ("0", Box::new(|terminal| terminal.keys(&["q"]))),
        ("130", Box::new(|terminal| terminal.keys(&["C-c"]))),
        ("130", Box::new(signal(Signal::INT))),
        ("143", Box::new(signal(Signal::TERM))),
        ("129", Box::new(signal(Signal::HUP))),
        ("131", Box::new(signal(Signal::QUIT))),
    ];
    for (n, (code, end)) in ends.iter().enumerate() {
        terminal.type_line("$L top");
        terminal.wait_for("1 held");
        assert_eq!(terminal.state(), "1 0");
        end(&terminal);
        terminal.wait_until("the shell is back", |screen| screen.contains("firstline"));
        terminal.wait_for_prompt();
        terminal.type_line(&format!("echo code $? end {n}; stty -g > after{n}; echo written''{n}"));
        terminal.wait_for(&format!("code {code} end {n}"));
        let screen = terminal.wait_for(&format!("written{n}"));
        assert!(!screen.contains("1 held"), "{screen}");
        assert_eq!(terminal.state(), "0 1");
        let settings = |file: &str| std::fs::read_to_string(env.path(file)).unwrap();
        assert_eq!(settings("before"), settings(&format!("after{n}")), "after {code}");
    }
    end(holding);
}

#[test]
#[ignore = "needs tmux"]
fn top_can_be_suspended_and_resumed() {
    let env = TestEnv::new();
    let holding = env.hold_listed(&["x"]);
    let terminal = Tmux::new(&env);
    terminal.type_line("stty -g > before; $L top");
    terminal.wait_for("1 held");
    for n in 0..2 {
        terminal.keys(&["C-z"]);
        terminal.wait_for("Stopped");
        assert_eq!(terminal.state(), "0 1");
        terminal.type_line(&format!("clear; stty -g > after{n}; echo written''{n}"));
        terminal.wait_for(&format!("written{n}"));
        let settings = |file: &str| std::fs::read_to_string(env.path(file)).unwrap();
        assert_eq!(settings("before"), settings(&format!("after{n}")));
        terminal.type_line("fg");
        terminal.wait_for("1 held");
        assert_eq!(terminal.state(), "1 0");
    }
    // The terminal is back in raw mode.
    terminal.keys(&["?"]);
    terminal.wait_for("q  quits");
    terminal.keys(&["q"]);
    terminal.wait_for("written1");
    end(holding);
}

#[test]
#[ignore = "needs tmux"]
fn terminal_is_restored_after_running_in_the_background() {
    let env = TestEnv::new();
    let holding = env.hold_listed(&["x"]);
    let terminal = Tmux::new(&env);
    // Compare inside the job, because bash itself restores the terminal after a job that was stopped.
    terminal.type_line("sh -c 'stty -g > before; $L top; stty -g > after'");
    terminal.wait_for("1 held");
    terminal.keys(&["C-z"]);
    terminal.wait_until("the shell edits a line", |screen| {
        screen.contains("Stopped") && screen.trim_end().ends_with("\n$")
    });
    let job = terminal.job();
    let top = children(job)[0];
    // Like `bg`. A background job may not configure the terminal, so `top` is stopped again.
    kill_process_group(Pid::from_raw(job).unwrap(), Signal::CONT).unwrap();
    eventually("it is stopped again", || state(top) == Some('T'));
    terminal.type_line("fg");
    terminal.wait_for("1 held");
    terminal.keys(&["q"]);
    let after = env.await_file("after");
    assert_eq!(env.await_file("before"), after);
    end(holding);
}

#[test]
#[ignore = "needs redis, tmux"]
fn top_survives_an_outage() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let holding = env.hold_listed(&["x", "--ttl", "100s"]);
    let terminal = Tmux::new(&env);
    terminal.type_line("$L top --interval 100ms");
    terminal.wait_for("1 held");
    server.kill9();
    // A live holder would reclaim its lock after the restart.
    holding.signal(Signal::KILL);
    holding.finish();
    let port = server.port().to_string();
    // The error appears in the last row, and the last known locks stay listed.
    let screen = terminal.wait_until("the error is shown", |screen| {
        screen.lines().nth(23).is_some_and(|footer| footer.contains(&port))
    });
    assert_eq!(names(&screen), ["x"]);
    server.restart();
    terminal.wait_until("the lock is gone", |screen| {
        ["1 ended", "no Leasehold locks found", "q quit"].iter().all(|part| screen.contains(part))
    });
    terminal.keys(&["q"]);
    terminal.wait_until("the shell is back", |screen| !screen.contains("no Leasehold locks found"));
    terminal.wait_for_prompt();
    // An outage at start-up is an error.
    server.kill9();
    terminal.type_line("$L top; echo code $?");
    terminal.wait_for("code 125");
    assert_eq!(terminal.state(), "0 1");
}

#[test]
#[ignore = "needs tmux"]
fn top_respects_no_color_and_filters_by_pattern() {
    let env = TestEnv::new();
    let holding = env.hold_listed(&["x", "y"]);
    let terminal = Tmux::new(&env);
    let has_colours = || terminal.tmux(&["capture-pane", "-p", "-e"]).contains("\u{1b}[38;5;");
    terminal.type_line("$L top 'x*'");
    terminal.wait_for("1 held");
    eventually("there are colours", has_colours);
    terminal.keys(&["q"]);
    terminal.wait_until("the shell is back", |screen| !screen.contains("1 held"));
    terminal.wait_for_prompt();
    terminal.type_line("NO_COLOR=1 $L top x");
    terminal.wait_for("1 held");
    terminal.wait_for("q quit");
    assert!(!has_colours());
    terminal.keys(&["q"]);
    terminal.wait_until("the shell is back", |screen| !screen.contains("1 held"));
    terminal.wait_for_prompt();
    terminal.type_line("TERM=dumb $L top; echo code $?");
    terminal.wait_for("code 64");
    end(holding);
}
