//! Whom the dashboard answers.

use std::fs;
use std::io::{Read as _, Write as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::Dashboard;
use crate::common::{TestEnv, text};

fn status(dashboard: &Dashboard, request: &str, headers: &str) -> String {
    dashboard.ask(request, headers).split(' ').nth(1).unwrap_or("reset").to_owned()
}

#[test]
fn only_reads_with_a_local_host_are_answered() {
    let env = TestEnv::new();
    let dashboard = Dashboard::start(&env);
    for host in ["localhost", "LocalHost:8080", "127.0.0.1:1", "[::1]:9465"] {
        assert_eq!(status(&dashboard, "GET /", &format!("Host: {host}")), "200", "{host}");
    }
    for header in
        ["Host: shop.example", "Host: localhost.example", "Host: 127.0.0.1.example:80", "Accept: */*"]
    {
        assert_eq!(status(&dashboard, "GET /metrics", header), "403", "{header}");
    }
    for (request, expected) in [
        ("POST /", "405"),
        ("GET /other", "404"),
        ("GET /show", "400"),
        ("GET /?jobs=0&locks=99&q=%ff%", "200"),
    ] {
        assert_eq!(status(&dashboard, request, "Host: localhost"), expected, "{request}");
    }
    assert!(
        dashboard.ask("HEAD /", "Host: localhost").contains("content-security-policy: default-src 'none';")
    );
}

#[test]
fn password_comes_from_a_file_as_editors_save_it_or_from_the_environment() {
    let env = TestEnv::new();
    fs::write(env.path("secret"), "\u{feff}sé:same\r\n").unwrap();
    let start = |variable: &str, flags: &[&str]| {
        let mut command = env.leasehold(["dashboard", "--listen", "localhost:0"]);
        Dashboard::of(command.args(flags).env("LEASEHOLD_DASHBOARD_PASSWORD", variable))
    };
    for dashboard in [start("other", &["--password-file", "secret"]), start("sé:same", &[])] {
        assert_eq!(status(&dashboard, "GET /", "Host: localhost"), "401");
        for (login, expected) in
            [("ann:sé:same", "200"), ("ann:sé", "401"), ("ann:", "401"), (":other", "401")]
        {
            let headers =
                format!("Host: localhost\r\nAuthorization: Basic {}", BASE64_STANDARD.encode(login));
            assert_eq!(status(&dashboard, "GET /metrics", &headers), expected, "{login}");
        }
    }
    assert_eq!(status(&start("other", &["--no-password"]), "GET /", "Host: localhost"), "200");
}

#[test]
fn wrong_settings_are_refused_with_their_cause() {
    let env = TestEnv::new();
    // No host has this address, which is reserved for documentation. So getting as far as the bind is a failure too.
    for (flags, code, cause) in [
        ("--listen 192.0.2.1:9465", 64, "or add --no-password"),
        ("--listen 192.0.2.1:9465 --no-password", 125, "cannot listen on 192.0.2.1:9465"),
        ("--password-file /dev/null", 64, "one line of UTF-8"),
        ("--password-file /dev/zero", 64, "1024 bytes"),
        ("--password-file absent", 64, "--password-file absent: No such file"),
        ("--interval 0", 64, "100ms to 5m"),
        ("--store nonsense://x", 64, "nonsense"),
    ] {
        let output = env.shell(&format!("$L dashboard {flags}")).output().unwrap();
        assert!(output.status.code() == Some(code) && text(&output.stderr).contains(cause), "{output:?}");
    }
}

#[test]
fn slow_and_oversized_requests_are_cut_off() {
    let env = TestEnv::new();
    let dashboard = Dashboard::start(&env);
    let mut slow = dashboard.connect();
    slow.write_all(b"GET / HTTP/1.1\r\nHost: local").unwrap();
    let oversized =
        status(&dashboard, "GET /", &format!("Host: localhost\r\nCookie: {}", "x".repeat(200_000)));
    assert!(["431", "reset"].contains(&&*oversized), "{oversized}");
    dashboard.get("/");
    assert_eq!(slow.read(&mut [0]).unwrap(), 0);
}
