//! Arguments and settings as users of other tools write them.

use crate::common::{TestEnv, text};

#[test]
fn options_of_flock_work() {
    let env = TestEnv::new();
    env.exits(0, ["acquire", "--ttl=30s", "-s", "x"]);
    for (flags, code) in [
        ("-sn", 0),
        ("-x -s --nb", 0),
        ("-s -x --nonblocking", 124),
        ("-e --timeout 0.1", 124),
        ("--exclusive --timeout=0 --close", 124),
    ] {
        env.expect(&format!("$L run {flags} x --command true"), code, "");
    }
    env.exits(124, ["hold", "-x", "--verbose", "--timeout", "0", "x"]);
    let acquired = env.exits(0, ["acquire", "--ttl=30s", "-x", "--verbose", "y"]);
    assert!(text(&acquired.stderr).starts_with("leasehold: acquired y after "));
    assert!(env.expect("$L run --verbose z -- true", 0, "").contains("acquired z"));
    assert!(env.expect("$L run -u x -- true", 64, "").contains("leasehold release"));
    assert!(env.expect("$L run --no-fork x -- true", 64, "").contains("remove it"));
}

#[test]
fn number_after_nonblock_gets_a_warning_and_is_still_locked() {
    let env = TestEnv::new();
    let errors = env.expect("$L run -n 3 job -- printenv LEASEHOLD_NAMES", 0, "3\njob\n");
    assert!(errors.contains("warning: ") && errors.contains("--permits 3"), "{errors}");
    assert!(
        env.expect("$L acquire --ttl=30s --json a -n 4 >/dev/null", 0, "").starts_with("{\"event\":\"note\"")
    );
    for intended in ["-n 3 -- true", "-n 3 17 -- true", "--nonblock 3 job -- true", "job -- true -n 3"] {
        assert_eq!(env.expect(&format!("$L run {intended}"), 0, ""), "", "{intended}");
    }
}

#[test]
fn local_store_takes_any_case_and_lists_its_values() {
    let env = TestEnv::new();
    let with = |value| format!("echo 'local-store = \"{value}\"' >c; $L --config c run x -- true");
    assert!(env.expect(&with("DENY"), 64, "").contains("--local-store deny forbids"));
    assert!(env.expect(&with("no"), 64, "").contains("expected one of allow, deny"));
}

#[test]
fn connection_strings_of_other_clients_are_named_without_their_password() {
    let env = TestEnv::new();
    for (store, remedy) in [
        ("localhost:6380,password=s3cret,ssl=True,abortConnect=False", "redis://:PASSWORD@host:port"),
        ("redis:6379,password=s3cret", "redis://:PASSWORD@host:port"),
        ("localhost,password=s3cret:@/", "redis://:PASSWORD@host:port"),
        ("redis://localhost:6380,password=s3cret", "redis://:PASSWORD@host:port"),
        ("redis://localhost,password=s3cret", "redis://:PASSWORD@host:port"),
        ("Host=localhost;Username=app;Password=s3cret", "postgres://USER:PASSWORD@host"),
        ("redis://:s3cret@localhost/#insecure", "#insecure is for TLS: use rediss://"),
    ] {
        let errors = env.expect(&format!("$L --store '{store}' run --explain x -- true"), 64, "");
        assert!(errors.contains(remedy) && !errors.contains("s3cret"), "{store}: {errors}");
    }
    env.exits(0, ["--store", "rediss://localhost/#insecure", "run", "--explain", "x", "--", "true"]);
}

/// Puts an `ssh` that prints its arguments on the path.
const WITH_SSH: &str = r#"printf '#!/bin/sh\necho "remote: $*"\n' >ssh; chmod +x ssh; PATH=$PWD:$PATH;"#;

#[test]
fn program_among_the_names_is_refused_with_a_line_that_runs_it() {
    let env = TestEnv::new();
    for (line, corrected, there) in [
        (
            "-q job ssh web1 -- echo \"it's\"",
            r"-q job -- ssh web1 -- echo 'it'\''s'",
            "remote: web1 -- echo it's\n",
        ),
        ("job sh -c 'echo $0'", "job -- sh -c 'echo $0'", "sh\n"),
        (
            "--label ssh ssh ./ssh -n a -- true",
            "--label ssh ssh -- ./ssh -n a -- true",
            "remote: -n a -- true\n",
        ),
        ("a --and b ssh -- true", "a --and b -- ssh -- true", "remote: -- true\n"),
    ] {
        let errors = env.expect(&format!("{WITH_SSH} $L run {line}"), 64, "");
        let corrected = format!("leasehold run {corrected}");
        let (ours, command) = corrected.split_once(" -- ").unwrap();
        let program = command.split(' ').next().unwrap();
        assert!(errors.contains(&format!("to run it: {ours} -- {program} ...\n")), "{errors}");
        assert!(errors.contains("write --and "), "{errors}");
        assert_eq!(env.expect(&format!("{WITH_SSH} {corrected}"), 0, there), "");
    }
    for intended in
        ["account:3 account:17 -- true", "orders stock -c true", "ssh -- true", "a --and ssh -- true"]
    {
        assert_eq!(env.expect(&format!("{WITH_SSH} $L run {intended}"), 0, ""), "", "{intended}");
    }
}

