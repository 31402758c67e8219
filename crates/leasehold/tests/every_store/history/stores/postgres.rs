//! One PostgreSQL server. It loses data by being replaced with an asynchronous standby.

use std::rc::Rc;

use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::Proxy;

use crate::history::network::{Link, Network, hosts};
use crate::history::schedule::ServerFault::{Freeze, Kill, LoseData};
use crate::history::schedule::{ClientFault, Fault, Faults, NetworkFault, Scope, ServerFault};
use crate::history::setup::{Exception, LOCKS, Meanwhile, Servers, Setup};

struct Postgres(PostgresServer, Rc<Network>);

pub(crate) fn start() -> Setup {
    let server = PostgresServer::start();
    let link = |port| Link::Plain(Proxy::start_postgres(port), |command| command.contains("leasehold"));
    let network = Network::start(2, &[server.port()], link);
    let faults = Faults::new(
        &[Kill, Freeze, LoseData],
        &[Scope::Clients],
        &[
            Fault::Client(ClientFault::Kill),
            Fault::Server(Kill),
            Fault::Network(NetworkFault::LateRequests, Scope::Clients),
        ],
    );
    Setup::new(Postgres(server, Rc::clone(&network)), network, faults)
}

impl Servers for Postgres {
    fn url(&self, client: usize) -> String {
        format!("postgres://tester@{}/postgres", hosts(&self.1.ports(client)))
    }

    fn suffer(&mut self, fault: ServerFault, _: usize, meanwhile: Meanwhile<'_>) -> Option<Exception> {
        let mut standby = (fault == LoseData).then(|| self.0.standby());
        if let Some(standby) = &mut standby {
            // It misses all that happens from here on.
            standby.kill9();
            meanwhile(&|_| true);
        }
        if fault == Freeze {
            self.0.pause();
        } else {
            self.0.kill9();
        }
        let Some(mut standby) = standby else {
            meanwhile(&|_| false);
            if fault == Freeze {
                self.0.resume();
            } else {
                self.0.restart();
            }
            return None;
        };
        let until = boot_nanos();
        standby.restart();
        standby.promote();
        let from = boot_nanos();
        self.1.redirect(standby.port());
        self.0 = standby;
        Some(Exception { locks: (0..LOCKS).collect(), from, until })
    }

    fn patient_url(&self) -> Option<String> {
        Some(format!("{}?timeout=30s", self.0.url()))
    }
}
