//! Secrets in the wrong place, and files that every user can change.

use leasehold::stores::postgres::PostgresConfig;
use leasehold::stores::redis::RedisConfig;
use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, closed_port, json_lines, text};
use crate::stores::servers::assert_has;

const SECRET: &str = "S3cret";

/// Runs a script, and returns all its output, which must not contain the secret.
#[track_caller]
fn without_secret(env: &TestEnv, script: &str) -> String {
    let output = env.shell(script).output().unwrap();
    let printed = [text(&output.stdout), text(&output.stderr)].concat();
    assert!(!printed.contains(SECRET), "{script}: {printed}");
    printed
}

#[test]
fn key_in_place_of_its_path_is_not_printed() {
    let (env, address) = (TestEnv::new(), format!("127.0.0.1:{}", closed_port()));
    for key in [format!("-----BEGIN%20PRIVATE%20KEY-----%0A{SECRET}"), SECRET.repeat(11)] {
        let redis = format!("rediss://{address}?cert={key}&key={key}");
        let postgres = format!("postgres://app@{address}/shop?sslmode=require&sslcert=c&sslkey={key}");
        for url in [&redis, &postgres, &format!("consul://{address}?token_file={key}")] {
            let script = format!("export LEASEHOLD_STORE='{url}'; $L ls; $L config show");
            assert_has(&without_secret(&env, &script), "contents instead of its path");
        }
        let configs = (RedisConfig::from_url(&redis).unwrap(), PostgresConfig::from_url(&postgres).unwrap());
        assert!(!format!("{configs:?}").contains(SECRET), "{configs:?}");
    }
    let token = "3f2b8c1e-7a4d-4e69-b0c5-91d6e8a2f473";
    let printed = without_secret(&env, &format!("$L --store 'consul://{address}?token_file={token}' ls"));
    assert!(printed.contains("contents instead of its path") && !printed.contains(token), "{printed}");
    let long = "Users/alice/Documents/projects/payments/deploy/production/certs/client";
    for path in ["missing.pem", &format!("/{long}"), &format!("{long}.pem")] {
        let script = format!("$L --store 'rediss://{address}?cert=c&key={path}' ls");
        assert_has(&without_secret(&env, &script), &format!("key {path} cannot be read"));
    }
}

#[test]
fn password_in_a_word_with_several_parts_is_not_printed() {
    let env = TestEnv::new();
    for (word, shown) in [
        ("--store redis://:$P@localhost?prefix=b", "'--store redis:...'"),
        ("--store redis://:$P==@localhost", "'--store redis:...'"),
        ("host=x password=$P", "'host=x password=...'"),
        ("password = '$P: b' host=::1", "'password=...'"),
        ("Host=x;Password=$P", "'Host=x;password=...'"),
    ] {
        assert_has(&without_secret(&env, &format!("P={SECRET}; $L doctor \"{word}\"")), shown);
    }
}

#[test]
fn url_without_its_flag_is_not_printed() {
    let env = TestEnv::new();
    for (line, expected) in [
        ("$L $U ls", "--store"),
        ("$L doctor $U", "--store"),
        ("$L run $U job true", "put -- before"),
        ("$L run --ttl=$U job -- true", "invalid value"),
        ("$L jobs check $U", "no jobs found"),
        ("$L cron $U", "cannot read"),
        ("$L --config $U ls", "No such file"),
        ("$L run --verbose $U job -- true", "put --store before it"),
    ] {
        for url in [
            format!("redis://:{SECRET}'@localhost"),
            format!("postgres://app@localhost/shop?password={SECRET}"),
        ] {
            assert_has(&without_secret(&env, &format!("U=\"{url}\"; {line}")), expected);
        }
    }
    assert_has(&without_secret(&env, &format!("$L redis://:a/{SECRET}@localhost ls")), "'redis:...'");
}

#[test]
fn url_as_a_name_is_refused_unless_it_is_plausible() {
    let env = TestEnv::new();
    for (line, advice) in [
        ("run redis://localhost job -- echo ran", "or --and"),
        ("hold redis://localhost job", "or --and"),
        ("acquire --ttl 1m job redis://localhost", "or --and"),
        ("run postgres://app:$P@localhost/shop -- echo ran", "without a password"),
        ("run --store $LEASEHOLD_STORE redis://:$P@localhost job -- echo ran", "without a password"),
    ] {
        let errors = env.expect(&format!("P={SECRET}; $L {line}"), 64, "");
        assert!(errors.contains("put --store before it") && errors.contains(advice), "{line}: {errors}");
        assert!(!errors.contains(SECRET) && !env.path("locks.db").exists(), "{line}: {errors}");
    }
    for names in [
        "redis://localhost",
        "job --and redis://localhost",
        "--store $LEASEHOLD_STORE redis://localhost job",
        "https://localhost/page job",
    ] {
        assert_eq!(env.expect(&format!("$L run {names} -- echo ran"), 0, "ran\n"), "", "{names}");
    }
}

#[test]
#[ignore = "needs redis"]
fn password_that_redis_echoes_is_not_printed() {
    let server = RedisServer::builder()
        .args(["--rename-command", "AUTH", "a", "--rename-command", "HELLO", "h"])
        .start();
    let env = TestEnv::with_store(server.url().replace("://", &format!("://:{SECRET}@")));
    assert_has(&without_secret(&env, "$L ls; $L doctor"), "unknown command");
}

#[test]
fn crontab_and_configuration_warn_if_every_user_can_change_them() {
    let env = TestEnv::new();
    env.expect(
        r"mkdir etc; touch etc/config; printf '# leasehold: tidy\n0 12 * * * true\n' >etc/crontab",
        0,
        "",
    );
    for (directory, files, warnings) in
        [("755", "666", 2), ("777", "600", 2), ("1777", "644", 0), ("2770", "660", 0)]
    {
        let check = "$L --config etc/config cron --check etc/crontab >/dev/null";
        let printed = env.expect(&format!("chmod {directory} etc; chmod {files} etc/*; {check}"), 0, "");
        assert_eq!(printed.matches("chmod o-w").count(), warnings, "{directory} {files}: {printed}");
    }
}

#[test]
fn doctor_warns_about_a_database_in_a_world_writable_directory() {
    let env = TestEnv::new();
    let store = format!("--store=sqlite:{}", env.path("locks/db").display());
    env.exits(0, [&store, "run", "x", "--", "true"]);
    for (mode, severity) in [("777", "warning"), ("1777", "warning"), ("755", "good"), ("2770", "good")] {
        assert_eq!(env.expect(&format!("chmod {mode} locks; $L '{store}' run x -- true"), 0, ""), "");
        let findings = json_lines(&env.exits(0, [&store, "doctor", "--json"]).stdout);
        let finding = findings.iter().find(|it| it["check"] == "file mode").unwrap();
        assert_eq!(finding["severity"], severity, "{mode}");
    }
}
