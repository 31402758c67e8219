//! Runs a test again in namespaces of its own.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

use super::DOMAIN;
use crate::process::{self, run};

const INSIDE: &str = "LEASEHOLD_TEST_IN_NETWORK";
const UNSHARE: [&str; 8] =
    ["--map-root-user", "--net", "--mount", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"];
/// On a file system in memory, which ends with the namespaces.
const TEMPORARY: &str = "/run/tmp";

/// Whether this process is in a test's network.
pub(crate) fn is_inside() -> bool {
    env::var_os(INSIDE).is_some()
}

/// Runs the current test in new namespaces, and asserts that it passes.
#[track_caller]
pub(super) fn rerun() {
    let thread = std::thread::current();
    let test = thread.name().expect("a test's thread has its name");
    let probe = Command::new(process::tool("unshare")).args(UNSHARE).arg("true").output();
    let probe = probe.expect("unshare can be started");
    if !probe.status.success() {
        let why = format!("namespaces are not allowed: {}", String::from_utf8_lossy(&probe.stderr).trim());
        assert!(env::var_os("CI").is_none_or(|value| value.is_empty()), "{why}");
        // Unlike `eprintln`, this is not captured.
        let _ = writeln!(std::io::stderr(), "SKIPPED {test}: {why}");
        return;
    }
    let child = process::spawn("unshare", |command| {
        // The shell stays as the first process, and reaps orphans.
        command.args(UNSHARE).args(["sh", "-c", "\"$@\" 2>&1; exit $?", "sh"]);
        command.arg(env::current_exe().expect("the path of this program"));
        command.args(["--exact", test, "--include-ignored", "--nocapture"]);
        command.env(INSIDE, "1").env("TMPDIR", TEMPORARY);
        command.env("PATH", env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin");
        // No proxy is reachable from there.
        for proxy in ["http_proxy", "https_proxy", "all_proxy"] {
            command.env_remove(proxy).env_remove(proxy.to_uppercase());
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped());
    });
    let (mut child, mut has_passed) = (child.expect("a process can be started"), false);
    for line in BufReader::new(child.stdout.take().expect("a pipe")).split(b'\n').map_while(Result::ok) {
        has_passed |= line.starts_with(b"test result: ok. 1 passed");
        println!("{}", String::from_utf8_lossy(&line));
    }
    let status = child.wait().expect("the child can be reaped");
    assert!(status.success() && has_passed, "{test} failed in its network: {status}");
}

/// Mounts a private `/run`, and the resolver's configuration of a pod.
pub(super) fn prepare(name_server: Ipv4Addr) {
    let is_new = std::os::unix::process::parent_id() == 1
        && run(Command::new(process::tool("ip")).args(["route", "show", "table", "all"])).is_empty();
    assert!(is_new, "a test has one network, and only `Network::isolated` may set {INSIDE}");
    let search = format!("search {DOMAIN} svc.cluster.local cluster.local\noptions ndots:5");
    let files = [
        ("resolv.conf", format!("nameserver {name_server}\n{search}\n")),
        ("hosts", "127.0.0.1 localhost\n".to_owned()),
        ("nsswitch.conf", "hosts: files dns\n".to_owned()),
    ];
    let files = files.map(|(name, text)| (name, text, Path::new("/etc").join(name).canonicalize()));
    run(Command::new("mount").args(["-n", "-t", "tmpfs", "test", "/run"]));
    fs::create_dir(TEMPORARY).expect("/run is writable");
    for (name, text, target) in files {
        let Ok(target) = target else { continue };
        // With systemd, the file is a link into /run.
        let own = if target.starts_with("/run") { target.clone() } else { Path::new("/run").join(name) };
        let folder = fs::create_dir_all(own.parent().expect("a path below /run"));
        folder.and_then(|()| fs::write(&own, text)).expect("/run is writable");
        run(Command::new("mount").args(["-n", "--bind"]).args([own, target]));
    }
}
