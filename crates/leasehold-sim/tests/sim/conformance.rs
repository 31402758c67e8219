//! The conformance suite accepts a correct store that answers slowly.

use leasehold::store::conformance::CLAUSES;
use leasehold_sim::network::set_distance;
use leasehold_sim::random::ms;
use leasehold_sim::{report, scripted};

use crate::claims::{nodes, on, quorum};

#[test]
fn quorum_passes_although_it_is_too_distant_for_short_leases() {
    for clause in CLAUSES {
        scripted(async move {
            println!("{}", clause.name);
            report::set_tracing(false);
            let nodes = nodes::<3>();
            on(quorum(0), async move |it| {
                for node in nodes {
                    set_distance(it.machine, node.machine, ms(40));
                }
                (clause.check)(&*it.store).await;
            })
            .await;
        });
    }
}
