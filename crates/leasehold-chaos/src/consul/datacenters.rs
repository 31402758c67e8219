//! Two federated datacenters.

use super::agent::{Builder, ConsulAgent};
use crate::within;

impl Builder {
    /// Starts a server of `dc1` with these options, and a plain one of `dc2`. Waits until the first can reach the second.
    #[track_caller]
    #[must_use]
    pub fn start_datacenters(mut self) -> (ConsulAgent, ConsulAgent) {
        let mut other = Self::default().setting(r#""datacenter": "dc2""#);
        self.is_federated = true;
        other.is_federated = true;
        let (first, second) = (self.start(), other.start());
        second.ask("PUT", &format!("/v1/agent/join/127.0.0.1:{}?wan=1", first.wan_port()), "");
        within(super::agent::SETTLE_TIMEOUT, "dc1 reaches dc2", || {
            first.call("GET", "/v1/catalog/nodes?dc=dc2", "").status == 200
        });
        (first, second)
    }
}