#[test]
fn program_among_the_names_is_refused_on_every_path_before_anything_is_locked() {
    let env = TestEnv::new();
    for (line, advice) in [
        ("run job sh -- no-such-program", "--and sh"),
        ("run --explain job sh -- true", "--and sh"),
        ("run --reentrant job sh -- echo ran", "--and sh"),
        ("run -q -c 'echo ran' job sh", "--and sh"),
        ("acquire --ttl 1m job -- true", "`leasehold run`"),
        ("acquire --ttl 1m job touch deployed", "--and touch"),
        ("hold job -- true", "`leasehold run`"),
    ] {
        let errors = env.expect(&format!("$L {line}"), 64, "");
        assert!(errors.contains(advice) && !env.path("locks.db").exists(), "{line}: {errors}");
    }
    assert_eq!(env.expect("$L acquire --ttl 1m --and touch -- sh >/dev/null", 0, ""), "");
}

#[test]
fn corrected_line_in_a_log_has_no_password() {
    let env = TestEnv::new();
    for (line, code, corrected) in [
        ("--store sqlite:s3cret.db run job sh -- true", 64, "--store ... run job -- sh ...\n"),
        ("--store=sqlite:s3cret.db run job sh -- true", 64, "--store=... run job -- sh ...\n"),
        ("run -q job sh -- true -ps3cret -u bob:s3cret MYSQL_PWD=s3cret", 64, "run -q job -- sh ...\n"),
        ("run job env -u bob:s3cret", 64, "run job -- env ...\n"),
        ("run job MYSQL_PWD=s3cret not-installed", 64, "run job -- MYSQL_PWD=... ...\n"),
    ] {
        let errors = env.expect(&format!("$L {line}"), code, "");
        assert!(errors.contains(corrected) && !errors.contains("s3cret"), "{line}: {errors}");
    }
}

#[test]
fn no_corrected_line_hands_the_choice_of_locks_to_the_command() {
    let env = TestEnv::new();
    for option in ["--store sqlite:other.db", "--store=sqlite:other.db", "--config empty.toml", "--and b"] {
        let errors = env.expect(&format!(": >empty.toml; $L run job sh {option} -c true"), 64, "");
        assert!(errors.contains("sh is a program") && !errors.contains("job -- sh"), "{errors}");
    }
    assert!(env.expect("$L run job sh -- true --config a", 64, "").contains("job -- sh"));
}

#[test]
fn and_adds_a_lock() {
    let env = TestEnv::new();
    env.expect("$L run a --and sh --and b --and a -- printenv LEASEHOLD_NAMES", 0, "a\nsh\nb\n");
    let handles = env.exits(0, ["acquire", "--ttl=30s", "a", "--and", "b"]);
    assert_eq!(text(&handles.stdout).lines().count(), 2);
    env.exits(124, ["hold", "-n", "c", "--and", "b"]);
}

#[test]
fn relative_path_as_a_name_gets_a_warning() {
    let env = TestEnv::new();
    for line in
        ["run ./import -- true", "run a --and ../import -- true", "acquire --ttl=30s ./other >/dev/null"]
    {
        let errors = env.expect(&format!("$L {line}"), 0, "");
        assert!(errors.contains("warning: .") && errors.contains("use a fixed name"), "{line}: {errors}");
    }
    for intended in ["-q ./import", "/srv/import", ".import", "a/./b"] {
        assert_eq!(env.expect(&format!("$L run {intended} -- true"), 0, ""), "", "{intended}");
    }
}

#[test]
fn ssh_that_is_left_running_gets_advice_on_shared_connections() {
    let env = TestEnv::new();
    let leave = |program| {
        let script = format!("./{program} 120 & until grep -qx {program} /proc/$!/comm; do sleep 0.01; done");
        env.expect(&format!("ln -s /bin/sleep {program}; $L run x -c '{script}'"), 121, "")
    };
    let errors = leave("ssh");
    assert!(errors.contains("stopped \"ssh\" (pid "), "{errors}");
    assert!(errors.contains("-o ControlMaster=no -o ControlPath=none"), "{errors}");
    let errors = leave("sshd");
    assert!(errors.contains("stopped \"sshd\"") && !errors.contains("Control"), "{errors}");
}

#[test]
fn lock_file_gets_a_warning_on_the_default_store() {
    let env = TestEnv::new();
    let with = |rest| format!("unset LEASEHOLD_STORE; export HOME=$PWD; $L {rest} >/dev/null");
    for line in ["run /srv/job -- true", "run a --and job.lock -- true", "acquire --ttl 1m a.lock"] {
        let errors = env.expect(&with(line), 0, "");
        assert!(
            errors.contains("excludes no other user") && errors.contains("--store sqlite:/var/lib/"),
            "{errors}"
        );
    }
    for intended in [
        "run service/job -- true",
        "run -q backup.lock -- true",
        "run -q /srv/data -- true",
        "--store sqlite: run /var/lock/job.lock -- true",
    ] {
        assert_eq!(env.expect(&with(intended), 0, ""), "", "{intended}");
    }
}
