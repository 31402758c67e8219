//! Blocking store calls for one lock.

use std::sync::Arc;

use leasehold::admin::{LockView, Query};
use leasehold::store::{Acquired, Claim, Held, Mode, Renewal, Store, Ticket, Woken};
use leasehold::{Released, clock};
use leasehold_chaos::WAIT_TIMEOUT;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::ms;
use crate::support::redis::{acquire_free, renew};
use crate::support::redis_server::{claim, store};

pub(crate) const ONE_OF_TWO: Mode = Mode::Permit { count: 1, of: 2 };
/// In milliseconds. It outlasts every wait in these tests, so that expiry cannot hide a fault.
pub(crate) const LONG: u64 = 600_000;

pub(crate) struct Client {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) name: String,
}

impl Client {
    /// A client of the lock `a`.
    pub(crate) fn new(url: &str) -> Self {
        Self { store: block_on(store(url)).unwrap(), name: "a".into() }
    }

    pub(crate) fn claim(&self, mode: Mode, ttl: u64) -> Claim {
        let mut claim = claim(&self.name).with_mode(mode);
        claim.ttl = ms(ttl);
        claim
    }

    pub(crate) fn hold(&self, mode: Mode, ttl: u64) -> Held {
        block_on(acquire_free(&*self.store, &self.claim(mode, ttl)))
    }

    pub(crate) fn is_busy(&self, mode: Mode) -> bool {
        matches!(block_on(self.store.acquire(&self.claim(mode, LONG))).unwrap(), Acquired::Busy(_))
    }

    #[track_caller]
    pub(crate) fn enqueue(&self, mode: Mode) -> Claim {
        let claim = self.claim(mode, LONG).with_queue(true);
        let reply = block_on(self.store.acquire(&claim)).unwrap();
        assert!(matches!(reply, Acquired::Queued(_)), "{reply:?}");
        claim
    }

    /// Waits for a grant, which must come without resending the claim.
    #[track_caller]
    pub(crate) fn admitted(&self, claim: &Claim) -> Held {
        let deadline = clock::now().plus(WAIT_TIMEOUT);
        loop {
            match block_on(clock::timeout_at(deadline, self.store.wait_for_grant(&Ticket::new(claim)))) {
                Some(Woken::Granted { grant, .. }) => return Held::new(claim, &grant),
                Some(Woken::Waiting(_)) => {}
                other => panic!("not admitted: {other:?}"),
            }
        }
    }

    /// Renews, and returns whether that succeeded.
    pub(crate) fn renews(&self, held: &Held) -> bool {
        block_on(renew(&*self.store, held)) != Renewal::Lost
    }

    #[track_caller]
    pub(crate) fn release(&self, held: &Held) {
        assert_eq!(block_on(self.store.release(held)).unwrap(), Released::Released);
    }

    pub(crate) fn view(&self) -> LockView {
        block_on(self.store.inspect(&Query::One(claim(&self.name).name))).unwrap().items.remove(0)
    }

    pub(crate) fn holder_count(&self) -> usize {
        self.view().holders().count()
    }
}

/// Asserts that only the keys remain that an exclusive lock leaves too.
#[track_caller]
pub(crate) fn assert_nothing_left(server: &RedisServer) {
    for key in server.cli(&["KEYS", "*"]).lines() {
        assert!(
            [":fence:", ":heard:", ":index:", ":gone:", ":clock", ":restart"]
                .iter()
                .any(|kind| key.contains(kind)),
            "{key}"
        );
    }
}
