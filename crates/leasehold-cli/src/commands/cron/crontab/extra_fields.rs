//! Explains a schedule with six or seven fields. Other schedulers put the seconds first, a year last, or both.

use leasehold::once::Schedule;

const FIRST_YEAR: u16 = 1970;

/// Refuses a job's line if its schedule has too many fields.
pub(super) fn check(line: &str) -> Result<(), String> {
    let words: Vec<_> = line.split([' ', '\t']).filter(|word| !word.is_empty()).take(7).collect();
    let has_field = |at: usize| words.get(at).is_some_and(|word| is_field(word));
    if line.starts_with('@') && has_field(1) {
        return Err(
            "a shortcut such as @daily takes no fields: write either the shortcut or five fields".into()
        );
    }
    if line.starts_with('@') || !has_field(5) {
        return Ok(());
    }
    let fix = match (without_seconds(&words[..6]), without_year(&words[..6])) {
        (Some(fix), _) if has_field(6) => format!("this one has both, so {fix}{}", year_note(words[6])),
        (Some(seconds), Some(year)) => format!(
            "if the first is the seconds (as in Spring and Quartz), {seconds}; if the last is the year (as in \
             supercronic and AWS), {year}"
        ),
        (Some(fix), None) => format!("this one starts with the seconds, so {fix}"),
        (None, Some(fix)) if !has_field(6) => format!("this one ends with the year, so {fix}"),
        (None, _) => "write the minute, hour, day of the month, month and day of the week. Use names such as mon for \
                      weekdays, because other schedulers number them differently. L, W and # are not supported"
            .into(),
    };
    Err(format!("a schedule has five fields, without seconds first or a year last: {fix}"))
}

/// The fix, if the six fields make sense with the seconds first.
fn without_seconds(fields: &[&str]) -> Option<String> {
    Schedule::cron_in(&fields.join(" "), "UTC").ok()?;
    let note = match fields[0].parse::<u8>() {
        Ok(0) => "",
        Ok(_) => ", which runs at the start of the minute",
        Err(_) => ", which runs at most once a minute",
    };
    Some(format!("write \"{}\"{note}", fields[1..].join(" ")))
}

/// The fix, if the six fields make sense with the year last.
fn without_year(fields: &[&str]) -> Option<String> {
    let (year, fields) = fields.split_last()?;
    let first = year.split([',', '-', '/']).next()?;
    if first != "*" && first.parse::<u16>().ok()? < FIRST_YEAR {
        return None;
    }
    let fields = fields.join(" ");
    // With six fields, the parser refuses a weekday's number beside a `?`. AWS and Quartz count from Sunday as 1.
    Schedule::cron_in(&format!("0 {fields}"), "UTC").ok()?;
    Some(format!("write \"{fields}\"{}", year_note(year)))
}

fn year_note(year: &str) -> &'static str {
    if year == "*" { "" } else { " (it then runs every year)" }
}

fn is_field(word: &str) -> bool {
    const WORDS: [&str; 9] = ["*", "?", "sun", "mon", "tue", "wed", "thu", "fri", "sat"];
    let is_value =
        |part: &str| part.parse::<u16>().is_ok() || WORDS.iter().any(|it| it.eq_ignore_ascii_case(part));
    // Quartz also has `L`, `LW`, `5L`, `15W` and `6#3`. In lower case, `w` is a program.
    let is_special =
        |part: &str| matches!(part, "L" | "LW") || part.strip_suffix(['L', 'W']).is_some_and(is_value);
    word.split([',', '-', '/', '#']).all(|part| is_value(part) || is_special(part))
}
