//! The live holders of one lock, whichever table they are in.

use super::group::{Context, Group};
use super::rows::{LiveHold, LockRow};
use crate::stores::common::engine::{self, Hold};
use crate::stores::sqlite::files::liveness::LivenessId;
use crate::types::{ClaimId, Result};

pub(crate) enum Holders<'a> {
    /// The holder in `locks`. It holds exclusively, whatever mode it had asked for.
    Exclusive(Option<LiveHold>),
    Group(Group<'a>),
}

impl<'a> Holders<'a> {
    pub(crate) fn load(context: Context<'a>, lock: Option<&LockRow>) -> Result<Self> {
        let Context { boot, liveness, now, .. } = context;
        Ok(match lock.and_then(|lock| lock.hold.as_ref()) {
            Some(row) if row.is_group() => Self::Group(Group::load(context, row)?),
            Some(row) if row.is_live(boot, now, |id| liveness.of(id)) => {
                Self::Exclusive(Some(LiveHold { hold: row.to_hold(boot, now), process: row.process }))
            }
            _ => Self::Exclusive(None),
        })
    }

    pub(crate) fn get(&self, claim: ClaimId) -> Result<Option<LiveHold>> {
        match self {
            Self::Exclusive(live) => Ok(live.clone().filter(|live| live.hold.claim == claim)),
            Self::Group(group) => group.find(claim),
        }
    }

    pub(crate) fn next_to_expire(&self, except: Option<ClaimId>) -> Result<Option<LiveHold>> {
        match self {
            Self::Exclusive(live) => Ok(live.clone().filter(|live| Some(live.hold.claim) != except)),
            Self::Group(group) => group.next_to_expire(except),
        }
    }

    pub(crate) fn all(self) -> Result<Vec<LiveHold>> {
        match self {
            Self::Exclusive(live) => Ok(live.into_iter().collect()),
            Self::Group(group) => group.all(),
        }
    }

    /// At most `limit` of the processes that holders are bound to.
    pub(crate) fn processes(&self, limit: usize) -> Result<Vec<LivenessId>> {
        match self {
            Self::Exclusive(live) => Ok(live.iter().filter_map(|live| live.process).take(limit).collect()),
            Self::Group(group) => group.processes(limit),
        }
    }
}

impl engine::Holders for Holders<'_> {
    fn find(&self, claim: ClaimId) -> Result<Option<Hold>> {
        Ok(self.get(claim)?.map(|live| live.hold))
    }

    fn any_except(&self, claim: Option<ClaimId>) -> Result<Option<Hold>> {
        Ok(self.next_to_expire(claim)?.map(|live| live.hold))
    }

    fn permits_are_within(&self, limit: u32) -> Result<bool> {
        match self {
            Self::Exclusive(_) => Ok(true),
            Self::Group(group) => group.permits_are_within(limit),
        }
    }
}
