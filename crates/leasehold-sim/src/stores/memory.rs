//! The library's own engine as a server, behind a network on which any two calls may be reordered.
//!
//! Its client has no state, like the simplest store that someone else might write.

use std::future::{pending, poll_fn};
use std::io;
use std::rc::Rc;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use leasehold::admin::{Finding, LockView, Page, Query};
use leasehold::clock::{Now, now, sleep, timeout_at, wall};
use leasehold::store::{
    Acquired, Claim, ClaimId, Guarantees, Held, Name, Renewal, Revoked, Store, Ticket, Withdrawal, Woken,
    refresh_interval,
};
use leasehold::stores::memory::MemoryStore;
use leasehold::{Error, ErrorKind, Released, Result};
use tokio::runtime::Handle;

use crate::backend::{Backend, Hold};
use crate::machine::{Machine, Role, elapsed};
use crate::network::{self, exchange};
use crate::plan::{Weather, plan};
use crate::random::{chance, ms, secs, span};
use crate::report::{is_tracing, short};
use crate::scheduler::{atomically, polled_on};
use crate::{checks, trace};

const TIMEOUT: Duration = secs(2);

/// A client's wait in the engine, which considers the waiter alive for as long as that future exists.
struct Wait {
    client: Machine,
    future: Mutex<BoxFuture<'static, Woken>>,
}

/// A memory store on a server of its own. As a `Store`, it is the client of that server.
#[derive(Clone, Debug)]
pub struct Memory {
    /// The server.
    pub machine: Machine,
    engine: Arc<MemoryStore>,
    tombstones: Arc<Mutex<Vec<ClaimId>>>,
    waits: Arc<Mutex<Vec<Weak<Wait>>>>,
}

/// A reply in a few words.
pub fn describe(reply: &Result<Acquired>) -> String {
    match reply {
        Ok(Acquired::Granted(grant)) => format!("Granted({}, {:?})", grant.token, grant.ttl),
        Ok(Acquired::Queued(ticket)) => format!("Queued({:?})", ticket.ahead()),
        Ok(Acquired::Busy(holder)) => format!("Busy({})", holder.id.map_or_default(short)),
        Err(error) => format!("{error:?}"),
    }
}

fn ready<T>(work: impl Future<Output = T>) -> T {
    work.now_or_never().expect("a memory store does not wait")
}

fn debug(reply: &impl std::fmt::Debug) -> String {
    format!("{reply:?}")
}

impl Memory {
    /// Starts a server.
    pub fn start() -> Rc<Self> {
        let (engine, tombstones, waits) = Default::default();
        Rc::new(Self { machine: plan().machine(Role::Server), engine, tombstones, waits })
    }

    /// How many releases have left a tombstone.
    pub fn tombstones(&self) -> usize {
        self.tombstones.lock().expect("no panic").len()
    }

    /// Forgets all locks and tokens.
    fn lose_data(&self) {
        trace!("{:?} loses its data", self.machine);
        // A late request of these claims takes the lock for a TTL.
        self.tombstones.lock().expect("no panic").drain(..).for_each(checks::excuse_leftover);
        checks::losing_data(|| self.machine.enter(|| self.engine.forget_everything()));
    }

    fn view(&self, name: &Name) -> LockView {
        let query = Query::One(name.clone());
        let page = atomically(|| self.machine.enter(|| ready(self.engine.inspect(&query))));
        page.expect("a view").items.remove(0)
    }

    async fn wait_in_engine(&self, ticket: &Ticket) -> Woken {
        let (engine, ticket) = (self.engine.clone(), ticket.clone());
        let future = Mutex::new(async move { engine.wait_for_grant(&ticket).await }.boxed());
        let wait = Arc::new(Wait { client: Machine::current(), future });
        self.waits.lock().expect("no panic").push(Arc::downgrade(&wait));
        polled_on(self.machine, poll_fn(|cx| wait.future.lock().expect("no panic").poll_unpin(cx))).await
    }

    /// A crash stops a process's tasks without dropping them, so its waiters would stay alive for ever.
    fn end_waits_of_dead_clients(&self) {
        let mut waits = self.waits.lock().expect("no panic");
        waits.retain(|wait| wait.strong_count() > 0);
        for wait in waits.iter().filter_map(Weak::upgrade).filter(|wait| wait.client.is_dead()) {
            *wait.future.lock().expect("no panic") = pending().boxed();
        }
    }

