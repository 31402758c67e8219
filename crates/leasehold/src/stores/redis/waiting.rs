//! The waiters of this process: where each stands, what was sent for them and when, and the grants that were pushed.
//!
//! Pure bookkeeping; [`refresh`](super::refresh) sends what is due. A process counts as one voice: one command for each
//! lock keeps all its waiters in line.

mod place;
mod queue;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use place::{News, Place};
use queue::Queue;

use super::HANDED_OVER;
use super::keys::text_of_slot;
use super::push::Push;
use crate::clock::{self, Instant, Now};
use crate::store::{Woken, alive_for, refresh_interval};
use crate::types::{Claim, ClaimId, Grant, Holder, Name, Ticket};

/// The end of every channel's name: the scripts tell by it that this process knows the sorted set of a queue.
const KNOWS_ORDER: &str = ":2";
/// How soon the place of waiters is asked for again when no answer came, at most.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// How long an attempt goes on.
const ATTEMPT_GRAIN: Duration = Duration::from_millis(1);
/// From so many waiters of this process for a lock on, the next one will surely join the queue.
const CROWD: usize = 10;
/// How long it is remembered that an answer told of a grant before its message did. On one connection the message is
/// right behind: newer servers send those of a script after the script's answer.
const OVERTAKEN: Duration = Duration::from_secs(60);

/// All waiters of one store.
#[derive(Debug)]
pub(super) struct Waiting {
    /// What tells this process from all others, in the name of every channel.
    id: ClaimId,
    /// The channel of plain messages.
    pub(super) plain: Arc<str>,
    table: Mutex<Table>,
    /// Rung when something is due sooner than planned.
    pub(super) bell: Notify,
    /// Starts the task that serves.
    pub(super) starter: Starter,
}

/// What starts the task that serves the waiters; set once there is a store.
#[derive(Default)]
pub(super) struct Starter(OnceLock<Box<dyn Fn() + Send + Sync>>);

impl Starter {
    pub(super) fn set(&self, start: impl Fn() + Send + Sync + 'static) {
        let _ = self.0.set(Box::new(start));
    }

    fn get(&self) -> Option<&(dyn Fn() + Send + Sync)> {
        self.0.get().map(|start| &**start)
    }
}

impl fmt::Debug for Starter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Starter")
    }
}

#[derive(Debug, Default)]
struct Table {
    /// The channel by which this process is called, and its name in every line from now on.
    channel: Arc<str>,
    queues: HashMap<Name, Queue>,
    places: HashMap<ClaimId, Place>,
    /// Grants that came for claims which nobody waits for, until they are passed on.
    orphans: HashMap<ClaimId, Name>,
    /// Those of them that are still to be begun with.
    found: Vec<ClaimId>,
    /// Claims that an answer told of their grant, and when: the message of it, should it come yet, is no news.
    told: HashMap<ClaimId, Instant>,
    /// The newest connection: what comes late over an older one is only a hint.
    session: u64,
    /// The connection that messages come over, where they have one of their own, and when it was asked last what it answered:
    /// all messages from before that have come.
    listener: Option<(u64, Instant)>,
    /// Whether any claim was presented by the plain channel, so that messages may come over the connection for commands, too.
    is_called_plainly: bool,
    /// Until when the task that serves sleeps; `None` if none runs.
    planned: Option<Instant>,
    /// The latest attempt, and a moment before anything of it was sent.
    attempt: Option<(u64, Now)>,
}

/// How one attempt is presented.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) number: u64,
    /// For how long the process counts as alive by it.
    pub(super) window: Duration,
    /// Whether the claim may wait in the queue already.
    pub(super) again: bool,
    /// Since when it does, if that is known, or 0.
    pub(super) since: u64,
    /// Whether many of this process wait for the lock, so that this one will surely join the queue.
    pub(super) is_crowded: bool,
}

/// What is due for one lock: a presentation of all its waiters.
#[derive(Debug)]
pub(super) struct Due {
    pub(super) name: Name,
    pub(super) attempt: Attempt,
    pub(super) sent: Now,
    pub(super) claims: Vec<ClaimId>,
    pub(super) ttl: Duration,
}

