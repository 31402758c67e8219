//! Decides what a run exits with once its command has ended. This module does no I/O.

use super::job_end::JobEnd;
use crate::exit::{self, ExitStatus};

/// What has become of the record that keeps a job from running again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// It was written, or none was due.
    Settled,
    Failed,
    /// The store was away, so a run of the cron runner has waited for it without the lock.
    Late,
}

/// `interruption` is the status for a signal that has cut `--hold-at-least` short.
pub(super) fn decide(end: &JobEnd, record: Record, interruption: Option<ExitStatus>) -> ExitStatus {
    let own = end.own_status();
    // The command has ended within its lease, whatever became of the lock afterwards.
    if record == Record::Late {
        return own.code().into();
    }
    if end.lost {
        return exit::LOST.into();
    }
    if let Some(status) = interruption {
        return status;
    }
    if record == Record::Failed && own.code() == 0 {
        return exit::FAILURE.into();
    }
    own
}

#[cfg(test)]
mod tests {
    use super::ExitStatus::{Code, Signal};
    use super::Record::{Failed, Late, Settled};
    use super::*;

    #[test]
    fn status_of_each_case() {
        let term = Some(Signal(15));
        #[rustfmt::skip]
        let cases = [
            // command   timed out  lost   record   interruption  result
            (Code(0),    false,     false, Settled, None,         Code(0)),
            (Code(3),    false,     false, Settled, None,         Code(3)),
            (Signal(9),  false,     false, Settled, None,         Signal(9)),
            (Code(0),    true,      false, Settled, None,         Code(122)),
            (Signal(15), true,      false, Settled, None,         Code(122)),
            (Code(0),    false,     true,  Settled, None,         Code(123)),
            (Signal(15), true,      true,  Settled, None,         Code(123)),
            (Code(0),    false,     false, Failed,  None,         Code(125)),
            (Code(3),    false,     false, Failed,  None,         Code(3)),
            (Signal(9),  false,     false, Failed,  None,         Signal(9)),
            (Code(0),    true,      false, Failed,  None,         Code(122)),
            (Code(0),    false,     true,  Failed,  None,         Code(123)),
            (Code(0),    false,     false, Settled, term,         Signal(15)),
            (Code(3),    true,      false, Settled, term,         Signal(15)),
            (Code(0),    false,     false, Failed,  term,         Signal(15)),
            (Code(0),    false,     true,  Settled, term,         Code(123)),
            (Code(0),    false,     false, Late,    None,         Code(0)),
            (Code(0),    false,     true,  Late,    None,         Code(0)),
            (Code(0),    true,      true,  Late,    None,         Code(122)),
            (Signal(9),  false,     false, Late,    None,         Code(137)),
        ];
        for case @ (status, timed_out, lost, record, interruption, result) in cases {
            let end = JobEnd { status, executed: true, lost, timed_out, doubt: None };
            assert_eq!(decide(&end, record, interruption), result, "{case:?}");
        }
    }
}
