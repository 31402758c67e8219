use std::fmt::Write as _;
use std::time::Duration;

use super::*;
use crate::arbitrary::{check, mutated};
use crate::config::settings::Settings;

fn source(store: &str) -> Source {
    let defaults = Defaults::of(store, &Settings::default());
    Source { path: "tab".into(), defaults, host_zone: "UTC".into() }
}

fn read(text: impl AsRef<[u8]>) -> Result<Crontab, Vec<String>> {
    source("memory:").parse(text.as_ref())
}

/// The jobs of a crontab, on a host in UTC.
pub(crate) fn jobs(text: &str) -> Vec<Arc<Job>> {
    read(text).unwrap().jobs
}

const EXAMPLE: &str = "\
A = 'one two '
# leasehold: --max-time 2h --label \"the night's dump\" backup --retry-failed
0 3 * * *  dump | gzip > $(date +\\%F).gz # a remark

CRON_TZ=Europe/Berlin
B=
#Leasehold: 'tidy up'
@hourly tidy
";

#[test]
fn crontab_is_read_as_people_save_it() {
    for text in [
        EXAMPLE.into(),
        EXAMPLE.trim_end().into(),
        EXAMPLE.replace('\n', "\r\n"),
        EXAMPLE.replace('\n', " \n\t").replace("0 3 * * *  ", "0\t3 \t*  *\t*\t"),
        format!("\u{feff}{EXAMPLE}"),
    ] {
        let Crontab { jobs, warnings } = read(&text).unwrap();
        let [backup, tidy] = &jobs[..] else { panic!("{jobs:?}") };
        assert_eq!(warnings, [""; 0]);
        assert_eq!(format!("{}: {}", backup.name, backup.schedule), "backup: 0 3 * * * (UTC)");
        assert_eq!(backup.command, "dump | gzip > $(date +%F).gz # a remark");
        assert_eq!(backup.variables(), [("A".into(), "one two ".into())]);
        assert_eq!(
            backup.flags[..4],
            ["--ttl=30s", "--max-time=2h", "--label=the night's dump", "--retry-failed"]
        );
        assert_eq!(format!("{}: {}", tidy.name, tidy.schedule), "tidy up: @hourly (Europe/Berlin)");
        assert_eq!(tidy.variables()[2], ("B".into(), String::new()));
    }
    assert_eq!(
        read(b"# M\xfcller\n# leasehold: a\n@daily true").unwrap().jobs.len(),
        1,
        "a remark in Latin-1"
    );
}

#[test]
fn zone_is_that_of_the_last_cron_tz_above_the_line() {
    let text = "CRON_TZ=\"Asia/Tokyo\"\nTZ=America/Lima\n# leasehold: a\n@daily a\nCRON_TZ=\n# leasehold: b\n@daily b";
    let zones: Vec<_> = jobs(text).iter().map(|job| job.schedule.zone_name().to_owned()).collect();
    assert_eq!(zones, ["Asia/Tokyo", "UTC"]);
}

