//! A file. Only its clients can fail.

use std::rc::Rc;

use leasehold_chaos::history::Caller;
use tempfile::TempDir;

use crate::history::schedule::{ClientFault, Fault, Faults, ServerFault};
use crate::history::setup::{Exception, Meanwhile, Servers, Setup};

struct Sqlite(TempDir);

pub(crate) fn start() -> Setup {
    Setup::new(
        Sqlite(tempfile::tempdir().unwrap()),
        Rc::default(),
        Faults::new(&[], &[], &[Fault::Client(ClientFault::Kill), Fault::Client(ClientFault::Freeze)]),
    )
}

impl Servers for Sqlite {
    fn url(&self, _: usize) -> String {
        format!("sqlite:{}", self.0.path().join("locks.db").display())
    }

    fn suffer(&mut self, fault: ServerFault, _: usize, _: Meanwhile<'_>) -> Option<Exception> {
        unreachable!("{fault:?} without a server")
    }

    fn patient_url(&self) -> Option<String> {
        Some(self.url(0))
    }

    /// A process that is stopped within a transaction blocks all others.
    fn spares(&self, fault: Fault, _: usize, _: Caller) -> bool {
        fault != Fault::Client(ClientFault::Freeze)
    }
}
