//! Finds a shared lease for a claim.
//!
//! A claim joins an existing lease if one accepts it. Otherwise it waits for a new lease, and claims that
//! arrive in the meantime wait for the same one. Claims get their seats and leases are removed under one
//! mutex, so a lease never appears unused while it is being handed to a claim.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::lease::{Lease, LeaseKind, Seat};
use crate::clock;
use crate::clock::collections::HashMap;
use crate::clock::task::{locked, spawn_boxed};
use crate::store::connect::flight::runtime_shut_down;
use crate::types::{Name, Result};

/// The shared leases of one store.
#[derive(Debug, Default)]
pub(crate) struct LeasePool<K: LeaseKind>(Arc<Mutex<Stock<K>>>);

#[derive(Debug, Default)]
struct Stock<K: LeaseKind> {
    leases: Vec<Arc<Lease<K>>>,
    /// The pending requests for leases. Each order is owned by its task, so that the waiting claims fail if
    /// the task is dropped.
    orders: Vec<Weak<Mutex<Order<K>>>>,
}

type SeatSender<K> = oneshot::Sender<Result<Seat<K>>>;

/// The claims that wait for a lease that has been requested from the server.
#[derive(Debug, Default)]
struct Order<K: LeaseKind> {
    ttl: Duration,
    named: HashMap<Name, SeatSender<K>>,
    unnamed: Vec<SeatSender<K>>,
}

impl<K: LeaseKind> LeasePool<K> {
    /// Returns a seat on a lease with this TTL. Claims that reserve the same `name` get different leases.
    ///
    /// If no existing or requested lease fits, `request` is called with the existing leases, while the pool
    /// is locked. Its future creates a lease or renews an existing one. The future runs on `runtime`, because
    /// other claims depend on it even if this caller is no longer polled.
    ///
    /// # Cancel safety
    /// A cancelled claim is not left on any lease. A lease that it requested still enters the pool.
    pub(crate) async fn join<F>(
        &self,
        name: Option<&Name>,
        ttl: Duration,
        runtime: &Handle,
        request: impl FnOnce(&[Arc<Lease<K>>]) -> F,
    ) -> Result<Seat<K>>
    where
        F: Future<Output = Result<Seat<K>>> + Send + 'static,
    {
        let seat = {
            let (now, mut stock) = (clock::now(), locked(&self.0));
            if let Some(lease) = stock.leases.iter().find(|lease| lease.accepts(name, ttl, now)) {
                return Ok(Seat::reserving(lease.clone(), name));
            }
            stock.orders.retain(|order| order.strong_count() > 0);
            let joined = stock.orders.iter().find_map(|order| locked(&*order.upgrade()?).try_add(name, ttl));
            if let Some(seat) = joined {
                seat
            } else {
                let mut order = Order { ttl, ..Order::default() };
                let (seat, order) = (order.add(name), Arc::new(Mutex::new(order)));
                stock.orders.push(Arc::downgrade(&order));
                let (pool, request) = (Self(self.0.clone()), request(&stock.leases));
                drop(stock);
                spawn_boxed(runtime, async move { pool.deliver(&order, &request.await) });
                seat
            }
        };
        seat.await.unwrap_or_else(|_| Err(runtime_shut_down()))
    }

    /// Adds the lease, and seats the claims that wait for it. The `reply` keeps it in use until then.
    fn deliver(&self, order: &Arc<Mutex<Order<K>>>, reply: &Result<Seat<K>>) {
        let mut stock = locked(&self.0);
        stock.orders.retain(|other| other.as_ptr() != Arc::as_ptr(order));
        let lease = reply.as_ref().map(Seat::lease);
        if let Ok(lease) = lease
            && !stock.leases.iter().any(|other| Arc::ptr_eq(other, lease))
        {
            debug_assert!(lease.is_shared && !lease.is_foreign, "only this store's shared leases are pooled");
            stock.leases.push(lease.clone());
        }
        let seat = |name: Option<&Name>| match lease {
            Ok(lease) => Ok(Seat::reserving(lease.clone(), name)),
            Err(error) => Err(error.clone()),
        };
        let Order { named, unnamed, .. } = std::mem::take(&mut *locked(order));
        let named = named.into_iter().map(|(name, claim)| (claim, seat(Some(&name))));
        let seats: Vec<_> = named.chain(unnamed.into_iter().map(|claim| (claim, seat(None)))).collect();
        drop(stock);
        for (claim, seat) in seats {
            // The seat of a cancelled claim is dropped.
            let _ = claim.send(seat);
        }
    }

    /// Gives exclusive access to the leases. No claim is seated until `access` returns, so it is safe to remove
    /// and destroy a lease that it finds empty.
    pub(crate) fn with_leases<T>(&self, access: impl FnOnce(&mut Vec<Arc<Lease<K>>>) -> T) -> T {
        access(&mut locked(&self.0).leases)
    }

    pub(crate) fn count(&self) -> usize {
        locked(&self.0).leases.len()
    }
}

impl<K: LeaseKind> Order<K> {
    fn try_add(&mut self, name: Option<&Name>, ttl: Duration) -> Option<oneshot::Receiver<Result<Seat<K>>>> {
        let is_taken = name.and_then(|name| self.named.get(name)).is_some_and(|claim| !claim.is_closed());
        (self.ttl == ttl && !is_taken).then(|| self.add(name))
    }

    fn add(&mut self, name: Option<&Name>) -> oneshot::Receiver<Result<Seat<K>>> {
        let (claim, seat) = oneshot::channel();
        match name {
            Some(name) => drop(self.named.insert(name.clone(), claim)),
            None => self.unnamed.push(claim),
        }
        seat
    }
}
