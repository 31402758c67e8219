//! `pyleasehold._native`: the library as seen from Python. `_native.pyi` has its types, and the Python files
//! beside that add `with`, decorators and the event loop.
//!
//! No waker and no thread that renews ever takes the GIL, so locks are renewed while Python code keeps it.

mod bell;
mod call;
mod convert;
mod credentials;
mod errands;
mod exit;
mod hold;
mod logs;
mod options;
mod process;
mod reports;
mod sockets;
mod store;
mod waits;
mod world;

use pyo3::prelude::*;

/// The compiled part of pyleasehold. Not a stable interface.
#[pymodule(gil_used = false)]
mod _native {
    #[pymodule_export]
    use crate::bell::Bell;
    #[pymodule_export]
    use crate::call::Call;
    #[pymodule_export]
    use crate::credentials::Login;
    #[pymodule_export]
    use crate::errands::{ring_for_errands, take_errands};
    #[pymodule_export]
    use crate::exit::{Owner, Share, entries, entries_of_grant, has_entries, offered, take_entries};
    #[pymodule_export]
    use crate::hold::Hold;
    #[pymodule_export]
    use crate::logs::{flush_logs, forward_logs, queue_warning, stop_logs, take_logs};
    #[pymodule_export]
    use crate::options::{Options, Schedule, encode_names, seconds, show_name};
    #[pymodule_export]
    use crate::process::{after_fork, before_fork, name_program, process_id};
    #[pymodule_export]
    use crate::store::Store;
    #[pymodule_export]
    use crate::waits::withdraw_waits;
    #[pymodule_export]
    use crate::world::World;

    #[pymodule_export]
    const MAX_NAMES: usize = leasehold::internal::MAX_NAMES;
    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
