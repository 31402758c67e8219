//! Other processes.

use std::collections::HashMap;
use std::io;

use winsafe::guard::CloseHandleGuard;
use winsafe::{HPROCESS, HPROCESSLIST, PROCESSENTRY32, co};

use crate::child::lineage;
use crate::child::process::Process;
use crate::child::survivors::Survivors;

/// While the handle is open, the pid is not reused.
pub(super) fn open(pid: u32, access: co::PROCESS) -> io::Result<CloseHandleGuard<HPROCESS>> {
    HPROCESS::OpenProcess(access, false, pid).map_err(|error| match error {
        co::ERROR::INVALID_PARAMETER => io::Error::new(io::ErrorKind::NotFound, "no such process"),
        _ => io::Error::from_raw_os_error(error.raw().cast_signed()),
    })
}

/// Starts watching a process. Fails if it does not exist.
pub(crate) fn watch_process(pid: i32) -> io::Result<Process> {
    let process = open(pid.cast_unsigned(), co::PROCESS::SYNCHRONIZE)?;
    Process::new(move || {
        let _ = process.WaitForSingleObject(None);
    })
}

/// One fact about each process, by pid.
fn list<T>(fact: impl Fn(&PROCESSENTRY32) -> T) -> HashMap<u32, T> {
    let Ok(mut snapshot) = HPROCESSLIST::CreateToolhelp32Snapshot(co::TH32CS::SNAPPROCESS, None) else {
        return HashMap::new();
    };
    snapshot.iter_processes().map_while(Result::ok).map(|entry| (entry.th32ProcessID, fact(entry))).collect()
}

/// The name of each process, safe to print.
pub(super) fn names() -> HashMap<u32, String> {
    list(|entry| leasehold::store::Escaped(entry.szExeFile().as_bytes()).to_string())
}

/// Names the processes that a kill has not ended.
pub(super) fn survivors(pids: impl IntoIterator<Item = u32>) -> Survivors {
    let mut names = names();
    let named = pids.into_iter().map(|pid| (pid.cast_signed(), names.remove(&pid).unwrap_or_default()));
    Survivors::new(&named.collect::<Vec<_>>())
}

/// The identities of the runners whose guardians would stop this process.
pub(crate) fn enclosing_runners() -> Vec<String> {
    lineage::enclosing_runners(|| list(|entry| entry.th32ParentProcessID))
}
