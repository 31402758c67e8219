//! Whether a command printed what a page shows of it, but for what differs from run to run.

/// Whether the lines say the same; a line `...` of the page stands for any number of lines.
pub(crate) fn alike(shown: &[String], printed: &[String]) -> bool {
    match (shown.split_first(), printed.split_first()) {
        (None, None) => true,
        (Some((first, rest)), _) if first == "..." => {
            (0..=printed.len()).any(|skipped| alike(rest, &printed[skipped..]))
        }
        (Some((one, rest)), Some((other, more))) => shape(one) == shape(other) && alike(rest, more),
        _ => false,
    }
}

/// A line without what differs: numbers of processes, tokens, ids, times of day, spans of time, versions of servers, and how wide
/// columns are. `#` stands for what was a number or an id, `~` for a span.
fn shape(line: &str) -> String {
    let mut shape = String::new();
    let mut rest = line.trim();
    while let Some(first) = rest.chars().next() {
        let run = run(rest);
        let (taken, put) = if first.is_whitespace() {
            (rest.len() - rest.trim_start().len(), " ")
        } else if is_time(rest) {
            (20, "#")
        } else if run.is_empty() {
            (first.len_utf8(), &rest[..first.len_utf8()])
        } else {
            (run.len(), shape_of(run, &shape, &rest[run.len()..]))
        };
        shape.push_str(put);
        rest = &rest[taken..];
    }
    while let Some(at) = shape.find("~ ~") {
        shape.replace_range(at..at + 3, "~");
    }
    shape
}

/// Letters and digits at the start, and points within a number.
fn run(text: &str) -> &str {
    let bytes = text.as_bytes();
    let is_number = |part: &[u8]| part.iter().all(|byte| byte.is_ascii_digit() || *byte == b'.');
    let goes_on = |at: usize| {
        let digit_follows = bytes.get(at + 1).is_some_and(u8::is_ascii_digit);
        bytes[at].is_ascii_alphanumeric()
            || bytes[at] == b'.' && at > 0 && is_number(&bytes[..at]) && digit_follows
    };
    let end = (0..bytes.len()).find(|at| !goes_on(*at)).unwrap_or(bytes.len());
    &text[..end]
}

fn shape_of<'a>(run: &'a str, before: &str, after: &str) -> &'a str {
    let number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_span = |text: &str| {
        let digits = text.trim_end_matches(|c: char| c.is_ascii_lowercase());
        let unit = &text[digits.len()..];
        ["us", "ms", "s", "m", "h", "days"].contains(&unit) && number(&digits.replace('.', ""))
    };
    let is_measured = [" ms", " us", " KiB", " MiB"].iter().any(|unit| after.starts_with(unit));
    let is_process = ["vm:", "\"pid\":", "(pid "].iter().any(|mark| before.ends_with(mark));
    // Eight digits of sixteen are some id's; no word has so many of their letters.
    let is_id =
        run.len() > 7 && run.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    let is_version = run.matches('.').count() == 2 && number(&run.replace('.', ""));
    if is_span(run) {
        "~"
    } else if is_id || is_version || number(run) && (is_measured || is_process) {
        "#"
    } else {
        run
    }
}

/// Whether it begins with a time as in `2026-11-21T21:17:22Z`.
fn is_time(text: &str) -> bool {
    let form = b"0000-00-00T00:00:00Z";
    text.len() >= form.len()
        && text
            .bytes()
            .zip(form)
            .all(|(byte, form)| if *form == b'0' { byte.is_ascii_digit() } else { byte == *form })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_differs_from_run_to_run_does_not_count() {
        for (one, other) in [
            (
                "x is held by vm:12 \"a b\", token 1795239328415159, 29933 ms left",
                "x is held by vm:9 \"a b\", token 1795239329999999, 1 ms left",
            ),
            ("a  vm:3  1s 2ms  29s   0", "a vm:44444 7.5s   8s 1ms 0"),
            (
                "lh1.aeeca373b493a1d2bdde61e314a2214b.1795295223219634.deploy.97f66a5e",
                "lh1.0eeca373b493a1d2bdde61e314a2214b.1795295223219635.deploy.07f66a5e",
            ),
            ("from 2026-11-21T21:07:08Z on, Redis 7.0.15", "from 2027-01-01T00:00:00Z on, Redis 8.12.1"),
            ("{\"pid\":1054,\"unix_ms\":1795239334663}", "{\"pid\":1,\"unix_ms\":1795239334664}"),
        ] {
            assert_eq!(shape(one), shape(other));
        }
    }

    #[test]
    fn what_is_said_counts() {
        for (one, other) in [
            ("124", "125"),
            ("x is held by vm:1", "y is held by vm:1"),
            ("127.0.0.1:6379", "127.0.0.2:6379"),
            ("2 replicas", "1 replicas"),
            ("token", ""),
            ("faded", "baccade"),
        ] {
            assert_ne!(shape(one), shape(other));
        }
    }

    #[test]
    fn three_points_stand_for_any_lines() {
        let lines = |text: &str| text.lines().map(str::to_owned).collect::<Vec<_>>();
        assert!(alike(&lines("a\n...\nc"), &lines("a\nb\nb\nc")) && alike(&lines("..."), &[]));
        assert!(!alike(&lines("a\n..."), &lines("b\na")) && !alike(&lines("a"), &lines("a\nb")));
    }
}
