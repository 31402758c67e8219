//! Breaking a lock, and asking a holder to release it.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::task::shielded;
use crate::clock::{self, Clock, Instant};
use crate::store::Store;
use crate::store::{grace, note};
use crate::types::{
    Binding, Claim, ClaimId, Error, ErrorKind, FencingToken, Handle, Held, Holder, LockView,
    MAX_RECORD_BYTES, Name, Note, Query, Record, Released, Result, Revoked,
};

/// How long the note about a broken lock is kept, if the store allows that TTL.
const BREAK_NOTE_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
/// The limit on the holder's description in that note.
const MAX_HOLDER_CHARS: usize = 300;
/// The breaker's lease outlasts the delay by this much, leaving time to hand the lock to the next waiter.
const HAND_OFF_MARGIN: Duration = Duration::from_secs(2);
/// How long a release request is kept.
const ASK_NOTE_TTL: Duration = Duration::from_secs(3600);

/// In the metadata of a breaker: the revoked token.
const BROKEN_TOKEN: &str = "broken-token";
/// In the metadata of a breaker: a description of the former holder.
const BROKEN_HOLDER: &str = "broken-holder";
/// In the metadata of a request to several holders: the largest of their tokens.
const UP_TO_TOKEN: &str = "up-to-token";
/// In the metadata that the command writes: the user who ran it. Nothing verifies that name.
pub const USER_METADATA: &str = "leasehold.user";

/// Why a lock is broken or asked for, and by whom.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reason<'a> {
    pub(crate) text: &'a str,
    pub(crate) user: Option<&'a str>,
}

impl<'a> Reason<'a> {
    pub(crate) fn without_user(text: &'a str) -> Self {
        Self { text, user: None }
    }

    fn record(self) -> Record {
        Record { label: Some(self.text.to_owned()), ..Record::of_this_process() }
    }

    /// Adds the user to an otherwise complete record, unless that makes it too long.
    fn sign(self, record: &mut Record) {
        let Some(user) = self.user else { return };
        record.metadata.insert(USER_METADATA.into(), user.into());
        if record.encode().len() > MAX_RECORD_BYTES {
            record.metadata.remove(USER_METADATA);
        }
    }
}

/// Who wrote the record of a break or request, as `user@host:pid` or `host:pid`. The text is not escaped.
pub fn describe_author(record: &Record) -> String {
    let Record { host, pid, metadata, .. } = record;
    match metadata.get(USER_METADATA) {
        Some(user) => format!("{user}@{host}:{pid}"),
        None => format!("{host}:{pid}"),
    }
}

/// The outcome of [`Locks::break_lock`](crate::Locks::break_lock).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::{admin::Broken, FencingToken};
/// let wrong = FencingToken::new(7);
/// let broken = locks.break_lock("bill", wrong, "hangs", std::time::Duration::ZERO).await?;
/// assert!(matches!(broken, Broken::HolderChanged(_)));
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use]
pub enum Broken {
    /// The lock was taken from its holder.
    Broken(Break),
    /// The lock is free.
    NotHeld,
    /// The lock is held with a different token. Nothing was changed.
    HolderChanged(Holder),
}

/// A broken lock during the delay in which it cannot be acquired.
///
/// If this value is dropped, the lock becomes available two seconds after the delay, or after the store's
/// minimum TTL if that is longer. On Consul it takes up to twice as long plus the lock-delay: 51 s for a
/// delay of 15 s.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// # use std::time::Duration;
/// use leasehold::admin::Broken;
/// let token = guard.fencing_token();
/// let broken = locks.break_lock("bill", token, "hangs", Duration::ZERO).await?;
/// let Broken::Broken(taken) = broken else { panic!("the holder changed") };
/// println!("taken from {}", taken.holder);
/// taken.pass_on().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "waiters get the lock sooner if it is passed on"]
pub struct Break {
    /// The previous holder.
    pub holder: Holder,
    /// The error, if the [`Note`] about the break could not be written.
    pub unwritten: Option<Error>,
    store: Arc<dyn Store>,
    clock: Clock,
    by: Held,
    free_at: Instant,
}