/// What a lock looked like when a presentation was answered.
#[derive(Debug)]
pub(super) struct Seen {
    pub(super) holder: Option<Holder>,
    pub(super) left: Option<Duration>,
    pub(super) session: u64,
}

/// What there is to do.
#[derive(Debug)]
pub(super) struct Work {
    pub(super) due: Vec<Due>,
    pub(super) orphans: Vec<(Name, ClaimId)>,
    /// When to look again.
    pub(super) next: Instant,
    pub(super) is_idle: bool,
}

impl Waiting {
    /// `kind` is `push`, or `node` where plain messages go to all nodes of a cluster: the scripts tell them apart by it.
    pub(super) fn new(kind: &str) -> Self {
        let id = clock::claim_id();
        let plain: Arc<str> = format!("leasehold:{kind}:{id}{KNOWS_ORDER}").into();
        Self {
            id,
            table: Mutex::new(Table { channel: plain.clone(), ..Table::default() }),
            plain,
            bell: Notify::new(),
            starter: Starter::default(),
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The channel of messages that reach only the node of a cluster that has this slot, and its replicas.
    pub(super) fn channel_in(&self, slot: u16) -> Arc<str> {
        format!("leasehold:shard:{{{}}}{}{KNOWS_ORDER}", text_of_slot(slot), self.id).into()
    }

    /// The channel by which this process is called now.
    pub(super) fn channel(&self) -> Arc<str> {
        self.table().channel.clone()
    }

    /// The same, for a claim that is presented by it just now.
    pub(super) fn channel_of(&self, id: ClaimId) -> Arc<str> {
        let mut guard = self.table();
        let table = &mut *guard;
        table.is_called_plainly |= table.channel == self.plain;
        if let Some(place) = table.places.get_mut(&id) {
            place.channel = Some(table.channel.clone());
        }
        table.channel.clone()
    }

    /// From now on this process is called by that channel, as somebody on the connection `session` arranged. Who stands in line by
    /// another one is to present itself again.
    pub(super) fn called_by(&self, session: u64, channel: Arc<str>) {
        let mut table = self.table();
        // What comes late of an older connection must not undo what the newest one arranged.
        if table.session == session && table.channel != channel {
            let is_other = |place: &&mut Place| place.channel.as_ref().is_some_and(|by| *by != channel);
            table.places.values_mut().filter(is_other).for_each(|place| place.tell(News::Look));
            table.channel = channel;
        }
    }

    /// Notes that a claim is about to be presented, to wait in line if need be. `None` if its grant came when nobody
    /// waited for it, and is being passed on just now: that must have ended first.
    pub(super) fn present(&self, claim: &Claim, again: bool) -> Option<Attempt> {
        let sent = clock::look();
        let mut table = self.table();
        let (number, sent) = table.attempt(sent, ATTEMPT_GRAIN);
        if table.orphans.contains_key(&claim.id) {
            return None;
        }
        // What it is told from now on is news again.
        table.told.remove(&claim.id);
        let queue =
            table.queues.entry(claim.name.clone()).or_insert_with(|| Queue::new(claim.ttl, sent.boot));
        queue.claims.insert(claim.id);
        let is_crowded = queue.claims.len() > CROWD;
        queue.ttl = queue.ttl.min(claim.ttl);
        // By this presentation the whole process counts as alive for a shorter time, if its TTL is shorter.
        queue.due = queue.due.min(sent.boot.plus(refresh_interval(queue.ttl)));
        queue.remember(number, sent);
        let window = alive_for(queue.ttl);
        let again = again || table.places.contains_key(&claim.id);
        let place = table.places.entry(claim.id).or_insert_with(|| Place {
            ticket: Ticket::new(claim),
            ttl: claim.ttl,
            bell: Arc::default(),
            listeners: 0,
            heard: sent.boot,
            news: None,
            since: 0,
            channel: None,
            again: false,
            dormant: false,
        });
        place.dormant = false;
        place.heard = sent.boot;
        place.again = again;
        if !matches!(place.news, Some(News::Granted(..))) {
            place.news = None;
        }
        Some(Attempt { number, window, again, since: place.since, is_crowded })
    }

    /// Takes in that a presented claim waits in line.
    pub(super) fn queued(
        &self,
        claim: &Claim,
        attempt: &Attempt,
        (ahead, since): (u64, u64),
        seen: &Seen,
    ) -> Ticket {
        let now = clock::now();
        let mut table = self.table();
        let ticket = Ticket::new(claim).with_session(seen.session).with_ahead(ahead);
        let ticket = ticket.with_holder(seen.holder.clone());
        if let Some(place) = table.places.get_mut(&claim.id) {
            place.ticket = ticket.clone();
            place.since = since;
        }
        if let Some(queue) = table.queues.get_mut(&claim.name) {
            queue.answered = queue.answered.max(attempt.number);
            let looks = queue.looks_again(now, ahead, seen);
            queue.due = queue.due.min(looks);
        }
        self.plan(&mut table, &claim.name);
        ticket
    }

    /// Takes in that nobody knows whether a claim stands in line: it is to ask at once. Its presentation belongs to no
    /// connection that is still good.
    pub(super) fn unsure(&self, claim: &Claim) -> Ticket {
        if let Some(place) = self.table().places.get_mut(&claim.id) {
            place.tell(News::Look);
        }
        Ticket::new(claim)
    }

    /// Whether a claim was presented to wait before, so that it may stand in line.
    pub(super) fn knows(&self, id: ClaimId) -> bool {
        self.table().places.contains_key(&id)
    }

    /// Starts the serving, unless it goes on already.
    fn start(&self, table: &mut Table) {
        if table.planned.is_none() {
            table.planned = Some(Instant::since_boot(Duration::ZERO));
            if let Some(start) = self.starter.get() {
                start();
            }
        }
    }

    /// Rings if a lock is due sooner than planned.
    fn plan(&self, table: &mut Table, name: &Name) {
        let Some(due) = table.queues.get(name).map(|queue| queue.due) else { return };
        self.start(table);
        if table.planned.is_some_and(|planned| due < planned) {
            table.planned = Some(due);
            self.bell.notify_one();
        }
    }

    /// Forgets a claim: it waits no more, or holds the lock.
    pub(super) fn forget(&self, id: ClaimId) {
        drop(self.table().remove(id));
    }

    /// How much is remembered of claims that wait, or waited.
    pub(super) fn remembered(&self) -> usize {
        let table = self.table();
        table.places.len() + table.queues.len() + table.orphans.len() + table.found.len() + table.told.len()
    }

    /// An answer told a claim that it has the lock: a message of that, should it come yet, is no news.
    pub(super) fn granted(&self, id: ClaimId) {
        let mut table = self.table();
        // Only one that may have stood in line before can have been sent one.
        if table.remove(id).is_some_and(|place| place.again) {
            table.told.insert(id, clock::now());
        }
    }

    /// There is a new connection: those who wait are to be called over it from now on. Of the one before perhaps nobody
    /// said that it broke.
    pub(super) fn connected(&self, session: u64) {
        let mut table = self.table();
        table.session = session;
        table.listener = None;
        // Messages over the one before are only hints, and one over this is news: it may come from another server.
        table.told.clear();
        self.hasten(&mut table);
    }

    /// There is a connection for messages beside the connection `session`, over which they are to come from now on.
    pub(super) fn listens(&self, session: u64, over: u64) {
        let mut table = self.table();
        // One beside an older connection may have been dialled for long. One that is known already has answered nothing new.
        if table.session == session && !table.is_listener(over) {
            table.listener = Some((over, clock::now()));
        }
    }

    /// The connection for messages answered what it was asked then.
    pub(super) fn listened(&self, over: u64, asked: Instant) {
        if let Some((_, latest)) = self.table().listener.as_mut().filter(|(listener, _)| *listener == over) {
            *latest = asked.max(*latest);
        }
    }

    /// Nothing is to come over the connection for messages any more.
    pub(super) fn deaf(&self, over: u64) {
        let mut table = self.table();
        table.listener = table.listener.filter(|(listener, _)| *listener != over);
    }

    /// Takes in a message that came over this connection: a grant.
    pub(super) fn pushed(&self, prefix: &[u8], session: u64, message: &[u8]) {
        let Some(push) = Push::read(prefix, message) else {
            return tracing::debug!("a message of an unknown version came and was left alone");
        };
        let now = clock::now();
        let mut table = self.table();
        if session != table.session && !table.is_listener(session) {
            // What became of the claim may have been told over the newer one already: it may be held, and in use.
            if let Some(queue) = table.queues.get_mut(&push.name) {
                queue.due = now;
            }
            return self.plan(&mut table, &push.name);
        }
        if table.told.remove(&push.id).is_some() {
            return;
        }
        let is_news = table.places.get(&push.id).is_some_and(|place| place.is_wanted(now));
        if !is_news {
            if let Some(place) = table.places.get_mut(&push.id) {
                place.dormant = true;
            }
            if let Some(queue) = table.queues.get_mut(&push.name) {
                queue.claims.remove(&push.id);
            }
            return self.found(&mut table, &push.name, push.id);
        }
        let Some(queue) = table.queues.get_mut(&push.name) else { return };
        let sent = queue.sent.iter().rev().find(|(number, _)| *number == push.attempt).map(|(_, sent)| *sent);
        // Too old to be sure, or too little of it left: asked again, which is a presentation of a known age.
        let sent = sent.filter(|sent| push.attempt >= queue.answered && now.since(sent.boot) < push.ttl / 2);
        let Some(sent) = sent else {
            queue.due = now;
            return self.plan(&mut table, &push.name);
        };
        if let Some(place) = table.places.get_mut(&push.id) {
            let session = place.ticket.session | HANDED_OVER;
            let grant = Grant { token: push.token, ttl: push.ttl, session };
            place.tell(News::Granted(grant, sent));
        }
    }

    /// Whether what a claim had when nobody waited for it is being passed on.
    pub(super) fn is_passed_on(&self, id: ClaimId) -> bool {
        self.table().orphans.contains_key(&id)
    }

    /// Takes in that a claim has the lock which nobody waits for any more.
    pub(super) fn orphaned(&self, name: &Name, id: ClaimId) {
        self.found(&mut self.table(), name, id);
    }

    /// Has what was granted to a claim passed on, unless that goes on already.
    fn found(&self, table: &mut Table, name: &Name, id: ClaimId) {
        if table.orphans.insert(id, name.clone()).is_none() {
            table.found.push(id);
            self.bell.notify_one();
            self.start(table);
        }
    }

    /// The connection broke: messages may be lost, and everybody's place must be confirmed on the next.
    /// True if it was the one that carries commands: then it concerns those who hold locks, too.
    pub(super) fn disconnected(&self, session: u64) -> bool {
        let mut table = self.table();
        let (is_ours, is_listener) = (session == table.session, table.is_listener(session));
        if is_listener {
            table.listener = None;
        }
        if is_ours || is_listener {
            self.hasten(&mut table);
        }
        is_ours
    }

    /// Has everybody asked for at once: slots moved.
    pub(super) fn recall(&self) {
        self.hasten(&mut self.table());
    }

    /// Has everybody asked for at once.
    fn hasten(&self, table: &mut Table) {
        let now = clock::now();
        table.queues.values_mut().for_each(|queue| queue.due = now);
        if table.planned.is_some() && !table.queues.is_empty() {
            table.planned = Some(now);
            self.bell.notify_one();
        }
    }

    /// Waits for news of a claim.
    pub(super) async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        let bell = {
            let mut table = self.table();
            let Some(place) = table.places.get_mut(&ticket.id) else { return Woken::Look };
            if place.dormant {
                return Woken::Look;
            }
            place.listeners += 1;
            place.bell.clone()
        };
        let _listening = Listening { waiting: self, id: ticket.id };
        loop {
            if let Some(woken) = self.news(ticket.id) {
                return woken;
            }
            bell.notified().await;
        }
    }

    fn news(&self, id: ClaimId) -> Option<Woken> {
        let mut table = self.table();
        let Some(place) = table.places.get_mut(&id) else { return Some(Woken::Look) };
        match place.news.take()? {
            News::Granted(grant, sent) => {
                table.remove(id);
                Some(Woken::Granted { grant, sent })
            }
            News::Moved => Some(Woken::Waiting(place.ticket.clone())),
            News::Look => Some(Woken::Look),
        }
    }

    /// What is due now. The caller serves until it is told that there is nothing at all to serve.
    pub(super) fn collect(&self) -> Work {
        let sent = clock::look();
        let now = sent.boot;
        let mut guard = self.table();
        let table = &mut *guard;
        let (number, sent) = table.attempt(sent, Duration::ZERO);
        let mut due = Vec::new();
        for (name, queue) in &mut table.queues {
            if queue.due > now || queue.in_flight {
                continue;
            }
            // Those that nobody waits for any more are not kept in line.
            let mut gone = Vec::new();
            queue.claims.retain(|id| {
                let wanted = table.places.get(id).is_some_and(|place| place.is_wanted(now));
                if !wanted {
                    gone.push(*id);
                }
                wanted
            });
            for id in gone {
                let Some(place) = table.places.get_mut(&id) else { continue };
                place.dormant = true;
                if let Some(News::Granted(..)) = place.news.take() {
                    table.found.push(id);
                    table.orphans.insert(id, name.clone());
                }
            }
            if queue.claims.is_empty() {
                continue;
            }
            queue.ttl = queue
                .claims
                .iter()
                .filter_map(|id| table.places.get(id))
                .map(|place| place.ttl)
                .min()
                .unwrap_or(queue.ttl);
            queue.due = now.plus(refresh_interval(queue.ttl));
            queue.in_flight = true;
            let window = alive_for(queue.ttl);
            let attempt = Attempt { number, window, again: true, since: 0, is_crowded: false };
            queue.remember(attempt.number, sent);
            let claims = queue.claims.iter().copied().collect();
            due.push(Due { name: name.clone(), attempt, sent, claims, ttl: queue.ttl });
        }
        table.queues.retain(|_, queue| !queue.claims.is_empty());
        let (listener, is_called_plainly) = (table.listener, table.is_called_plainly);
        table.told.retain(|_, told| {
            let may_come_plainly = now.since(*told) < OVERTAKEN;
            match listener {
                // Over a connection of its own a message may be late, but not later than an answer to what was asked after it.
                // That answer says nothing of a plain one, which those are sent who stand in line by the plain channel.
                Some((_, asked)) => *told >= asked || (is_called_plainly && may_come_plainly),
                None => may_come_plainly,
            }
        });
        let orphans = std::mem::take(&mut table.found).into_iter();
        let orphans: Vec<_> = orphans.filter_map(|id| Some((table.orphans.get(&id)?.clone(), id))).collect();
        let next = table.queues.values().filter(|queue| !queue.in_flight).map(|queue| queue.due).min();
        let next = next.unwrap_or(Instant::FAR);
        let is_idle = table.is_idle();
        table.planned = Some(next);
        Work { due, orphans, next, is_idle }
    }

    /// A grant that nobody waited for was passed on, as far as that could be done.
    pub(super) fn passed_on(&self, id: ClaimId) {
        self.table().orphans.remove(&id);
        self.bell.notify_one();
    }

    /// Ends the serving, unless somebody came meanwhile.
    pub(super) fn retire(&self) -> bool {
        let mut table = self.table();
        let is_idle = table.is_idle();
        if is_idle {
            table.planned = None;
        }
        is_idle
    }

    /// An answer to a request sent then says that this claim has the lock. Its message got lost, or is still under way.
    pub(super) fn holds(&self, id: ClaimId, grant: Grant, sent: Now) {
        let mut guard = self.table();
        let table = &mut *guard;
        if let Some(place) = table.places.get_mut(&id)
            && !matches!(place.news, Some(News::Granted(..)))
        {
            table.told.insert(id, clock::now());
            place.tell(News::Granted(grant, sent));
        }
    }

    /// Takes in the answer to what was due: how many are ahead of each claim, -1 if it does not wait.
    pub(super) fn answered(&self, due: &Due, ranks: &[i64], seen: &Seen) {
        let now = clock::now();
        let mut guard = self.table();
        let table = &mut *guard;
        let mut first = u64::MAX;
        for (id, rank) in due.claims.iter().zip(ranks) {
            let Some(place) = table.places.get_mut(id) else { continue };
            match u64::try_from(*rank) {
                Ok(ahead) => {
                    first = first.min(ahead);
                    if place.channel.as_ref() != Some(&table.channel) {
                        // What stands there names a channel that nobody listens to any more.
                        place.tell(News::Look);
                    }
                    if place.ticket.ahead() != Some(ahead) {
                        let ticket = place.ticket.clone().with_ahead(ahead).with_holder(seen.holder.clone());
                        place.ticket = ticket;
                        place.tell(News::Moved);
                    }
                }
                // Also of one that has the lock: it was told so, which is not forgotten over this.
                Err(_) => place.tell(News::Look),
            }
        }
        if let Some(queue) = table.queues.get_mut(&due.name) {
            queue.in_flight = false;
            queue.failing = None;
            queue.answered = queue.answered.max(due.attempt.number);
            queue.due = queue.due.min(queue.looks_again(now, first, seen));
        }
        self.plan(table, &due.name);
    }

    /// Takes in that a presentation failed: the process tries again. If the server refuses it, or that goes on for a lease, each waiter
    /// asks for itself and learns what is wrong.
    pub(super) fn failed(&self, due: &Due, is_refused: bool) {
        let now = clock::now();
        let mut guard = self.table();
        let table = &mut *guard;
        let Some(queue) = table.queues.get_mut(&due.name) else { return };
        queue.in_flight = false;
        if !is_refused && now.since(*queue.failing.get_or_insert(due.sent.boot)) < due.ttl {
            queue.due = queue.due.min(now.plus(ASK_AGAIN / 2 + clock::jitter(ASK_AGAIN / 2)));
        } else {
            queue.failing = None;
            for id in &due.claims {
                if let Some(place) = table.places.get_mut(id) {
                    place.tell(News::Look);
                }
            }
        }
        self.plan(table, &due.name);
    }
}

impl Table {
    /// Whether this is the connection for messages.
    fn is_listener(&self, session: u64) -> bool {
        self.listener.is_some_and(|(listener, _)| listener == session)
    }

