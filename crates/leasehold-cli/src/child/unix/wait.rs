//! The results of waiting for children.

use rustix::process::WaitStatus;

use crate::exit::{self, ExitStatus};

/// All children have been reaped.
#[derive(Debug)]
pub(crate) struct NoChildren;

pub(crate) fn exit_status(status: WaitStatus) -> ExitStatus {
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => ExitStatus::Code(u8::try_from(code).unwrap_or(u8::MAX)),
        (None, Some(number)) => ExitStatus::Signal(u8::try_from(number).unwrap_or(9)),
        (None, None) => exit::FAILURE.into(),
    }
}