impl Break {
    /// The rest of the delay. No I/O.
    pub fn free_in(&self) -> Duration {
        self.free_at.since(self.clock.now())
    }

    /// For a holder that is known to have stopped.
    #[allow(dead_code, reason = "only the feature `once` uses it")]
    pub(crate) fn end_delay(&mut self) {
        self.free_at = self.clock.now();
    }

    /// See [`handle_of`]. Takes one round trip, because a revocation does not return its token.
    pub(crate) async fn handle(&self) -> Result<Option<Handle>> {
        let own = hold_of(&*self.store, &self.by.name, self.by.id).await?;
        Ok(own.and_then(|own| handle_of(&*self.store, &self.by.name, &own)))
    }

    /// Waits for the delay to pass, then releases the lock to the next waiter.
    ///
    /// # Errors
    /// Those of the store. The lock then expires a little later.
    ///
    /// # Cancel safety
    /// If cancelled, the lock expires a little later.
    ///
    /// # Round trips
    /// One, at the end.
    pub async fn pass_on(self) -> Result<Released> {
        self.clock.sleep(self.free_in()).await;
        shielded(self.store.release(&self.by)).await
    }
}

/// The outcome of [`Locks::ask`](crate::Locks::ask).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::admin::Asked;
/// assert!(matches!(locks.ask("bill", "the month is over").await?, Asked::NotHeld));
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use]
#[expect(clippy::large_enum_variant, reason = "boxing would break the public API")]
pub enum Asked {
    /// The request was stored for this holder and any others. They are free to ignore it.
    Asked(Holder),
    /// The lock is free.
    NotHeld,
}

/// A request to release a lock, as returned by [`Guard::asked`](crate::Guard::asked). Two values are equal if
/// they stem from the same request.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// let _ = locks.ask("bill", "the month is over").await?;
/// let ask = guard.asked().await;
/// println!("{} asks: {}", ask.by.host, ask.why());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ask {
    /// The requester's host and process, with the reason as `label`.
    pub by: Record,
    /// Distinguishes requests with equal contents.
    note: ClaimId,
}

impl Ask {
    /// The reason, or an empty string.
    pub fn why(&self) -> &str {
        self.by.label.as_deref().unwrap_or_default()
    }
}

/// See [`Locks::break_lock`](crate::Locks::break_lock). The store must show the token `expected`. The note about the
/// break names `own`, by which the holder looks for it.
pub(crate) async fn break_lock(
    store: Arc<dyn Store>,
    clock: &Clock,
    name: Name,
    expected: FencingToken,
    own: FencingToken,
    reason: Reason<'_>,
    delay: Duration,
) -> Result<Broken> {
    let mut record = reason.record();
    record.metadata.insert(BROKEN_TOKEN.into(), own.to_string());
    note::encoded(&record, &name)?;
    let holders = holders_of(&*store, &name).await?;
    let wanted = holders.iter().find(|holder| holder.token == Some(expected));
    let Some(holder) = wanted.or(holders.first()).cloned() else { return Ok(Broken::NotHeld) };
    let (Some(id), Some(_)) = (holder.id, holder.token.filter(|token| *token == expected)) else {
        return Ok(Broken::HolderChanged(holder));
    };
    record.metadata.insert(BROKEN_HOLDER.into(), holder.to_string().chars().take(MAX_HOLDER_CHARS).collect());
    reason.sign(&mut record);
    // Not capped at the remaining lease: the holder may renew between our read and the revocation.
    let guarantees = store.guarantees();
    let ttl =
        delay.saturating_add(HAND_OFF_MARGIN).clamp(guarantees.least_ttl, guarantees.most_ttl_beyond_grace());
    let by = Claim::new(name.clone(), clock::claim_id(), ttl)
        .with_mode(holder.mode)
        .with_binding(Binding::Expiry)
        .with_record(record.encode().into());
    // The broken lease may be longer than a grace period.
    let by = Claim { beyond_grace: true, ..by };
    let held = Handle::new(name.clone(), id, expected).with_mode(holder.mode).held();
    let remaining = match revoke(&*store, &held, &by).await? {
        Revoked::Revoked(remaining) => remaining,
        Revoked::NotHeld => return Ok(Broken::NotHeld),
        Revoked::HeldByOther => {
            let now = holders_of(&*store, &name).await?.into_iter().next();
            return Ok(now.map_or(Broken::NotHeld, Broken::HolderChanged));
        }
    };
    let free_at = clock.now().plus(remaining.min(delay));
    let unwritten = note::write(&*store, note::BREAK, &name, &record, BREAK_NOTE_TTL).await.err();
    let by = Held { suspect: false, ..Held::unanswered(&by) };
    Ok(Broken::Broken(Break { holder, unwritten, store, clock: clock.clone(), by, free_at }))
}

