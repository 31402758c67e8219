//! Two replicas with their locks on Redis, and their coupons in PostgreSQL.

use std::thread;

use leasehold::admin::LockView;
use leasehold::blocking;
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{PostgresServer, Session};
use leasehold_chaos::servers::RedisServer;

use crate::replica::{Door, Replica};

pub(crate) const LOCK: &str = "lock:coupon";

/// The insert for the buyer `tenth` waits while the test holds an advisory lock.
const SCHEMA: &str = "
    CREATE TABLE coupons (buyer text NOT NULL);
    CREATE FUNCTION hold_back() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
    CREATE TRIGGER hold_back BEFORE INSERT ON coupons
        FOR EACH ROW WHEN (NEW.buyer = 'tenth') EXECUTE FUNCTION hold_back()";

pub(crate) struct Shop {
    pub(crate) first: Replica,
    pub(crate) second: Replica,
    pub(crate) locks: blocking::Locks,
    database: PostgresServer,
    _redis: RedisServer,
}

/// An insert that PostgreSQL has received, and not yet carried out.
pub(crate) struct PendingInsert {
    blocker: Session,
}

impl Shop {
    pub(crate) fn open(example: &str) -> Self {
        let redis = RedisServer::builder().rented("").start();
        let database = PostgresServer::start();
        database.sql(SCHEMA);
        let [first, second] = [(); 2].map(|()| Replica::start(example, &redis.url(), &database.url()));
        Self { first, second, locks: blocking::connect(&redis.url()).unwrap(), database, _redis: redis }
    }

    /// Sells nine coupons. The tenth buyer then hangs up on the first replica, during the insert.
    pub(crate) fn sell_until_the_tenth_buyer_hangs_up(&self) -> PendingInsert {
        serve_crowd("early", 9, &[self.first.door, self.second.door]);
        assert_eq!(self.buyers().len(), 9);
        let mut blocker = self.database.session();
        blocker.sql("SELECT pg_advisory_lock(1)");
        let waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
        self.first.door.hang_up("tenth", || self.database.sql(waiting) == "1");
        PendingInsert { blocker }
    }

    /// Lets the insert land, and then serves more buyers on the second replica.
    pub(crate) fn finish_sale(&self, mut insert: PendingInsert) {
        insert.blocker.sql("SELECT pg_advisory_unlock(1)");
        eventually("the insert lands", || self.buyers().iter().any(|buyer| buyer == "tenth"));
        serve_crowd("late", 3, &[self.second.door]);
    }

    /// The buyer of each coupon.
    pub(crate) fn buyers(&self) -> Vec<String> {
        let names = self.database.sql("SELECT coalesce(string_agg(buyer, ' '), '') FROM coupons");
        names.split_whitespace().map(str::to_owned).collect()
    }

    pub(crate) fn lock(&self) -> LockView {
        self.locks.show(LOCK).unwrap()
    }
}

/// Serves `count` buyers who arrive together, spread over these replicas.
pub(crate) fn serve_crowd(name: &str, count: usize, doors: &[Door]) {
    thread::scope(|scope| {
        for (number, door) in doors.iter().cycle().take(count).enumerate() {
            scope.spawn(move || door.buy(&format!("{name}-{number}")));
        }
    });
}
