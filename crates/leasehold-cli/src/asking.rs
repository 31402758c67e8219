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

use crate::about::About;
use crate::args::AskArgs;
use crate::breaking::holder_with_token;
use crate::connect::connect;
use crate::looks::is_same;
use crate::status::say;
use crate::{pattern, view, wait};

/// The kind of note that stores a release request.
const KIND: &str = "ask";
/// The metadata key for the claim that a request is addressed to.
const CLAIM: &str = "claim";
const LEAST_BETWEEN_LOOKS: Duration = Duration::from_millis(250);

pub(crate) async fn run(store: &str, args: &AskArgs) -> Result<(String, u8)> {
    let name = Name::new(args.name.as_encoded_bytes())?;
    let deadline = args.wait.map(|span| clock::now().plus(span));
    let locks = connect(Connector::new(store), deadline, say).await?;
    let (mut output, mut asked, mut code) = (String::new(), Vec::new(), 0);
    for name in pattern::expand(&locks, name).await? {
        match locks.ask(name.as_bytes(), &args.why).await? {
            Asked::Asked(holder) => asked.push((name, holder)),
            Asked::NotHeld => {
                let text = format!("{name} is free in {}: there is nobody to ask", view::store(&locks));
                output += &told(args, &name, None, false, text);
            }
        }
    }
    for (name, holder) in asked {
        let Some(deadline) = deadline else {
            output += &told(args, &name, Some(&holder), false, request(&name, &holder));
            continue;
        };
        say(&format!("{}; waiting for the release", request(&name, &holder)));
        let gone = gave_up(&locks, &name, &holder, deadline).await?;
        let text = format!(
            "{} {} {name}",
            holder_with_token(&holder),
            if gone { "no longer holds" } else { "still holds" }
        );
        output += &told(args, &name, Some(&holder), gone, text);
        code = if gone { code } else { args.conflict_exit_code };
    }
    Ok((output, code))
}

/// Describes the request, including whether the holder will notice it.
fn request(name: &Name, holder: &Holder) -> String {
    let who = view::who(holder);
    match About::holder(holder).listens {
        Some(true) => format!("asked {who} to release {name}"),
        Some(false) => format!("{who} holds {name} and does not listen for requests"),
        None => format!("left a request to release {name}; {who} may not be listening"),
    }
}

/// Waits for that holder's grant to end. Returns false on timeout.
async fn gave_up(locks: &Locks, name: &Name, asked: &Holder, deadline: Instant) -> Result<bool> {
    let (_, gone) = wait::until(locks, name, deadline, |view| !has_still(asked, view)).await?;
    Ok(gone)
}

fn has_still(asked: &Holder, view: &LockView) -> bool {
    view.holder.as_ref().is_some_and(|holder| is_same(asked, holder))
}

fn told(args: &AskArgs, name: &Name, holder: Option<&Holder>, gave_up: bool, text: String) -> String {
    if !args.json {
        return text + "\n";
    }
    let mut object = view::named_json(name, "name");
    object["asked"] = holder.is_some().into();
    object["holder"] = holder.map(view::holder_json).into();
    object["listens"] = holder.and_then(|holder| About::holder(holder).listens).into();
    object["gave_up"] = gave_up.into();
    view::json_line(&object)
}

/// The pending release request for this holder, if any. One round trip.
pub(crate) async fn of(locks: &Locks, name: &Name, holder: &Holder) -> Result<Option<Note>> {
    let Some(id) = holder.id else { return Ok(None) };
    let note = locks.note(name.as_bytes(), KIND).await?;
    Ok(note.filter(|note| note.record.metadata.get(CLAIM) == Some(&id.to_string())))
}

/// The requester and the reason, safe to print.
pub(crate) fn note_told(note: &Note, view: &LockView) -> String {
    let age = view::age(note.since_unix_micros, view);
    let ago = age.map_or_else(String::new, |age| format!("{} ago ", view::rough(age)));
    let why = view::escaped(note.record.label.as_deref().unwrap_or_default());
    format!("{ago}by {}: {why}", view::process(&note.record))
}

pub(crate) fn note_json(note: &Note) -> Value {
    json!({
        "host": note.record.host,
        "pid": note.record.pid,
        "why": note.record.label,
        "since_unix_ms": note.since_unix_micros.map(|micros| micros / 1000),
    })
}

type Look = Pin<Box<dyn Future<Output = Ask> + Send>>;

/// Yields each release request once.
pub(crate) struct Asks {
    /// One per lock; empty when not listening.
    looks: Vec<Look>,
    told: Vec<Option<Ask>>,
    pause: Duration,
}

/// A request to release one of the locks.
#[derive(Debug)]
pub(crate) struct Heard {
    pub(crate) name: Name,
    pub(crate) token: FencingToken,
    /// The requester, safe to print.
    pub(crate) by: String,
    /// The reason, safe to print.
    pub(crate) why: String,
}

impl Asks {
    /// Listening costs ten store requests per lock and TTL.
    pub(crate) fn of(guards: &GuardSet, ttl: Duration, is_listening: bool) -> Self {
        let guards = guards.guards().iter().filter(|_| is_listening);
        let looks: Vec<Look> = guards.map(|guard| Box::pin(guard.asked()) as Look).collect();
        let pause = (ttl / RENEWALS_PER_TTL).max(LEAST_BETWEEN_LOOKS);
        Self { told: vec![None; looks.len()], looks, pause }
    }

    /// Waits for a new request. Cancel safe.
    pub(crate) async fn next(&mut self, guards: &GuardSet) -> Heard {
        loop {
            let (at, ask) = poll_fn(|context| {
                for (at, look) in self.looks.iter_mut().enumerate() {
                    if let Poll::Ready(ask) = look.as_mut().poll(context) {
                        return Poll::Ready((at, ask));
                    }
                }
                Poll::Pending
            })
            .await;
            let guard = &guards.guards()[at];
            let (pause, again) = (self.pause, guard.asked());
            self.looks[at] = Box::pin(async move {
                clock::sleep(pause).await;
                again.await
            });
            if self.told[at].as_ref() == Some(&ask) {
                continue;
            }
            let heard = Heard {
                name: guard.name().clone(),
                token: guard.fencing_token(),
                by: view::process(&ask.by),
                why: view::escaped(ask.why()),
            };
            self.told[at] = Some(ask);
            return heard;
        }
    }
}

impl Heard {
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
        assert!(has_still(&asked, &view), "a quorum reports the majority's token");
        assert!(
            !has_still(&asked, &held("x", 2, 30_000, 0)) && !has_still(&asked, &LockView::free(view.name))
        );
        // Locks of other libraries have no claim id.
        let foreign = |token| {
            let mut view = held("x", 1, 30_000, 0);
            let holder = view.holder.as_mut().unwrap();
            (holder.id, holder.token) = (None, Some(FencingToken::new(token)));
            view
        };
        let asked = foreign(7).holder.unwrap();
        assert!(has_still(&asked, &foreign(7)) && !has_still(&asked, &foreign(8)));
    }
}
