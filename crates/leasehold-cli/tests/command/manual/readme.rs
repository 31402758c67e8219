//! Runs the README's commands as written.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::path::Path;
use std::process::Command;

use super::book::read;

/// The variables of a plain machine, a CI job and a Kubernetes pod.
const MACHINES: [&[(&str, &str)]; 3] = [&[], &[("CI", "true")], &[("KUBERNETES_SERVICE_HOST", "127.0.0.1")]];

/// The lines of the README's shell blocks.
fn commands(text: &str) -> Vec<&str> {
    let mut inside = false;
    let mut lines = Vec::new();
    for line in text.lines() {
        match line {
            "```sh" => inside = true,
            "```" => inside = false,
            _ if inside => lines.push(line),
            _ => {}
        }
    }
    lines
}

/// Runs `leasehold` with arguments parsed by a shell, expects success, and returns its output.
fn run(arguments: &str, home: &Path, variables: &[(&str, &str)]) -> String {
    let out = Command::new("/bin/sh")
        .args(["-c", &format!("\"$0\" {arguments}"), env!("CARGO_BIN_EXE_leasehold")])
        .env_clear()
        .env("LEASEHOLD_CONFIG", "/dev/null")
        .env("HOME", home)
        .envs(variables.iter().copied())
        .env("PATH", std::env::var_os("PATH").unwrap())
        .output()
        .unwrap();
    assert!(out.status.success(), "{arguments}: {out:?}");
    String::from_utf8(out.stdout).unwrap()
}

/// The system's file may name a store on which the README's locks are in real use.
#[test]
fn commands_read_no_configuration() {
    assert_eq!(run("config path", tempfile::tempdir().unwrap().path(), &[]), "/dev/null\n");
}

#[test]
fn first_command_runs_a_job_without_a_server() {
    let readme = read("README.md");
    let arguments = readme.lines().find_map(|line| line.strip_prefix("$ leasehold ")).unwrap();
    let home = tempfile::tempdir().unwrap();
    let mut tokens = Vec::new();
    for variables in MACHINES {
        let text = run(arguments, home.path(), variables);
        let token = text.trim().strip_prefix("backing up with token ").unwrap();
        tokens.push(token.parse::<u64>().unwrap());
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
    assert!(home.path().join(".local/state/leasehold/locks.db").exists());
}

#[test]
fn cargo_run_starts_this_package_and_runs_a_job() {
    let readme = read("README.md");
    let arguments = commands(&readme)[0].strip_prefix("cargo run -- ").unwrap();
    for variables in MACHINES {
        assert_eq!(run(arguments, tempfile::tempdir().unwrap().path(), variables), "the backup runs\n");
    }
    assert!(read("crates/leasehold-cli/Cargo.toml").contains("\ndefault-run = \"leasehold\"\n"));
}

#[test]
fn shell_commands_install_this_package_and_run_what_ci_runs() {
    let readme = read("README.md");
    let [_, test, install] = commands(&readme)[..] else { panic!("{:?}", commands(&readme)) };
    let path = install.strip_prefix("cargo install --locked --path ").unwrap();
    assert!(Path::new(env!("CARGO_MANIFEST_DIR")).ends_with(path), "{path}");
    assert_eq!(test.split('#').next().unwrap().trim(), "cargo test");
    assert!(read(".ci/run").contains(" cargo test --locked"));
}
