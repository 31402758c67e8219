//! `leasehold ask`: asks the holder of a lock to release it.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::{
    Ask, Asked, Connector, FencingToken, GuardSet, Holder, LockView, Locks, Name, Note, RENEWALS_PER_TTL,
    Result,
};
use serde_json::{Value, json};

use crate::about::ProcessInfo;
use crate::args::AskArgs;
use crate::breaking::holder_with_token;
use crate::connect::connect;
use crate::looks::is_same_grant;
use crate::status::log;
use crate::{pattern, view, wait};

/// The kind of note that stores a release request.
const ASK_KIND: &str = "ask";
/// The metadata key for the claim that a request is addressed to.
const CLAIM_KEY: &str = "claim";
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(store: &str, args: &AskArgs) -> Result<(String, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    let deadline = args.wait.map(|span| clock::now().plus(span));
    let locks = connect(Connector::new(store), deadline, log).await?;
    let (mut output, mut asked, mut code) = (String::new(), Vec::new(), 0);
    for name in pattern::expand(&locks, name).await? {
        match locks.ask(name.as_bytes(), &args.why).await? {
            Asked::Asked(holder) => asked.push((name, holder)),
            Asked::NotHeld => {
                let text = format!("{name} is free in {}: there is nobody to ask", view::store(&locks));
                output += &render(args, &name, None, false, text);
            }
        }
    }
    for (name, holder) in asked {
        let Some(deadline) = deadline else {
            output += &render(args, &name, Some(&holder), false, describe_request(&name, &holder));
            continue;
        };
        log(&format!("{}; waiting for the release", describe_request(&name, &holder)));
        let released = wait_for_release(&locks, &name, &holder, deadline).await?;
        let text = format!(
            "{} {} {name}",
            holder_with_token(&holder),
            if released { "no longer holds" } else { "still holds" }
        );
        output += &render(args, &name, Some(&holder), released, text);
        code = if released { code } else { args.conflict_exit_code };
    }
    Ok((output, code))
}

/// Describes the request, including whether the holder will notice it.
fn describe_request(name: &Name, holder: &Holder) -> String {
    let who = view::holder_name(holder);
    match ProcessInfo::holder(holder).listens {
        Some(true) => format!("asked {who} to release {name}"),
        Some(false) => format!("{who} holds {name} and does not listen for requests"),
        None => format!("left a request to release {name}; {who} may not be listening"),
    }
}

/// Waits for that holder's grant to end. Returns false on timeout.
async fn wait_for_release(locks: &Locks, name: &Name, asked: &Holder, deadline: Instant) -> Result<bool> {
    let (_, released) = wait::poll_until(locks, name, deadline, |view| !still_holds(asked, view)).await?;
    Ok(released)
}

fn still_holds(asked: &Holder, view: &LockView) -> bool {
    view.holder.as_ref().is_some_and(|holder| is_same_grant(asked, holder))
}

fn render(args: &AskArgs, name: &Name, holder: Option<&Holder>, gave_up: bool, text: String) -> String {
    if !args.json {
        return text + "\n";
    }
    let mut object = view::named_json(name, "name");
    object["asked"] = holder.is_some().into();
    object["holder"] = holder.map(view::holder_json).into();
    object["listens"] = holder.and_then(|holder| ProcessInfo::holder(holder).listens).into();
    object["gave_up"] = gave_up.into();
    view::json_line(&object)
}

/// The pending release request for this holder, if any. One round trip.
pub(crate) async fn pending_ask(locks: &Locks, name: &Name, holder: &Holder) -> Result<Option<Note>> {
    let Some(id) = holder.id else { return Ok(None) };
    let note = locks.note(name.as_bytes(), ASK_KIND).await?;
    Ok(note.filter(|note| note.record.metadata.get(CLAIM_KEY) == Some(&id.to_string())))
}

/// The requester and the reason, safe to print.
pub(crate) fn describe_ask(note: &Note, view: &LockView) -> String {
    let age = view::age(note.since_unix_micros, view);
    let ago = age.map_or_else(String::new, |age| format!("{} ago ", view::rough(age)));
    let why = view::escaped(note.record.label.as_deref().unwrap_or_default());
    format!("{ago}by {}: {why}", view::process(&note.record))
}

pub(crate) fn ask_json(note: &Note) -> Value {
    json!({
        "host": note.record.host,
        "pid": note.record.pid,
        "why": note.record.label,
        "since_unix_ms": note.since_unix_micros.map(|micros| micros / 1000),
    })
}

type PendingAsk = Pin<Box<dyn Future<Output = Ask> + Send>>;

/// Yields each release request once.
pub(crate) struct AskListener {
    /// One per lock; empty when not listening.
    pending: Vec<PendingAsk>,
    reported: Vec<Option<Ask>>,
    interval: Duration,
}

/// A request to release one of the locks.
#[derive(Debug)]
pub(crate) struct ReleaseRequest {
    pub(crate) name: Name,
    pub(crate) token: FencingToken,
    /// The requester, safe to print.
    pub(crate) by: String,
    /// The reason, safe to print.
    pub(crate) why: String,
}

impl AskListener {
    /// Listening costs ten store requests per lock and TTL.
    pub(crate) fn new(guards: &GuardSet, ttl: Duration, is_listening: bool) -> Self {
        let guards = guards.guards().iter().filter(|_| is_listening);
        let pending: Vec<PendingAsk> = guards.map(|guard| Box::pin(guard.asked()) as PendingAsk).collect();
        let interval = (ttl / RENEWALS_PER_TTL).max(MIN_POLL_INTERVAL);
        Self { reported: vec![None; pending.len()], pending, interval }
    }

    /// Waits for a new request. Cancel safe.
    pub(crate) async fn next(&mut self, guards: &GuardSet) -> ReleaseRequest {
        loop {
            let (at, ask) = poll_fn(|context| {
                for (at, future) in self.pending.iter_mut().enumerate() {
                    if let Poll::Ready(ask) = future.as_mut().poll(context) {
                        return Poll::Ready((at, ask));
                    }
                }
                Poll::Pending
            })
            .await;
            let guard = &guards.guards()[at];
            let (interval, again) = (self.interval, guard.asked());
            self.pending[at] = Box::pin(async move {
                clock::sleep(interval).await;
                again.await
            });
            if self.reported[at].as_ref() == Some(&ask) {
                continue;
            }
            let request = ReleaseRequest {
                name: guard.name().clone(),
                token: guard.fencing_token(),
                by: view::process(&ask.by),
                why: view::escaped(ask.why()),
            };
            self.reported[at] = Some(ask);
            return request;
        }
    }
}

impl ReleaseRequest {
    pub(crate) fn message(&self) -> String {
        format!("{} asks for the lock {}: {}", self.by, self.name, self.why)
    }

    pub(crate) fn details(&self) -> Value {
        json!({ "name": self.name.to_string(), "token": self.token, "by": self.by, "why": self.why })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::looks::tests::held;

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
