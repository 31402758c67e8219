//! `leasehold check`: tests whether a fencing token is still the newest for its lock.

use leasehold::{FencingToken, LockView, Name, Result};
use serde_json::json;

use crate::args::CheckArgs;
use crate::breaking::{self, BreakNote};
use crate::exit;
use crate::view;

pub(crate) async fn run(store: &str, args: &CheckArgs) -> Result<(String, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    let locks = leasehold::connect(store).await?;
    let view = locks.show(name.as_bytes()).await?;
    let token = FencingToken::new(args.token);
    let broken = breaking::find_break(&locks, &name, token, view.holder.as_ref()).await?;
    let (is_newest, why) = match &broken {
        Some(note) => (false, format!("token {token} of {name} was broken {}", note.describe(&view))),
        None => evaluate(&view, token),
    };
    let text = if args.json {
        let mut object = view::lock_json(&view, locks.guarantees().knows_waiters);
        object["token"] = json!(args.token);
        object["newest"] = is_newest.into();
        object["broken"] = broken.as_ref().map(BreakNote::json).into();
        view::json_line(&object)
    } else {
        format!("{why}\n")
    };
    Ok((text, if is_newest { 0 } else { exit::MISMATCH }))
}

/// Whether the token is provably the newest, and an explanation.
fn evaluate(view: &LockView, token: FencingToken) -> (bool, String) {
    let name = &view.name;
    let holder = view.holder.as_ref();
    let newest = holder.and_then(|holder| holder.token).max(view.last_token);
    match (newest, holder) {
        (_, Some(holder)) if holder.token.is_none() => {
            (false, format!("{name} is held by {}, which uses no tokens", view::holder_name(holder)))
        }
        // The holder reserved a block of tokens for hand-offs within its process.
        (Some(last), Some(holder)) if holder.token <= Some(token) && token < last => {
            let who = view::holder_name(holder);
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
            (true, format!("{} holds {name} with token {token}", view::holder_name(holder)))
        }
        (Some(_), None) => (true, format!("token {token} is the newest of {name}, which nobody holds now")),
        (None, _) => (false, format!("the store does not know the last token of {name}, which nobody holds")),
    }
}
