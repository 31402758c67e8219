//! The layout of the help for `run`: headings, and the summaries that `-h` prints.

use clap::Arg;

/// A heading, its flags with their summaries, and those that only `--help` lists.
type Group = (&'static str, &'static [(&'static str, &'static str)], &'static [&'static str]);

const GROUPS: &[Group] = &[
    (
        "Lock",
        &[
            ("and", "Take this lock too"),
            ("ttl", "How long the lock stays held after a crash"),
            ("shared", "Hold it as a reader"),
            ("permits", "A semaphore: allow N holders at a time"),
            ("label", "The purpose of the lock, shown to others"),
        ],
        &["exclusive", "take", "numbered", "reentrant", "hold-at-least", "beyond-grace", "owner", "meta"],
    ),
    (
        "Waiting",
        &[
            ("nonblock", "Give up at once if the lock is held"),
            ("wait", "Give up after this long"),
            ("conflict-exit-code", "The exit code after giving up"),
            ("quiet-if-busy", "Exit 0 silently after giving up"),
        ],
        &["max-queue"],
    ),
    (
        "Command",
        &[
            ("command", "Run this text with /bin/sh"),
            ("max-time", "Stop the command after this long"),
            ("kill-after", "The time between SIGTERM and SIGKILL"),
            ("on-lost", "How to stop it if the lock is lost"),
            ("campaign", "Elect a leader: after a loss, wait again and restart it"),
            ("leave-running", "Let its background processes run on, without the lock"),
            ("wait-for-children", "Hold the lock until its background processes exit"),
            ("kill-leftovers", "Stop its background processes without failing the run"),
        ],
        &["signal-to", "on-ask"],
    ),
    (
        "Scheduled jobs",
        &[
            ("cron", "Run once per scheduled time across all hosts"),
            ("once-per", "Run once per period across all hosts"),
            ("time-zone", "The schedule's time zone, such as Europe/Berlin"),
            ("slot", "Run once for this key instead"),
            ("retry-failed", "Run again if the earlier run failed"),
            ("record", "Keep a history even without a schedule"),
        ],
        &["period-start", "overdue-after", "may-be-late", "tick-window", "allow-eviction"],
    ),
    (
        "Output",
        &[
            ("quiet", "Print only errors and warnings"),
            ("json", "Write messages as JSON objects"),
            ("metrics-file", "Write Prometheus metrics to this file"),
            ("explain", "Print the plan without running anything"),
        ],
        &["verbose", "status-fd", "metrics-listen"],
    ),
];

pub(super) fn arrange(argument: Arg) -> Arg {
    for (heading, common, rare) in GROUPS {
        let flag = argument.get_long().unwrap_or_default();
        if let Some((_, summary)) = common.iter().find(|(name, _)| *name == flag) {
            let full = argument.get_help().cloned().unwrap_or_default();
            return argument.help_heading(*heading).long_help(full).help(*summary);
        }
        if rare.contains(&flag) {
            return argument.help_heading(*heading).hide_short_help(true);
        }
    }
    argument
}
