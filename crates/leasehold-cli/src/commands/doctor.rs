//! `leasehold doctor`: checks whether the store is suitable for locks.

use std::fmt::Write as _;
use std::time::Duration;

use clap::Args;
use leasehold::admin::{Finding, Severity};
use leasehold::{Connector, Result};

use crate::child;
use crate::exit;
use crate::output::json;
use crate::output::style::{BAD, DIM, GOOD, HEADING, WARN, styled};
use crate::output::text::escaped;

#[derive(Args, Debug)]
#[command(after_help = DOCTOR_HELP)]
pub(crate) struct DoctorArgs {
    /// Print one JSON object per line
    #[arg(long)]
    pub(crate) json: bool,

    /// The TTL of your locks, on which the advice is based [default: the same as for run]
    #[arg(long, value_name = "DURATION", value_parser = crate::parse::duration)]
    ttl: Option<Duration>,
}

const DOCTOR_HELP: &str = "\
After checking the server's settings, it acquires, renews, hands off and releases a temporary lock in each mode.

Exit codes:
  0   locks work here, perhaps with warnings
  1   they do not

Example:
  leasehold --store redis://db:6379 doctor";

pub(crate) async fn run(store: &str, args: &DoctorArgs) -> Result<(String, u8)> {
    let mut findings = leasehold::admin::diagnose_for(store, args.ttl).await;
    findings.extend(process_warning());
    let broken = findings.iter().any(|finding| finding.severity == Severity::Failure);
    let text = if args.json {
        json::lines(findings.iter().map(|finding| serde_json::json!(finding)))
    } else {
        findings.extend(prefix_note(store));
        render(&findings)
    };
    Ok((text, if broken { exit::UNHEALTHY } else { 0 }))
}

/// Warns if locks may work here, but commands cannot be run under them.
fn process_warning() -> Option<Finding> {
    let why = child::check_system_calls().err()?;
    Some(Finding::new("processes", Severity::Warning, "`run` and `cron` refuse to start here", why))
}

/// Shows a Redis prefix, which the store's own findings omit.
fn prefix_note(url: &str) -> Option<Finding> {
    let store = leasehold::internal::describe_url(url).ok()?;
    let has_prefix = store != *Connector::new(url).location().ok()?;
    let meaning = "all clients that share locks and jobs must use the same prefix";
    has_prefix.then(|| Finding::new("prefix", Severity::Note, store, meaning))
}

/// Groups the findings by severity, worst first.
fn render(findings: &[Finding]) -> String {
    let groups = [
        (Severity::Failure, styled(BAD, "✗"), "Locks do not work"),
        (Severity::Warning, styled(WARN, "!"), "Warnings"),
        (Severity::Note, styled(DIM, "·"), "Notes"),
        (Severity::Good, styled(GOOD, "✓"), "Passed"),
    ];
    let widest = findings.iter().map(|finding| finding.check.chars().count()).max().unwrap_or(0);
    let mut text = String::new();
    for (severity, mark, heading) in groups {
        let mut group = findings.iter().filter(|finding| finding.severity == severity).peekable();
        if group.peek().is_none() {
            continue;
        }
        let _ = writeln!(text, "{}", styled(HEADING, heading));
        for finding in group {
            let check = escaped(&finding.check);
            let _ = writeln!(text, "  {mark} {check:widest$}  {}", escaped(&finding.found));
            if !finding.meaning.is_empty() {
                let _ = writeln!(text, "    {:widest$}  {}", "", styled(DIM, escaped(&finding.meaning)));
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_are_ordered_by_severity() {
        let findings = [
            Finding::new("reach", Severity::Good, "12 ms", ""),
            Finding::new("role", Severity::Failure, "replica", "takes no writes"),
            Finding::new("eviction", Severity::Warning, "allkeys-lru", "locks can vanish"),
        ];
        let text = anstream::adapter::strip_str(&render(&findings)).to_string();
        let expected = "\
Locks do not work
  ✗ role      replica
              takes no writes
Warnings
  ! eviction  allkeys-lru
              locks can vanish
Passed
  ✓ reach     12 ms
";
        assert_eq!(text, expected);
    }
}
