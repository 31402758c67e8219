//! Locks taken from their holders by hand, and holders who are asked to give theirs up.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::task::shielded;
use crate::clock::{self, Clock, Instant};
use crate::store::Store;
use crate::store::note;
use crate::types::{
    Binding, Claim, ClaimId, Error, ErrorKind, FencingToken, Handle, Held, Holder, Name, Note, Query, Record,
    Released, Result, Revoked,
};

/// For how long it is written down that a lock was broken, where the store keeps anything so long.
const KEPT: Duration = Duration::from_secs(30 * 24 * 3600);
/// So much of who had it is written down.
const HOLDER_CHARS: usize = 300;
/// So much longer than the delay the lock stays with whoever broke it, so that it can still hand it to the next in line.
const TO_PASS_ON: Duration = Duration::from_secs(2);
/// For how long a holder is asked.
const ASKED: Duration = Duration::from_secs(3600);

/// What came of [`Locks::break_lock`](crate::Locks::break_lock).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// use leasehold::{Broken, FencingToken};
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
    /// Nobody holds it.
    NotHeld,
    /// Somebody else holds it by now, or the same with another token: nothing was touched.
    HolderChanged(Holder),
}

/// A lock that was taken from its holder, and that nobody has yet. Dropped, it passes on by itself two seconds after the delay is over
/// (as long as the shortest TTL of the store, if that is longer). On Consul it takes up to twice that and a lock-delay: 51 s for a
/// delay of 15 s.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// # let guard = locks.mutex("bill").lock().await?;
/// # use std::time::Duration;
/// use leasehold::Broken;
/// let token = guard.fencing_token();
/// let Broken::Broken(taken) = locks.break_lock("bill", token, "hangs", Duration::ZERO).await? else { panic!() };
/// println!("taken from {}", taken.holder);
/// taken.pass_on().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "waiters get the lock sooner if it is passed on"]
pub struct Break {
    /// From whom.
    pub holder: Holder,
    /// What kept the store from writing it down, if anything did: then no [`Note`] tells of it.
    pub unwritten: Option<Error>,
    store: Arc<dyn Store>,
    clock: Clock,
    by: Held,
    free_at: Instant,
}

impl Break {
    /// How long from now nobody can get the lock. No I/O.
    pub fn free_in(&self) -> Duration {
        self.free_at.since(self.clock.now())
    }

    /// Waits until the delay is over, and then gives the lock to the next in line.
    ///
    /// # Errors
    /// The store's. The lock then passes on by itself, somewhat later.
    ///
    /// # Cancel safety
    /// Safe: dropped, the lock passes on by itself.
    ///
    /// # Round trips
    /// One, at the end.
    pub async fn pass_on(self) -> Result<Released> {
        self.clock.sleep(self.free_in()).await;
        shielded(self.store.release(&self.by)).await
    }
}

/// What came of [`Locks::ask`](crate::Locks::ask).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::Asked;
/// assert!(matches!(locks.ask("bill", "the month is over").await?, Asked::NotHeld));
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use]
pub enum Asked {
    /// The holder is asked; whether it hears is up to it.
    Asked(Holder),
    /// Nobody holds it.
    NotHeld,
}

/// Somebody asks the holder of a lock to give it up: what [`Guard::asked`](crate::Guard::asked) tells. Two of them are equal if it
/// was asked once.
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
    /// Who asks: host, process, and as `label` why.
    pub by: Record,
    /// By which one is told from another that says the same.
    note: ClaimId,
}

impl Ask {
    /// Why, as far as it was said.
    pub fn why(&self) -> &str {
        self.by.label.as_deref().unwrap_or_default()
    }
}

