//! Four hosts each change one setting of a tenant, by reading and rewriting the same document.
//!
//! Run `cargo run --example tenant_settings -- redis://127.0.0.1:6379`, then add `--without-lock`.
//!
//! With an injected `KeyedMutex`, all four changes survive. With a stub that locks nothing, only the last
//! does.

mod common;

use std::collections::BTreeMap;
use std::fmt;
use std::future::ready;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use common::{Outcome, Parent, Role, Shared, Worker};
use leasehold::keyed::{KeyedFuture, KeyedLocks, KeyedMutex, with_key};
use leasehold::{FencingToken, Released};

const TENANT: u32 = 123;
const CHANGES: [(&str, &str); 4] =
    [("currency", "EUR"), ("language", "fr"), ("theme", "dark"), ("time zone", "Europe/Paris")];

/// A tenant service with injected locking.
#[derive(Clone)]
struct Tenants {
    locks: Arc<dyn KeyedMutex>,
    shared: Shared,
}

impl Tenants {
    /// Waits for the key for about 5 s, which is the default of `KeyedLocks`.
    async fn change(&self, tenant: u32, name: &'static str, value: &'static str) -> Outcome {
        let (key, this) = (format!("example:tenant:{tenant}:settings"), self.clone());
        let change = with_key(&self.locks, key, async move |_token| this.update(tenant, name, value).await);
        // A key has no guard to spawn work on. This task keeps it even if the caller is cancelled, as a web
        // handler can be. A service must also await such tasks before it exits.
        tokio::spawn(change).await??
    }

    async fn update(&self, tenant: u32, name: &str, value: &str) -> Outcome {
        let mut settings = settings(&self.shared, tenant)?;
        self.shared.pause(&format!("{} settings", settings.len())).await?;
        settings.insert(name.into(), value.into());
        self.shared.write(&format!("tenant {tenant}"), &serde_json::to_string(&settings)?)?;
        Ok(())
    }
}

fn settings(shared: &Shared, tenant: u32) -> Outcome<BTreeMap<String, String>> {
    let text = shared.read(&format!("tenant {tenant}"))?;
    Ok(serde_json::from_str(text.as_deref().unwrap_or("{}"))?)
}

/// Locks nothing.
#[derive(Debug)]
struct NoLocking;

impl KeyedMutex for NoLocking {
    fn acquire(&self, _: fmt::Arguments<'_>) -> KeyedFuture<'_, FencingToken> {
        Box::pin(ready(Ok(FencingToken::new(0))))
    }

    fn release(&self, _: fmt::Arguments<'_>) -> KeyedFuture<'_, Released> {
        Box::pin(ready(Ok(Released::Released)))
    }

    fn release_only(&self, _: fmt::Arguments<'_>, _: FencingToken) -> KeyedFuture<'_, Released> {
        Box::pin(ready(Ok(Released::Released)))
    }

    fn extend(&self, _: fmt::Arguments<'_>, ttl: Duration) -> KeyedFuture<'_, Duration> {
        Box::pin(ready(Ok(ttl)))
    }
}

async fn change_one(host: Worker) -> Outcome {
    let locks: Arc<dyn KeyedMutex> =
        if host.with_lock { Arc::new(KeyedLocks::new(&host.locks)) } else { Arc::new(NoLocking) };
    let tenants = Tenants { locks, shared: host.shared };
    let (name, value) = CHANGES[usize::try_from(host.number - 1)?];
    tenants.change(TENANT, name, value).await?;
    println!("host {} has set the {name} to {value}", host.number);
    Ok(())
}

fn check_result(mut parent: Parent) -> Outcome<ExitCode> {
    parent.wait_for_workers()?;
    let settings = settings(&parent.shared, TENANT)?;
    println!("tenant {TENANT}: {settings:?}");
    println!("{} of {} changes are there.", settings.len(), CHANGES.len());
    Ok(if settings.len() == CHANGES.len() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<ExitCode> {
    match common::start(u32::try_from(CHANGES.len())?).await? {
        Role::Worker(host) => change_one(host).await.map(|()| ExitCode::SUCCESS),
        Role::Parent(parent) => check_result(parent),
    }
}
