//! Which grace periods postpone the limits of a call.
//!
//! A job or the command waits out all of them. Any other call waits out only a default grace period, and only if its
//! client is a [newcomer](crate::store::grace::known).

use std::sync::OnceLock;
use std::time::Duration;

use crate::clock::Instant;
use crate::keeper::Keeper;
use crate::store::grace::GraceWait;
use crate::types::{Error, Name};

/// For a step that leaves grace periods to its caller.
pub(crate) static NO_GRACE: CallGrace = CallGrace { scope: Scope::None, wait: OnceLock::new() };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    None,
    AsNewcomer,
    All,
}

/// The grace periods of one call, which its steps share.
#[derive(Debug)]
pub(crate) struct CallGrace {
    scope: Scope,
    wait: OnceLock<GraceWait>,
}

impl CallGrace {
    /// `asked_for` is from the call's options.
    pub(crate) fn new(asked_for: Option<&GraceWait>) -> Self {
        match asked_for {
            Some(wait) => Self { scope: Scope::All, wait: wait.clone().into() },
            None => Self { scope: Scope::AsNewcomer, wait: OnceLock::new() },
        }
    }

    /// Returns `None` if the call has certainly not been postponed.
    pub(crate) fn wait(&self) -> Option<&GraceWait> {
        self.wait.get()
    }

    pub(crate) fn postponement(&self) -> Duration {
        self.wait().map_or(Duration::ZERO, GraceWait::postponement)
    }

    /// Returns `None` unless the call waits out the period in question.
    fn wait_if(&self, keeper: &Keeper, is_part_of_connecting: bool) -> Option<&GraceWait> {
        let is_covered = self.scope == Scope::All || self.scope == Scope::AsNewcomer && is_part_of_connecting;
        is_covered.then(|| self.wait.get_or_init(|| GraceWait::new(keeper.clock())))
    }

    /// If a grace period that this call waits out has refused the request that began at `asked`, counts it and
    /// returns when to ask again.
    pub(crate) fn count(&self, keeper: &Keeper, error: &Error, asked: Instant) -> Option<Instant> {
        let (left, now) = (error.grace_left()?, keeper.clock().now());
        let wait = self.wait_if(keeper, keeper.graces().refuses_newcomer(error, now))?;
        match error.default_grace().and(error.name()).and_then(|name| keeper.known_grace(name)) {
            Some(known) => wait.count_in_order(asked, now.plus(left), known),
            None => wait.count(asked, left),
        }
    }

    /// If earlier calls of a newcomer are waiting for a period, which may just have ended, counts the time until the
    /// turn of a call that begins `now`, and returns that turn.
    pub(crate) fn count_turn(&self, keeper: &Keeper, name: &Name, now: Instant) -> Option<Instant> {
        if !keeper.graces().may_have_turns(now)
            || name.is_note()
            || self.wait().is_some_and(GraceWait::has_counted)
        {
            return None;
        }
        let known =
            keeper.known_grace(name).filter(|known| known.is_part_of_connecting && known.delays(now))?;
        self.wait_if(keeper, true)?.count_in_order(now, known.end, known)
    }

    /// Counts what the process knows of a period, for a call that has waited in the process since it `began`.
    /// Returns the time that this adds.
    pub(crate) fn count_known(&self, keeper: &Keeper, name: &Name, began: Instant) -> Duration {
        let before = self.postponement();
        if let Some(known) = keeper.known_grace(name)
            && let Some(wait) = self.wait_if(keeper, known.is_part_of_connecting)
        {
            wait.count_known(began, known);
        }
        self.postponement().saturating_sub(before)
    }
}
