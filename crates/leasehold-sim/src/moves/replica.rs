//! A replica is missing, which no caller may notice, and which must cost its master little.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::sleep;

use super::{Absence, FOR_GOOD, used_clients};
use crate::backend::add;
use crate::machine::elapsed;
use crate::network;
use crate::partitions::callers::{Callers, LONG_HELD, OWN};
use crate::plan::plan;
use crate::process::Process;
use crate::random::{ms, pick, secs, span};
use crate::report::{Violation, fail};
use crate::stores::redis::Named;

/// How long releases and scouts may go on after the last call.
const CLEAN_UP: Duration = secs(10);

pub(super) async fn lose(replicas: usize, absence: Absence, callers: &Rc<Callers>) {
    // Without direct sockets, only a scout has a reason to connect.
    let named = Named::start(replicas, false);
    let clients = used_clients(8, &add(named.clone()), callers).await;
    let holder = callers.hold(&clients[0], LONG_HELD);
    sleep(span(ms(100), secs(5))).await;
    let (master, replica) = (named.first().machine, named.successor().machine);
    match absence {
        Absence::Down | Absence::DownWithoutDns => network::take_down(replica, FOR_GOOD),
        Absence::Slow => network::cut(master, replica, FOR_GOOD),
        Absence::Removed => named.promote(),
    }
    if absence == Absence::DownWithoutDns {
        Named::silence_dns();
    }
    let connections = || clients.iter().map(|it| network::connections(it.machine).len()).sum::<usize>();
    let (began, before, end) = (elapsed(), connections(), elapsed() + span(secs(15), secs(30)));
    // Some clients stay in use, and the others are idle between their calls.
    let calls = clients.iter().zip([1, 2, 9, 9].into_iter().cycle());
    join_all(calls.map(|(client, pause)| call_briefly(callers, client, secs(pause), end))).await;
    let (opened, length) = (connections() - before, elapsed().saturating_sub(began));
    // The first scout needs no turn to end, and the server's clock may be fast.
    if opened > usize::try_from(length.as_secs()).expect("a short run") + 2 {
        fail(Violation::NeedlessLoad, format!("the clients open {opened} connections in {length:?}"));
    }
    callers.stop();
    holder.await;
    sleep(CLEAN_UP).await;
    let commands = named.commands();
    sleep(secs(120)).await;
    if named.commands() > commands {
        fail(Violation::NeedlessLoad, format!("idle clients send {} commands", named.commands() - commands));
    }
}

/// Takes free locks with the shortest limits until `end`, with up to this `pause` between them.
fn call_briefly(
    callers: &Rc<Callers>,
    process: &Rc<Process>,
    pause: Duration,
    end: Duration,
) -> impl Future<Output = ()> + use<> {
    let callers = callers.clone();
    process.run(async move |process| {
        while elapsed() < end {
            // A check and a claim take two round trips on any day, and a scout takes six more.
            let limit = pick(&[Duration::ZERO, plan().latency * 6]);
            let name = format!("{OWN}-{:?}-{}", process.machine, elapsed().as_micros());
            if callers.lock(&process, &name, limit).await.is_none() {
                let error = callers.first_error();
                fail(Violation::NeedlessError, format!("no free lock within {limit:?}: {error:?}"));
            }
            sleep(span(pause / 3, pause)).await;
        }
    })
}
