//! Compares a command's output with the page, ignoring values that vary between runs.

/// A `...` line in the page matches any number of lines.
pub(crate) fn output_matches(shown: &[String], printed: &[String]) -> bool {
    match (shown.split_first(), printed.split_first()) {
        (None, None) => true,
        (Some((first, rest)), _) if first == "..." => {
            (0..=printed.len()).any(|skipped| output_matches(rest, &printed[skipped..]))
        }
        (Some((one, rest)), Some((other, more))) => {
            normalized(one) == normalized(other) && output_matches(rest, more)
        }
        _ => false,
    }
}

/// Replaces pids, tokens, ids, timestamps and versions with `#` and durations with `~`, and collapses spaces.
fn normalized(line: &str) -> String {
    let mut normalized = String::new();
    let mut rest = line.trim();
    while let Some(first) = rest.chars().next() {
        let word = word(rest);
        let (consumed, replacement) = if first.is_whitespace() {
            (rest.len() - rest.trim_start().len(), " ")
        } else if is_time(rest) {
            (20, "#")
        } else if word.is_empty() {
            (first.len_utf8(), &rest[..first.len_utf8()])
        } else {
            (word.len(), normalize_word(word, &normalized, &rest[word.len()..]))
        };
        normalized.push_str(replacement);
        rest = &rest[consumed..];
    }
    while let Some(at) = normalized.find("~ ~") {
        normalized.replace_range(at..at + 3, "~");
    }
    normalized
}

/// The leading alphanumeric word, including dots within a number.
fn word(text: &str) -> &str {
    let bytes = text.as_bytes();
    let is_number = |part: &[u8]| part.iter().all(|byte| byte.is_ascii_digit() || *byte == b'.');
    let continues = |at: usize| {
        let digit_follows = bytes.get(at + 1).is_some_and(u8::is_ascii_digit);
        bytes[at].is_ascii_alphanumeric()
            || bytes[at] == b'.' && at > 0 && is_number(&bytes[..at]) && digit_follows
    };
    let end = (0..bytes.len()).find(|at| !continues(*at)).unwrap_or(bytes.len());
    &text[..end]
}

fn normalize_word<'a>(word: &'a str, before: &str, after: &str) -> &'a str {
    let number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_duration = |text: &str| {
        let digits = text.trim_end_matches(|c: char| c.is_ascii_lowercase());
        let unit = &text[digits.len()..];
        ["us", "ms", "s", "m", "h", "days"].contains(&unit) && number(&digits.replace('.', ""))
    };
    let is_measured = [" ms", " us", " KiB", " MiB"].iter().any(|unit| after.starts_with(unit));
    let is_process = ["vm:", "\"pid\":", "(pid "].iter().any(|mark| before.ends_with(mark));
    // Eight or more hex digits are an id rather than a word.
    let is_id =
        word.len() > 7 && word.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    let is_version = word.matches('.').count() == 2 && number(&word.replace('.', ""));
    if is_duration(word) {
        "~"
    } else if is_id || is_version || number(word) && (is_measured || is_process) {
        "#"
    } else {
        word
    }
}

/// Whether the text starts with a timestamp such as `2026-11-21T21:17:22Z`.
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
    fn varying_values_are_ignored() {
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
            assert_eq!(normalized(one), normalized(other));
        }
    }

    #[test]
    fn other_differences_are_detected() {
        for (one, other) in [
            ("124", "125"),
            ("x is held by vm:1", "y is held by vm:1"),
            ("127.0.0.1:6379", "127.0.0.2:6379"),
            ("2 replicas", "1 replicas"),
            ("token", ""),
            ("faded", "baccade"),
        ] {
            assert_ne!(normalized(one), normalized(other));
        }
    }

    #[test]
    fn ellipsis_matches_any_lines() {
        let lines = |text: &str| text.lines().map(str::to_owned).collect::<Vec<_>>();
        assert!(
            output_matches(&lines("a\n...\nc"), &lines("a\nb\nb\nc")) && output_matches(&lines("..."), &[])
        );
        assert!(
            !output_matches(&lines("a\n..."), &lines("b\na")) && !output_matches(&lines("a"), &lines("a\nb"))
        );
    }
}
