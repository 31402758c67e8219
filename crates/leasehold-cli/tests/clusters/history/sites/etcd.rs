//! Three etcd members.

use std::time::Duration;

use leasehold_chaos::etcd::{EtcdCluster, EtcdServer, Version};
use leasehold_chaos::network::{Host, Network};
use leasehold_chaos::within;

use super::{SETTLE_TIMEOUT, Server, Topology};

pub(crate) struct Etcd(EtcdCluster);

impl Etcd {
    pub(crate) fn start(net: &Network, version: Version) -> Self {
        Self(EtcdServer::builder().version(version).start_on(&net.hosts("etcd", 3)))
    }
}

impl Topology for Etcd {
    fn url(&self, client: usize) -> String {
        let mut members: Vec<_> = self.0.members.iter().map(EtcdServer::address).collect();
        members.rotate_left(client);
        format!("etcd://{}", members.join(","))
    }

    fn plain_writes(&self, _: usize) -> Vec<String> {
        let put =
            |member: &EtcdServer| format!(r#"curl -f {}/v3/kv/put -d '{{"key":"eA=="}}'"#, member.address());
        self.0.members.iter().map(put).collect()
    }

    fn hosts(&self) -> Vec<Host> {
        self.0.members.iter().map(|member| member.host().clone()).collect()
    }

    fn leader(&mut self) -> usize {
        self.0.leader()
    }

    fn servers_on(&mut self, host: usize) -> Vec<&mut dyn Server> {
        vec![&mut self.0.members[host]]
    }

    fn settle(&mut self) {
        within(SETTLE_TIMEOUT, "all members are healthy", || {
            self.0.members.iter().all(EtcdServer::is_healthy)
        });
    }

    fn suffer_own_fault(&mut self, leader: usize, wait: &dyn Fn()) {
        let _stall = self.0.members[leader].slow_disk(Duration::from_secs(600));
        self.0.leader_excluding(leader);
        wait();
    }
}
