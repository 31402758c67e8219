//! Batches the reads with which waiters poll their keys, in case a watch event was lost.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;

use super::connection::{Effect, Link};
use super::messages::{KeyValue, RangeRequest, TXN, TxnRequest, TxnResponse};
use crate::clock;

/// How long a batch collects keys before it is sent.
const GATHERED_FOR: Duration = Duration::from_millis(100);
/// Keys in one request: a server takes up to 128 operations in a transaction.
const BATCH: usize = 100;

/// A key, and where to send its metadata. The sender is dropped if the read fails.
type Check = (Vec<u8>, oneshot::Sender<Option<KeyValue>>);

#[derive(Debug, Default)]
pub(super) struct Checks(Arc<Mutex<Vec<Check>>>);

fn take(due: &Mutex<Vec<Check>>) -> Vec<Check> {
    std::mem::take(&mut *due.lock().unwrap_or_else(PoisonError::into_inner))
}

impl Checks {
    /// Adds a key to the next batch.
    pub(super) fn read(&self, link: &Arc<Link>, key: Vec<u8>) -> oneshot::Receiver<Option<KeyValue>> {
        let (tell, told) = oneshot::channel();
        let is_first = {
            let mut due = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            due.push((key, tell));
            due.len() == 1
        };
        if is_first {
            let (due, link) = (self.0.clone(), link.clone());
            link.runtime.clone().spawn(async move {
                clock::sleep(GATHERED_FOR).await;
                let mut due = take(&due);
                while !due.is_empty() {
                    let rest = due.split_off(due.len().min(BATCH));
                    read(&link, due).await;
                    due = rest;
                }
            });
        }
        told
    }
}

async fn read(link: &Arc<Link>, checks: Vec<Check>) {
    let reads = checks.iter().map(|(key, _)| RangeRequest::one(key).without_values().into());
    let request = TxnRequest { success: reads.collect(), ..TxnRequest::default() };
    let answer = link.call::<_, TxnResponse>(TXN, request, Effect::Reads, link.deadline(None)).await;
    let Ok(answer) = answer else { return };
    for ((_, tell), found) in checks.into_iter().zip(answer.into_reads()) {
        let _ = tell.send(found.into_iter().next());
    }
}
