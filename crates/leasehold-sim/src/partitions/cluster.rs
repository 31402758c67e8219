//! What each fault does to a cluster. All locks are in one shard.

use std::time::Duration;

use futures_util::future::join;
use leasehold::clock::sleep;

use super::callers::LONG_HELD;
use super::{Fault, Sides, sleep_until};
use crate::backend::Backend as _;
use crate::machine::elapsed;
use crate::network;
use crate::plan::plan;
use crate::random::{ms, secs, span};
use crate::stores::redis::{Cluster, Health, slot_of};

/// Returns when the fault is over, with the time at which the master was replaced.
pub(super) async fn strike(site: &Cluster, fault: Fault, sides: Sides) -> Option<Duration> {
    let number = site.shard_of(slot_of(LONG_HELD.as_bytes()));
    if fault.may_replace_master() || fault == Fault::IsolatedShard {
        return partition(site, number, fault, &sides).await;
    }
    let shard = &site.shards[number];
    network::take_down(shard.servers[1].machine, sides.length);
    if fault == Fault::OtherShard {
        shard.master().set_health(Health::Down);
    }
    sleep(sides.length).await;
    shard.master().set_health(Health::Up);
    None
}

async fn partition(site: &Cluster, number: usize, fault: Fault, sides: &Sides) -> Option<Duration> {
    let (shard, timeout) = (&site.shards[number], plan().down_after);
    let (master, healed) = (shard.master(), elapsed() + sides.length);
    if fault == Fault::IsolationWithReads {
        master.allow_reads_when_down();
    }
    let near = &shard.servers[..shard.servers.len() - usize::from(fault != Fault::IsolatedShard)];
    sides.cut(&near.iter().map(|it| it.machine).collect::<Vec<_>>(), &site.servers());
    // A node suspects another after the timeout, counted from its next ping. An election follows half a second later.
    let [notice, election] = [timeout + span(ms(10), secs(1)), timeout + ms(500) + span(ms(10), secs(2))];
    let stop = async {
        sleep(notice.min(sides.length)).await;
        if notice < sides.length {
            for node in near {
                node.set_health(Health::InMinority);
            }
        }
    };
    let failover = async {
        sleep(election.min(sides.length)).await;
        if fault == Fault::IsolatedShard || election >= sides.length {
            return None;
        }
        site.promote_apart(number);
        let promoted = elapsed();
        site.announce(number).await;
        Some(promoted)
    };
    let ((), promoted) = join(stop, failover).await;
    sleep_until(healed + span(ms(10), secs(1))).await;
    match promoted {
        Some(_) => site.demote(number),
        None => near.iter().for_each(|node| node.set_health(Health::Up)),
    }
    promoted
}
