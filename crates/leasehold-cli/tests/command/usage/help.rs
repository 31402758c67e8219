//! Help texts, completions and manual pages.

use std::fs;
use std::process::Command;

use crate::common::{LEASEHOLD, TestEnv, text};

#[test]
fn help_completions_and_manual_list_every_run_option() {
    let options = "--nonblock --wait --conflict-exit-code --ttl --kill-after --hold-at-least --on-lost \
                   --label --owner --meta --quiet-if-busy --status-fd --json --store -n -w -E -k -c \
                   --shared --permits";
    let stdout_of = |arguments: &[&str]| {
        let output = Command::new(LEASEHOLD).args(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let help = stdout_of(&["run", "--help"]);
    for part in options.split(' ').chain(["Exit codes:", "Examples:", "LEASEHOLD_LOST_FD", "123"]) {
        assert!(help.contains(part), "{part}");
    }
    assert!(stdout_of(&["--help"]).contains("Examples:"));
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = stdout_of(&["completions", shell]);
        assert!(script.contains("hold-at-least") && script.contains("doctor"), "{shell}");
        assert!(script.contains("shared") && script.contains("permits"), "{shell}");
    }
    assert!(stdout_of(&["man"]).contains(".TH leasehold 1"));
    let dir = tempfile::tempdir().unwrap();
    stdout_of(&["man", dir.path().to_str().unwrap()]);
    let page = fs::read_to_string(dir.path().join("leasehold-run.1")).unwrap().replace('\\', "");
    for option in options.split(' ') {
        assert!(page.contains(option), "{option}");
    }
    for page in ["leasehold.1", "leasehold-ls.1", "leasehold-show.1", "leasehold-doctor.1"] {
        assert!(dir.path().join(page).exists(), "{page}");
    }
}

#[test]
fn help_lists_every_option_and_exit_code() {
    for (verb, parts) in [
        (
            "acquire",
            &[
                "--nonblock",
                "--wait",
                "--conflict-exit-code",
                "--quiet-if-busy",
                "--ttl",
                "--label",
                "--meta",
                "--owner",
                "--json",
                "124",
                "handle",
            ][..],
        ),
        ("renew", &["--ttl", "--json", "HANDLE", "123"]),
        ("release", &["--json", "HANDLE", "123"]),
        ("break", &["--expect-token", "--reason", "--delay", "--json", "Exit codes"]),
        ("ask", &["--why", "--wait", "-w", "--conflict-exit-code", "--json", "124"]),
        ("run", &["--once-per", "--slot", "--retry-failed", "--on-ask", "LEASEHOLD_ASK_WHY"]),
        ("hold", &["--on-ask", "--shared", "--permits"]),
    ] {
        let output = Command::new(LEASEHOLD).args([verb, "--help"]).output().unwrap();
        let help = text(&output.stdout);
        assert!(parts.iter().all(|part| help.contains(part)), "{verb}: {help}");
    }
}

#[test]
fn manual_pages_have_the_usual_sections() {
    let script = "$L man . && ! grep EXTRA *.1 && grep -hcE '^.SH \"?(EXIT STATUS|ENVIRONMENT|EXAMPLES)' leasehold.1 leasehold-run.1";
    TestEnv::new().expect(script, 0, "3\n3\n");
}

#[test]
fn short_help_of_run_is_grouped_and_fits_sixty_lines() {
    let output = TestEnv::new().exits(0, ["run", "-h"]);
    let help = text(&output.stdout);
    assert!(help.lines().count() <= 60 && help.contains("Scheduled jobs:"), "{help}");
}

#[test]
fn help_lists_every_visible_command_in_a_group() {
    let env = TestEnv::new();
    let output = env.exits(0, ["-h"]);
    let help = text(&output.stdout);
    let headings: Vec<_> =
        help.lines().filter(|line| line.ends_with(':') && !line.starts_with(' ')).collect();
    assert_eq!(headings[..5], ["Locking:", "Inspecting:", "Jobs:", "Set-up:", "Options:"]);
    let groups = help.split("Options:").next().unwrap().lines();
    let mut listed: Vec<_> = groups.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
    // The manual page has clap's own list.
    let page = text(&env.exits(0, ["man"]).stdout).replace('\\', "");
    let mut visible: Vec<_> =
        page.lines().filter_map(|line| line.strip_prefix("leasehold-")?.strip_suffix("(1)")).collect();
    listed.sort_unstable();
    visible.sort_unstable();
    assert_eq!(listed, visible, "add the command to a group in src/overview.rs");
    assert!(help.lines().all(|line| line.len() <= 100), "{help}");
}

#[test]
fn help_names_the_uses_and_promises_only_one_user_by_default() {
    let env = TestEnv::new();
    for arguments in [&["-h"][..], &["run", "-h"], &["run", "--help"]] {
        let output = env.exits(0, arguments);
        let help = text(&output.stdout);
        assert!(help.contains("semaphore") && help.contains("leader"), "{help}");
    }
    assert!(text(&env.exits(0, ["-h"]).stdout).contains("one at a time, for this user on this host"));
}
