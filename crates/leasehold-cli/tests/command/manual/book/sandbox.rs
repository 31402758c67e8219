//! Runs a page's commands in one shell, in fresh namespaces with only a loopback network and an empty home.
//! Pages can therefore use fixed ports, names and files.

use std::fmt::Write as _;
use std::os::unix::fs::symlink;
use std::process::Command;

use leasehold_chaos::rented;

use super::blocks::Block;

const PREAMBLE: &str = include_str!("preamble.sh");

/// Separates the outputs; no command prints it.
const SEPARATOR: char = '\u{1e}';

/// Runs the blocks in order and returns each command's output.
pub(crate) fn run(page: &str, blocks: &[&Block]) -> Vec<Vec<String>> {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    std::fs::create_dir(at.join("bin")).unwrap();
    symlink(env!("CARGO_BIN_EXE_leasehold"), at.join("bin/leasehold")).unwrap();
    std::fs::write(at.join("script"), script(blocks)).unwrap();
    std::fs::write(at.join("fenced_set.lua"), leasehold::stores::redis::FENCED_SET).unwrap();
    // The pages' URL has no login, so the default user is the restricted one.
    let user = format!("--user default on nopass {}", rented::permissions(""));
    let arguments: Vec<_> = rented::SETTINGS.into_iter().chain(user.split(' ')).collect();
    std::fs::write(at.join("rented"), arguments.join("\n")).unwrap();
    let servers = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/test-tools/servers");
    let output = Command::new("timeout")
        .args(["--kill-after=5", "150", "unshare", "--user", "--map-root-user", "--net", "--mount"])
        .args(["--uts", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "script"])
        .current_dir(at)
        .env_clear()
        .env("FOLDER", at)
        .env("HOME", at.join("home/me"))
        .env("LANG", "C.UTF-8")
        .env("PATH", format!("{}:{servers}:{}", at.join("bin").display(), std::env::var("PATH").unwrap()))
        .output()
        .unwrap_or_else(|error| panic!("cannot run timeout (coreutils): {error}"));
    let transcript = std::fs::read_to_string(at.join("transcript")).unwrap_or_default();
    let transcript = transcript.replace(&at.join("home/me").display().to_string(), "/home/me");
    let mut parts = transcript.split(SEPARATOR);
    let before = parts.next().unwrap_or_default();
    assert!(
        output.status.success(),
        "{page}: {} {before}\n{}\n{transcript}\n(needs unshare, ip, redis-server and user namespaces)",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    let hidden = std::fs::read_to_string(at.join("hidden")).unwrap_or_default();
    assert!(!hidden.contains("command not found"), "{page}: {hidden}");
    parts.map(|part| part.lines().skip(1).map(str::to_owned).collect()).collect()
}

/// A script that writes each command's output to `transcript`, preserving `$?` between commands.
fn script(blocks: &[&Block]) -> String {
    let mut script = format!("{PREAMBLE}\nexec >>\"$FOLDER/transcript\" 2>&1 </dev/null\nlast=0\n");
    for block in blocks {
        if !block.before.is_empty() {
            let _ = writeln!(script, "{{\n{}\n}} >>\"$FOLDER/hidden\" 2>&1", block.before.join("\n"));
        }
        for step in block.steps() {
            let _ =
                writeln!(script, "printf '\\036\\n'\n(exit \"$last\")\n{}\nlast=$?", step.command.join("\n"));
        }
    }
    script + "exit 0\n"
}
