//! Batches the reads with which waiters poll their keys, in case a watch event was lost.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;

use super::connection::{Client, Effect};
use super::messages::{KeyValue, RangeRequest, TXN, TxnRequest, TxnResponse};
use crate::clock;

/// How long a batch collects keys before it is sent.
const BATCH_WINDOW: Duration = Duration::from_millis(100);
/// Keys in one request: a server takes up to 128 operations in a transaction.
const BATCH: usize = 100;

/// A key, and where to send its metadata. The sender is dropped if the read fails.
type PendingRead = (Vec<u8>, oneshot::Sender<Option<KeyValue>>);

#[derive(Debug, Default)]
pub(super) struct Poller(Arc<Mutex<Vec<PendingRead>>>);

fn take(due: &Mutex<Vec<PendingRead>>) -> Vec<PendingRead> {
    std::mem::take(&mut *due.lock().unwrap_or_else(PoisonError::into_inner))
}

impl Poller {
    /// Adds a key to the next batch.
    pub(super) fn read(&self, client: &Arc<Client>, key: Vec<u8>) -> oneshot::Receiver<Option<KeyValue>> {
        let (sender, receiver) = oneshot::channel();
        let is_first = {
            let mut due = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            due.push((key, sender));
            due.len() == 1
        };
        if is_first {
            let (due, client) = (self.0.clone(), client.clone());
            client.runtime.clone().spawn(async move {
                clock::sleep(BATCH_WINDOW).await;
                let mut due = take(&due);
                while !due.is_empty() {
                    let rest = due.split_off(due.len().min(BATCH));
                    read(&client, due).await;
                    due = rest;
                }
            });
        }
        receiver
    }
}

async fn read(client: &Arc<Client>, batch: Vec<PendingRead>) {
    let reads = batch.iter().map(|(key, _)| RangeRequest::one(key).without_values().into());
    let request = TxnRequest { success: reads.collect(), ..TxnRequest::default() };
    let reply = client.call::<_, TxnResponse>(TXN, request, Effect::Reads, client.deadline(None)).await;
    let Ok(reply) = reply else { return };
    for ((_, sender), found) in batch.into_iter().zip(reply.into_reads()) {
        let _ = sender.send(found.into_iter().next());
    }
}
