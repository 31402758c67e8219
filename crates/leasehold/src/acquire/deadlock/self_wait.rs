//! Notices a caller that waits for one side of a read-write lock while it holds the other.
//!
//! Unlike `cycles`, this needs neither an owner nor a queue in the store, and sees only one `Locks`.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Poll, Waker};
use std::thread::ThreadId;

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::types::{Mode, Name, Owner};

/// A unit of work that does one thing at a time.
#[derive(Debug)]
pub(crate) enum Caller {
    Owner(Owner),
    /// Identifies a task on any executor. Keeping the waker prevents another task from reusing its address.
    Task(Waker),
    Thread(ThreadId),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum CallerId {
    Owner(Owner),
    Task(usize),
    Thread(ThreadId),
}

impl Caller {
    pub(crate) async fn this_task() -> Self {
        poll_fn(|cx| Poll::Ready(Self::Task(cx.waker().clone()))).await
    }

    fn id(&self) -> CallerId {
        match self {
            Self::Owner(owner) => CallerId::Owner(owner.clone()),
            Self::Task(waker) => CallerId::Task(waker.data().addr()),
            Self::Thread(thread) => CallerId::Thread(*thread),
        }
    }
}

type Key = (Name, Mode, CallerId);

/// The read and write guards of one `Locks`, by caller.
#[derive(Debug, Default)]
pub(crate) struct CallerHolds(Mutex<HashMap<Key, Weak<CallerHold>>>);

/// Shared by a caller's guards of one name and mode, and dropped with the last of them.
#[derive(Debug)]
pub(crate) struct CallerHold {
    key: Key,
    holds: Arc<CallerHolds>,
    _caller: Caller,
}

impl CallerHolds {
    pub(crate) fn add(self: &Arc<Self>, name: &Name, mode: Mode, caller: Caller) -> Arc<CallerHold> {
        let key = (name.clone(), mode, caller.id());
        let mut table = locked(&self.0);
        table.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let hold = Arc::new(CallerHold { key: key.clone(), holds: self.clone(), _caller: caller });
            table.insert(key, Arc::downgrade(&hold));
            hold
        })
    }

    pub(crate) fn find(&self, name: &Name, mode: Mode, caller: &Caller) -> Option<Weak<CallerHold>> {
        locked(&self.0).get(&(name.clone(), mode, caller.id())).cloned()
    }
}

impl CallerHold {
    /// Returns the table of this hold if it must follow its guard to another task. An owner's stays with that owner.
    pub(crate) fn table_if_bound(&self) -> Option<Arc<CallerHolds>> {
        let (_, _, caller) = &self.key;
        if matches!(caller, CallerId::Owner(_)) { None } else { Some(self.holds.clone()) }
    }
}

impl Drop for CallerHold {
    fn drop(&mut self) {
        let mut table = locked(&self.holds.0);
        // A new hold with the same key may already have replaced this one.
        if table.get(&self.key).is_some_and(|hold| hold.strong_count() == 0) {
            table.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_is_removed_with_the_last_guard() {
        let (holds, name) = (Arc::<CallerHolds>::default(), Name::new("a").unwrap());
        let caller = || Caller::Thread(std::thread::current().id());
        let [first, second] = [(); 2].map(|()| holds.add(&name, Mode::Shared, caller()));
        drop(first);
        assert!(holds.find(&name, Mode::Shared, &caller()).is_some());
        drop(second);
        assert!(locked(&holds.0).is_empty());
    }
}