/// Revokes, retrying once after a lost reply. Revocation is idempotent for the same `by`.
async fn revoke(store: &dyn Store, held: &Held, by: &Claim) -> Result<Revoked> {
    let unknown = match store.revoke(held, by).await {
        Err(error) if error.kind() == ErrorKind::Unknown => error.for_new_claim(),
        reply => return reply.map_err(Error::for_new_claim),
    };
    match store.revoke(held, by).await {
        Ok(Revoked::Revoked(remaining)) => Ok(Revoked::Revoked(remaining)),
        // The first attempt may still have succeeded. Do not release `by`: if it holds the lock, the next
        // waiter would get it before the delay has passed.
        _ => Err(unknown.advise(format!(
            "if the lock was broken anyway, it becomes available after {:?}: check who holds it",
            by.ttl
        ))),
    }
}

/// See [`Locks::ask`](crate::Locks::ask).
pub(crate) async fn ask(store: &dyn Store, name: &Name, why: Reason<'_>) -> Result<Asked> {
    let mut record = why.record();
    // A placeholder of the real length, so that an oversized reason is rejected even if the lock is free.
    record.metadata.insert("claim".into(), ClaimId::from_bytes([0; 16]).to_string());
    note::encoded(&record, name)?;
    let holders = holders_of(store, name).await?;
    let ours = holders.iter().find(|holder| holder.id.is_some());
    let Some(holder) = ours.or(holders.first()).cloned() else { return Ok(Asked::NotHeld) };
    let Some(id) = holder.id else {
        let what = format!("it is held by {holder}, which cannot be asked");
        return Err(Error::new(ErrorKind::Unsupported, what).on_store(&store.location()).for_name(name));
    };
    record.metadata.insert("claim".into(), id.to_string());
    if let [_, .., Holder { token: Some(last), .. }] = holders[..] {
        record.metadata.insert(UP_TO_TOKEN.into(), last.to_string());
    }
    why.sign(&mut record);
    note::write(store, note::ASK, name, &record, ASK_NOTE_TTL).await?;
    Ok(Asked::Asked(holder))
}

/// The release request addressed to `held`, if any. One round trip.
pub(crate) async fn asked(store: &dyn Store, held: &Held) -> Result<Option<Ask>> {
    let note = note::read(store, note::ASK, &held.name).await?;
    let mine = store.shown_id(held).to_string();
    let is_mine = |note: &Note| {
        let up_to = note.record.metadata.get(UP_TO_TOKEN).and_then(|token| token.parse().ok());
        note.record.metadata.get("claim") == Some(&mine)
            || held.token.zip(up_to).is_some_and(|(token, up_to)| token.get() <= up_to)
    };
    Ok(note.filter(is_mine).map(|note| Ask { by: note.record, note: note.id }))
}

/// Whether this holder only keeps others out during the delay after a break.
pub(crate) fn is_breaker(holder: &Holder) -> bool {
    holder.record.as_ref().is_some_and(|record| record.metadata.contains_key(BROKEN_TOKEN))
}

