//! What each fault does to a deployment with Sentinel. Each of three hosts has a server and a sentinel.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use leasehold::clock::sleep;

use super::{Fault, Sides, sleep_until};
use crate::backend::Backend as _;
use crate::machine::elapsed;
use crate::network;
use crate::plan::plan;
use crate::random::{chance, ms, secs, span};
use crate::stores::redis::Sentinel;

/// Returns when the fault is over, with the time at which the master was replaced.
pub(super) async fn strike(site: &Rc<Sentinel>, fault: Fault, sides: Sides) -> Option<Duration> {
    if fault.may_replace_master() {
        return partition(site, fault, &sides).await;
    }
    let (length, sentinels) = (sides.length, site.sentinels.iter().map(|it| it.machine));
    if fault != Fault::NoSentinels {
        network::take_down(site.shard.servers[1].machine, length + secs(20));
    }
    if fault == Fault::MaintenanceWithoutSentinels {
        // A client notices the replica's absence within a fifth of `down-after`.
        sleep(plan().down_after / 5 + secs(3)).await;
    }
    match fault {
        Fault::Maintenance => {
            sentinels.skip(1).take(fastrand::usize(..2)).for_each(|it| network::take_down(it, length));
        }
        Fault::MaintenanceWithOneSentinel => {
            for sentinel in sentinels.skip(1) {
                sides
                    .near
                    .iter()
                    .chain(&sides.far)
                    .for_each(|client| network::cut(*client, sentinel, length));
            }
        }
        _ => sentinels.for_each(|it| network::take_down(it, length)),
    }
    sleep(length).await;
    None
}

async fn partition(site: &Sentinel, fault: Fault, sides: &Sides) -> Option<Duration> {
    let (master, sentinel) = (site.shard.master().machine, site.sentinels[0].machine);
    let keeps_replica = fault == Fault::IsolationWithReplica;
    let near: Vec<_> =
        [master, sentinel].into_iter().chain(keeps_replica.then(|| site.shard.servers[1].machine)).collect();
    let (healed, election) = (elapsed() + sides.length, plan().down_after + span(ms(100), secs(2)));
    if fault == Fault::Freeze {
        let pause = (election + span(secs(4), secs(25))).min(sides.length);
        // The clients may be on the same host.
        let clients = if chance(0.5) { &sides.near[..] } else { &[] };
        near.iter().chain(clients).for_each(|machine| machine.pause(pause));
    }
    sides.cut(&near, &site.servers());
    let restarts = async {
        while fault == Fault::RestartingSentinel && elapsed() + secs(3) < healed {
            sleep(span(secs(1), secs(3))).await;
            network::take_down(sentinel, ms(100));
        }
    };
    let failover = async {
        sleep(election.min(sides.length)).await;
        (election < sides.length).then(|| {
            site.promote_apart(2, keeps_replica);
            (1..3).for_each(|number| site.announce_to(number));
            elapsed()
        })
    };
    let ((), promoted) = join(restarts, failover).await;
    sleep_until(healed).await;
    if promoted.is_some() {
        // The first greeting brings the news. The sentinels take longer to find the old master.
        site.announce();
        sleep(span(ms(100), secs(10))).await;
        site.demote();
        network::take_down(master, Duration::ZERO);
    }
    promoted
}
