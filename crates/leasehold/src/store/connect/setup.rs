//! What a [`Connector`](crate::Connector) tells a store besides its URL.

#![allow(dead_code, reason = "only some stores read it")]

use std::sync::mpsc::Sender;
use std::time::Duration;

use crate::types::Finding;

#[derive(Clone, Debug, Default)]
pub(crate) struct Setup {
    /// See [`Connector::defer_setup`](crate::Connector::defer_setup).
    pub(crate) is_deferred: bool,
    /// See [`Connector::setup_warnings`](crate::Connector::setup_warnings).
    pub(crate) warnings: Option<Sender<Finding>>,
    /// The TTL that `doctor` goes by, if it is not the default.
    pub(crate) ttl: Option<Duration>,
}

impl Setup {
    /// Passes a problem that was found while connecting to whoever asked for it.
    pub(crate) fn report(&self, warning: Finding) {
        drop(self.warnings.as_ref().map(|warnings| warnings.send(warning)));
    }
}
