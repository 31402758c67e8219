//! How a command is stopped when its lock is lost.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::output::text;

/// What happens to the command when the lock is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OnLost {
    /// Send this signal, then kill after the grace period.
    Signal(i32),
    Kill,
    /// Let it run. Only the exit code shows the loss.
    Ignore,
}

impl OnLost {
    /// The number of SIGTERM.
    pub(crate) const TERM: i32 = 15;
    /// The number of SIGKILL.
    pub(crate) const KILL: i32 = 9;
}

/// How the command is stopped before its lease expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StopPolicy {
    pub(crate) on_lost: OnLost,
    /// The grace period between the first signal and the kill.
    pub(crate) kill_after: Duration,
    /// The time between the kill and lease expiry, for the processes to die and be reaped.
    pub(crate) margin: Duration,
    /// How long descendants may keep running after the command exits.
    pub(crate) linger: Duration,
    /// How long they may keep running instead if stopping them would fail the run.
    #[serde(default)]
    pub(crate) linger_for_work: Duration,
    /// Whether the descendants count as the command's work instead, and may take as long as they need.
    #[serde(default)]
    pub(crate) waits_for_children: bool,
    /// Whether descendants that were forwarded a SIGTERM may take as long as they need to exit, as the command may.
    #[serde(default)]
    pub(crate) waits_for_shutdown: bool,
    /// Whether the command is a scheduled job, for which work that a signal has cut short must not pass for finished.
    #[serde(default)]
    pub(crate) is_scheduled: bool,
}

impl StopPolicy {
    /// How often to repeat the kill while processes remain.
    pub(crate) const KILL_INTERVAL: Duration = Duration::from_millis(10);
    /// Long enough for a program's own helpers, such as Python's fork server, to exit on a busy host.
    const LINGER_FOR_WORK: Duration = Duration::from_secs(5);

    /// Fits the policy to the TTL. Four renewal intervals are reserved, so that a few slow replies do not
    /// stop the command.
    pub(crate) fn fit(on_lost: OnLost, kill_after: Option<Duration>, ttl: Duration) -> Result<Self, String> {
        let margin = (ttl / 10).clamp(Duration::from_millis(20), Duration::from_secs(1));
        let max = ttl.saturating_sub(ttl * 4 / leasehold::admin::RENEWALS_PER_TTL + margin);
        if max.is_zero() {
            return Err(format!(
                "--ttl {} is too short to run a command; use at least 1s",
                text::duration(ttl)
            ));
        }
        let waits_for_shutdown = kill_after.is_none();
        let kill_after = kill_after.unwrap_or_else(|| (ttl / 6).min(Duration::from_secs(5)).min(max));
        if kill_after > max {
            return Err(format!(
                "--kill-after {} does not fit into --ttl {}: the command must be dead before the lock passes \
                 on, so it can have {} at most",
                text::duration(kill_after),
                text::duration(ttl),
                text::duration(max)
            ));
        }
        let linger = kill_after.min(Duration::from_secs(1));
        Ok(Self {
            on_lost,
            kill_after,
            margin,
            linger,
            linger_for_work: Self::LINGER_FOR_WORK,
            waits_for_children: false,
            waits_for_shutdown,
            is_scheduled: false,
        })
    }
}
