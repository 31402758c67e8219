//! Runs acquires, releases and revocations on the connections' runtime, polling one per claim at a time.
//!
//! Aborting a task does not interrupt a poll that is under way on another thread. A cancelled acquire could
//! therefore send requests after its release had decided which nodes to contact, and leave a grant or a queue
//! entry behind. Taking turns rules that out on any runtime. On a single thread, no call waits for its turn.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use tokio::runtime::Handle;

use crate::clock::task::{self, locked};
use crate::types::{ClaimId, Error, Result};

/// Claims are spread over several mutexes, so that they rarely wait for each other.
#[derive(Debug, Default)]
pub(crate) struct Turns([Arc<Mutex<()>>; 32]);

impl Turns {
    /// Runs `work` on `runtime`, so that only the final result crosses threads, not each node's reply.
    /// If the future is dropped, the last poll of `work` ends before the next call for `claim` starts.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        runtime: &Handle,
        claim: ClaimId,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let turn = self.0[usize::from(claim.as_bytes()[0]) % self.0.len()].clone();
        // Lives as long as this future.
        let caller = Arc::new(());
        let waiting_caller = Arc::downgrade(&caller);
        let in_turns = async move {
            let mut work = pin!(work);
            poll_fn(|cx| {
                let _turn = locked(&turn);
                if waiting_caller.strong_count() == 0 { Poll::Pending } else { work.as_mut().poll(cx) }
            })
            .await
        };
        task::spawn_on(runtime, in_turns)
            .await
            .unwrap_or_else(|task::Cancelled| Err(Error::unknown("the connections' runtime has shut down")))
    }
}
