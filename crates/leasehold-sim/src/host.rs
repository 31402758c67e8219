//! Connects the library's seam to the simulator.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::task::{Wake, Waker};

use futures_util::future::BoxFuture;
use leasehold::clock::host::{Branch, Host, HttpReply, Socket};
use leasehold::clock::{Instant, Now};
use leasehold::store::ClaimId;
use tokio::runtime::Handle;

use crate::machine::Machine;
use crate::plan::{Setting, plan, setting_of};
use crate::scheduler::{self, Executor};
use crate::stores::{consul, kubernetes};
use crate::{checks, network, report, trace};

/// The byte of a claim id that names the machine that generated it.
const ORIGIN: usize = 1;

/// The process that has generated this id.
pub fn origin(id: ClaimId) -> Machine {
    Machine(id.as_bytes()[ORIGIN])
}

thread_local! {
    static ONLY_ID: Cell<Option<ClaimId>> = const { Cell::new(None) };
}

/// Makes all ids equal that are drawn during `work`. Processes that do the same things meanwhile resemble the
/// clones of one memory snapshot.
pub async fn with_equal_ids<T>(work: impl Future<Output = T>) -> T {
    ONLY_ID.set(Some(Simulator.claim_id()));
    let output = work.await;
    ONLY_ID.set(None);
    output
}

struct BoundWaker(Machine, Waker);

impl Wake for BoundWaker {
    fn wake(self: Arc<Self>) {
        self.0.enter(|| self.1.wake_by_ref());
    }
}

pub(crate) struct Simulator;

impl Host for Simulator {
    fn read(&self) -> Now {
        Machine::current().now()
    }

    fn claim_id(&self) -> ClaimId {
        let mut bytes = fastrand::u128(..).to_be_bytes();
        bytes[ORIGIN] = Machine::current().0;
        ONLY_ID.get().unwrap_or(ClaimId::from_bytes(bytes))
    }

    fn set_timer(&self, deadline: Instant, key: Option<NonZeroU64>, waker: &Waker) -> NonZeroU64 {
        scheduler::wake_at(Machine::current().true_time(deadline), key, waker)
    }

    fn bind(&self, waker: Waker) -> Waker {
        Arc::new(BoundWaker(Machine::current(), waker)).into()
    }

    fn cancel_timer(&self, key: NonZeroU64) {
        scheduler::cancel_timer(key);
    }

    fn keeper_runtime(&self) -> Handle {
        Executor::Keeper.runtime()
    }

    fn spawn(&self, runtime: &Handle, work: BoxFuture<'static, ()>) {
        scheduler::add(Machine::current(), Executor::of(runtime), work);
    }

    fn preempt(&self) {
        scheduler::preempt();
    }

    fn block(&self) {
        scheduler::block();
    }

    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(network::resolve(name.into()))
    }

    fn dial(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Arc<dyn Socket>>> {
        Box::pin(async move { Ok(Arc::new(network::dial(address).await?) as Arc<dyn Socket>) })
    }

    fn http(
        &self,
        since: Instant,
        method: &str,
        url: &str,
        body: &[u8],
    ) -> BoxFuture<'static, io::Result<HttpReply>> {
        if network::takes_a_silent_connection(since) {
            return Box::pin(std::future::pending());
        }
        let send = if url.starts_with(kubernetes::ADDRESS) { kubernetes::http } else { consul::http };
        send(method, url, body)
    }

    fn reached(&self, branch: Branch) {
        trace!("reaches {branch:?}");
        plan().reached(branch);
        if branch == Branch::HeldBack {
            checks::holding_back();
        }
        if branch == Branch::Reclaim && setting_of(Machine::current()) == Setting::Default {
            report::update(|report| report.default_reclaims += 1);
        }
        report::update(|report| *report.branches.entry(branch).or_default() += 1);
    }
}
