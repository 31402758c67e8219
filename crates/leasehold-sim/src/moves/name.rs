//! A name moves to a promoted replica, and perhaps back, while the old master stays writable.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::Locks;
use leasehold::clock::sleep;

use super::{Ending, FOR_GOOD, LATEST, ask_later, used_clients};
use crate::backend::{Layout, add};
use crate::machine::{Role, elapsed};
use crate::network;
use crate::partitions::callers::{Callers, LONG_HELD, NEWER, OWN, SHARED};
use crate::plan::plan;
use crate::process::Process;
use crate::random::{chance, ms, pick, secs, span};
use crate::report::{Violation, fail};
use crate::scheduler::{Executor, start};
use crate::stores::redis::{Named, Server};

/// The successor's grace period, a third more for a client that arrives late in it, and the gap between two calls.
const LONGEST_GAP: Duration = secs(9);
/// The life of a mark, and the time for a few attempts.
const TIME_TO_LAPSE: Duration = secs(7);
/// A holder asks its master every 3 s, and then scouts.
const TIME_TO_SCOUT: Duration = ms(3500);

/// The servers, and those who use them.
pub(super) struct Site {
    named: Rc<Named>,
    layout: Layout,
    callers: Rc<Callers>,
}

impl Site {
    pub(super) fn start(replicas: usize, callers: Rc<Callers>) -> Self {
        let named = Named::start(replicas, chance(0.8));
        Self { layout: add(named.clone()), named, callers }
    }

    /// Holders keep their locks, both those that the replica has and those that it lacks. New clients get free ones.
    pub(super) async fn move_name(self, has_crowd: bool, ending: Ending) {
        let Self { named, layout, callers } = &self;
        let clients = used_clients(if has_crowd { 4 } else { 1 }, layout, callers).await;
        let holder = callers.hold(&clients[0], LONG_HELD);
        let workers: Vec<_> = clients.iter().skip(2).map(|it| callers.take_turns(it, SHARED)).collect();
        let steady = clients.get(1).map(|it| callers.keep_locking(it));
        self.promote().await;
        // A claim makes its client check the master, which a lone holder must do without one.
        let delay = if has_crowd { span(ms(1), secs(8)) } else { Duration::ZERO };
        let late = callers.seize(if has_crowd { &clients[pick(&[0, 2])] } else { &clients[0] }, NEWER, delay);
        sleep(span(if has_crowd { ms(1) } else { ms(500) }, secs(4))).await;
        Named::point_at(named.successor());
        sleep(span(ms(1), secs(3))).await;
        let newcomer = Process::start(layout.clone()).await;
        let rivals = [LONG_HELD, SHARED].map(|name| callers.take_turns(&newcomer, name));
        let (late_rival, progress) =
            (callers.seize(&newcomer, NEWER, ms(1)), callers.keep_locking(&newcomer));
        let afterwards = async {
            sleep(span(ms(100), secs(12))).await;
            end(named.first(), ending, named.successor());
        };
        join(afterwards, sleep(secs(20))).await;
        callers.stop();
        check_gaps(join_all(steady.into_iter().chain([progress])).await);
        join(holder, join(late, late_rival)).await;
        join_all(workers.into_iter().chain(rivals)).await;
    }

    /// Clients that have missed the grace period get no held lock, even if they wake together.
    pub(super) async fn move_while_idle(self) {
        let Self { layout, callers, .. } = &self;
        let sleepers = used_clients(3, layout, callers).await;
        let holder = self.move_to_a_holder().await;
        let spread = pick(&[plan().latency, plan().latency * 5, secs(2)]);
        join_all(sleepers.iter().map(|it| ask_later(callers, it, spread.mul_f64(fastrand::f64())))).await;
        callers.stop();
        holder.await;
    }

    /// New clients get no lock from the old master while its successor has a holder.
    pub(super) async fn move_back(self, has_witness: bool) {
        let Self { named, layout, callers } = &self;
        let witnesses = used_clients(has_witness.into(), layout, callers).await;
        let witness = witnesses.first().map(|it| callers.hold(it, LONG_HELD));
        let holder = self.move_to_a_holder().await;
        // The scout's own mark lapses meanwhile.
        sleep(span(secs(5), secs(20))).await;
        Named::point_at(named.first());
        if !has_witness {
            // Nobody knows the old master, so nothing marks it before the next scout.
            sleep(TIME_TO_SCOUT).await;
        }
        self.visit(LATEST, secs(10)).await;
        callers.stop();
        join(holder, join_all(witness)).await;
    }

    /// The old master serves again soon after its successor has gone.
    pub(super) async fn call_off(self, ending: Ending) {
        let Self { named, layout, callers } = &self;
        let clients = used_clients(1, layout, callers).await;
        let steady = callers.keep_locking(&clients[0]);
        self.promote().await;
        Named::point_at(named.successor());
        sleep(span(secs(12), secs(20))).await;
        Named::point_at(named.first());
        sleep(span(ms(1), secs(10))).await;
        end(named.successor(), ending, named.first());
        if !self.visit(OWN, TIME_TO_LAPSE).await {
            fail(
                Violation::Stall,
                format!("new clients are refused {TIME_TO_LAPSE:?} after the switch has ended"),
            );
        }
        sleep(secs(5)).await;
        callers.stop();
        check_gaps([steady.await]);
    }

    /// Promotes the successor after a while. Its link may fall silent first.
    async fn promote(&self) {
        sleep(span(secs(3), secs(8))).await;
        if chance(0.3) {
            network::cut(self.named.first().machine, self.named.successor().machine, FOR_GOOD);
            sleep(span(ms(100), secs(8))).await;
        }
        self.named.promote();
    }

    /// Moves the name, and returns when a new client has had the time to get [`LATEST`].
    async fn move_to_a_holder(&self) -> impl Future + use<> {
        self.promote().await;
        sleep(span(ms(1), secs(4))).await;
        Named::point_at(self.named.successor());
        let holder = self.callers.hold(&Process::start(self.layout.clone()).await, LATEST);
        sleep(span(secs(7), secs(12))).await;
        holder
    }

    /// Lets one new client after another ask for a lock. Returns whether one has got it within `limit`.
    async fn visit(&self, name: &'static str, limit: Duration) -> bool {
        let (machine, end) = (plan().machine(Role::Client), elapsed() + limit);
        let (layout, callers) = (self.layout.clone(), self.callers.clone());
        let visits = async move {
            while elapsed() < end {
                if let Ok(store) = layout.open(&Executor::Keeper.runtime()).await {
                    let locks = Locks::over(store.clone()).expect("a keeper");
                    let process = Process { machine, layout: layout.clone(), store, locks };
                    if callers.lock(&process, name, Duration::ZERO).await.is_some() {
                        return elapsed() < end;
                    }
                }
                sleep(ms(300)).await;
            }
            false
        };
        start(machine, visits).await
    }
}

fn end(master: &Server, ending: Ending, other: &Server) {
    match ending {
        Ending::Stays => {}
        Ending::Stopped => network::take_down(master.machine, FOR_GOOD),
        Ending::Demoted => Named::demote(master, other),
    }
}

/// Each gap is the longest time for which a client has got no free lock.
fn check_gaps(gaps: impl IntoIterator<Item = Duration>) {
    if let Some(gap) = gaps.into_iter().find(|gap| *gap > LONGEST_GAP) {
        fail(Violation::Stall, format!("a client gets no free lock for {gap:?}"));
    }
}
