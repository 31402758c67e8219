//! Orders the addresses of the agent's host name, so that new connections go to one that answers.
//!
//! The HTTP client alone would wait seconds for a silent address, and stay with one that accepts connections
//! but never replies.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use reqwest::ClientBuilder;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::sync::Mutex;

use crate::clock::{self, Instant};
use crate::store::connect::dial::Staggered;
use crate::stores::common::http::Lookups;

/// A resolver that probes the addresses of a name, if it has several.
#[derive(Clone)]
pub(crate) struct Resolver(Arc<Prober>);

struct Prober {
    lookups: Lookups,
    builder: Box<dyn Fn() -> ClientBuilder + Send + Sync>,
    /// The URL of a request that needs no token.
    probe: String,
    timeout: Duration,
    /// The address that answered, and until when it is used without another probe.
    chosen: Mutex<Option<(SocketAddr, Instant)>>,
}

impl Resolver {
    /// `base` is the URL of the API. `builder` makes a client without the token.
    pub(crate) fn new(
        lookups: Lookups,
        base: &str,
        timeout: Duration,
        builder: impl Fn() -> ClientBuilder + Send + Sync + 'static,
    ) -> Self {
        let probe = format!("{base}status/leader");
        Self(Arc::new(Prober {
            lookups,
            builder: Box::new(builder),
            probe,
            timeout,
            chosen: Mutex::default(),
        }))
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let prober = self.0.clone();
        Box::pin(async move {
            let mut addresses = prober.lookups.addresses(&name).await?;
            if addresses.len() > 1 {
                let chosen = prober.choose(name.as_str(), &addresses).await;
                addresses.sort_by_key(|address| Some(*address) != chosen);
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

impl Prober {
    async fn choose(&self, name: &str, addresses: &[SocketAddr]) -> Option<SocketAddr> {
        // The request needs the other half.
        let deadline = clock::now().plus(self.timeout / 2);
        let mut chosen = clock::timeout_at(deadline, self.chosen.lock()).await?;
        if chosen.is_none_or(|(_, until)| until <= clock::now()) {
            let answered = clock::timeout_at(deadline, self.first_to_answer(name, addresses)).await.flatten();
            *chosen = answered.map(|address| (address, clock::now().plus(self.timeout)));
        }
        chosen.map(|(address, _)| address)
    }

    async fn first_to_answer(&self, name: &str, addresses: &[SocketAddr]) -> Option<SocketAddr> {
        let mut probes: Vec<BoxFuture<'_, Option<SocketAddr>>> = Vec::new();
        for &address in addresses {
            probes.push(Box::pin(async move {
                let client = (self.builder)().resolve(name, address).build().ok()?;
                client.get(&self.probe).send().await.ok().map(|_| address)
            }));
        }
        let mut probes = Staggered::new(probes, self.timeout / 2);
        loop {
            if let Some(address) = probes.next().await? {
                return Some(address);
            }
        }
    }
}
