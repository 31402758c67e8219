//! What `doctor` says about a cluster's settings.

use leasehold::admin::Severity;
use leasehold_chaos::cluster::Cluster;
use pollster::block_on;

use crate::helpers::on_all_nodes;

#[test]
fn doctor_probes_only_the_master_of_a_hash_tag_and_warns_about_a_slow_failover() {
    let cluster = Cluster::without_replicas(&[]);
    let home = cluster.nodes[cluster.home("{locks}")].port();
    for (timeout, is_slow) in [(15_000, true), (5_000, false)] {
        on_all_nodes(&cluster, &format!("CONFIG SET cluster-node-timeout {timeout}"));
        let findings = block_on(leasehold::admin::diagnose(&format!("{}?prefix={{locks}}", cluster.url())));
        let of = |check: &str| -> Vec<_> {
            let matching = findings.iter().filter(|found| found.check.starts_with(check));
            matching.map(|found| (found.check.clone(), found.severity)).collect()
        };
        assert_eq!(of("rights"), [(format!("rights of 127.0.0.1:{home}"), Severity::Good)]);
        let severity = of("cluster-node-timeout").pop().map(|(_, severity)| severity);
        assert_eq!(severity, is_slow.then_some(Severity::Warning));
    }
}
