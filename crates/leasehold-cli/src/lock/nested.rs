//! Detects locks that are held by an enclosing `leasehold run`, or for an enclosing script.

use leasehold::admin::{Holder, LockView};
use leasehold::store::{ClaimId, Name};
use leasehold::{Connector, Error, ErrorKind, FencingToken, Locks, Mode, Result, clock};

use super::connect::connect;
use super::enclosing::Enclosing;
use super::environment::{self, Variables};
use super::process_info::ProcessInfo;
use super::request::{LockRequest, WaitLimit};
use crate::child::{self, Relation};
use crate::inspect::poll::show_reclaimed;

/// The runs that enclose this process.
pub(crate) struct EnclosingRuns {
    runners: Vec<String>,
    /// The claims of the innermost run, from the environment. These also identify a run in another namespace.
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
            let Ok(view) = show(locks, name).await else { break };
            let claims = || self.claims.lines().filter_map(ClaimId::parse);
            let is_inherited = |holder: &Holder| claims().any(|claim| holder.has_claim(claim));
            let outer = view.holders().filter(|holder| self.supervises(holder) || is_inherited(holder));
            let outer: Vec<&Holder> = outer.collect();
            let Some(first) = outer.first() else { continue };
            let advice = if !self.supervises(first) {
                "remove the inner lock: a run cannot be re-entered if it has -o (--leave-running) or is in \
                 another container"
            } else if !covers(first.mode, lock.mode) {
                "a held lock keeps its mode: make the outer run exclusive and the inner one --reentrant"
            } else if lock.names.len() > 1 {
                "remove it from the inner run: --reentrant needs enclosing runs to hold all the names"
            } else {
                "remove the inner lock, or see --reentrant in `leasehold run --help`"
            };
            let verb =
                if lock.mode.can_join(outer.iter().map(|holder| holder.mode)) { "could" } else { "would" };
            let what =
                format!("{name} is held by the run that started this command, which {verb} wait for itself");
            return Err(Error::new(ErrorKind::Deadlock, what).advise(advice));
        }
        Ok(())
    }
}

/// Reads a lock, once an enclosing run that holds it has reclaimed it from a store that forgot it.
async fn show(locks: &Locks, name: &Name) -> Result<LockView> {
    let view = locks.show(name.as_bytes()).await?;
    let is_expected = view.grace_left.is_some()
        && Enclosing::inherited().holds().iter().any(|(held, _)| held.as_bytes() == name.as_bytes());
    if is_expected { show_reclaimed(locks, name).await } else { Ok(view) }
}

/// Fails if `holders` include a `hold --parent` that ends only with a process that waits for this one. Returns
/// a warning instead if the wait has a limit, or may end in another way.
pub(super) fn check_parents<'a>(
    name: &Name,
    holders: impl Iterator<Item = &'a Holder>,
    lock: &LockRequest,
) -> Result<Option<String>> {
    let own = holders.filter_map(|holder| {
        let parent = ProcessInfo::holder(holder).parent?;
        Some((holder.mode, parent.is_detached, child::relation_to(&parent.process)?))
    });
    let own: Vec<_> = own.collect();
    let lasting =
        own.iter().filter(|(_, is_detached, relation)| *is_detached && *relation == Relation::Awaited);
    let what = format!(
        "{name} is held by `leasehold hold --parent` until the script that started this command exits"
    );
    let subshell = "to lock only a subshell, pass --parent $BASHPID, because $$ is still the script";
    if lock.wait_limit != WaitLimit::Forever || lock.mode.can_join(lasting.map(|(mode, ..)| *mode)) {
        return Ok((!own.is_empty())
            .then(|| format!("warning: {what}, so the script must not wait for it; {subshell}")));
    }
    Err(Error::new(ErrorKind::Deadlock, format!("{what}, so it would wait for itself"))
        .advise(format!("remove the inner lock: the script already holds it; {subshell}")))
}

/// Whether a hold in the `outer` mode excludes everyone that `inner` would.
fn covers(outer: Mode, inner: Mode) -> bool {
    outer.is_exclusive() || outer == inner
}

/// The token of an enclosing run. A quorum whose nodes have rebooted shows a larger one. If the inner command wrote
/// with that, a fence would reject the outer command's next write.
fn token_of(name: &Name, holder: &Holder) -> Option<FencingToken> {
    let runner = ProcessInfo::holder(holder).process;
    runner.and_then(|runner| Enclosing::inherited().token_of(name, &runner)).or(holder.token)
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
        let view = show(&locks, name).await?;
        let holder =
            view.holders().find(|holder| enclosing.supervises(holder) && covers(holder.mode, lock.mode));
        let Some(grant) = holder.and_then(|holder| token_of(name, holder).zip(holder.id)) else {
            return Ok(None);
        };
        grants.push(grant);
    }
    Ok(Some(environment::for_locks(&lock.names, grants.into_iter())))
}
