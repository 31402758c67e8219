//! A password from a config file reaches only the jobs that can read such a file themselves.

use std::fs;

use super::Runner;
use super::rules::owing;
use crate::jobs::answers::Calendar;

/// A store that needs the password in the file `config`, and its URL without that password.
fn with_config(job: &str) -> (Calendar, String) {
    let calendar = owing(&["a"], &format!("# leasehold: a\n@hourly {job}"));
    calendar.server.command(&["ACL", "SETUSER", "default", "resetpass", ">s3cret"]);
    let url = |login| format!("redis://{login}127.0.0.1:{}?timeout=9s", calendar.server.port());
    fs::write(calendar.env.path("config"), format!("store = '{}'", url(":s3cret@"))).unwrap();
    let public = url("");
    (calendar, public)
}

#[test]
#[ignore = "needs redis"]
fn job_gets_no_password_but_its_leasehold_reaches_the_store() {
    let job = "env >own; (cd /; $L show --json a) >shown; mv config gone; $L ls; echo $? >code";
    let (Calendar { env, .. }, public) = &with_config(job);
    let mut command = env.leasehold(["--config", "config", "cron", "crontab"]);
    command.env_remove("LEASEHOLD_STORE").env("LEASEHOLD_REDIS_PASSWORD", "of-another-server");
    let mut runner = Runner::of(command, env, 0);
    assert_eq!(env.await_file("code"), "125");
    runner.stop();
    assert!(env.await_file("shown").contains(r#""held":true"#));
    let own = env.await_file("own");
    assert!(own.contains(&format!("LEASEHOLD_STORE={public}")) && !own.contains("s3cret"), "{own}");
}

#[test]
#[ignore = "needs redis"]
fn password_is_taken_only_from_a_file_whose_url_is_otherwise_equal() {
    let (Calendar { env, .. }, public) = &with_config("true");
    for (start, code) in [
        (format!("LEASEHOLD_STORE='{public}' $L"), 0),
        (format!("$L --store '{public}'"), 0),
        (format!("LEASEHOLD_STORE='{public}&prefix=other' $L"), 125),
        (format!("LEASEHOLD_REDIS_PASSWORD=wrong $L --store '{public}'"), 125),
    ] {
        env.expect(&format!("{start} --config config run x -- true"), code, "");
    }
}