#[test]
fn each_mistake_names_its_line_and_its_cure() {
    for (text, expected) in [
        ("\n0 3 * * * true", "tab:2: the job has no name: write # leasehold: NAME"),
        ("# leasehold: a\n#0 3 * * * off\n0 4 * * * true", "tab:3: the job has no name"),
        ("# leasehold:\n@daily true", "tab:1: the comment lacks the job's name"),
        ("# leasehold: nightly dump\n@daily true", "tab:1: a job has one name"),
        ("# leasehold: 'a\n@daily true", "tab:1: a quote is not closed: add '"),
        ("# leasehold: -w 1h a\n@daily true", "tab:1: the comment does not accept -w, only --max-time"),
        ("# leasehold: --time-zone UTC a\n@daily true", "write CRON_TZ=ZONE"),
        ("# leasehold: --and repo a\n@daily true", "leasehold run SHARED -c"),
        ("# leasehold: --overdue-after 5M a\n@daily true", "M means months"),
        ("# leasehold: --max-time soon a\n@daily true", "expected a duration such as"),
        ("# leasehold: --ttl 6s --kill-after 1m a\n@daily true", "tab:1: --kill-after 1m does not fit"),
        (
            "# leasehold: --start-within soon a\n@daily true",
            "'--start-within <DURATION>': expected a duration",
        ),
        ("# leasehold: --start-within a\n@daily true", "'--start-within <DURATION>': expected a duration"),
        ("# leasehold: a --start-within\n@daily true", "a value is required for '--start-within"),
        ("# leasehold: --start-within 0 a\n@daily true", "no run could start in time; use at least 1s"),
        ("# leasehold: --start-within 5ms a\n@daily true", "no run could start in time; use at least 1s"),
        ("# leasehold: --ttl 2years a\n@daily true", "more than 366 days"),
        ("# leasehold: a\n@daily a\n# leasehold: a\n@daily b", "tab:3: the name a is taken by line 1"),
        ("# leasehold: a\n@daily date +%F", r"tab:2: a bare % is not supported: write \%"),
        ("# leasehold: a\n@daily echo \\\\%", "a bare %"),
        ("# leasehold: a\n@reboot true", "tab:2: @reboot is not supported"),
        ("# leasehold: a\n@every 5m true", "or @hourly"),
        ("# leasehold: a\n0 3 * *", "expected five fields"),
        ("# leasehold: a\n0 3 * * *", "the job has no command"),
        ("# leasehold: a\n0 25 * * * true", "tab:2: the hour cannot be \"25\": it takes 0 to 23"),
        ("# leasehold: a\n0 3 * * backup now", "the day of the week cannot be"),
        ("# leasehold: a\n0 3 * * PGPASSWORD=hunter2 pg_dump app", "tab:2: expected five fields"),
        ("# leasehold: a\n* * * * * (sleep 3; touch done) &", "remove the &"),
        ("# leasehold: a\n@daily echo \\\\&", "remove the &"),
        ("# leasehold: a\n@daily dump & # nightly", "remove the &"),
        ("# leasehold: a\n@daily dump & tidy; echo 'wait'", "--wait-for-children"),
        ("# leasehold: a\n@daily curl http://host/?a=1&wait=5m", "quote it"),
        ("# leasehold: a\n@daily dump & wait-for-it db >wait", "--wait-for-children"),
        ("# leasehold: a\n@daily echo \"$(echo \"it's\")\"; dump &", "remove the &"),
        ("# leasehold: a\n@daily dump &>/dev/null", "write >FILE 2>&1"),
        ("SHELL=/bin/bash\n# leasehold: a\n@daily dump &>>log &", "remove the &"),
        ("# leasehold: a\n0\u{a0}3 * * * dump", "no-break space"),
        ("# leasehold: a\n0 3 * * * \u{a0}dump", "no-break space"),
        ("# leasehold: a\n@daily dump \\", "no continuation lines"),
        ("# leasehold: a\n@daily # dump", "the job has no command"),
        ("# leasehold: a\n0 0 12 * * 5L x", "seconds first or a year last"),
        ("# leasehold: a\n0 0 12 * * L x", "seconds first or a year last"),
        ("# leasehold: a\n0 0 12 * * 15W x", "seconds first or a year last"),
        ("# leasehold: a\n0 0 12 * * FRI#3 x", "seconds first or a year last"),
        ("PATH+=hunter2", "a variable's name may contain only"),
        ("MY-KEY=hunter2", "a variable's name may contain only"),
        ("# leasehold: a\n0 0 30 2 * true", "never fires"),
        ("# leasehold: a\n0 0 3 * * * true", "seconds first or a year last"),
        ("# leasehold: a\n0 0 3 * * MON-FRI true", "seconds first or a year last"),
        ("CRON_TZ=Berlin", "tab:1: CRON_TZ: unknown time zone; expected a name such as"),
        ("export A=hunter2", "write NAME=VALUE"),
        ("A=\"hunter2", "close the quote"),
        ("backup.sh --password=hunter2", "tab:1: expected NAME=VALUE, a comment, or a job"),
        ("# leasehold: a\r@daily true\r", "save the file with LF or CRLF"),
        ("#\0 \0l\0", "save it as UTF-8"),
    ] {
        let mistakes = read(text).unwrap_err();
        assert!(mistakes.len() == 1 && mistakes[0].contains(expected), "{text:?}: {mistakes:?}");
        assert!(!mistakes[0].contains("hunter2"), "{mistakes:?}");
    }
    assert!(
        read(b"# leasehold: a\n@daily echo \xfc").unwrap_err()[0]
            .contains("tab:2: the line is not valid UTF-8")
    );
    assert_eq!(read("@daily a\n@daily b\n").unwrap_err().len(), 2, "all are reported at once");
}

