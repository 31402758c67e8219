//! A cluster's master is frozen and replaced. Idle clients ask it for a held lock shortly before it resumes.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::clock::sleep;
use leasehold::store::Name;

use super::{LATEST, ask_later, used_clients};
use crate::backend::{Backend as _, add};
use crate::machine::elapsed;
use crate::partitions::callers::Callers;
use crate::process::Process;
use crate::random::{ms, secs, span};
use crate::report::{Violation, fail};
use crate::stores::redis::{Cluster, slot_of};

/// An earlier request times out before the master resumes.
const LONGEST_LEAD: Duration = ms(1500);

/// The master learns of its successor only after it has been running again for the time of its `confusion`.
pub(super) async fn freeze(replicas: usize, confusion: Duration, callers: &Rc<Callers>) {
    let cluster = Cluster::with_replicas(replicas);
    let (layout, number) = (add(cluster.clone()), cluster.shard_of(slot_of(LATEST.as_bytes())));
    let sleepers = used_clients(3, &layout, callers).await;
    let rival = Process::start(layout).await;
    // All is over within 22 s, after which an idle client may read the slot map again.
    sleep(span(ms(200), secs(1))).await;
    let election = span(ms(2500), secs(5));
    let resumes = elapsed() + election + span(secs(14), secs(15));
    cluster.shards[number].master().machine.pause(resumes.saturating_sub(elapsed()));
    sleep(election).await;
    cluster.promote_apart(number);
    cluster.announce(number).await;
    let holder = callers.seize(&rival, LATEST, Duration::ZERO);
    sleep(resumes.saturating_sub(elapsed() + LONGEST_LEAD)).await;
    if cluster.holds(&Name::new(LATEST).expect("a name")).is_empty() {
        fail(Violation::Stall, "a client has not followed the failover".into());
    }
    // A claim waits for as long as its check took, so one that comes later is not protected.
    let lead = || span(confusion + ms(6), LONGEST_LEAD);
    // A client's own clock could drift by more than the shortest lead.
    let calls = join_all(sleepers.iter().map(async |sleeper| {
        sleep(LONGEST_LEAD.saturating_sub(lead())).await;
        ask_later(callers, sleeper, Duration::ZERO).await;
    }));
    let news = async {
        sleep(LONGEST_LEAD + confusion).await;
        cluster.demote(number);
    };
    join(calls, news).await;
    callers.stop();
    holder.await;
}
