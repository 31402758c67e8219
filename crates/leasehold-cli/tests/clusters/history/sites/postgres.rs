//! A primary and a standby. With a grace period, the standby is asynchronous and lacks the locks when it is
//! promoted. Otherwise it is synchronous.

use leasehold_chaos::network::{self, Host, Network};
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::within;

use super::{Grace, SETTLE_TIMEOUT, Server, Topology};
use crate::history::faults::Fault;

pub(crate) struct Postgres {
    /// The primary comes first.
    servers: [PostgresServer; 2],
    grace: Grace,
    lag: Option<network::Fault>,
}

impl Postgres {
    pub(crate) fn start(net: &Network, grace: Grace) -> Self {
        let primary = PostgresServer::builder().setting("fsync", "on").on(&net.host("db-0")).start();
        primary.sql("CREATE TABLE plain ()");
        let standby = primary.standby_on(&net.host("db-1"));
        Self { servers: [primary, standby], grace, lag: None }
    }
}

impl Topology for Postgres {
    fn url(&self, _: usize) -> String {
        format!("postgres://tester@db-0,db-1/postgres{}", self.grace.after("?"))
    }

    fn plain_writes(&self, _: usize) -> Vec<String> {
        let insert = |server: &PostgresServer| {
            format!(
                "'{}/psql' -X {} -c 'INSERT INTO plain SELECT'",
                server.programs().display(),
                server.url()
            )
        };
        self.servers.iter().map(insert).collect()
    }

    fn hosts(&self) -> Vec<Host> {
        self.servers.iter().map(|server| server.host().clone()).collect()
    }

    fn leader(&mut self) -> usize {
        0
    }

    fn servers_on(&mut self, host: usize) -> Vec<&mut dyn Server> {
        vec![&mut self.servers[host]]
    }

    fn settle(&mut self) {
        let [primary, standby] = &self.servers;
        if self.grace == Grace::Off {
            primary.set("synchronous_standby_names", "*");
        }
        let (position, mut session) = (primary.sql("SELECT pg_switch_wal()"), standby.session());
        within(SETTLE_TIMEOUT, "the standby has caught up", || {
            session.sql(&format!("SELECT pg_last_wal_replay_lsn() >= '{position}'")) == "t"
        });
    }

    fn prepare(&mut self, fault: Fault, net: &Network) {
        if fault == Fault::Promotion && self.grace == Grace::On {
            self.lag = Some(net.cut([self.servers[0].host()], [self.servers[1].host()]));
        }
    }

    fn suffer_own_fault(&mut self, _: usize, wait: &dyn Fn()) {
        let old = self.servers[0].host().clone();
        old.power_off();
        self.servers.swap(0, 1);
        self.servers[0].promote();
        wait();
        self.lag = None;
        old.power_on();
        self.servers[1] = self.servers[0].standby_on(&old);
    }
}
