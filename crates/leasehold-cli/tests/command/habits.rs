//! Arguments and settings as users of other tools write them.

use crate::common::{TestEnv, text};

#[test]
fn options_of_flock_work() {
    let env = TestEnv::new();
    env.exits(0, ["acquire", "-s", "x"]);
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
    let acquired = env.exits(0, ["acquire", "-x", "--verbose", "y"]);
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
    assert!(env.expect("$L acquire --json a -n 4 >/dev/null", 0, "").starts_with("{\"event\":\"note\""));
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
fn named_file_without_a_store_gets_a_warning() {
    let env = TestEnv::new();
    let with = |rest| {
        format!("unset LEASEHOLD_STORE XDG_STATE_HOME; export HOME=$PWD; : >c; {rest} run x -- echo ran")
    };
    for named in ["$L --config c", "LEASEHOLD_CONFIG=c $L"] {
        let errors = env.expect(&with(named), 0, "ran\n");
        assert!(errors.contains("warning: c sets no store") && errors.contains("store = "), "{errors}");
    }
    for intended in ["$L --config /dev/null", "$L --config c --store sqlite:"] {
        assert_eq!(env.expect(&with(intended), 0, "ran\n"), "");
    }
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
