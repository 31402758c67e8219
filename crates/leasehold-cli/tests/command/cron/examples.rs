//! The jobs that the manual and `cron --help` show.

use std::fs;

use crate::common::{TestEnv, text};
use crate::manual::book;

#[test]
fn piped_job_that_fails_keeps_its_last_good_file() {
    let help = text(&TestEnv::new().exits(0, ["cron", "--help"]).stdout).to_owned();
    let texts = [help, book::read("docs/guides/cron.md"), book::read("docs/reference/cron.md")].concat();
    let jobs: Vec<_> = texts.lines().filter_map(|line| line.trim().strip_prefix("0 3 * * *  ")).collect();
    assert_eq!(jobs.len(), 3);
    for job in jobs {
        let env = TestEnv::new();
        let job = job.replace("/backups/", "").replace("./make-report", "pg_dump").replace("\\%F", "%%");
        for (code, program) in [(0, "echo good"), (3, "return 3")] {
            fs::write(env.path("job"), format!("pg_dump() {{ {program}; }}; {job}")).unwrap();
            env.expect("bash job", code, "");
            env.expect("gzip -dc *.gz", 0, "good\n");
        }
    }
}
