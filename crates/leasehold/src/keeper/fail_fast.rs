//! Fails new calls at once while their server is silent, and reconnects in their place.

use std::sync::{Arc, Mutex};

use tokio::runtime::Handle;

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::store::Store;
use crate::store::connect::flight::{Flight, SingleFlight};
use crate::types::{Name, Reachability, Result};

/// The latest attempt to reconnect to each server.
#[derive(Debug, Default)]
pub(super) struct FailFast(Mutex<HashMap<String, SingleFlight<()>>>);

impl FailFast {
    pub(super) fn check(&self, store: &Arc<dyn Store>, name: &Name, runtime: &Handle) -> Result<()> {
        let Reachability::Silent(error) = store.reachability(name) else { return Ok(()) };
        let reconnect = || {
            let (store, name) = (store.clone(), name.clone());
            Flight::start(runtime, async move { store.reconnect(&name).await })
        };
        let server = error.store().unwrap_or_default().to_owned();
        locked(&self.0).entry(server).or_default().join(|_| false, reconnect);
        Err(error.for_name(name))
    }
}