    /// The number of an attempt sent at `sent`: the latest one's, if that began within `grain` before. What goes together
    /// then reads alike; that its leases count from a little earlier costs nothing.
    fn attempt(&mut self, sent: Now, grain: Duration) -> (u64, Now) {
        match self.attempt {
            Some((number, began)) if sent.boot.since(began.boot) < grain => (number, began),
            latest => *self.attempt.insert((latest.map_or(1, |(number, _)| number + 1), sent)),
        }
    }

    fn is_idle(&self) -> bool {
        self.queues.is_empty() && self.orphans.is_empty() && self.places.values().all(|place| place.dormant)
    }

    fn remove(&mut self, id: ClaimId) -> Option<Place> {
        let place = self.places.remove(&id)?;
        let name = &place.ticket.name;
        if let Some(queue) = self.queues.get_mut(name) {
            queue.claims.remove(&id);
            if queue.claims.is_empty() && !queue.in_flight {
                self.queues.remove(name);
            }
        }
        Some(place)
    }
}

/// A task that waits for news of a claim.
struct Listening<'a> {
    waiting: &'a Waiting,
    id: ClaimId,
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        if let Some(place) = self.waiting.table().places.get_mut(&self.id) {
            place.listeners -= 1;
            place.heard = clock::now();
        }
    }
}

#[cfg(test)]
mod tests;