    async fn call<T: Send + 'static>(
        &self,
        label: impl FnOnce() -> String,
        work: impl FnOnce(&MemoryStore) -> T + Send + 'static,
        show: fn(&T) -> String,
    ) -> Result<T> {
        let (engine, label) = (self.engine.clone(), if is_tracing() { label() } else { String::new() });
        trace!("-> {:?} {label}", self.machine);
        atomically(|| self.end_waits_of_dead_clients());
        let reply = exchange(self.machine, async move {
            let reply = work(&engine);
            trace!("   {label} = {}", show(&reply));
            checks::servers_changed();
            reply
        });
        match timeout_at(now().plus(TIMEOUT), reply).await {
            Some(Ok(reply)) => Ok(reply),
            Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                Err(Error::new(ErrorKind::Unavailable, "refused"))
            }
            _ => {
                trace!("<- {:?} no reply", self.machine);
                Err(Error::new(ErrorKind::Unknown, "no reply"))
            }
        }
    }
}

impl Backend for Memory {
    fn servers(&self) -> Vec<Machine> {
        vec![self.machine]
    }

    fn open(&self, _: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>> {
        Box::pin(async { Ok(Arc::new(self.clone()) as Arc<dyn Store>) })
    }

    fn holds(&self, name: &Name) -> Vec<Hold> {
        let hold = |id, remaining| Hold { id, until: self.machine.after(remaining), is_stale: false };
        self.view(name).holders().filter_map(|holder| Some(hold(holder.id?, holder.remaining?))).collect()
    }

    fn waiters(&self, name: &Name) -> Vec<ClaimId> {
        self.view(name).queue.iter().map(|waiter| waiter.id).collect()
    }

    fn disturb(&self) -> LocalBoxFuture<'_, ()> {
        let outage = plan().long_delay();
        network::take_down(self.machine, outage);
        if chance(0.5) {
            self.lose_data();
        }
        Box::pin(sleep(outage))
    }
}

#[async_trait]
#[allow(clippy::missing_trait_methods, reason = "it is the client of a simulated server")]
impl Store for Memory {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let label = || format!("acquire {} {} queue={}", claim.name, short(claim.id), claim.queue);
        let claim = claim.clone();
        self.call(label, move |engine| ready(engine.acquire(&claim)), describe).await?
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        // A late refresh is a fault: it can cost the waiter its place.
        let limit =
            if plan().weather == Weather::Calm { refresh_interval(plan().ttl) } else { Duration::MAX };
        let give_up = now().plus(span(ms(20), ms(800)).min(limit));
        while now() < give_up {
            let next_poll = now().plus(ms(1));
            let woken = self.wait_in_engine(ticket).await;
            let Woken::Granted { grant, sent } = woken else {
                // The engine returns at once if it has forgotten the waiter.
                sleep(next_poll.since(now())).await;
                continue;
            };
            sleep(plan().delay() + network::added_delay(Machine::current(), self.machine)).await;
            trace!("<- {:?} hand-off to {}", self.machine, short(ticket.id));
            // The engine read that time on the server's clock.
            let age = elapsed().saturating_sub(self.machine.true_time(sent.boot)).mul_f64(1.01);
            let Now { boot, wall } = Machine::current().now();
            return Woken::Granted {
                grant,
                sent: Now { boot: boot.minus(age), wall: wall.saturating_sub(age) },
            };
        }
        Woken::Look
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let label = || format!("renew {:?}", held.iter().map(|it| short(it.id)).collect::<Vec<_>>());
        let batch = held.to_vec();
        let replies = self.call(label, move |engine| ready(engine.renew(&batch)), debug).await;
        replies.unwrap_or_else(|error| vec![Err(error); held.len()])
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        let Held { name, id, suspect, waiting, .. } = held;
        let label = || format!("release {name} {} suspect={suspect} waiting={waiting}", short(*id));
        let (held, tombstones) = (held.clone(), self.tombstones.clone());
        let release = move |engine: &MemoryStore| {
            tombstones.lock().expect("no panic").extend(held.suspect.then_some(held.id));
            ready(engine.release(&held))
        };
        self.call(label, release, debug).await?
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        if held.suspect {
            return self.release(held).await.map(|_| Withdrawal::Left);
        }
        let label = || format!("withdraw {} {}", held.name, short(held.id));
        let held = held.clone();
        self.call(label, move |engine| ready(engine.withdraw(&held)), debug).await?
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        let label = || format!("revoke {} for {}", short(held.id), short(by.id));
        let (held, by) = (held.clone(), by.clone());
        self.call(label, move |engine| ready(engine.revoke(&held, &by)), debug).await?
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let query = query.clone();
        let inspect = move |engine: &MemoryStore| {
            let mut page = ready(engine.inspect(&query))?;
            // Like Redis and PostgreSQL, it shows the clock that its tokens follow.
            for view in &mut page.items {
                view.now_unix_micros = wall().as_micros().try_into().ok();
            }
            Ok(page)
        };
        self.call(|| "inspect".into(), inspect, |_| "..".into()).await?
    }

    fn guarantees(&self) -> Guarantees {
        self.engine.guarantees()
    }

    fn location(&self) -> Arc<str> {
        debug(&self.machine).into()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        Vec::new()
    }
}
