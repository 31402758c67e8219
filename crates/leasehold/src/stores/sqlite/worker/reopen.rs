//! Closes a store's connection for a fork, after a panic, or because its files are gone, and opens it again when
//! it is needed.

use std::time::Duration;

use super::connection::{Database, IfMissing};
use crate::clock;
use crate::clock::task::{catch_panic, locked};
use crate::stores::common::waiters::News;
use crate::stores::sqlite::files::liveness::Processes;
use crate::stores::sqlite::files::open::Link;
use crate::stores::sqlite::fork::barrier;
use crate::types::{Error, Result};

/// The monitor's pause after a panic, which keeps a recurring panic from using a whole core.
const PAUSE_AFTER_PANIC: Duration = Duration::from_secs(1);

impl Database {
    /// Makes sure that the connection is open, on the files that a new process would find. If it had to be
    /// opened, the gate is held. No transaction may be open.
    pub(crate) fn ensure_open(&mut self, if_missing: IfMissing) -> Result<()> {
        self.close_if_replaced();
        if self.link.is_some() {
            return Ok(());
        }
        if self.incarnation.is_some_and(|known| !known.is_at(&self.path)) {
            self.forget_files();
        }
        let link = match self.incarnation {
            Some(_) => Link::reopen(&self.path)?,
            None => self.open_anew(if_missing)?,
        };
        if self.incarnation != Some(link.incarnation) {
            self.move_to(&link)?;
        }
        self.link = Some(link);
        Ok(())
    }

    /// Makes sure that the connection is open, like `ensure_open`. If opening took the gate, the gate is
    /// released again, so that a long read blocks no other process.
    pub(crate) fn open_to_read(&mut self, if_missing: IfMissing) -> Result<()> {
        let had_gate = self.has_gate();
        self.ensure_open(if_missing)?;
        if !had_gate {
            self.release_gate();
        }
        Ok(())
    }

    fn open_anew(&self, if_missing: IfMissing) -> Result<Link> {
        let create = self.may_create && if_missing == IfMissing::Create;
        if !create && matches!(self.given_path.try_exists(), Ok(false)) {
            let error = Error::rejected("the lock database was deleted while it was in use");
            return Err(error.advise("its locks are lost: take them again").on_store(&self.location));
        }
        Link::open(&self.given_path, create, &|| true)
    }

    /// Starts to use the files of `link` in place of the former ones.
    fn move_to(&mut self, link: &Link) -> Result<()> {
        if self.incarnation.is_some() {
            self.forget_files();
        }
        if link.path == self.path && self.processes.in_place() {
            // A restored copy may have holds that are bound to our liveness file.
            self.in_doubt = true;
        } else {
            self.processes = Processes::create(&link.path, &link.found)?;
            *locked(&self.liveness_file) = self.processes.file();
        }
        (self.path, self.incarnation) = (link.path.clone(), Some(link.incarnation));
        Ok(())
    }

    /// Closes the connection and ends the session if the files were deleted or replaced. No transaction may
    /// be open.
    pub(crate) fn close_if_replaced(&mut self) {
        if self.link.as_ref().is_some_and(|link| !link.identity.is_in_place()) || self.is_redirected() {
            self.link = None;
            self.forget_files();
        }
    }

    /// Whether a symbolic link now leads new processes to another database. A link can be missing for a moment while
    /// it is recreated, which changes nothing.
    fn is_redirected(&self) -> bool {
        self.given_path != self.path
            && self.incarnation.is_some_and(|known| known.is_replaced_at(&self.given_path))
    }

    /// Ends the session: its holds are lost, and its waiters must submit their claims again.
    fn forget_files(&mut self) {
        self.incarnation = None;
        self.session += 1;
        self.bound.clear();
        self.cleaned_to.clear();
        self.schedule.stop();
        self.schedule.local.clear();
        self.schedule.has_waited = false;
        self.waiters.lock().remove_if(|_| true);
        let store = &self.location;
        catch_panic(
            || tracing::warn!(%store, "the lock database was deleted or replaced; its locks are lost"),
        );
    }

    pub(crate) fn take_gate_to_claim(&mut self) -> Result<()> {
        self.take_gate(IfMissing::Create)
    }

    pub(crate) fn take_existing_gate(&mut self) -> Result<()> {
        self.take_gate(IfMissing::Fail)
    }

    /// Closes the connection if the process is about to fork. The worker calls this method between turns.
    pub(crate) fn close_if_forking(&mut self) {
        if self.link.is_some() && barrier::is_forking() {
            self.link = None;
        }
    }

    /// Rolls back what a panic has interrupted. Holds remain, and waiters submit their claims again.
    pub(crate) fn recover(&mut self) {
        self.close_if_replaced();
        self.link = None;
        self.forget_transaction();
        self.schedule.local.clear();
        self.schedule.timer = None;
        self.schedule.next = clock::now().plus(PAUSE_AFTER_PANIC);
        self.schedule.arm();
        self.waiters.lock().update_all(|waiter| waiter.learn(News::Unsure));
    }
}