/// See [`Locks::break_lock`](crate::Locks::break_lock).
pub(crate) async fn break_lock(
    store: Arc<dyn Store>,
    clock: &Clock,
    name: Name,
    expected: FencingToken,
    reason: &str,
    delay: Duration,
) -> Result<Broken> {
    let mut record = Record { label: Some(reason.to_owned()), ..Record::of_this_process() };
    record.metadata.insert("broken-token".into(), expected.to_string());
    note::encoded(&record, &name)?;
    let Some(holder) = holder_of(&*store, &name).await? else { return Ok(Broken::NotHeld) };
    let (Some(id), Some(_)) = (holder.id, holder.token.filter(|token| *token == expected)) else {
        return Ok(Broken::HolderChanged(holder));
    };
    record.metadata.insert("broken-holder".into(), holder.to_string().chars().take(HOLDER_CHARS).collect());
    // Not cut to what is left of the lease: that look is old, the holder may renew before it is revoked and trust that.
    let guarantees = store.guarantees();
    let ttl = delay.saturating_add(TO_PASS_ON).clamp(guarantees.least_ttl, guarantees.most_ttl);
    let by = Claim::new(name.clone(), clock::claim_id(), ttl)
        .with_binding(Binding::Expiry)
        .with_record(record.encode().into());
    let held = Handle::new(name.clone(), id, expected).held();
    let rest = match revoke(&*store, &held, &by).await? {
        Revoked::Revoked(rest) => rest,
        Revoked::NotHeld => return Ok(Broken::NotHeld),
        Revoked::HeldByOther => {
            let now = holder_of(&*store, &name).await?;
            return Ok(now.map_or(Broken::NotHeld, Broken::HolderChanged));
        }
    };
    let free_at = clock.now().plus(rest.min(delay));
    let unwritten = note::write(&*store, note::BREAK, &name, &record, KEPT).await.err();
    let by = Held { suspect: false, ..Held::unanswered(&by) };
    Ok(Broken::Broken(Break { holder, unwritten, store, clock: clock.clone(), by, free_at }))
}

/// Revokes, and asks once more if no answer came: the store answers the same claim alike.
async fn revoke(store: &dyn Store, held: &Held, by: &Claim) -> Result<Revoked> {
    let unknown = match store.revoke(held, by).await {
        Err(error) if error.kind() == ErrorKind::Unknown => error,
        answer => return answer,
    };
    match store.revoke(held, by).await {
        Ok(Revoked::Revoked(rest)) => Ok(Revoked::Revoked(rest)),
        // It may have been revoked all the same, and be somebody else's by now. The claim is not given back: if it has the lock, that
        // would give it to the next before the delay is over.
        _ => Err(unknown.advise(format!(
            "if the lock was taken all the same, nobody gets it for {:?}, and then it passes on by itself: look who has it",
            by.ttl
        ))),
    }
}

/// See [`Locks::ask`](crate::Locks::ask).
pub(crate) async fn ask(store: &dyn Store, name: &Name, why: &str) -> Result<Asked> {
    let mut record = Record { label: Some(why.to_owned()), ..Record::of_this_process() };
    // As long as any: a text that does not fit is refused whoever holds the lock.
    record.metadata.insert("claim".into(), ClaimId::from_bytes([0; 16]).to_string());
    note::encoded(&record, name)?;
    let Some(holder) = holder_of(store, name).await? else { return Ok(Asked::NotHeld) };
    let Some(id) = holder.id else {
        let what = format!("it is held by {holder}, which cannot be asked");
        return Err(Error::new(ErrorKind::Unsupported, what).on_store(&store.location()).for_name(name));
    };
    record.metadata.insert("claim".into(), id.to_string());
    note::write(store, note::ASK, name, &record, ASKED).await?;
    Ok(Asked::Asked(holder))
}

/// What the holder of `held` is asked, if it is. One round trip.
pub(crate) async fn asked(store: &dyn Store, held: &Held) -> Result<Option<Ask>> {
    let note = note::read(store, note::ASK, &held.name).await?;
    let mine = store.shown_id(held).to_string();
    let is_mine = |note: &Note| note.record.metadata.get("claim") == Some(&mine);
    Ok(note.filter(is_mine).map(|note| Ask { by: note.record, note: note.id }))
}

async fn holder_of(store: &dyn Store, name: &Name) -> Result<Option<Holder>> {
    let page = store.inspect(&Query::One(name.clone())).await?;
    Ok(page.items.into_iter().find_map(|view| view.holder))
}
