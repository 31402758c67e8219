//! The leases that claims share, and the grants of such that are under way: who comes meanwhile waits for them too.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use super::leases::{Lease, seconds};
use crate::clock::Instant;
use crate::types::{Error, ErrorKind, Name, Result};

/// Shared leases.
#[derive(Debug, Default)]
pub(super) struct Pool(Mutex<Leases>);

#[derive(Debug, Default)]
struct Leases {
    granted: Vec<Arc<Lease>>,
    flights: Vec<Arc<Flight>>,
}

/// A grant under way.
#[derive(Debug)]
pub(super) struct Flight {
    seconds: i64,
    /// Who has a seat, and the lease once it is there.
    seats: Mutex<(HashSet<Name>, Option<Arc<Lease>>)>,
    landed: watch::Sender<Option<Result<Arc<Lease>>>>,
}

/// A place on a lease that is being granted; given back unless it is taken.
#[derive(Debug)]
pub(super) struct Seat {
    flight: Arc<Flight>,
    name: Name,
    is_taken: bool,
}

/// Where a claim finds room.
#[derive(Debug)]
pub(super) enum Room {
    /// Here.
    On(Arc<Lease>),
    /// On a lease that somebody else is being granted.
    Soon(Seat),
    /// On one that is to be granted now.
    New(Seat),
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Pool {
    /// Finds room for a claim of that name and TTL.
    pub(super) fn room(&self, name: &Name, ttl: Duration, now: Instant) -> Room {
        let seconds = seconds(ttl);
        let mut pool = locked(&self.0);
        if let Some(lease) = pool.granted.iter().find(|lease| lease.takes(name, seconds, now)) {
            return Room::On(lease.clone());
        }
        let seat =
            |flight: &Arc<Flight>| Seat { flight: flight.clone(), name: name.clone(), is_taken: false };
        let fits =
            |flight: &&Arc<Flight>| flight.seconds == seconds && locked(&flight.seats).0.insert(name.clone());
        if let Some(flight) = pool.flights.iter().find(fits) {
            return Room::Soon(seat(flight));
        }
        let seats = Mutex::new((HashSet::from([name.clone()]), None));
        let flight = Arc::new(Flight { seconds, seats, landed: watch::Sender::new(None) });
        pool.flights.push(flight.clone());
        Room::New(seat(&flight))
    }

    /// A grant has ended: whoever has a seat is told.
    pub(super) fn land(&self, flight: &Arc<Flight>, granted: Result<Arc<Lease>>) {
        let mut pool = locked(&self.0);
        pool.flights.retain(|other| !Arc::ptr_eq(other, flight));
        if let Ok(lease) = &granted {
            let mut seats = locked(&flight.seats);
            lease.seat(std::mem::take(&mut seats.0));
            seats.1 = Some(lease.clone());
            pool.granted.push(lease.clone());
        }
        drop(pool);
        flight.landed.send_replace(Some(granted));
    }

    /// Takes out what is idle, or over; what is idle first, then those that rest on nobody's renewals.
    pub(super) fn sort_out(&self, now: Instant) -> (Vec<Arc<Lease>>, Vec<Arc<Lease>>) {
        let mut idle = Vec::new();
        let mut pool = locked(&self.0);
        pool.granted.retain(|lease| {
            let is_idle = lease.is_idle(now);
            if is_idle && lease.is_empty() && !lease.remaining(now).is_zero() {
                idle.push(lease.clone());
            }
            !is_idle
        });
        let warm = pool.granted.iter().filter(|lease| lease.is_empty()).cloned().collect();
        (idle, warm)
    }

    pub(super) fn count(&self) -> usize {
        locked(&self.0).granted.len()
    }
}

impl Seat {
    pub(super) fn flight(&self) -> Arc<Flight> {
        self.flight.clone()
    }

    /// The lease, once it is granted.
    pub(super) async fn taken(mut self) -> Result<Arc<Lease>> {
        let mut landed = self.flight.landed.subscribe();
        let landed = landed.wait_for(Option::is_some).await.ok().and_then(|landed| landed.clone());
        let ended = || Err(Error::new(ErrorKind::Unavailable, "the runtime of the store has ended"));
        let lease = landed.unwrap_or_else(ended)?;
        self.is_taken = true;
        Ok(lease)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        if self.is_taken {
            return;
        }
        let mut seats = locked(&self.flight.seats);
        match &seats.1 {
            Some(lease) => lease.leave(&self.name),
            None => drop(seats.0.remove(&self.name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    const TTL: Duration = Duration::from_secs(30);

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    #[test]
    fn who_comes_while_a_lease_is_granted_shares_it_but_for_another_claim_of_its_name() {
        let pool = Pool::default();
        let now = clock::now();
        let Room::New(first) = pool.room(&name("a"), TTL, now) else { panic!("there is none yet") };
        let Room::Soon(second) = pool.room(&name("b"), TTL, now) else { panic!("one is under way") };
        let Room::New(_same) = pool.room(&name("a"), TTL, now) else { panic!("both would be one key") };
        let Room::New(_other) = pool.room(&name("c"), TTL * 2, now) else { panic!("another TTL") };
        let Room::Soon(given_up) = pool.room(&name("d"), TTL, now) else { panic!("one is under way") };
        drop(given_up);
        let lease = Lease::new(7, TTL, clock::look(), true);
        pool.land(&first.flight(), Ok(lease));
        assert_eq!(pollster::block_on(first.taken()).unwrap().id, 7);
        assert!(matches!(pool.room(&name("a"), TTL, now), Room::New(_)), "a is taken on each");
        // Nobody took the second's seat: its name is free again, as is that of who gave up before.
        drop(second);
        for free in ["b", "d"] {
            assert!(matches!(pool.room(&name(free), TTL, now), Room::On(lease) if lease.id == 7), "{free}");
        }
    }

    #[test]
    fn a_grant_that_fails_fails_for_all_who_waited() {
        let pool = Pool::default();
        let Room::New(first) = pool.room(&name("a"), TTL, clock::now()) else { panic!() };
        let Room::Soon(second) = pool.room(&name("b"), TTL, clock::now()) else { panic!() };
        pool.land(&first.flight(), Err(Error::new(ErrorKind::Unavailable, "no")));
        for seat in [first, second] {
            assert_eq!(pollster::block_on(seat.taken()).unwrap_err().kind(), ErrorKind::Unavailable);
        }
        assert!(matches!(pool.room(&name("a"), TTL, clock::now()), Room::New(_)));
        assert_eq!(pool.count(), 0);
    }
}
