//! `leasehold check`: tests whether a fencing token is still the newest for its lock.

use std::ffi::OsString;

use clap::Args;
use leasehold::admin::LockView;
use leasehold::internal::find_break;
use leasehold::store::{Guarantees, Name};
use leasehold::{FencingToken, Result};
use serde_json::json;

use crate::exit;
use crate::inspect::notes::BreakNote;
use crate::inspect::poll::show_reclaimed;
use crate::lock::environment;
use crate::output::{group, json, stray, text};

#[derive(Args, Debug)]
#[command(after_help = CHECK_HELP)]
pub(crate) struct CheckArgs {
    /// The lock
    pub(crate) name: OsString,

    /// The fencing token, which `run` passes in LEASEHOLD_TOKEN
    #[arg(long, value_name = "N")]
    pub(crate) token: u64,

    /// Print the result and the state of the lock as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const CHECK_HELP: &str = "\
The token can become stale right after the check. A resource that compares tokens itself is safer.

Exit codes:
  0     no newer token was granted, or a current reader or permit holder has this one
  1     the token is stale, was broken (`leasehold break`), or cannot be verified
  64    invalid arguments
  125   Leasehold failed

Example:
  leasehold check nightly-backup --token \"$LEASEHOLD_TOKEN\" && mv report.tmp report";

pub(crate) async fn run(store: &str, args: &CheckArgs) -> Result<(String, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    stray::warn(std::slice::from_ref(&name));
    let locks = crate::inspect::connect(store).await?;
    let view = show_reclaimed(&locks, &name).await?;
    let token = FencingToken::new(args.token);
    let broken = find_break(&locks, &view, token).await?.map(BreakNote::from);
    let (is_newest, why) = match &broken {
        Some(note) => (false, format!("token {token} of {name} was broken {}", note.describe(&view))),
        None if group::holds(&view) => evaluate_in_group(&view.without_values(), token),
        None => evaluate(&view.without_values(), token, &locks.guarantees()),
    };
    let text = if args.json {
        let mut object = json::lock(&view, locks.guarantees().knows_waiters);
        object["token"] = json!(args.token);
        object["newest"] = is_newest.into();
        object["broken"] = broken.as_ref().map(BreakNote::json).into();
        json::line(&object)
    } else {
        format!("{why}\n")
    };
    Ok((text, if is_newest { 0 } else { exit::MISMATCH }))
}

/// Whether a member of the group has the token, and an explanation. Later members do not make it stale.
fn evaluate_in_group(view: &LockView, token: FencingToken) -> (bool, String) {
    let name = &view.name;
    match view.holders().find(|holder| holder.token == Some(token)) {
        Some(holder) => {
            (true, format!("{} holds {name} with token {token}, {}", text::holder_name(holder), holder.mode))
        }
        None => {
            (false, format!("no holder of {name} has token {token}: it is held by {}", group::describe(view)))
        }
    }
}

/// Whether the token is provably the newest, and an explanation.
fn evaluate(view: &LockView, token: FencingToken, store: &Guarantees) -> (bool, String) {
    let name = &view.name;
    let holder = view.holder.as_ref();
    let newest = holder.and_then(|holder| holder.token).max(view.last_token);
    match (newest, holder) {
        // On other stores, a larger token means that the claim has lost the lock and got it again.
        (_, Some(holder)) if store.may_show_larger_tokens() && environment::is_inherited(token, holder) => {
            (true, format!("{} holds {name} with token {token}", text::holder_name(holder)))
        }
        (_, Some(holder)) if holder.token.is_none() => {
            (false, format!("{name} is held by {}, which uses no tokens", text::holder_name(holder)))
        }
        // The holder reserved a block of tokens for hand-offs within its process.
        (Some(last), Some(holder)) if holder.token <= Some(token) && token < last => {
            let who = text::holder_name(holder);
            let why =
                format!("{who} holds {name} with a range of tokens; the store does not know which is in use");
            (false, why)
        }
        (Some(newest), _) if newest > token => {
            (false, format!("token {token} of {name} is stale: {newest} has since been granted"))
        }
        (Some(newest), _) if newest < token => {
            (false, format!("token {token} of {name} was never granted: the newest is {newest}"))
        }
        (Some(_), Some(holder)) => {
            (true, format!("{} holds {name} with token {token}", text::holder_name(holder)))
        }
        (Some(_), None) => (true, format!("token {token} is the newest of {name}, which nobody holds now")),
        (None, _) => (false, format!("the store does not know the last token of {name}, which nobody holds")),
    }
}