#[test]
fn ttl_fits_the_grace_of_the_store() {
    let source = source("redis://db?grace=10s");
    assert_eq!(source.defaults.ttl, Duration::from_secs(10));
    let mistakes = source.parse(b"# leasehold: --ttl 11s a\n@daily true").unwrap_err();
    assert_eq!(mistakes, ["tab:1: --ttl 11s exceeds the store's grace: use 10s at most"]);
}

#[test]
fn what_probably_does_not_work_as_meant_gets_a_warning() {
    for (line, expected) in [
        ("MAILTO=ops@example.com", "no mail is sent"),
        ("TZ=Europe/Berlin", "set CRON_TZ"),
        ("LEASEHOLD_STORE=redis://other", "affects only the jobs"),
        ("PATH=$PATH:/opt/bin", "not expanded"),
        ("LOGS=$BASE/logs", "not expanded"),
        ("DAY=$(date)", "not expanded"),
        ("RANDOM_DELAY=30", "is ignored"),
        ("# leasehold: off", "names no job"),
    ] {
        let warnings = read(format!("{line}\nMAILTO=''\n# leasehold: a\n@daily true")).unwrap().warnings;
        assert!(
            matches!(&warnings[..], [one] if one.starts_with("warning: tab:1: ") && one.contains(expected))
        );
    }
}

#[test]
fn likely_user_column_gets_a_warning_and_an_ordinary_command_none() {
    let folder = tempfile::tempdir().unwrap();
    for program in ["root", "nice"] {
        std::fs::write(folder.path().join(program), "").unwrap();
    }
    let warnings = |command| {
        let text = format!("PATH={}\nPRICE=5$\n# leasehold: a\n@daily {command}", folder.path().display());
        read(text).unwrap().warnings
    };
    for command in ["app-user /bin/sh backup", "app-user cd /srv && make", "root /bin/sh backup"] {
        assert!(matches!(&warnings(command)[..], [one] if one.contains("is meant as a user")), "{command}");
    }
    for command in [
        "nice /bin/sh backup",
        "exec /bin/sh backup",
        "A=1 /bin/sh backup",
        "root /etc/passwd",
        "cd /bin && w",
        "w",
        "absent --sync",
        "a & b & wait",
        "a & pid=$!; b; kill $pid",
        r#"echo "$(curl "http://host/?a&b")" $((1 & 2)); ((1 & 2)) && b"#,
        "a >log 2>&1 && b <&- # then &",
        r#"curl 'http://host/?a&b' "x\"&" a#b\&"#,
        r"echo \&",
        r"echo \\",
    ] {
        assert_eq!(warnings(command), [""; 0], "{command}");
    }
}

#[test]
fn run_of_the_jobs_own_lock_gets_a_warning() {
    for (command, count) in [
        ("/usr/bin/leasehold run -n a -- true", 1),
        ("leasehold run shared -- echo a", 0),
        ("leasehold run --reentrant a -- true", 0),
        ("leasehold show a", 0),
    ] {
        let warnings = read(format!("# leasehold: a\n@daily {command}")).unwrap().warnings;
        assert_eq!(
            warnings.iter().filter(|it| it.contains("already has this lock")).count(),
            count,
            "{command}"
        );
    }
}

#[test]
fn file_beyond_the_limits_is_refused() {
    let mut text = String::new();
    for number in 0..=MAX_JOBS {
        let _ = writeln!(text, "# leasehold: {number}\n@daily true");
    }
    assert!(read(text).unwrap_err()[0].contains("more than 10,000 jobs"));
    assert!(read("#".repeat(MAX_BYTES)).is_ok());
    assert!(read("#".repeat(MAX_BYTES + 1)).unwrap_err()[0].contains("larger than 1 MiB"));
    assert_eq!(read("?\n".repeat(1000)).unwrap_err().len(), MAX_MISTAKES);
}

#[test]
fn damaged_file_never_panics_and_its_messages_are_safe_to_print() {
    check(300, |random| {
        let text = mutated(random, EXAMPLE);
        let messages = read(&text).map_or_else(|mistakes| mistakes, |crontab| crontab.warnings);
        assert!(!messages.concat().contains(char::is_control), "{text:?}: {messages:?}");
    });
}
