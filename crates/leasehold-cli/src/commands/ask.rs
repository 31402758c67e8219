//! `leasehold ask`: asks the holders of a lock to release it.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use leasehold::admin::{Asked, Holder, LockView};
use leasehold::store::Name;
use leasehold::{Connector, Locks, Result, clock, internal};

use crate::inspect::pattern;
use crate::inspect::poll::{poll_until, show_reclaimed};
use crate::inspect::tracker::GrantKey;
use crate::lock::connect::connect;
use crate::lock::process_info::{ProcessInfo, operator};
use crate::output::reminder::reminding;
use crate::output::{json, log, stray, text};
use crate::{exit, parse};

#[derive(Args, Debug)]
#[command(after_help = ASK_HELP)]
pub(crate) struct AskArgs {
    /// The lock, or a pattern with * or ?
    pub(crate) name: OsString,

    /// The reason, shown to the holder
    #[arg(long, alias = "reason", value_name = "TEXT", value_parser = parse::reason)]
    pub(crate) why: String,

    /// Wait this long for the release, and for a store that is down
    #[arg(short, long, alias = "timeout", value_name = "DURATION", value_parser = parse::wait_limit)]
    pub(crate) wait: Option<Duration>,

    /// Exit code if the lock was not released in time
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = exit::BUSY)]
    pub(crate) conflict_exit_code: u8,

    /// Print each holder that was asked as a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

const ASK_HELP: &str = "\
A holder that listens (`run --on-ask`, `hold`, or a program that calls Guard::asked) is notified within a \
tenth of its TTL, and decides what to do. The request lasts an hour. It goes to all current readers or \
permit holders, and not to later ones.

Exit codes:
  0     the request was sent (with -w: those asked no longer have the lock), or the lock is free
  64    invalid arguments
  124   the lock was not released in time (see -E)
  125   Leasehold failed, or another library holds the lock

Example:
  leasehold ask deploy --why 'hotfix for OPS-42' -w 10m && leasehold run deploy -- make hotfix";

pub(crate) async fn run(store: &str, args: &AskArgs) -> Result<(String, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    stray::warn(std::slice::from_ref(&name));
    reminding(&format!("the release of {name}"), log, ask_and_wait(store, args, name)).await
}

async fn ask_and_wait(store: &str, args: &AskArgs, name: Name) -> Result<(String, u8)> {
    let deadline = args.wait.map(|span| clock::now().plus(span));
    let locks = connect(Connector::new(store).defer_setup(), deadline, log).await?;
    let (mut output, mut asked, mut code) = (String::new(), Vec::new(), 0);
    for name in pattern::expand(&locks, name).await? {
        let holders = ask(&locks, &name, &args.why).await?;
        if holders.is_empty() {
            let text = format!("{name} is free in {}: there is nobody to ask", text::store(&locks));
            output += &render(args, &name, None, false, text);
        } else {
            asked.push((name, holders));
        }
    }
    for (name, holders) in asked {
        let Some(deadline) = deadline else {
            for holder in &holders {
                output += &render(args, &name, Some(holder), false, describe_request(&name, holder));
            }
            continue;
        };
        for holder in &holders {
            log(&format!("{}; waiting for the release", describe_request(&name, holder)));
        }
        let all_released = |view: &LockView| !holders.iter().any(|holder| still_holds(holder, view));
        let (view, _) = poll_until(&locks, &name, deadline, all_released).await?;
        for holder in &holders {
            let released = !still_holds(holder, &view);
            let verb = if released { "no longer holds" } else { "still holds" };
            let text = format!("{} {verb} {name}", text::holder_with_token(&holder.without_value()));
            output += &render(args, &name, Some(holder), released, text);
            code = if released { code } else { args.conflict_exit_code };
        }
    }
    Ok((output, code))
}

/// Sends the request, and returns the holders that it is addressed to.
async fn ask(locks: &Locks, name: &Name, why: &str) -> Result<Vec<Holder>> {
    // Read first: a later view could include holders that joined after the request.
    let view = show_reclaimed(locks, name).await?;
    let Asked::Asked(asked) = internal::ask_as(locks, &operator(), name, why).await? else {
        return Ok(Vec::new());
    };
    let is_known_group = !asked.mode.is_exclusive() && view.holder.is_some() && still_holds(&asked, &view);
    Ok(if is_known_group { view.holders().cloned().collect() } else { vec![asked] })
}

/// Describes the request, including whether the holder will notice it.
fn describe_request(name: &Name, holder: &Holder) -> String {
    let who = text::holder_name(&holder.without_value());
    match ProcessInfo::holder(holder).listens {
        Some(true) => format!("asked {who} to release {name}"),
        Some(false) => format!("{who} holds {name} and does not listen for requests"),
        None => format!("left a request to release {name}; {who} may not be listening"),
    }
}

fn still_holds(asked: &Holder, view: &LockView) -> bool {
    view.grace_left.is_some() || view.holders().any(|holder| GrantKey::of(asked) == GrantKey::of(holder))
}

fn render(args: &AskArgs, name: &Name, holder: Option<&Holder>, gave_up: bool, text: String) -> String {
    if !args.json {
        return text + "\n";
    }
    let mut object = json::named(name, "name");
    object["asked"] = holder.is_some().into();
    object["holder"] = holder.map(json::holder).into();
    object["listens"] = holder.and_then(|holder| ProcessInfo::holder(holder).listens).into();
    object["gave_up"] = gave_up.into();
    json::line(&object)
}

#[cfg(test)]
mod tests {

    use leasehold::FencingToken;

    use super::*;
    use crate::inspect::tracker::tests::held;

    #[test]
    fn holder_is_recognised_even_if_its_reported_token_changes() {
        let asked = held("x", 1, 30_000, 0).holder.unwrap();
        let mut view = held("x", 1, 20_000, 3);
        view.holder.as_mut().unwrap().token = Some(FencingToken::new(1001));
        assert!(still_holds(&asked, &view), "a quorum reports the majority's token");
        assert!(
            !still_holds(&asked, &held("x", 2, 30_000, 0))
                && !still_holds(&asked, &LockView::free(view.name))
        );
        // Locks of other libraries have no claim id.
        let foreign = |token| {
            let mut view = held("x", 1, 30_000, 0);
            let holder = view.holder.as_mut().unwrap();
            (holder.id, holder.token) = (None, Some(FencingToken::new(token)));
            view
        };
        let asked = foreign(7).holder.unwrap();
        assert!(still_holds(&asked, &foreign(7)) && !still_holds(&asked, &foreign(8)));
    }
}
