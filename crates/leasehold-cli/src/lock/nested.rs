//! Detects locks that are held by an enclosing `leasehold run`.

use leasehold::{Connector, Error, ErrorKind, Holder, Locks, Mode, Result, clock};

use super::connect::connect;
use super::environment::{self, Variables};
use super::process_info::ProcessInfo;
use super::request::LockRequest;
use crate::child;

/// The runs that enclose this process.
pub(crate) struct EnclosingRuns {
    runners: Vec<String>,
    /// The claims of the innermost run, from the environment. These also identify a run in another namespace
    /// or of an older release.
    claims: String,
}

impl EnclosingRuns {
    pub(crate) fn find() -> Self {
        Self {
            runners: child::enclosing_runners(),
            claims: std::env::var("LEASEHOLD_OWNERS").unwrap_or_default(),
        }
    }

    pub(crate) fn is_none(&self) -> bool {
        self.runners.is_empty() && self.claims.is_empty()
    }

    /// Whether that holder's guardian stops this process before its lock can pass on.
    fn supervises(&self, holder: &Holder) -> bool {
        ProcessInfo::holder(holder).process.is_some_and(|process| self.runners.contains(&process))
    }

    /// Fails if an enclosing run holds one of the locks. Even a compatible claim must not wait: a queued
    /// writer waits for the enclosing reader, and every permit may belong to a run that waits for another.
    pub(crate) async fn check_deadlock(&self, locks: &Locks, lock: &LockRequest) -> Result<()> {
        for name in lock.names.iter().take_while(|_| !self.is_none()) {
            // The wait that follows deals with a store that is down.
            let Ok(view) = locks.show(name.as_bytes()).await else { break };
            let is_inherited =
                |holder: &Holder| holder.id.is_some_and(|id| self.claims.contains(&id.to_string()));
            let outer = view.holders().filter(|holder| self.supervises(holder) || is_inherited(holder));
            let outer: Vec<Mode> = outer.map(|holder| holder.mode).collect();
            let Some(&first) = outer.first() else { continue };
            let advice = if covers(first, lock.mode) {
                "remove the inner lock, or see --reentrant in `leasehold run --help`"
            } else {
                "a held lock keeps its mode: make the outer run exclusive and the inner one --reentrant"
            };
            let verb = if lock.mode.can_join(outer) { "could" } else { "would" };
            let what =
                format!("{name} is held by the run that started this command, which {verb} wait for itself");
            return Err(Error::new(ErrorKind::Deadlock, what).advise(advice));
        }
        Ok(())
    }
}

/// Whether a hold in the `outer` mode excludes everyone that `inner` would.
fn covers(outer: Mode, inner: Mode) -> bool {
    outer.is_exclusive() || outer == inner
}

/// For `--reentrant`: the command's variables, if enclosing runs hold all of its locks.
pub(crate) async fn reenter(store: &str, lock: &LockRequest) -> Result<Option<Variables>> {
    let enclosing = EnclosingRuns::find();
    if enclosing.runners.is_empty() {
        return Ok(None);
    }
    let locks = connect(Connector::new(store), lock.store_deadline(clock::now()), |_| ()).await?;
    let mut grants = Vec::new();
    for name in &lock.names {
        let view = locks.show(name.as_bytes()).await?;
        let holder =
            view.holders().find(|holder| enclosing.supervises(holder) && covers(holder.mode, lock.mode));
        let Some(grant) = holder.and_then(|holder| holder.token.zip(holder.id)) else { return Ok(None) };
        grants.push(grant);
    }
    Ok(Some(environment::for_locks(&lock.names, grants.into_iter())))
}
