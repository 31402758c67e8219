//! What spawned work needs of a guard or a set of guards.

use crate::api::guard::Guard;
use crate::api::set::{GuardSet, LostLock};
use crate::keeper::Keeper;
use crate::store::lease::{Loss, Status};
use crate::types::Name;

pub(super) trait Holding: Sized + Send + Sync + 'static {
    fn keeper(&self) -> &Keeper;

    fn guards(&self) -> &[Guard];

    fn guards_mut(&mut self) -> &mut [Guard];

    /// Resolves when any of the locks is lost.
    fn loss(&self) -> impl Future<Output = (Name, Loss)> + Send;

    /// Releases the locks, and names one that was not held until now.
    fn release(self) -> impl Future<Output = Option<LostLock>> + Send;

    /// Names a lock that is known to be lost.
    fn find_lost(&self) -> Option<LostLock> {
        self.guards().iter().find(|guard| guard.status() == Status::Lost).map(lost_lock)
    }
}

pub(super) fn lost_lock(guard: &Guard) -> LostLock {
    LostLock { name: guard.name().clone(), evidence: guard.held_lock().evidence() }
}

impl Holding for Guard {
    fn keeper(&self) -> &Keeper {
        Guard::keeper(self)
    }

    fn guards(&self) -> &[Guard] {
        std::slice::from_ref(self)
    }

    fn guards_mut(&mut self) -> &mut [Guard] {
        std::slice::from_mut(self)
    }

    async fn loss(&self) -> (Name, Loss) {
        let loss = self.lost().await;
        (self.name().clone(), loss)
    }

    async fn release(self) -> Option<LostLock> {
        let lock = self.held_lock().clone();
        if self.unlock_after_work().await {
            return None;
        }
        Some(LostLock { name: lock.held.name.clone(), evidence: lock.evidence() })
    }
}

impl Holding for GuardSet {
    fn keeper(&self) -> &Keeper {
        &self.keeper
    }

    fn guards(&self) -> &[Guard] {
        &self.guards
    }

    fn guards_mut(&mut self) -> &mut [Guard] {
        &mut self.guards
    }

    fn loss(&self) -> impl Future<Output = (Name, Loss)> + Send {
        self.lost()
    }

    fn release(self) -> impl Future<Output = Option<LostLock>> + Send {
        self.unlock_after_work()
    }
}
