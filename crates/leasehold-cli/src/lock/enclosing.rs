//! What a run passes on to the runs inside it: its owner, the holds that last until they exit, and whether it
//! has chosen a store.

use leasehold::store::Name;
use leasehold::{FencingToken, Guard, Owner};
use serde::{Deserialize, Serialize};

use crate::child;

pub(crate) const VARIABLE: &str = "LEASEHOLD_ENCLOSING";
/// Inner runs publish the holds in their records, which have 4,096 bytes for everything.
const MAX_HOLDS_BYTES: usize = 1_024;

/// A lock's name and the fencing token of one of its holders.
pub(crate) type Hold = (String, u64);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Enclosing {
    owner: Option<String>,
    /// Outermost first, each with the [identity](child::own_identity) of its runner.
    holds: Vec<(Hold, String)>,
    /// Whether one of the runs has a `--max-time`, which ends any wait inside it.
    is_limited: bool,
    /// Whether one of the runs uses another store than the default one. The URL stays out, since it may have a password.
    #[serde(default)]
    pub(crate) has_chosen_store: bool,
}

impl Enclosing {
    /// That of this process. The variable does not count in a process that has outlived or left its run.
    pub(crate) fn inherited() -> Self {
        Self::from_variable().filter(|_| !child::enclosing_runners().is_empty()).unwrap_or_default()
    }

    /// Whether a run with a store of its own has started this process. It may have ended since, or a background
    /// process of `--leave-running` would be refused only now and then.
    pub(crate) fn is_store_chosen() -> bool {
        Self::from_variable().is_some_and(|enclosing| enclosing.has_chosen_store)
    }

    fn from_variable() -> Option<Self> {
        serde_json::from_str(&std::env::var(VARIABLE).ok()?).ok()
    }

    pub(crate) fn owner(&self) -> Option<Owner> {
        Owner::existing(self.owner.as_deref()?).ok()
    }

    pub(crate) fn holds(&self) -> Vec<Hold> {
        self.holds.iter().map(|(hold, _)| hold.clone()).collect()
    }

    /// The token with which the run of `runner` got this lock.
    pub(crate) fn token_of(&self, name: &Name, runner: &str) -> Option<FencingToken> {
        let mut holds = self.holds.iter().filter(|(_, own)| own == runner).map(|(hold, _)| hold);
        holds.find(|(held, _)| held.as_bytes() == name.as_bytes()).map(|(_, token)| FencingToken::new(*token))
    }

    /// The holds that are known to last until this process exits. A command that has other work, or a timer, may
    /// end its inner run.
    pub(crate) fn waiting_holds(&self) -> Vec<Hold> {
        let runners =
            if self.holds.is_empty() || self.is_limited { Vec::new() } else { child::waiting_runners() };
        self.holds
            .iter()
            .filter(|(_, runner)| runners.contains(runner))
            .map(|(hold, _)| hold.clone())
            .collect()
    }

    /// The variable's value for a command that runs under `guards`. Holds that do not fit are left out.
    pub(crate) fn for_command(
        &self,
        owner: Option<&Owner>,
        guards: &[Guard],
        is_limited: bool,
    ) -> Option<String> {
        let runner = child::own_identity();
        let own = guards.iter().filter_map(|guard| {
            let name = std::str::from_utf8(guard.name().as_bytes()).ok()?.to_owned();
            Some(((name, guard.fencing_token().get()), runner.clone()?))
        });
        let mut bytes = 0;
        let holds = self.holds.iter().cloned().chain(own).take_while(|(hold, _)| {
            bytes += serde_json::to_string(hold).map_or(0, |text| text.len() + 1);
            bytes <= MAX_HOLDS_BYTES
        });
        let (owner, is_limited) = (owner.map(Owner::to_string), is_limited || self.is_limited);
        serde_json::to_string(&Self { owner, holds: holds.collect(), is_limited, ..*self }).ok()
    }
}
