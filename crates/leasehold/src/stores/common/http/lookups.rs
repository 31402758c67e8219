//! Looks up names for an HTTP client, and makes its errors say when DNS is at fault.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use reqwest::dns::{Addrs, Name, Resolve, Resolving};

use crate::store::connect::resolver::Resolver;
use crate::types::{Error, Result};

/// The lookups of a server's name. No address is remembered, because these servers reveal no identity.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lookups {
    resolver: Arc<Resolver>,
    name: Arc<OnceLock<String>>,
    /// Which address this client tries first.
    turn: usize,
}

impl Lookups {
    /// The lookups of another client, which begins with this address. A client never moves on from an address
    /// that accepts connections, even if the server there hangs.
    pub(crate) fn rotated(&self, turn: usize) -> Self {
        Self { turn, ..self.clone() }
    }

    /// The client replaces their port 0 with that of the URL.
    pub(crate) async fn addresses(&self, name: &Name) -> Result<Vec<SocketAddr>> {
        self.name.get_or_init(|| name.as_str().into());
        self.resolver.resolve(name.as_str(), 0).await
    }

    /// Replaces the advice for a request without a response. Its kind stays: it may have used an open connection.
    pub(crate) fn explain(&self, error: Error) -> Error {
        match self.name.get().and_then(|name| self.resolver.outage(name)) {
            Some(outage) if error.is_transient() => error.advise(outage.to_string()),
            _ => error,
        }
    }
}

impl Resolve for Lookups {
    fn resolve(&self, name: Name) -> Resolving {
        let lookups = self.clone();
        Box::pin(async move {
            let mut addresses = lookups.addresses(&name).await?;
            let first = lookups.turn % addresses.len().max(1);
            addresses.rotate_left(first);
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}
