//! A job's data as it looks after a copy to a new cluster, whose tokens start from a lower value.

use std::collections::BTreeMap;

use leasehold::once::DAY;
use leasehold::{Locks, Result};

use super::NAME;

/// The history, the card and the latest record of a job with a cron line.
const KINDS: [&str; 3] = ["once-history", "leasehold-job", "once-latest:cron"];
/// More than any store reaches in a run.
const LEAD: u64 = 1 << 51;
/// Precedes a token in the JSON of a field.
const TOKEN_FIELD: &str = "\"token\":";

/// Raises the tokens in the notes of the job `a` above those that the store issues.
///
/// # Errors
/// Any store error.
pub async fn raise_stored_tokens(locks: &Locks) -> Result<()> {
    for kind in KINDS {
        let Some(mut note) = locks.note(NAME, kind).await? else { continue };
        let fields = std::mem::take(&mut note.record.metadata);
        note.record.metadata = fields.into_iter().map(raised_field).collect::<BTreeMap<_, _>>();
        locks.write_note(NAME, kind, &note.record, DAY).await?;
    }
    Ok(())
}

fn raised_field((key, value): (String, String)) -> (String, String) {
    if let Some((kind @ ("run" | "about"), token)) = key.split_once(':') {
        return (format!("{kind}:{}", raised(token)), value);
    }
    if key == "token" {
        return (key, raised(&value));
    }
    let mut parts = value.split(TOKEN_FIELD);
    let first = parts.next().unwrap_or_default().to_owned();
    (key, parts.fold(first, |text, part| text + TOKEN_FIELD + &raised(part)))
}

/// Raises the number at the start of `text`. Zero stands for no run.
fn raised(text: &str) -> String {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    match text[..text.len() - rest.len()].parse::<u64>() {
        Ok(token @ 1..) => format!("{}{rest}", token + LEAD),
        _ => text.into(),
    }
}
