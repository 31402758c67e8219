//! Global state of which a forked child gets its own, because its parent's mutexes may be locked for good.

use std::sync::OnceLock;

use crate::clock;

#[derive(Debug)]
pub(crate) struct PerProcess<T>(OnceLock<Box<Generation<T>>>);

#[derive(Debug)]
struct Generation<T> {
    process: u32,
    value: T,
    child: PerProcess<T>,
}

impl<T: Default> PerProcess<T> {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    /// The value of this process.
    pub(crate) fn get(&self) -> &T {
        let process = clock::process();
        let first = || Box::new(Generation { process, value: T::default(), child: Self::new() });
        let generation = self.0.get_or_init(first);
        if generation.is_ours() { &generation.value } else { generation.child.get() }
    }

    /// The values of the processes that this one was forked from, as they were at the fork.
    pub(crate) fn inherited(&self) -> impl Iterator<Item = &T> {
        let generations = std::iter::successors(self.0.get(), |generation| generation.child.0.get());
        generations.filter(|generation| !generation.is_ours()).map(|generation| &generation.value)
    }
}

impl<T> Generation<T> {
    fn is_ours(&self) -> bool {
        // The id of an ancestor that has exited can be reused.
        self.process == clock::process() && self.child.0.get().is_none()
    }
}
