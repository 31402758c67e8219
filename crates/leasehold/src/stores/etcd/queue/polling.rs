//! Batches the reads with which waiters poll their keys, in case a watch event was lost.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::clock;
use crate::clock::task::{locked, spawn_boxed};
use crate::stores::etcd::client::connection::{Client, MAX_BATCH};
use crate::stores::etcd::format::messages::{KeyValue, RangeRequest};

/// How long a batch collects keys before it is sent.
const BATCH_WINDOW: Duration = Duration::from_millis(100);

/// A key, and where to send what is read. The sender is dropped if the read fails.
type PendingRead = (Vec<u8>, oneshot::Sender<Option<KeyValue>>);

#[derive(Debug, Default)]
pub(crate) struct Poller(Arc<Mutex<Vec<PendingRead>>>);

impl Poller {
    /// Adds a key to the next batch.
    pub(crate) fn read(&self, client: &Arc<Client>, key: Vec<u8>) -> oneshot::Receiver<Option<KeyValue>> {
        let (sender, receiver) = oneshot::channel();
        let is_first = {
            let mut due = locked(&self.0);
            due.push((key, sender));
            due.len() == 1
        };
        if is_first {
            let (due, client) = (self.0.clone(), client.clone());
            spawn_boxed(&client.runtime.clone(), async move {
                clock::sleep(BATCH_WINDOW).await;
                let mut due = std::mem::take(&mut *locked(&due));
                while !due.is_empty() {
                    let rest = due.split_off(due.len().min(MAX_BATCH));
                    read(&client, due).await;
                    due = rest;
                }
            });
        }
        receiver
    }
}

async fn read(client: &Arc<Client>, batch: Vec<PendingRead>) {
    let reads = batch.iter().map(|(key, _)| RangeRequest::one(key).into()).collect();
    let reply = client.read_all(reads, client.deadline(None)).await;
    let Ok(reply) = reply else { return };
    for ((_, sender), found) in batch.into_iter().zip(reply.into_reads()) {
        let _ = sender.send(found);
    }
}
