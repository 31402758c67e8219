//! `leasehold dashboard`.

mod access;
pub(super) mod alerts;
mod stores;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::{Running, TestEnv, eventually, text};

/// A running dashboard, which is killed when this is dropped.
pub(crate) struct Dashboard(Running);

impl Dashboard {
    pub(crate) fn start(env: &TestEnv) -> Self {
        Self::of(&mut env.leasehold(["dashboard", "--listen", "0", "--interval", "200ms"]))
    }

    fn of(command: &mut Command) -> Self {
        Self(Running::of(command.stdout(Stdio::piped()).spawn().unwrap()))
    }

    fn connect(&self) -> TcpStream {
        let address = self.0.first_line.strip_prefix("http://").unwrap().trim_end_matches('/');
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream
    }

    /// The whole response, or as much as arrived before a reset.
    fn ask(&self, request: &str, headers: &str) -> String {
        let (mut stream, mut response) = (self.connect(), Vec::new());
        let _ = stream.write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes());
        let _ = stream.read_to_end(&mut response);
        String::from_utf8(response).unwrap()
    }

    fn get(&self, path: &str) -> String {
        let response = self.ask(&format!("GET {path}"), "Host: localhost");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }

    /// Returns the first body that has all these parts.
    #[track_caller]
    pub(crate) fn awaits(&self, path: &str, parts: &[&str]) -> String {
        let mut body = String::new();
        eventually(&format!("{path} has {parts:?}"), || {
            body = self.get(path);
            parts.iter().all(|part| body.contains(part))
        });
        body
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        let _ = self.0.child.kill();
        let _ = self.0.child.wait();
    }
}

#[test]
fn empty_store_explains_how_to_start_and_that_works() {
    let env = TestEnv::new();
    let dashboard = Dashboard::start(&env);
    let page = dashboard.awaits("/", &["<h1>No jobs"]);
    env.expect(page.split("<pre>").nth(1).unwrap().split("</pre>").next().unwrap(), 0, "sent\n");
    dashboard.awaits("/", &["<h1>No job is in trouble", "<bdi>nightly-report<"]);
}

/// The commands on a page, without `leasehold`.
fn offers(page: &str) -> Vec<&str> {
    page.split("<pre>leasehold ").skip(1).map(|rest| rest.split("</pre>").next().unwrap()).collect()
}

#[test]
fn every_command_that_a_page_offers_works_in_its_state() {
    let env = TestEnv::new();
    env.expect(
        "$L run --record job -- true && $L run --record idle -- true && $L jobs pause idle --for 1h >&2",
        0,
        "",
    );
    let listening = env.hold_listed(&["held", "--on-ask", "release"]);
    let running = env.start(&["--record"], "echo up; exec sleep 300");
    env.exits(0, ["acquire", "--ttl", "10m", "deaf"]);
    env.expect("for reader in 1 2; do $L acquire --shared --ttl 10m read; done >/dev/null", 0, "");
    let dashboard = Dashboard::start(&env);
    dashboard.awaits("/", &["<bdi>deaf", "2 readers"]);
    for (name, expected) in [
        ("job", &["jobs pause", "show"][..]),
        ("idle", &["jobs resume", "show"]),
        ("x", &["jobs pause", "jobs stop", "show"]),
        ("held", &["ask", "break", "show"]),
        ("deaf", &["break", "show"]),
        ("read", &["show"]),
    ] {
        let page = dashboard.get(&format!("/show?name={name}"));
        let offers = offers(&page);
        assert!(offers.len() == expected.len(), "{name}: {offers:?}");
        for (offer, start) in offers.into_iter().zip(expected) {
            assert!(offer.starts_with(start), "{name}: {offer}");
            match (name, *start) {
                // The holder has left, as it was asked to.
                ("held", "break") => {}
                (_, "break") => drop(env.exits(0, offer.split(' ').chain(["--delay", "0"]))),
                _ => drop(env.exits(0, offer.split(' '))),
            }
        }
    }
    listening.finish();
    running.exits(123);
}

#[test]
fn holder_with_an_owner_has_its_process_and_a_clock_time() {
    let env = TestEnv::new();
    let holder = env.start(&["--owner", "deploy-7"], "echo up; exec sleep 300");
    let shown = &env.show()["holder"];
    let process = format!(" on {}:{}<", shown["host"].as_str().unwrap(), shown["pid"]);
    let since = std::time::UNIX_EPOCH + Duration::from_millis(shown["since_unix_ms"].as_u64().unwrap());
    let time = format!("<small>{} UTC<", &humantime::format_rfc3339_seconds(since).to_string()[11..19]);
    let dashboard = Dashboard::start(&env);
    for path in ["/", "/show?name=x"] {
        dashboard.awaits(path, &["deploy-7", &process, &time]);
    }
    holder.terminate();
}

#[test]
fn waiters_have_labels_and_a_break_shows_no_handle() {
    let env = TestEnv::new();
    env.exits(0, ["acquire", "--owner", "stuck", "--ttl", "10m", "x"]);
    let waiter = env.spawn(["hold", "x", "--label", "<b>import"]);
    env.await_waiters(1);
    let mut breaking = env.leasehold("break x --expect-owner stuck --reason repair --delay 10m".split(' '));
    Running::of(breaking.env("SUDO_USER", "<b>ann").stdout(Stdio::piped()).spawn().unwrap()).terminate();
    let handle = env.show()["handle"].as_str().unwrap().to_owned();
    let page = Dashboard::start(&env).awaits("/show?name=x", &["repair", "waiter 1"]);
    env.exits(0, ["release", &handle]);
    Running::of(waiter).terminate();
    assert!(page.contains("import") && !page.contains("<b>import") && !page.contains("<b>ann"), "{page}");
    assert!(!page.contains(&handle) && !page.contains(handle.split('.').nth(1).unwrap()), "{page}");
    assert!(page.contains("broken by &#60;b&#62;ann") && page.contains("(it was held by stuck"), "{page}");
    assert_eq!((offers(&page), page.contains(">holds<")), (vec!["show x"], false));
}

fn in_a_browser(script: &str) {
    let env = TestEnv::new();
    let mut node =
        env.script("sh", &format!(r#"exec timeout 170 node "$CRATE"/tests/command/dashboard/{script}"#));
    node.env("CRATE", env!("CARGO_MANIFEST_DIR"));
    node.env(
        "NODE_PATH",
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/test-tools/browser/node_modules"),
    );
    let output = node.output().unwrap();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

#[test]
#[ignore = "needs chromium"]
fn pages_work_in_a_browser() {
    in_a_browser("browser.js");
}

#[test]
#[ignore = "needs chromium"]
fn refresh_disturbs_no_reader_at_a_desktop() {
    in_a_browser("reading.js 1280");
}

#[test]
#[ignore = "needs chromium"]
fn refresh_disturbs_no_reader_on_a_phone() {
    in_a_browser("reading.js 360");
}