/// The handle of a break's claim, whose release ends the delay. `None` for any other holder, and on a quorum, whose
/// nodes may each have given the claim another token.
///
/// The handle names the claim's random id, so it cannot release a later holder.
pub(crate) fn handle_of(store: &dyn Store, name: &Name, holder: &Holder) -> Option<Handle> {
    let metadata = &holder.record.as_ref()?.metadata;
    let broken = FencingToken::new(metadata.get(BROKEN_TOKEN)?.parse().ok()?);
    if !metadata.contains_key(BROKEN_HOLDER) || store.guarantees().is_quorum {
        return None;
    }
    // On etcd the claim shows no token, because it has taken over the key, and so the token, of the broken holder.
    let token = holder.token.unwrap_or(broken);
    Some(Handle::new(name.clone(), holder.id?, token).with_mode(holder.mode))
}

pub(crate) async fn holders_of(store: &dyn Store, name: &Name) -> Result<Vec<Holder>> {
    let mut views = views_of(store, name).await?;
    // A view shows a default grace period only once it has started. A user that may only read cannot start one.
    if views.iter().all(|view| view.holder.is_none())
        && store.guarantees().default_grace
        && grace::start(store, name).await.is_ok()
    {
        views = views_of(store, name).await?;
    }
    Ok(views.iter().flat_map(LockView::holders).cloned().collect())
}

/// The hold of one claim, or `None` if it certainly has none.
pub(crate) async fn hold_of(store: &dyn Store, name: &Name, id: ClaimId) -> Result<Option<Holder>> {
    let views = views_of(store, name).await?;
    let hold = views.iter().flat_map(LockView::holders).find(|holder| holder.id == Some(id));
    if hold.is_none() && views.iter().any(|view| view.possible_holders.contains(&id)) {
        return Err(Error::unavailable("too few nodes replied to tell whether the lock is still held"));
    }
    Ok(hold.cloned())
}

async fn views_of(store: &dyn Store, name: &Name) -> Result<Vec<LockView>> {
    let page = store.inspect(&Query::One(name.clone())).await?;
    if let Some(left) = page.items.iter().find_map(|view| view.grace_left) {
        grace::start(store, name).await?;
        return Err(Error::in_grace(left).on_store(&store.location()).for_name(name));
    }
    Ok(page.items)
}

/// The record of a break.
#[derive(Debug)]
#[doc(hidden)]
pub struct RecordedBreak {
    /// The process that broke the lock, with its reason as the label.
    pub record: Record,
    /// The time of the break on the store's wall clock, if known.
    pub since_unix_micros: Option<u64>,
}

/// What the store has recorded about the break of one grant.
pub(crate) enum BreakSearch {
    Found(RecordedBreak),
    /// The note is about another grant. A lock has only one such note, so it may have replaced this grant's.
    OfOtherGrant,
    NoRecord,
}

/// Looks for the break that ended the grant of `token`. Takes at most one round trip.
pub(crate) async fn find_break(
    store: &dyn Store,
    view: &LockView,
    token: FencingToken,
) -> Result<BreakSearch> {
    let token = token.to_string();
    let matching = |record: &Record, since_unix_micros| {
        let is_match = record.metadata.get(BROKEN_TOKEN) == Some(&token);
        is_match.then(|| RecordedBreak { record: record.clone(), since_unix_micros })
    };
    // During the delay the breaker appears as a holder, and its note may not have been written yet.
    let breaker =
        view.holders().find_map(|holder| matching(holder.record.as_ref()?, holder.since_unix_micros));
    if let Some(found) = breaker {
        return Ok(BreakSearch::Found(found));
    }
    let Some(note) = note::read(store, note::BREAK, &view.name).await? else {
        return Ok(BreakSearch::NoRecord);
    };
    Ok(matching(&note.record, note.since_unix_micros).map_or(BreakSearch::OfOtherGrant, BreakSearch::Found))
}
